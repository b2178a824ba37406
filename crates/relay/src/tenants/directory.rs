//! Finds the tenants of a home, and opens their databases.

use std::time::Duration;

use futures::{StreamExt, stream};
use toa_outbox_core::{
    error::{Error, Result},
    routing::tenant::{Tenant, TenantPatterns},
    store::{
        DatabaseRef,
        tenants::{Hint, HintFeed, TenantHost},
    },
    util::text::counted,
};
use tokio::time::timeout;

use crate::registry::{Registry, cache::RegistryCache};

const CONCURRENCY: usize = 8;
/// How long a locked tenant may delay a command for all.
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Returns the tenant of this `name`, if it exists.
    pub async fn find(&self, name: &str) -> Result<Option<Tenant>> {
        let mut tenants = self.list().await?.tenants.into_iter();
        Ok(tenants.find(|tenant| tenant.as_str() == name))
    }

    /// Sends no request.
    pub fn open(&self, tenant: &Tenant) -> DatabaseRef {
        self.host().open_tenant(tenant)
    }

    /// Calls `visit` with the registry of each tenant, and returns the results in order. A tenant
    /// that is locked gets an error.
    pub(crate) async fn visit<T, F: Future<Output = Result<T>>>(
        &self,
        visit: impl Fn(Registry) -> F,
    ) -> Result<Vec<(Tenant, Result<T>)>> {
        let tenants = self.list().await?.tenants;
        let home = RegistryCache::open_optional(Registry::new(&self.home)).await?;

        let visits: Vec<_> = tenants
            .into_iter()
            .map(|tenant| {
                let visit = visit(Registry::of_tenant(&self.open(&tenant), &home));
                async move {
                    let timed_out = |_| Err(Error::store("reading", tenant.as_str(), "timed out"));
                    let result = timeout(VISIT_TIMEOUT, visit).await;
                    let result = result.unwrap_or_else(timed_out);
                    (tenant, result)
                }
            })
            .collect();
        Ok(stream::iter(visits).buffered(CONCURRENCY).collect().await)
    }

    /// Fails unless a relay with these privileges learns of new rows without a sweep.
    pub async fn check_hints(&self) -> Result<()> {
        let mut forbidden = self.watch().await?.forbidden();
        forbidden.retain(|hint| self.parse(&hint.database).is_some());
        forbidden
            .first()
            .map_or(Ok(()), |Hint { database, outbox }| {
                let problem = format!(
                    "this account may not read the id sequence of {}, such as {outbox} here",
                    counted(forbidden.len(), "outbox", "outboxes")
                );
                Err(Error::unsupported(database, problem))
            })
    }

    pub(super) async fn watch(&self) -> Result<Box<dyn HintFeed>> {
        self.host().watch_databases().await
    }
}
