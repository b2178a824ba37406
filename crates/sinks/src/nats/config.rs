//! Validates and describes a `[[sink]]` table with `kind = "nats"`.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    routing::format::Format,
    sink::{
        DynSink,
        findings::{Finding, NodeStatus},
    },
    util::clock::format_duration,
};

use super::{
    NatsBuilder, builder::DEFAULT_SUBJECT, check, encoder::subject_error, settings::NatsConfig,
};
use crate::config::{Check, Context, Table, Target, check_pairs, template};

impl Table for NatsConfig {
    const KIND: &'static str = "nats";
    const DESTINATION: Option<&'static str> = Some("subject");
    // It logs the values of headers, and an error for each refused login.
    const SECRET_LOG_TARGETS: &'static [&'static str] = &["async_nats"];

    /// Validates the sink's table, compiles its templates, and turns it into a builder.
    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.check_exclusive("url", "url_file")?;
        section.check_exclusive("password", "password_file")?;

        // At most one way to log in.
        let logins = ["username", "token", "token_file", "credentials_file"];
        for (index, key) in logins.iter().enumerate() {
            for other in &logins[index + 1..] {
                section.check_exclusive(key, other)?;
            }
        }
        check_pairs(section)?;
        if self.url.is_empty() && self.url_file.is_none() {
            return Err(section.error("url", "set this key or `url_file`"));
        }

        let mut nats = NatsBuilder::new(self);
        if let Some(subject) = template(section, "subject", nats.config.subject.as_deref())? {
            if let Some(problem) = subject.as_literal().and_then(subject_error) {
                return Err(section.error("subject", problem));
            }
            nats = nats.subject(subject);
        }
        nats.config.content.apply(section, &mut nats.format)?;

        let locate = |error| section.locate(error);
        nats.check_settings().map_err(locate)?;
        // Inline URLs can be validated now. A URL file is only read later.
        if nats.config.url_file.is_none() {
            nats.config.addresses().map_err(locate)?;
        }
        Ok(Box::new(nats))
    }
}

#[async_trait]
impl Target for NatsBuilder {
    fn summary(&self) -> Value {
        let config = &self.config;
        let limits = self.config.limits();
        // An unreadable `url_file` is reported by `validate`.
        let addresses = config.addresses().unwrap_or_default();
        json!({
            "to": addresses.join(" "),
            "subject": config.subject.as_deref().unwrap_or(DEFAULT_SUBJECT),
            "headers": config.content.headers, "cloud_events": config.cloud_events,
            "concurrency": limits.concurrency, "batch_size": limits.batch_size,
            "timeout": format_duration(config.timeout()),
        })
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn validate(&self) -> Result<()> {
        self.config.load().map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.clone().build()?))
    }

    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        Ok(check::nodes(self.config.load()?).await)
    }

    async fn check(&self, input: &Check<'_>) -> Result<Vec<Finding>> {
        Ok(check::subjects(self.config.load()?, input).await)
    }
}
