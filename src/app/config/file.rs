//! Reads the TOML file and expands `${VAR}` references in its strings.
//!
//! The result is a `Layer`: the raw values, and the origin of each for error messages. Errors show
//! `…` in place of a value, which may be a secret.

use std::io::ErrorKind;

use config::{Map, Value};
use toa_outbox_core::{
    error::{Error, Result},
    settings::{
        keys::{KEYS, library_hint, successor_hint},
        layer::{Layer, Origin, join, unknown_name},
        quotes::require_unquoted,
    },
    util::text_file::{describe_read_error, read_text},
};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

const DEFAULT_PATH: &str = "toa-outbox.toml";

/// Reads the file named by the first of `layers` that sets `config`, or else the default file if it
/// exists. Returns its path and its values.
pub(super) fn read(layers: [&Layer; 2]) -> Result<(Option<String>, Layer)> {
    let explicit = layers
        .iter()
        .find_map(|layer| Some((layer, layer.values.get("config")?.to_string())));
    let path = explicit.as_ref().map_or(DEFAULT_PATH, |(_, path)| path);

    let error = match read_text(path) {
        Ok(text) => return Ok((Some(path.to_owned()), parse(path, &text)?)),
        Err(error) => error,
    };

    let problem = describe_read_error(&error);
    match &explicit {
        Some((layer, _)) => Err(layer.error("config", path, problem)),
        None if error.kind() == ErrorKind::NotFound => Ok((None, Layer::default())),
        None => Err(Error::setting("config", "default", path, problem)),
    }
}

/// Parses the `text` of `file`, and records the line of each value. Rejects unknown top-level keys.
fn parse(file: &str, text: &str) -> Result<Layer> {
    let location = |offset: usize| {
        let newlines = text.bytes().take(offset).filter(|byte| *byte == b'\n');
        format!("{file} line {}", newlines.count() + 1)
    };

    let table = DeTable::parse(text).map_err(|error| {
        // The error's `Display` quotes the line, which may contain a secret.
        let problem = format!("invalid TOML: {}", error.message().replace('\n', ", "));
        let offset = error.span().map_or(0, |span| span.start);
        Error::setting("config", location(offset), "…", problem)
    })?;

    // Two settings make no sense in the file: `config` is the file's own path, and `backlog_limit`
    // applies only to services that write with the library.
    let known: Vec<_> = KEYS
        .into_iter()
        .chain(["component", "sink"])
        .filter(|key| !["config", "backlog_limit"].contains(key))
        .collect();

    let mut layer = Layer::default();
    for (key, value) in table.get_ref() {
        let key: &str = key.get_ref();
        if !known.contains(&key) {
            let origin = location(value.span().start);
            let problem = library_hint(key)
                .or_else(|| successor_hint(key, str::to_owned))
                .unwrap_or_else(|| unknown_name(key, &known));
            return Err(Error::setting(mask_key(key), origin, "…", problem));
        }

        let value = convert(&mut layer, key, key, value, &location)?;
        layer.values.insert(key.to_owned(), value);
    }
    // Reject empty values, and resolve keys such as `store_file`.
    layer.finish()
}

/// Converts the TOML value at `path`, such as `sink[0].url`, expanding variables and recording
/// origins in `layer`.
///
/// Errors refer to the value as `name`, which is `path` with any key masked that may contain a
/// secret. `location` turns a byte offset into a file name and a line.
fn convert(
    layer: &mut Layer,
    path: &str,
    name: &str,
    value: &Spanned<DeValue<'_>>,
    location: &impl Fn(usize) -> String,
) -> Result<Value> {
    let origin = Origin {
        name: name.to_owned(),
        location: location(value.span().start),
    };
    layer.origins.insert(path.to_owned(), origin);

    // Scalars become text, like the values of flags and variables.
    Ok(match value.get_ref() {
        DeValue::String(text) => expand(text, |name| std::env::var(name).ok())
            .map_err(|problem| layer.error(path, "…", problem))?
            .into(),
        DeValue::Integer(number) => number.to_string().into(),
        DeValue::Float(number) => number.to_string().into(),
        DeValue::Boolean(flag) => flag.to_string().into(),
        DeValue::Datetime(time) => time.to_string().into(),
        DeValue::Array(items) => {
            let mut array = Vec::new();
            for (index, item) in items.iter().enumerate() {
                let path = format!("{path}[{index}]");
                let name = format!("{name}[{index}]");
                array.push(convert(layer, &path, &name, item, location)?);
            }
            array.into()
        }
        DeValue::Table(entries) => {
            let mut table = Map::new();
            for (key, value) in entries {
                let key: &str = key.get_ref();
                let path = join(path, key);
                let name = join(name, mask_key(key));
                table.insert(
                    key.to_owned(),
                    convert(layer, &path, &name, value, location)?,
                );
            }
            table.into()
        }
    })
}

/// Hides a key that is not a plain name, such as a whole header line, which may contain a secret.
fn mask_key(key: &str) -> &str {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    if key.chars().all(is_plain) {
        key
    } else {
        "…"
    }
}

