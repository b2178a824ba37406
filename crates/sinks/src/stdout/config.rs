//! The keys of a `[[sink]]` table with `kind = "stdout"`.

use std::sync::Arc;

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::{Value, json};
use toa_outbox_core::{error::Result, routing::format::Format, sink::DynSink};

use super::Stdout;
use crate::{
    common::content::Content,
    config::{Context, Table, Target},
};

#[derive(Deserialize)]
pub(crate) struct StdoutTable {
    #[serde(rename = "<content>")]
    content: Content,
}

impl Table for StdoutTable {
    const KIND: &'static str = "stdout";

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let mut stdout = Stdout::new();
        self.content.apply(context.section, &mut stdout.format)?;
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
