//! The keys of a `[[sink]]` table with `kind = "stdout"`.

use std::sync::Arc;

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Stdout;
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
pub(in crate::sink) struct StdoutTable {
    headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
}

impl Table for StdoutTable {
    const KIND: &'static str = "stdout";

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let mut stdout = Stdout::new().encoding(self.encoding.unwrap_or_default());
        stdout.format.headers = self.headers.compile(context.section)?;
        Ok(Box::new(stdout))
    }
}

#[async_trait]
impl Target for Stdout {
    fn summary(&self) -> Value {
        json!({ "to": "standard output" })
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.clone()))
    }
}
