//! Sidecar configuration.
//!
//! Flags override environment variables, which override the file. An invalid value is an error even
//! if it is overridden.

mod component;
mod file;
mod process;
pub(crate) mod sinks;

use serde::Deserialize;
use tokio::sync::OnceCell;

use super::topology::{SinkConfig, Topology};
use crate::{
    error::Result,
    routing::component::Component,
    settings::{Settings, env, layer::Layer, section::Section},
    store::DatabaseRef,
};
use component::{ComponentTable, Source};

pub(crate) use crate::settings::mask_uris;
pub(crate) use process::{ProcessConfig, Token};

/// The validated configuration of the sidecar.
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) process: ProcessConfig,
    /// Declared components. If there are none, the sidecar discovers outbox collections.
    pub(crate) components: Vec<Component>,
    /// The declaration of each entry in `components`.
    pub(crate) sources: Vec<Source>,
    pub(crate) sinks: Vec<SinkConfig>,
    /// See [`Topology::fallback`].
    pub(crate) fallback: SinkConfig,
    /// Path of the configuration file, if one was read.
    pub(crate) file: Option<String>,
    /// The merged raw values and their origins.
    pub(crate) layer: Layer,
    /// The connection pool, if the process [has only one](crate::store::has_one_pool).
    pub(super) database: OnceCell<DatabaseRef>,
}

/// The arrays of tables in the file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tables {
    component: Vec<ComponentTable>,
    sink: Vec<::config::Value>,
}

impl Config {
    /// Loads the file and the environment, and applies `flags` on top.
    pub(crate) fn load(flags: Layer) -> Result<Self> {
        Self::load_with_env(flags, env::load(std::env::vars_os())?)
    }

    /// Like [`load`](Self::load), with `env` in place of the `TOA_*` variables.
    pub(crate) fn load_with_env(flags: Layer, env: Layer) -> Result<Self> {
        let (file, mut layer) = file::read([&flags, &env])?;
        for overrides in [env, flags] {
            // Validate values before they are overridden.
            Settings::load(&layer)?;
            layer.deserialize::<ProcessConfig>()?;
            layer.values.extend(overrides.values);
            layer.origins.extend(overrides.origins);
        }
        let settings = Settings::load(&layer)?;
        let tables: Tables = layer.deserialize()?;
        let root = Section::root(&layer);
        let process = ProcessConfig::load(&layer)?;
        let fields = &process.entity_fields;
        let fallback = sinks::build_fallback(&settings)?;
        let (components, sources) =
            component::build_all(&tables.component, &root, &fallback.selector, fields)?;
        Ok(Self {
            process,
            sinks: sinks::build_all(tables.sink, &root, &components, &settings)?,
            fallback,
            settings,
            components,
            sources,
            file,
            layer,
            database: OnceCell::new(),
        })
    }

    pub(crate) fn topology(&self) -> Topology<'_> {
        Topology {
            settings: &self.settings,
            components: &self.components,
            entity_fields: &self.process.entity_fields,
            sinks: &self.sinks,
            fallback: &self.fallback,
        }
    }
}
