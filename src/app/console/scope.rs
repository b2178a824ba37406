//! The `tenant` parameter, which makes any page or action apply to one tenant.
//!
//! Links and forms must pass it on, or an action for one tenant would apply to all. They get it
//! from the scope in which their page is [rendered](Site::render).

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use toa_outbox_core::{error::Result, routing::tenant::Tenant, util::lock::lock};
use toa_outbox_relay::admin::invalid_arg;

use super::{
    Console, Site,
    form::{Fields, TENANT_PARAM, with_tenant},
};

/// The number of tenants whose pages stay cached.
const MAX_RECENT: usize = 16;

/// The consoles of the tenants that were last viewed, newest first.
#[derive(Default)]
pub(super) struct RecentTenants(Mutex<VecDeque<Arc<Console>>>);

impl Site {
    /// Returns the console that `fields` select, and the other fields.
    pub(super) async fn select(&self, fields: &Fields) -> Result<(Arc<Console>, Fields)> {
        let names = fields.submitted().filter(|(name, _)| *name == TENANT_PARAM);
        let names: Vec<_> = names.map(|(_, value)| value).collect();
        let refuse = |problem| Err(invalid_arg(TENANT_PARAM, names[0], problem));

        let (name, directory) = match (&names[..], &self.main.tenants) {
            ([], _) => return Ok((self.main.clone(), fields.clone())),
            ([name], Some(directory)) => (name, directory),
            (_, Some(_)) => return refuse("this parameter may be given only once"),
            (_, None) => return refuse("this console has no `tenants`"),
        };
        let Some(tenant) = directory.find(name).await? else {
            return refuse("there is no such tenant; the page /tenants lists them");
        };

        let mut recent = lock(&self.recent_tenants.0);
        let index = recent.iter().position(|it| it.tenant() == Some(&tenant));
        let console = match index.and_then(|index| recent.remove(index)) {
            Some(console) => console,
            None => Console::new(&directory.open(&tenant), self.main.config.clone())?.into(),
        };
        recent.push_front(console.clone());
        recent.truncate(MAX_RECENT);

        Ok((console, fields.filter(|name, _| name != TENANT_PARAM)))
    }

    /// Calls `render`, whose links and forms then stay with the tenant that `console` was selected
    /// for.
    pub(super) fn render<T>(&self, console: &Console, render: impl FnOnce() -> T) -> T {
        let tenant = console.tenant().filter(|_| self.main.tenants.is_some());
        with_tenant(tenant.cloned(), render)
    }
}

impl Console {
    fn tenant(&self) -> Option<&Tenant> {
        self.database.tenancy().map(|tenancy| &tenancy.tenant)
    }
}
