//! A sidecar with a configuration file that leads to a webhook.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Output, time::Duration};

use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::{
    process::{PATIENCE, Sidecar},
    support::{Hook, eventually, state},
    town::Town,
};

/// A town, a destination, and the file that leads from one to the other.
pub struct Road {
    pub town: Town,
    pub hook: Hook,
    pub folder: TempDir,
}

impl Road {
    pub async fn new() -> Self {
        Self::on(Town::shared().await).await
    }

    pub async fn on(mut town: Town) -> Self {
        // So that nobody loses the sink on a busy machine who is not killed.
        town.beat = Duration::from_secs(1);
        Self {
            town,
            hook: Hook::start().await,
            folder: TempDir::new().unwrap(),
        }
    }

    pub fn file(&self) -> PathBuf {
        self.folder.path().join("toa-outbox.toml")
    }

    /// The component, with labels of the system as a list of TOML.
    pub fn pots(&self, labels: &str, more: &str) -> String {
        let (namespace, name) = self.town.pots.split_once('_').unwrap();
        format!(
            "[[component]]\nnamespace = {namespace:?}\nname = {name:?}\nlabels = [{labels}]\n{more}\n"
        )
    }

    /// To the hook, at a path that is the sink's name.
    pub fn sink(&self, name: &str, more: &str) -> String {
        self.sink_of(name, "\"*.created\"", more)
    }

    /// The same for other labels, as a list of TOML.
    pub fn sink_of(&self, name: &str, labels: &str, more: &str) -> String {
        format!(
            "[[sink]]\nname = \"{name}\"\nkind = \"http\"\nevents = [{labels}]\nrate_limit = false\nurl = \"{}\"\n\
             secret = \"whsec_c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==\"\n{more}\n",
            self.hook.url(&format!("/{name}"))
        )
    }

    pub fn settings(&self, text: &str) -> Vec<(&'static str, String)> {
        let mut settings = self.settings_with_broker(text);
        settings.retain(|(name, _)| *name != "AMQP");
        settings
    }

    fn settings_with_broker(&self, text: &str) -> Vec<(&'static str, String)> {
        fs::write(self.file(), text).unwrap();
        let mut settings = self.town.settings();
        settings.push(("CONFIG", self.file().display().to_string()));
        settings
    }

    /// Without a broker.
    pub fn start(&self, text: &str) -> Sidecar {
        Sidecar::start(&self.settings(text))
    }

    pub fn start_with_broker(&self, text: &str) -> Sidecar {
        Sidecar::start(&self.settings_with_broker(text))
    }

    /// Without anyone to feed the ordered sink: the broker alone takes what there is, and is owed nothing more.
    pub async fn publish_before(&self, count: usize) -> Vec<String> {
        let ids = self.town.write(count).await;
        let before = self.town.sidecar();
        self.town.settled().await;
        assert!(before.stop().await.success());
        fs::write(self.file(), "").unwrap();
        self.asked(&["sinks", "remove", "amqp", "--json"]).await;
        ids
    }

    /// What the sink has taken, message by message.
    pub fn taken(&self, name: &str) -> Vec<Value> {
        let path = format!("POST /{name} ");
        let taken = self.hook.answered(204).into_iter();
        taken
            .filter(|asked| asked.line.starts_with(&path))
            .flat_map(|asked| serde_json::from_str::<Vec<Value>>(asked.text()).unwrap())
            .collect()
    }

    pub fn rows(&self, name: &str) -> Vec<String> {
        let taken = self.taken(name);
        let row = |message: &Value| message["row"].as_str().unwrap().to_owned();
        taken.iter().map(row).collect()
    }

    /// How many different rows the sink has taken.
    pub fn distinct(&self, name: &str) -> usize {
        let taken: BTreeSet<String> = self.rows(name).into_iter().collect();
        taken.len()
    }

    pub async fn has(&self, name: &str, rows: usize) {
        eventually(PATIENCE, &format!("{name} has {rows}"), async || {
            self.distinct(name) >= rows
        })
        .await;
    }

    /// An operator's command.
    pub async fn operate(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).kill_on_drop(true);
        command.env("TOA_OUTBOX_MONGODB", &self.town.mongodb);
        command.env("TOA_OUTBOX_CONFIG", self.file());
        command.output().await.unwrap()
    }

    /// The documents it prints.
    pub async fn asked(&self, args: &[&str]) -> Vec<Value> {
        let output = self.operate(args).await;
        let text = String::from_utf8(output.stdout).unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{args:?}: {text} {said}");
        let documents = text.lines().map(serde_json::from_str);
        documents.collect::<Result<_, _>>().unwrap()
    }

    /// How many deliveries failed, and are tried again or dead.
    pub async fn failed(&self) -> usize {
        state::failed(&self.town.rows()).await.len()
    }
}
