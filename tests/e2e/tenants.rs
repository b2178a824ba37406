//! Events that belong to a tenant.

mod identity;
