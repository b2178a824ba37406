//! Confidential settings. Nothing here implements `Debug` or `Serialize`, so the settings of a sink
//! cannot derive them either.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toa_outbox_core::{
    error::{Error, Result},
    settings::layer::{mask_path, read_secret},
};

/// A value that is given as text or read from a file.
#[derive(Clone)]
pub(crate) struct Secret {
    /// The origin and the name of the setting, for errors.
    origin: &'static str,
    pub(crate) setting: String,
    text: String,
    /// Takes precedence over `text`.
    pub(crate) path: Option<PathBuf>,
}

impl Secret {
    pub(crate) fn text(origin: &'static str, setting: &str, text: String) -> Self {
        Self {
            origin,
            setting: setting.to_owned(),
            text,
            path: None,
        }
    }

    pub(crate) fn file(origin: &'static str, setting: &str, path: PathBuf) -> Self {
        Self {
            path: Some(path),
            ..Self::text(origin, setting, String::new())
        }
    }

    /// Returns the setting `<key>_file` if it has a `path`, or else the setting `key`.
    pub(crate) fn either(
        origin: &'static str,
        key: &str,
        text: Option<String>,
        path: Option<&Path>,
    ) -> Self {
        match path {
            Some(path) => Self::file(origin, &format!("{key}_file"), path.into()),
            None => Self::text(origin, key, text.unwrap_or_default()),
        }
    }

    /// Returns the value, without the trailing newline of a file. Blocks.
    pub(crate) fn read(&self) -> Result<String> {
        let Some(path) = &self.path else {
            return Ok(self.text.clone());
        };
        let text = read_secret(path).map_err(|problem| self.invalid(problem))?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Creates an error that omits the value.
    pub(crate) fn invalid(&self, expected: impl Into<String>) -> Error {
        let value = self.path.as_ref().map_or_else(|| "…".into(), mask_path);
        Error::setting(&self.setting, self.origin, value, expected)
    }
}

/// A user name and its password.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Login {
    pub(crate) username: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
}

impl Login {
    pub(crate) fn text(username: String, password: String) -> Self {
        Self {
            username: Some(username),
            password: Some(password),
            password_file: None,
        }
    }

    pub(crate) fn file(username: String, path: PathBuf) -> Self {
        Self {
            username: Some(username),
            password: None,
            password_file: Some(path),
        }
    }

    /// Returns the password, which is empty if none is set.
    pub(crate) fn password(&self, origin: &'static str) -> Secret {
        let text = self.password.clone();
        let path = self.password_file.as_deref();
        Secret::either(origin, "password", text, path)
    }
}
