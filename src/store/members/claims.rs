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

/// How replicas with static slots and others come to share rows.
pub(crate) const STATIC_SLOT_HINT: &str =
    "give each replica a TOA_OUTBOX_SLOT=i/n of its own, with one n for all, or none of them any";

/// The claims to the routes of a collection. Those that hold come before those that have ended.
#[derive(Debug)]
pub(crate) struct Claims(Vec<Claim>);

/// A group, or replicas with static slots, that deliver a route or did so last.
#[derive(Debug)]
struct Claim {
    /// The route, or `<sink>/` for all routes to an ordered sink.
    route: String,
    owner: ClaimOwner,
    /// Whether that is the service that writes the rows.
    is_embedded: bool,
    is_expired: bool,
}

impl Claims {
    pub(crate) fn from_document(document: &Document) -> Self {
        // Where it says no time, those that were asked for have just begun.
        let now = document.get_datetime("now").copied();
        let now = now.unwrap_or(DateTime::MIN);
        let claims = document.get_array("claims").into_iter().flatten();
        let claim = |claim: &Bson| {
            let claim = claim.as_document()?;
            Some(Claim {
                route: claim.get_str("route").ok()?.to_owned(),
                owner: bson::deserialize_from_bson(claim.get("by")?.clone()).ok()?,
                is_embedded: claim.get_bool("service").unwrap_or(false),
                is_expired: claim.get_datetime("until").is_ok_and(|until| *until <= now),
            })
        };
        let mut claims: Vec<Claim> = claims.filter_map(claim).collect();
        claims.sort_by_key(|claim| claim.is_expired);
        Self(claims)
    }

    /// Whether the service that writes the rows has all of them, or had them last.
    pub(crate) fn all_embedded(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|claim| claim.is_embedded)
    }

    /// Whether any of them holds.
    pub(crate) fn any_live(&self) -> bool {
        self.0.first().is_some_and(|claim| !claim.is_expired)
    }

    /// The owner of the claim that has this name, if it holds.
    pub(crate) fn owner_by_name(&self, name: &str) -> Option<&ClaimOwner> {
        let mut claims = self.0.iter().filter(|claim| !claim.is_expired);
        let claim = claims.find(|claim| claim.route == name)?;
        Some(&claim.owner)
    }

    /// Who delivers a route.
    pub(crate) fn owner(&self, route: &RouteId) -> Option<&ClaimOwner> {
        self.owner_by_name(&route.to_string())
            .or_else(|| self.owner_by_name(&format!("{}/", route.sink)))
    }

    /// The owners of all claims, those whose claims hold before the others.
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

/// The collection and who delivers its rows, if that is what a document says that has the server's time in `now`.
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
        let claim = |route: &str, owner: &str, until| doc! { "route": route, "by": { "group": owner }, "until": at(until) };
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
