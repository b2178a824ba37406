//! Helpers for the tests in `clients`.

use std::path::Path;

use tokio::process::Command;

/// Runs `command` in `dir`, which is absolute or relative to `packages`. It must succeed.
pub async fn assert_succeeds_with(dir: &str, command: &[&str], env: &[(&str, &str)]) {
    let project = Path::new(crate::PROJECT);
    let binary = crate::binary();
    let (bin_dir, path) = (binary.parent().unwrap(), std::env::var("PATH").unwrap());
    let output = Command::new(command[0])
        .args(&command[1..])
        .current_dir(project.join("packages").join(dir))
        .env("PATH", format!("{}:{path}", bin_dir.display()))
        .env("NODE_PATH", project.join(".servers/node/node_modules"))
        .env("PYTHONPATH", project.join(".servers/python"))
        .env_remove("TOA_OUTBOX_STORE")
        .envs(env.iter().copied())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap_or_else(|error| panic!("cannot run {}: {error}", command[0]));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}:\n{stdout}\n{stderr}");
    println!("{stdout}");
}
