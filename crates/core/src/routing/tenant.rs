//! The tenant of an event, and how it becomes part of the event's identity.
//!
//! A message's id starts with its tenant. Every inbox and every broker deduplicates by that id, so
//! none of them has to know about tenants to keep their events apart.

use std::{borrow::Cow, fmt, sync::Arc};

use super::label::pattern;
use crate::model::{canonical::digest, lane::LANES};

/// The header that names a message's tenant. An event's own counts only if its database has none.
pub const TENANT_HEADER: &str = "toa-tenant";

/// The error of a template or a filter that needs a tenant.
pub const NO_TENANT: &str = "the event has no tenant; emit it with one, write it in one \
    of the `tenants`, or set `tenant` in the sidecar's settings";

/// The limit of both MongoDB and PostgreSQL.
const MAX_NAME_BYTES: usize = 63;

/// The limit of an AMQP `message_id`, and of the id of a row.
const MAX_ID_BYTES: usize = 255;

/// The name of a customer whose events have a database of their own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(Arc<str>);

impl Tenant {
    pub const EXPECTED: &str = "one name of 1 to 63 bytes, without `/`, `*`, `,` or quotes";

    /// Returns `None` unless `name` is as [expected](Self::EXPECTED).
    pub fn parse(name: &str) -> Option<Self> {
        Self::is_valid(name).then(|| Self(name.into()))
    }

    pub fn is_valid(name: &str) -> bool {
        let is_reserved = |c: char| c.is_control() || "/*,\"'".contains(c);
        (1..=MAX_NAME_BYTES).contains(&name.len())
            && name.trim() == name
            && !name.contains(is_reserved)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the lane of the home database whose owner serves this tenant. All releases must
    /// agree on it, or two instances would serve the tenant during an upgrade.
    pub fn lane(&self) -> u8 {
        digest(self.0.as_bytes())[0] % LANES
    }

    /// Returns `<tenant>/<id>`. An `id` that would make this too long is replaced by its SHA-256.
    pub fn qualify(&self, id: &str) -> String {
        let id: Cow<str> = if self.0.len() + 1 + id.len() > MAX_ID_BYTES {
            hex::encode(digest(id.as_bytes())).into()
        } else {
            id.into()
        };
        [self.as_str(), &id].join("/")
    }

    /// Returns the row's id in a [qualified](Self::qualify) one, if that is of this tenant.
    pub fn unqualify<'a>(&self, id: &'a str) -> Option<&'a str> {
        id.strip_prefix(self.as_str())?.strip_prefix('/')
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Selects the databases that are tenants: those that match a pattern, and none with a leading `!`.
#[derive(Clone, Debug)]
pub struct TenantPatterns(Vec<String>);

impl TenantPatterns {
    /// The error says what was expected.
    pub fn parse(patterns: Vec<String>) -> Result<Self, &'static str> {
        let is_valid = |pattern: &String| {
            let name = pattern.strip_prefix('!').unwrap_or(pattern);
            Tenant::parse(&name.replace('*', "x")).is_some() && !name.contains(['?', '%', '['])
        };
        if patterns.iter().any(|pattern| pattern.contains(',')) {
            return Err("expected no `,`; in a variable, separate the patterns with spaces");
        }
        if !patterns.iter().all(is_valid) {
            return Err("expected names whose only wildcard is `*`, such as \"tenant_*\"");
        }
        if patterns.iter().all(|pattern| pattern.starts_with('!')) {
            return Err("expected a pattern without `!` too, such as \"tenant_*\"");
        }
        Ok(Self(patterns))
    }

    pub fn matches(&self, name: &str) -> bool {
        let mut is_included = false;
        for pattern in &self.0 {
            match pattern.strip_prefix('!') {
                Some(excluded) if pattern::matches(excluded, name) => return false,
                Some(_) => {}
                None => is_included |= pattern::matches(pattern, name),
            }
        }
        is_included
    }

    pub fn as_slice(&self) -> &[String] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn name_is_validated() {
        for name in ["tenant-42", "Acme Corp", "müller.de", &"x".repeat(63)] {
            assert_eq!(Tenant::parse(name).unwrap().as_str(), name);
        }
        for name in ["", " a", "a/b", "a_*", "a,b", "a\n", "'a'", &"x".repeat(64)] {
            assert_eq!(Tenant::parse(name), None, "{name}");
        }
    }

    #[test]
    fn lane_never_changes() {
        // `printf acme | sha256sum` starts with 0x82.
        assert_eq!(Tenant::parse("acme").unwrap().lane(), 2);
    }

    #[test]
    fn exclusion_wins_wherever_it_stands() {
        let parse = |text: &str| TenantPatterns::parse(text.split(' ').map(Into::into).collect());
        for text in ["tenant_* !tenant_test_*", "!tenant_test_* tenant_*"] {
            let patterns = parse(text).unwrap();
            assert!(patterns.matches("tenant_42"));
            assert!(!patterns.matches("tenant_test_1") && !patterns.matches("app"));
        }
        for text in ["!a", "a_%", "a,b", "a_?", "a !"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn ids_stay_distinct_and_within_the_limit(
            events in prop::collection::btree_set(("[ab]{1,2}", "(x{250})?[ab/]{1,5}"), 2..20),
        ) {
            let ids: std::collections::BTreeSet<_> = events
                .iter()
                .map(|(tenant, id)| Tenant::parse(tenant).unwrap().qualify(id))
                .collect();

            prop_assert_eq!(ids.len(), events.len());
            prop_assert!(ids.iter().all(|id| id.len() <= MAX_ID_BYTES));
        }
    }
}