/// Replaces `${NAME}` with the value of the variable and `$${` with `${`. Any other `$` is literal,
/// and substituted values are not expanded again.
fn expand(mut text: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    const HINT: &str = "write $${ for a literal ${";
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');

    let mut expanded = String::new();
    while let Some((before, after)) = text.split_once("${") {
        expanded += before;
        if before.ends_with('$') {
            expanded.push('{');
            text = after;
            continue;
        }

        let Some((name, rest)) = after.split_once('}').filter(|(name, _)| is_name(name)) else {
            return Err(format!("expected a variable such as ${{NAME}}; {HINT}"));
        };
        let unset = || format!("environment variable {name} is not set; set it, or {HINT}");
        let value = lookup(name).ok_or_else(unset)?;
        // Within a longer text, such as an expression, the quotes may be meant.
        if expanded.is_empty() && rest.is_empty() {
            require_unquoted(&value).map_err(|problem| format!("in {name}, {problem}"))?;
        }

        expanded += &value;
        text = rest;
    }
    Ok(expanded + text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::config::{ProcessConfig, Tables, component, sinks};
    use toa_outbox_core::{
        settings::{Settings, de, section::Section},
        sink::default_selector,
    };
    use toa_outbox_sinks::kinds::{KINDS, OPTIONAL_KINDS};

    /// The documents that contain configuration snippets.
    const PAGES: &[&str] = &[
        include_str!("../../../docs/reference/configuration.md"),
        include_str!("../../../docs/start/sql.md"),
        include_str!("../../../docs/guides/ordering.md"),
        include_str!("../../../docs/guides/routing.md"),
        include_str!("../../../docs/guides/tenants.md"),
        include_str!("../../../docs/guides/tenants-migration.md"),
        include_str!("../../../docs/stores/entity-changes.md"),
        include_str!("../../../docs/stores/sql.md"),
        include_str!("../../../docs/sinks/overview.md"),
        include_str!("../../../docs/sinks/rabbitmq.md"),
        include_str!("../../../docs/sinks/kafka.md"),
        include_str!("../../../docs/guides/debezium.md"),
        include_str!("../../../docs/sinks/nats.md"),
        include_str!("../../../docs/sinks/aws.md"),
        include_str!("../../../docs/sinks/webhooks.md"),
        include_str!("../../../docs/sinks/files-and-handlers.md"),
        include_str!("../../../docs/operations/console.md"),
        include_str!("../../../docs/reference/toa.md"),
    ];

    fn validate(text: &str) -> Result<()> {
        let layer = parse("page", text)?;
        let settings = Settings::load(&layer)?;
        let root = Section::root(&layer);
        let fields = layer.deserialize::<ProcessConfig>()?.entity_fields;
        let tables: Tables = layer.deserialize()?;
        let env_selector = default_selector(&settings);

        let (components, _) =
            component::build_all(&tables.component, &root, &env_selector, &fields)?;
        let built = sinks::build_all(tables.sink, &root, &components, &settings)?;
        sinks::validate_files(&built, &layer)
    }

    /// Returns `true` if `snippet` has a kind of sink that this build leaves out.
    fn needs_disabled_feature(snippet: &str) -> bool {
        OPTIONAL_KINDS.iter().any(|(name, _)| {
            let is_enabled = KINDS.iter().any(|kind| kind.name == *name);
            !is_enabled && snippet.contains(&format!("kind = {name:?}"))
        })
    }

    #[test]
    fn documentation_snippets_are_valid() {
        validate(include_str!("../../../examples/deploy/toa-outbox.toml")).unwrap();
        for block in PAGES
            .iter()
            .flat_map(|page| page.split("```toml\n").skip(1))
        {
            let (text, _) = block.split_once("```").unwrap();
            if needs_disabled_feature(text) {
                continue;
            }

            // The secret files and variables do not exist here.
            let mut text = text
                .replace("client_secret_file", "client_secret")
                .replace("secret_file", "#")
                .replace("credentials_file", "#")
                .replace("password_file", "password");
            while let Some((before, variable)) = text.split_once("${") {
                text = format!("{before}{}", variable.replacen('}', "", 1));
            }
            validate(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        }
    }

    #[test]
    fn documentation_lists_every_component_and_sink_key() {
        let mut keys = de::keys::<sinks::SinkTable>().to_vec();
        keys.extend(KINDS.iter().flat_map(|kind| (kind.keys)()));
        keys.extend(de::keys::<component::ComponentTable>());
        keys.extend(de::keys::<component::LabelTable>());

        for key in keys {
            let is_documented =
                PAGES[0].contains(&format!("\n{key} = ")) || PAGES[0].contains(&format!("`{key}`"));
            assert!(is_documented || key == "label", "{key} is undocumented");
        }
    }

    #[test]
    fn expand_replaces_only_braced_variables() {
        let lookup = |name: &str| (name == "A").then(|| "${B}$".to_owned());
        for (text, expanded) in [
            ("x${A}${A}y", "x${B}$${B}$y"),
            ("$${A} $${", "${A} ${"),
            ("pa$$word $A ^a$ $", "pa$$word $A ^a$ $"),
        ] {
            assert_eq!(expand(text, lookup).unwrap(), expanded);
        }

        assert!(expand("${B}", lookup).unwrap_err().contains("B is not set"));
        for text in ["${hunter2", "${hunter2!}", "${}"] {
            assert!(!expand(text, lookup).unwrap_err().contains("hunter2"));
        }
    }
}
