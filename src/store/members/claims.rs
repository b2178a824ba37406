//! Stored route claims.

use std::fmt;

use bson::{Bson, DateTime, Document};

use crate::model::route::RouteId;

/// The holder of a claim. Stored as `{ group: <id> }` or `{ staticSlots: <count> }`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ClaimOwner {
    /// The members of the group with this id.
    Group(String),
    /// The instances configured with one of this many static slots.
    StaticSlots(u8),
}

impl fmt::Display for ClaimOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(id) => write!(f, "group {id}"),
            Self::StaticSlots(count) => write!(f, "static slots of {count}"),
        }
    }
}

/// Advice for instances whose slot settings conflict.
pub(crate) const STATIC_SLOT_HINT: &str =
    "set a distinct TOA_OUTBOX_SLOT=i/n with the same n on every instance, or unset it on all";

/// The route claims of one outbox, live claims first.
#[derive(Debug)]
pub(crate) struct Claims(Vec<Claim>);

#[derive(Debug)]
struct Claim {
    /// The route, or `<sink>/` for all routes to an ordered sink.
    route: String,
    owner: ClaimOwner,
    /// Whether the owner is the service that writes the rows.
    is_embedded: bool,
    is_expired: bool,
}

impl Claims {
    pub(crate) fn from_document(document: &Document) -> Self {
        // The reply to a claim request has no `now`. The requested claims in it are all live.
        let now = document.get_datetime("now").copied();
        let now = now.unwrap_or(DateTime::MIN);
        let claims = document.get_array("claims").into_iter().flatten();
        let claim = |claim: &Bson| {
            let claim = claim.as_document()?;
            Some(Claim {
                route: claim.get_str("route").ok()?.to_owned(),
                owner: bson::deserialize_from_bson(claim.get("owner")?.clone()).ok()?,
                is_embedded: claim.get_bool("service").unwrap_or(false),
                is_expired: claim
                    .get_datetime("expiresAt")
                    .is_ok_and(|until| *until <= now),
            })
        };
        let mut claims: Vec<Claim> = claims.filter_map(claim).collect();
        claims.sort_by_key(|claim| claim.is_expired);
        Self(claims)
    }

    /// Returns `true` if all claims, live or expired, belong to the service that writes the rows.
    pub(crate) fn all_embedded(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|claim| claim.is_embedded)
    }

    pub(crate) fn any_live(&self) -> bool {
        self.0.first().is_some_and(|claim| !claim.is_expired)
    }

    /// Returns the owner of the live claim with this name.
    pub(crate) fn owner_by_name(&self, name: &str) -> Option<&ClaimOwner> {
        let mut claims = self.0.iter().filter(|claim| !claim.is_expired);
        let claim = claims.find(|claim| claim.route == name)?;
        Some(&claim.owner)
    }

    #[cfg_attr(not(any(test, feature = "sidecar")), expect(dead_code))]
    pub(crate) fn owner(&self, route: &RouteId) -> Option<&ClaimOwner> {
        self.owner_by_name(&route.to_string())
            .or_else(|| self.owner_by_name(&format!("{}/", route.sink)))
    }

    /// Returns the distinct owners, those with live claims first.
    pub(crate) fn owners(&self) -> Vec<&ClaimOwner> {
        let mut owners = Vec::new();
        for claim in &self.0 {
            if !owners.contains(&&claim.owner) {
                owners.push(&claim.owner);
            }
        }
        owners
    }
}

/// Parses a claims document into the outbox name and its claims. `now` must hold the server time.
pub(crate) fn parse(document: &Document) -> Option<(String, Claims)> {
    let id = document.get_document("_id").ok()?;
    let collection = id.get_str("collection").ok()?;
    Some((collection.to_owned(), Claims::from_document(document)))
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;

    #[test]
    fn expired_claim_only_reports_last_owner() {
        let at = DateTime::from_millis;
        let claim = |route: &str, owner: &str, until| doc! { "route": route, "owner": { "group": owner }, "expiresAt": at(until) };
        let document = |claims: Vec<Document>| doc! { "_id": { "collection": "pots" }, "now": at(5), "claims": claims };
        let group = |id: &str| ClaimOwner::Group(id.into());
        let expired = claim("amqp/sync", "gone", 5);
        let both = document(vec![expired.clone(), claim("log/", "here", 6)]);
        let (collection, claims) = parse(&both).unwrap();
        assert_eq!(collection, "pots");
        assert_eq!(claims.owner(&RouteId::new("amqp", "sync")), None);
        assert_eq!(
            claims.owner(&RouteId::new("log", "created")),
            Some(&group("here"))
        );
        assert_eq!(claims.owners(), [&group("here"), &group("gone")]);
        let (_, last) = parse(&document(vec![expired])).unwrap();
        assert_eq!(last.owners(), [&group("gone")]);
    }
}
