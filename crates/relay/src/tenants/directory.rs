//! Finds the tenants of a home, and opens their databases.

use toa_outbox_core::{
    error::{Error, Result},
    routing::tenant::{Tenant, TenantPatterns},
    store::{
        DatabaseRef,
        tenants::{HintFeed, TenantHost},
    },
};

#[derive(Clone)]
pub struct Directory {
    home: DatabaseRef,
    patterns: TenantPatterns,
}

pub struct Listing {
    /// Sorted by name.
    pub tenants: Vec<Tenant>,
    /// The databases that match the patterns, but whose names a [`Tenant`] cannot have.
    pub misnamed: Vec<String>,
}

impl Directory {
    /// Sends no request. Fails unless `home` is a kind of database that can have tenants.
    pub fn new(home: &DatabaseRef, patterns: &TenantPatterns) -> Result<Self> {
        let capabilities = home.capabilities();
        if capabilities.tenants.is_none() {
            let problem = format!(
                "`tenants` is not supported on {}; run a sidecar for each database, and give it a \
                 `tenant`",
                capabilities.kind
            );
            return Err(Error::unsupported(home.name(), problem));
        }
        Ok(Self {
            home: home.clone(),
            patterns: patterns.clone(),
        })
    }

    fn host(&self) -> &dyn TenantHost {
        let host = self.home.capabilities().tenants;
        host.expect("`new` has checked the kind of database")
    }

    pub fn home(&self) -> &DatabaseRef {
        &self.home
    }

    /// Returns the tenant that a database of this `name` would be.
    pub fn parse(&self, name: &str) -> Option<Tenant> {
        Tenant::parse(name).filter(|_| self.patterns.matches(name))
    }

    pub async fn list(&self) -> Result<Listing> {
        let mut names = self.host().list_databases().await?;
        names.retain(|name| self.patterns.matches(name));
        names.sort();

        let tenants = names
            .iter()
            .filter_map(|name| Tenant::parse(name))
            .collect();
        names.retain(|name| Tenant::parse(name).is_none());
        Ok(Listing {
            tenants,
            misnamed: names,
        })
    }

    /// Sends no request.
    pub fn open(&self, tenant: &Tenant) -> DatabaseRef {
        self.host().open_tenant(tenant)
    }

    pub(super) async fn watch(&self) -> Result<Box<dyn HintFeed>> {
        self.host().watch_databases().await
    }
}
