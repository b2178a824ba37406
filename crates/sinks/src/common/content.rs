//! The keys that every kind of sink has for its [`Format`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use toa_outbox_core::{
    error::Result,
    routing::{encoding::Encoding, format::Format, template::Template},
    settings::{de, section::Section},
};

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Content {
    pub(crate) headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    pub(crate) encoding: Option<Encoding>,
}

impl Content {
    /// Sets the headers and the encoding of `format`.
    pub(crate) fn apply(&self, section: &Section, format: &mut Format) -> Result<()> {
        format.headers = self.headers.compile(section)?;
        format.encoding = self.encoding.unwrap_or_default();
        Ok(())
    }
}

/// Header templates by name. Values may be credentials, so they serialize as `…`.
#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct Headers(pub(crate) BTreeMap<String, String>);

impl Headers {
    pub(crate) fn compile(&self, section: &Section) -> Result<Vec<(String, Template)>> {
        let compile = |name: &String| Ok((name.clone(), self.template(section, name)?));
        self.0.keys().map(compile).collect()
    }

    /// Compiles the header `name`, which must exist.
    pub(crate) fn template(&self, section: &Section, name: &str) -> Result<Template> {
        // The parser's message may quote the value.
        let expected = "expected text with valid CEL expressions in braces, such as {payload.id}; \
                        write {'{'} and {'}'} for literal braces";
        let template = Template::parse(&self.0[name]);
        template.map_err(|_| section.error(&format!("headers.{name}"), expected))
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_map(self.0.keys().map(|name| (name, "…")))
    }
}
