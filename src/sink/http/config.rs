//! The keys of a `[[sink]]` table with `kind = "http"`.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use humantime::format_duration;
use secrecy::{ExposeSecret, SecretString};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Http, HttpBuilder};
use crate::{
    error::Result,
    routing::{encoding::Encoding, format::Format},
    settings::de,
    sink::{
        DynSink,
        config::{Context, Headers, Table, Target},
    },
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::sink) struct HttpTable {
    url: Option<SecretString>,
    headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
    cloud_events: bool,
    capture_response: bool,
    #[serde(deserialize_with = "de::words")]
    secret: Vec<String>,
    secret_file: Option<PathBuf>,
    header_files: BTreeMap<String, PathBuf>,
    bearer_token_file: Option<PathBuf>,
    username: Option<String>,
    password: Option<SecretString>,
    password_file: Option<PathBuf>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(deserialize_with = "de::positive")]
    concurrency: Option<u32>,
    #[serde(deserialize_with = "de::positive")]
    batch_size: Option<u32>,
    #[serde(deserialize_with = "de::duration")]
    timeout: Option<Duration>,
}

/// A webhook sink whose credentials have not been loaded yet.
struct Webhook {
    builder: HttpBuilder,
    address: String,
    table: HttpTable,
}

impl Table for HttpTable {
    const KIND: &'static str = "http";

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        let missing = || section.error("url", "this key is required");
        let url = self.url.as_ref().ok_or_else(missing)?;
        section.check_exclusive("secret", "secret_file")?;
        section.check_exclusive("password", "password_file")?;
        section.check_requires("password", "username")?;
        section.check_requires("password_file", "username")?;
        section.check_requires("cert", "key")?;
        section.check_requires("key", "cert")?;
        let mut http = add_credentials(&self, Http::builder(url.expose_secret()))
            .encoding(self.encoding.unwrap_or_default());
        for (name, value) in &self.headers.0 {
            http = if value.expose_secret().contains('{') {
                http.header_template(name, Headers::compile_one(section, name, value)?)
            } else {
                http.header(name, value.expose_secret())
            };
        }
        if let Some(concurrency) = self.concurrency {
            http = http.concurrency(concurrency as usize);
        }
        if let Some(batch_size) = self.batch_size {
            http = http.batch_size(batch_size as usize);
        }
        if let Some(timeout) = self.timeout {
            http = http.timeout(timeout);
        }
        if self.cloud_events {
            http = http.cloud_events();
        }
        if self.capture_response {
            http = http.capture_response();
        }
        Ok(Box::new(Webhook {
            address: http.address().map_err(|error| section.locate(error))?,
            builder: http,
            table: self,
        }))
    }
}

#[async_trait]
impl Target for Webhook {
    fn summary(&self) -> Value {
        let table = &self.table;
        json!({
            "to": self.address, "cloud_events": table.cloud_events,
            "concurrency": table.concurrency, "batch_size": table.batch_size,
            "timeout": table.timeout.map(|timeout| format_duration(timeout).to_string()),
        })
    }

    fn format(&self) -> Format {
        Format::default().encoding(self.table.encoding.unwrap_or_default())
    }

    fn validate(&self) -> Result<()> {
        self.builder.clone().build().map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.builder.clone().build()?))
    }
}

fn add_credentials(table: &HttpTable, mut http: HttpBuilder) -> HttpBuilder {
    if let Some(username) = &table.username {
        // Some APIs take a key as the user name, with an empty password.
        let password = table.password.as_ref().map_or("", |it| it.expose_secret());
        http = match &table.password_file {
            Some(path) => http.basic_auth_file(username, path),
            None => http.basic_auth(username, password),
        };
    }
    if let Some(path) = &table.bearer_token_file {
        http = http.bearer_token_file(path);
    }
    for (name, path) in &table.header_files {
        http = http.header_file(name, path);
    }
    for secret in &table.secret {
        http = http.secret(secret);
    }
    if let Some(path) = &table.secret_file {
        http = http.secret_file(path);
    }
    if let Some(path) = &table.ca {
        http = http.ca(path);
    }
    if let (Some(cert), Some(key)) = (&table.cert, &table.key) {
        http = http.client_cert(cert, key);
    }
    http
}
