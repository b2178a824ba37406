//! A standalone Kafka Connect worker with Debezium's connectors.

use std::{fs, process::Command};

use rustix::process::Signal;

use crate::{
    kafka::Kafka,
    ports,
    servers::child_process::{self, ChildProcess},
};

const CLASS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.servers/debezium/*");

/// Tests are short, so the JVM starts quickly instead of optimizing.
const JVM_OPTIONS: [&str; 5] = [
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
];

const MAIN_CLASS: &str = "org.apache.kafka.connect.cli.ConnectStandalone";

/// A worker that starts without offsets. It is killed when dropped.
pub struct Debezium(ChildProcess);

impl Debezium {
    /// Starts one connector for each text of properties, and does not wait for them.
    pub async fn start(kafka: &Kafka, connectors: &[String]) -> Self {
        let dir = child_process::create_dir();
        let worker = format!(
            "bootstrap.servers={}\n\
             listeners=http://127.0.0.1:{}\n\
             offset.storage.file.filename={}\n\
             offset.flush.interval.ms=1000\n\
             plugin.discovery=service_load\n\
             key.converter=org.apache.kafka.connect.json.JsonConverter\n\
             value.converter=org.apache.kafka.connect.json.JsonConverter\n",
            kafka.brokers().join(","),
            ports::allocate(1),
            dir.join("offsets").display(),
        );

        let mut command = Command::new("java");
        command
            .args(JVM_OPTIONS)
            .args(["-cp", CLASS_PATH, MAIN_CLASS]);

        // The worker's properties come first, and then those of each connector.
        for (index, properties) in [&worker].into_iter().chain(connectors).enumerate() {
            let path = dir.join(format!("{index}.properties"));
            fs::write(&path, properties).expect("a properties file");
            command.arg(path);
        }

        Self(ChildProcess::spawn(dir, command).await)
    }

    /// Returns the worker's warnings and errors. Panics if it has exited.
    pub fn log(&self) -> String {
        let output = self.0.output();
        assert!(
            self.0.is_running(),
            "Kafka Connect exited (has `install.sh debezium` been run?): {output}"
        );
        output
    }

    /// Shuts the worker down gracefully.
    pub async fn stop(self) {
        self.0.signal(Signal::TERM);
        self.0.wait_exit().await;
    }
}
