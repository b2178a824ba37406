//! Help text, shell completions and argument errors.

use test_support::CliOutput;

async fn cli(args: &[&str]) -> CliOutput {
    let mut command = tokio::process::Command::new(test_support::binary());
    command.env_clear().args(args);
    command.output().await.unwrap().into()
}

#[tokio::test]
async fn help_starts_and_ends_with_a_first_command() {
    for args in [&["--help"][..], &["-h"], &[]] {
        let help = cli(args).await.text();
        let lines = Vec::from_iter(help.trim().lines());
        let is_hint = |line: &&str| line.contains("Run `toa-outbox demo`");
        assert!(lines[..5].iter().any(is_hint), "{help}");
        assert!(lines.last().is_some_and(is_hint), "{help}");
    }
}

#[tokio::test]
async fn help_has_examples_and_exit_codes() {
    let help = cli(&["--help"]).await.assert_code(0);
    assert!(help.stdout.contains("Exit codes:"), "{help:?}");
    for command in [
        "run",
        "config",
        "init",
        "check",
        "status",
        "list",
        "show",
        "replay",
        "tail",
        "sinks",
        "discard",
        "console",
        "demo",
        "completions",
    ] {
        assert!(
            help.stdout.contains(&format!("\n  {command} ")),
            "{command}: {help:?}"
        );
        for flag in ["-h", "--help"] {
            let help = cli(&[command, flag]).await.assert_code(0);
            let has_example = help.stdout.contains("Example:\n  toa-outbox");
            let has_examples = help.stdout.contains("Examples:\n  toa-outbox");
            assert!(has_example || has_examples, "{help:?}");
        }
    }
}

#[tokio::test]
async fn help_shows_only_the_options_in_use() {
    for (command, shown, hidden) in [
        ("run", "--amqp --interval --log-level", "--json"),
        ("init", "--store --retention --json", "--amqp --listen"),
        ("status", "--store --amqp-ca", "--interval --console-tokens"),
        ("list", "--store --event", "--amqp --batch --log-level"),
        (
            "sinks pause",
            "--store --reason --new",
            "--amqp --heartbeat",
        ),
        ("sinks narrow", "--store --dry-run --yes", "--amqp --outbox"),
        ("sinks remove", "--store --outbox --yes", "--events --route"),
        ("console", "--listen --console-tokens", "--amqp --json"),
        ("demo", "--listen", "--store --config"),
        ("completions", "--help", "--store --json"),
    ] {
        let args = Vec::from_iter(command.split(' ').chain(["--help"]));
        let help = cli(&args).await.assert_code(0).stdout;
        let is_listed = |option| {
            let mut lines = help
                .lines()
                .filter(|it| it.starts_with("  -") || it.starts_with("      --"));
            lines.any(|line| line.split(' ').any(|word| word == option))
        };
        assert!(shown.split(' ').all(is_listed), "{help}");
        assert!(!hidden.split(' ').any(is_listed), "{help}");
        assert!(!help.to_lowercase().contains("collection"), "{help}");
    }
}

#[tokio::test]
async fn hidden_options_are_still_validated_in_any_position() {
    for args in [
        "list --interval soon",
        "--interval soon list",
        "sinks pause a --interval soon",
    ] {
        let output = cli(&Vec::from_iter(args.split(' '))).await.assert_code(2);
        assert!(output.stderr.contains("duration"), "{output:?}");
    }
}

#[tokio::test]
async fn completions_support_all_shells() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = cli(&["completions", shell]).await.assert_code(0);
        assert!(
            script.stdout.contains("toa-outbox") && script.stdout.contains("replay"),
            "{shell}"
        );
    }
    cli(&["completions", "cmd"]).await.assert_code(2);
}

#[tokio::test]
async fn invalid_arguments_are_reported() {
    for (args, text) in [
        (
            &["list", "--where", "{lane: 1}"][..],
            "expected a MongoDB filter",
        ),
        (&["list", "--older-than", "5"], "such as 2h"),
        (&["list", "--lane", "128"], "128"),
        (&["list", "--state", "gone"], "possible values"),
        (&["replay", "--where", "{}"], "--state"),
        (
            &["discard", "--state", "delivered"],
            "expected dead, backlog",
        ),
        (&["status"], "TOA_OUTBOX_STORE"),
        (&["replay"], "--state dead"),
        (&["discard"], "--state dead"),
        (&["list", "--since", "yesterday"], "such as 2h"),
        (
            &["sinks", "resume", "till"],
            "toa-outbox: the following required arguments were not provided: --circuit <ID>; see --help",
        ),
        (
            &["sinks", "resume", "till", "--max-rows", "0"],
            "is not in 1..18446744073709551615; see --help\n",
        ),
        (&["sinks", "pause", "amqp"], "TOA_OUTBOX_STORE"),
    ] {
        let output = cli(args).await.assert_code(2);
        assert!(output.stderr.contains(text), "{args:?}: {output:?}");
    }
}

#[tokio::test]
async fn bash_completes_command_options() {
    let script = cli(&["completions", "bash"]).await.assert_code(0).stdout;
    let request = "COMP_WORDS=(toa-outbox list --ol) COMP_CWORD=2\n_toa__outbox toa-outbox --ol list\necho \"${COMPREPLY[@]}\"";
    // The script exceeds the size limit of a command-line argument.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{script}\n{request}")).unwrap();
    let bash = tokio::process::Command::new("bash")
        .arg(file.path())
        .output();
    let completion = String::from_utf8(bash.await.unwrap().stdout).unwrap();
    assert_eq!(completion.trim(), "--older-than");
}
