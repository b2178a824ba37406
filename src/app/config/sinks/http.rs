//! The keys of a `[[sink]]` table with `kind = "http"`.

use secrecy::ExposeSecret;

use super::SinkTable;
use crate::{
    app::config::file::Section,
    error::Result,
    model::settings::layer::Layer,
    sink::http::{Http, HttpBuilder},
};

pub(super) const KEYS: &[&str] = &[
    "url",
    "concurrency",
    "batch_size",
    "timeout",
    "cloud_events",
    "capture_response",
    "headers",
    "header_files",
    "bearer_token_file",
    "username",
    "password",
    "password_file",
    "secret",
    "secret_file",
    "ca",
    "cert",
    "key",
];

/// A webhook sink whose credentials have not been loaded yet.
pub(crate) struct Webhook {
    builder: HttpBuilder,
    /// The path of the sink's table, such as `sink[0]`.
    table: String,
}

impl Webhook {
    /// Loads the credentials and certificates. Errors cite origins from `layer`.
    pub(super) fn load(&self, layer: &Layer) -> Result<Http> {
        let result = self.builder.clone().build();
        result.map_err(|error| layer.locate(&self.table, error))
    }
}

/// Returns the webhook and its address. Reads no files.
pub(super) fn build(table: &SinkTable, section: &Section<'_>) -> Result<(Webhook, String)> {
    let missing = || section.error("url", "this key is required");
    let url = table.url.as_ref().ok_or_else(missing)?;
    for (key, file_key) in [("secret", "secret_file"), ("password", "password_file")] {
        if section.is_set(key) && section.is_set(file_key) {
            return Err(section.error(file_key, format!("{key} is also set; remove one of them")));
        }
    }
    for (key, required) in [
        ("password", "username"),
        ("password_file", "username"),
        ("cert", "key"),
        ("key", "cert"),
    ] {
        if section.is_set(key) && !section.is_set(required) {
            return Err(section.error(key, format!("also set `{required}`")));
        }
    }
    let mut http = add_credentials(table, Http::builder(url.expose_secret()));
    if let Some(concurrency) = table.concurrency {
        http = http.concurrency(concurrency as usize);
    }
    if let Some(batch_size) = table.batch_size {
        http = http.batch_size(batch_size as usize);
    }
    if let Some(timeout) = table.timeout {
        http = http.timeout(timeout);
    }
    if table.cloud_events {
        http = http.cloud_events();
    }
    if table.capture_response {
        http = http.capture_response();
    }
    let locate = |error| section.layer.locate(&section.path, error);
    let address = http.address().map_err(locate)?;
    let webhook = Webhook {
        builder: http,
        table: section.path.clone(),
    };
    Ok((webhook, address))
}

fn add_credentials(table: &SinkTable, mut http: HttpBuilder) -> HttpBuilder {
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
    for (name, value) in &table.headers {
        http = http.header(name, value.expose_secret());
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
