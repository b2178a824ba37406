//! Validates and describes a `[[sink]]` table with `kind = "http"`.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result, routing::format::Format, sink::DynSink, util::clock::format_duration,
};

use super::{
    HttpBuilder,
    builder::{HttpConfig, parse_url},
    endpoints,
    headers::{is_allowed_for_events, normalize},
};
use crate::config::{Context, Table, Target, check_pairs};

impl Table for HttpConfig {
    const KIND: &'static str = "http";

    /// Validates the sink's table, and turns it into a builder. A header value with a brace is a
    /// template.
    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        if let Some(table) = self.endpoints.clone() {
            return endpoints::config::build(self, &table, section);
        }
        if !section.is_set("url") {
            return Err(section.error("url", "this key is required"));
        }
        for key in endpoints::config::OWN_KEYS {
            section.check_requires(key, "endpoints")?;
        }
        section.check_exclusive("secret", "secret_file")?;
        section.check_exclusive("password", "password_file")?;
        // Some keys are valid only together with another one.
        check_pairs(section)?;

        let mut http = HttpBuilder::new(self.clone()).login(&self.login);
        if let Some(path) = &self.bearer_token_file {
            http = http.bearer_token_file(path);
        }
        for secret in &self.secret {
            http = http.secret(secret);
        }
        if let Some(path) = &self.secret_file {
            http = http.secret_file(path);
        }
        for (name, path) in &self.header_files {
            http = http.header_file(name, path);
        }
        for (name, value) in &self.content.headers.0 {
            http = if value.contains('{') {
                http.header_template(name, self.content.headers.template(section, name)?)
            } else {
                http.header(name, value)
            };
        }

        // Check the URL now, while the error can still point to its place in the file.
        parse_url(&self.url).map_err(|error| section.locate(error))?;
        Ok(Box::new(http))
    }
}

#[async_trait]
impl Target for HttpBuilder {
    fn summary(&self) -> Value {
        let config = &self.config;
        let batching = self.config.batching;
        // The path and the query may contain a token.
        let address = parse_url(&config.url).map(|url| url.origin().ascii_serialization());
        json!({
            "to": address.ok(), "cloud_events": config.cloud_events,
            "concurrency": batching.concurrency, "batch_size": batching.batch_size,
            "timeout": batching.timeout.map(format_duration),
        })
    }

    fn format(&self) -> Format {
        Format::default().encoding(self.config.content.encoding.unwrap_or_default())
    }

    fn forwards_header(&self, name: &str) -> bool {
        let is_batched = self.config.batching.batch_size.is_some_and(|size| size > 1);
        let is_in_body = self.config.cloud_events || is_batched;
        is_in_body || is_allowed_for_events(&normalize(name))
    }

    fn validate(&self) -> Result<()> {
        self.start().map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.clone().build()?))
    }
}
