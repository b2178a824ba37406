//! A table of the configuration file.

use super::layer::{Layer, join};
use crate::error::{Error, Result};

/// The position of a table in the file, used to report errors about its keys.
pub struct Section<'a> {
    pub layer: &'a Layer,
    pub path: String,
}

impl<'a> Section<'a> {
    pub fn root(layer: &'a Layer) -> Self {
        let path = String::new();
        Self { layer, path }
    }

    /// Returns the section of element `index` in the array of tables `key`.
    pub fn element(&self, key: &str, index: usize) -> Self {
        let path = join(&self.path, &format!("{key}[{index}]"));
        Self { path, ..*self }
    }

    pub fn location(&self, key: &str) -> String {
        self.layer.location(&join(&self.path, key))
    }

    pub fn is_set(&self, key: &str) -> bool {
        self.layer.origins.contains_key(&join(&self.path, key))
    }

    /// Fails if `value`, the value of `key`, is empty.
    pub fn require(&self, key: &str, value: &str) -> Result<()> {
        if value.is_empty() {
            return Err(self.error(key, "this key is required"));
        }
        Ok(())
    }

    pub fn error(&self, key: &str, problem: impl Into<String>) -> Error {
        self.layer.error(&join(&self.path, key), "…", problem)
    }

    /// Adds the origin to a validation error that names a key of this table.
    pub fn locate(&self, error: Error) -> Error {
        self.layer.locate(&self.path, error)
    }

    /// Fails if both keys are set.
    pub fn check_exclusive(&self, key: &str, alternative: &str) -> Result<()> {
        if self.is_set(key) && self.is_set(alternative) {
            let problem = format!("{key} is also set; remove one of them");
            return Err(self.error(alternative, problem));
        }
        Ok(())
    }

    /// Fails if `key` is set without `required`.
    pub fn check_requires(&self, key: &str, required: &str) -> Result<()> {
        if self.is_set(key) && !self.is_set(required) {
            return Err(self.error(key, format!("also set `{required}`")));
        }
        Ok(())
    }
}
