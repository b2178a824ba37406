//! The keys of a `[[sink]]` table with `kind = "nats"`.

use std::{path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use humantime::format_duration;
use secrecy::{ExposeSecret, SecretString};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    NatsBuilder,
    builder::DEFAULT_SUBJECT,
    check,
    envelope::subject_error,
    servers::{Login, Secret},
};
use crate::{
    error::Result,
    routing::{encoding::Encoding, format::Format},
    settings::de,
    sink::{
        DynSink,
        config::{Check, Context, Finding, Headers, NodeStatus, Table, Target, template},
    },
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::sink) struct NatsTable {
    #[serde(deserialize_with = "de::words")]
    url: Vec<String>,
    url_file: Option<PathBuf>,
    subject: Option<String>,
    headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
    cloud_events: bool,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    username: Option<String>,
    password: Option<SecretString>,
    password_file: Option<PathBuf>,
    token: Option<SecretString>,
    token_file: Option<PathBuf>,
    credentials_file: Option<PathBuf>,
    inbox_prefix: Option<String>,
    #[serde(deserialize_with = "de::positive")]
    concurrency: Option<u32>,
    #[serde(deserialize_with = "de::positive")]
    batch_size: Option<u32>,
    #[serde(deserialize_with = "de::duration")]
    timeout: Option<Duration>,
}

/// A NATS sink whose files have not been read yet.
struct NatsTarget {
    builder: NatsBuilder,
    subject: String,
    headers: Headers,
}

impl Table for NatsTable {
    const KIND: &'static str = "nats";
    const DESTINATION: Option<&'static str> = Some("subject");
    // It logs the values of headers, and an error for each refused login.
    const SECRET_LOG_TARGETS: &'static [&'static str] = &["async_nats"];

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.check_exclusive("url", "url_file")?;
        section.check_exclusive("password", "password_file")?;
        let logins = ["username", "token", "token_file", "credentials_file"];
        for (index, key) in logins.iter().enumerate() {
            let mut others = logins[index + 1..].iter();
            others.try_for_each(|other| section.check_exclusive(key, other))?;
        }
        section.check_requires("password", "username")?;
        section.check_requires("password_file", "username")?;
        section.check_requires("cert", "key")?;
        section.check_requires("key", "cert")?;
        let mut nats = NatsBuilder::new(match self.url_file {
            Some(path) => Secret::File(path),
            None if self.url.is_empty() => Err(section.error("url", "set this key or `url_file`"))?,
            None => Secret::Text(self.url.join(" ")),
        });
        if let Some(subject) = template(section, "subject", self.subject.as_deref())? {
            if let Some(problem) = subject.as_literal().and_then(subject_error) {
                return Err(section.error("subject", problem));
            }
            nats = nats.subject(subject);
        }
        nats.envelope.format.headers = self.headers.compile(section)?;
        nats.envelope.format.encoding = self.encoding.unwrap_or_default();
        nats.envelope.is_cloud_events = self.cloud_events;
        let secret = |text: Option<SecretString>, path: Option<PathBuf>| {
            let text = text.map(|text| Secret::Text(text.expose_secret().into()));
            text.or(path.map(Secret::File))
        };
        let password = secret(self.password, self.password_file);
        let password = password.unwrap_or(Secret::Text(String::new()));
        let servers = &mut nats.servers;
        servers.login = (self.username.map(|user| Login::Password(user, password)))
            .or(secret(self.token, self.token_file).map(Login::Token))
            .or(self.credentials_file.map(Login::Credentials));
        (servers.ca, servers.identity) = (self.ca, self.cert.zip(self.key));
        if let Some(prefix) = self.inbox_prefix {
            servers.inbox_prefix = prefix;
        }
        nats.concurrency = self.concurrency.map_or(nats.concurrency, |it| it as usize);
        nats.batch_size = self.batch_size.map_or(nats.batch_size, |it| it as usize);
        nats.timeout = self.timeout.unwrap_or(nats.timeout);
        nats.validate().map_err(|error| section.locate(error))?;
        if !self.url.is_empty() {
            let addresses = nats.servers.addresses();
            addresses.map_err(|error| section.locate(error))?;
        }
        Ok(Box::new(NatsTarget {
            builder: nats,
            subject: self.subject.unwrap_or(DEFAULT_SUBJECT.into()),
            headers: self.headers,
        }))
    }
}

#[async_trait]
impl Target for NatsTarget {
    fn summary(&self) -> Value {
        let nats = &self.builder;
        // An unreadable `url_file` is reported by `validate`.
        let addresses = nats.servers.addresses().unwrap_or_default();
        json!({
            "to": addresses.join(" "), "subject": self.subject, "headers": self.headers,
            "cloud_events": nats.envelope.is_cloud_events, "concurrency": nats.concurrency,
            "batch_size": nats.batch_size, "timeout": format_duration(nats.timeout).to_string(),
        })
    }

    fn format(&self) -> Format {
        self.builder.envelope.format.clone()
    }

    fn validate(&self) -> Result<()> {
        self.builder.servers.load().map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.builder.clone().build()?))
    }

    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        Ok(check::nodes(self.builder.servers.load()?).await)
    }

    async fn check(&self, input: &Check<'_>) -> Result<Vec<Finding>> {
        Ok(check::subjects(self.builder.servers.load()?, input).await)
    }
}
