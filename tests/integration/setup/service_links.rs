//! The variables that Kubernetes and Docker derive from a service named `toa-outbox`.

use std::process::Command;

#[test]
fn service_links_are_ignored() {
    // The library reads the environment of a child process that runs this test again.
    if std::env::var_os("TOA_OUTBOX_PORT").is_some() {
        toa_outbox::Settings::from_env().unwrap();
        return;
    }
    let links = [
        ("SERVICE_HOST", "10.0.0.1"),
        ("SERVICE_PORT", "9464"),
        ("SERVICE_PORT_HTTP_METRICS", "9464"),
        ("PORT", "tcp://10.0.0.1:9464"),
        ("PORT_9464_TCP", "tcp://10.0.0.1:9464"),
        ("PORT_9464_TCP_PROTO", "tcp"),
        ("PORT_9464_TCP_PORT", "9464"),
        ("PORT_9464_UDP_ADDR", "10.0.0.1"),
        ("NAME", "/shop/toa-outbox"),
        ("ENV_TOA_OUTBOX_INTERVAL", ""),
    ];
    let services = ["TOA_OUTBOX", "TOA_OUTBOX_AMQP", "TOA_OUTBOX_SHOP_CONSOLE_1"];
    let env: Vec<_> = services
        .iter()
        .flat_map(|service| links.map(|(name, value)| (format!("{service}_{name}"), value)))
        .collect();

    let mut sidecar = Command::new(test_support::binary());
    let sidecar = sidecar.env_clear().envs(env.clone()).arg("config");
    let sidecar = sidecar.output().unwrap();
    assert!(sidecar.status.success(), "{sidecar:?}");

    let mut library = test_support::child_test(std::thread::current().name().unwrap());
    let library = library.envs(env).output().unwrap();
    let stdout = String::from_utf8_lossy(&library.stdout);
    assert!(stdout.contains("ok. 1 passed"), "{library:?}");
}
