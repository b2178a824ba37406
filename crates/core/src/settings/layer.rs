//! Untyped configuration values that remember where they were set.

use std::{borrow::Borrow, collections::HashMap, path::Path};

use config::{ConfigError, Map, Value};
use serde::de::DeserializeOwned;

use super::{
    keys::{FILE_KEYS, key_for_var},
    mask_uris,
    quotes::require_unquoted,
};
use crate::{
    error::{Error, Result},
    util::text_file::{describe_read_error, read_text},
};

/// The values from one source, or from several merged sources.
///
/// Every scalar is a string, so a setting parses the same way in every source.
#[derive(Default)]
pub struct Layer {
    pub values: Map<String, Value>,
    /// Keyed by path, such as `interval` or `sink[0].timeout`.
    pub origins: HashMap<String, Origin>,
}

pub struct Origin {
    /// The key, variable or flag as the user wrote it.
    pub name: String,
    /// `environment`, `command line`, or a file and line.
    pub location: String,
}

impl Layer {
    pub fn insert(&mut self, key: &str, value: String, name: &str, location: &str) {
        let name = name.to_owned();
        let location = location.to_owned();
        self.values.insert(key.into(), value.into());
        self.origins.insert(key.into(), Origin { name, location });
    }

    /// Rejects empty and quoted values, and loads the values that are given as files: `store_file`,
    /// for example, sets `store`. Fails if a key is set in both ways.
    pub fn finish(mut self) -> Result<Self> {
        for (key, value) in &self.values {
            let Ok(text) = value.clone().into_string() else {
                continue;
            };
            if text.is_empty() {
                return Err(self.error(key, "", "expected a value; omit it to use the default"));
            }
            require_unquoted(&text).map_err(|problem| self.error(key, "…", problem))?;
        }

        for (key, file_key) in FILE_KEYS {
            // `origins` has the name and location of each key that is set, for error messages.
            let Some(Origin { name, location }) = self.origins.get(file_key) else {
                continue;
            };
            self.check_unset(key, file_key)?;
            let (path, content) = self.read_file(file_key)?;
            let name = name.clone();
            let location = format!("{location}, from {path}");
            self.insert(key, content.trim().to_owned(), &name, &location);
        }

        Ok(self)
    }

    /// Fails if `key` is set in addition to its `alternative`.
    fn check_unset(&self, key: &str, alternative: &str) -> Result<()> {
        let Some(other) = self.origins.get(key) else {
            return Ok(());
        };
        let problem = format!("{} is also set; remove one of them", other.name);
        Err(self.error(alternative, "…", problem))
    }

    /// Returns the path that `key` is set to and the content of that file, which must not be empty.
    pub fn read_file(&self, key: &str) -> Result<(String, String)> {
        let path: String =
            self.deserialize_value(key, self.values.get(key).cloned().unwrap_or_default())?;
        let content =
            read_secret(&path).map_err(|problem| self.error(key, &mask_path(&path), problem))?;
        Ok((path, content))
    }

    pub fn deserialize<T: DeserializeOwned>(&self) -> Result<T> {
        self.deserialize_value("", self.values.clone().into())
    }

    /// Deserializes `value`, which is located at `path`. Errors never include a value.
    pub fn deserialize_value<T: DeserializeOwned>(&self, path: &str, value: Value) -> Result<T> {
        value.try_deserialize().map_err(|error| {
            let (key, problem) = describe(error);
            // `config` omits the dot after an index, as in `sink[0]timeout`.
            let key = key.replace("].", "]").replace(']', "].");
            self.error(&join(path, &key), "…", problem)
        })
    }

    /// Returns where `path` was set or, if it is not set, where its table starts.
    pub fn location(&self, path: &str) -> String {
        match (self.origins.get(path), path.rsplit_once('.')) {
            (Some(origin), _) => origin.location.clone(),
            (None, Some((table, _))) => self.location(table),
            (None, None) => "default".to_owned(),
        }
    }

    pub fn error(&self, path: &str, value: &str, problem: impl Into<String>) -> Error {
        let name = self.origins.get(path).map_or(path, |origin| &origin.name);
        Error::setting(name, self.location(path), mask_uris(value), problem)
    }

    /// Adds the origin to a validation error about a key or variable of `table`.
    pub fn locate(&self, table: &str, error: Error) -> Error {
        let Error::Setting {
            name,
            value,
            expected,
            ..
        } = &error
        else {
            return error;
        };
        let key = key_for_var(name).unwrap_or(name);
        self.error(&join(table, key), value, expected)
    }
}

/// Returns the content of a file, or why it is unreadable, empty or in quotes.
pub fn read_secret(path: impl AsRef<Path>) -> Result<String, String> {
    let content = read_text(path).map_err(|error| describe_read_error(&error))?;
    if content.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }

    require_unquoted(&content).map_err(|_| "remove the quotes around the file's content")?;
    Ok(content)
}

/// Returns the path of a secret's file for display. Hides a path that does not exist, because it
/// may be the secret itself.
pub fn mask_path(path: impl AsRef<Path>) -> String {
    let path = Some(path.as_ref()).filter(|path| path.exists());
    path.map_or_else(|| "…".to_owned(), |path| path.display().to_string())
}

pub fn join(table: &str, key: &str) -> String {
    format!("{table}.{key}").trim_matches('.').to_owned()
}

/// Splits a deserialization error into a key path and a message without the offending value.
fn describe(error: ConfigError) -> (String, String) {
    match error {
        ConfigError::At { error, key, .. } => {
            let (field, problem) = describe(*error);
            (join(&key.unwrap_or_default(), &field), problem)
        }
        ConfigError::Type { key, expected, .. } => {
            (key.unwrap_or_default(), format!("expected {expected}"))
        }
        ConfigError::NotFound(key) => (key, "this key is required".to_owned()),
        error => {
            // serde reports errors only as text, in the form "<input>, expected <what>".
            let message = error.to_string();
            let Some((input, expected)) = message.rsplit_once(", expected ") else {
                return (String::new(), message);
            };
            match input.strip_prefix("unknown field ") {
                Some(field) => (
                    field.trim_matches('`').to_owned(),
                    format!("unknown setting; expected {expected}"),
                ),
                None => (String::new(), format!("expected {expected}")),
            }
        }
    }
}

pub fn unknown_name<S: Borrow<str>>(name: &str, known: &[S]) -> String {
    let distance = |known: &&str| strsim::damerau_levenshtein(known, name);
    match known.iter().map(S::borrow).min_by_key(distance) {
        Some(closest) if distance(&closest) <= 3 => {
            format!("unknown setting; did you mean {closest}?")
        }
        _ => format!("unknown setting; expected one of {}", known.join(", ")),
    }
}
