//! Files and values as people save and type them have the effect of clean ones.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;
use test_support::{CertAuthority, features::files::as_saved_on_windows};

use super::settings::{Input, run_config};

/// Returns what `config --json` prints, in a directory with `files`.
fn effective(env: &[(&str, &str)], files: &[(&str, Vec<u8>)]) -> Value {
    let dir = TempDir::new().unwrap();
    for (name, bytes) in files {
        fs::write(dir.path().join(name), bytes).unwrap();
    }

    let variable = |(name, value): &(&str, &str)| (format!("TOA_OUTBOX_{name}"), value.to_string());
    let input = Input {
        env: env.iter().map(variable).collect(),
        args: vec!["--json".into()],
        ..Input::default()
    };
    let output = run_config(dir.path(), &input);
    assert!(output.status.success(), "{env:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn variables_are_accepted_as_typed() {
    for (name, typed, clean) in [
        ("LOG_LEVEL", "INFO", "info"),
        ("LOG_LEVEL", "warning", "warn"),
        ("LOG_LEVEL", "Warning, lapin=DEBUG", "warn,lapin=debug"),
        ("LOG_FORMAT", "JSON", "json"),
        ("RETENTION", "Forever", "forever"),
        ("RETENTION", "7D", "7d"),
        ("RETENTION", "30 Min", "30m"),
        ("INTERVAL", "500MS", "500ms"),
        ("LISTEN", ":9464", "0.0.0.0:9464"),
        ("LISTEN", "LocalHost:9464", "9464"),
        ("ENTITY_FIELDS", "id, version,deleted", "id version deleted"),
        (
            "AMQP",
            "amqp://me:a,b@one;amqp://two, amqp://three",
            "amqp://me:a,b@one amqp://two amqp://three",
        ),
        ("DEFER", "True", "true"),
    ] {
        let with = |value| effective(&[(name, value)], &[]);
        assert_eq!(with(typed), with(clean), "{name}={typed}");
    }
}

#[test]
fn choices_are_accepted_in_any_case() {
    let with = |kind, order, retry| {
        let sink = format!(
            "[[sink]]\nname = 'out'\nkind = '{kind}'\norder = '{order}'\nretry = '{retry}'"
        );
        effective(&[], &[("toa-outbox.toml", sink.into_bytes())])
    };
    assert_eq!(
        with("Stdout", "KEY", "Forever"),
        with("stdout", "key", "forever")
    );
}

#[test]
fn files_may_have_a_byte_order_mark() {
    let authority = CertAuthority::new();
    let client = authority.issue("client", &[]);
    let config = "store_file = 'store'\namqp_file = 'amqp'\nconsole_tokens = 'tokens'\n\
        amqp_ca = 'ca'\namqp_cert = 'cert'\namqp_key = 'key'\n\
        [[sink]]\nname = 'hook'\nkind = 'http'\nurl = 'https://partner'\nsecret_file = 'secret'\n";
    let files = [
        ("toa-outbox.toml", config.to_owned()),
        ("store", "mongodb://me:hunter2@db/shop\n".into()),
        ("amqp", "amqps://me:hunter2@mq\n".into()),
        ("tokens", "anna write 0123456789abcdefghij\n".into()),
        (
            "secret",
            "whsec_YSBzZWNyZXQgdGhhdCBub2JvZHkga25vd3M=\n".into(),
        ),
        ("ca", fs::read_to_string(authority.ca_path()).unwrap()),
        ("cert", fs::read_to_string(client.cert).unwrap()),
        ("key", fs::read_to_string(client.key).unwrap()),
    ];

    let clean = files.clone().map(|(name, text)| (name, text.into_bytes()));
    for encoding in 0..2 {
        let saved = files
            .each_ref()
            .map(|(name, text)| (*name, as_saved_on_windows(text)[encoding].clone()));
        assert_eq!(effective(&[], &saved), effective(&[], &clean));
    }
}
