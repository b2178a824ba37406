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
pub(crate) const SHARE: &str =
    "give each replica a TOA_OUTBOX_SLOT=i/n of its own, with one n for all, or none of them any";

/// The claims to the routes of a collection. Those that hold come before those that have ended.
#[derive(Debug)]
pub(crate) struct Claims(Vec<Claim>);

/// A group, or replicas with static slots, that deliver a route or did so last.
#[derive(Debug)]
struct Claim {
    /// The route, or `<sink>/` for all routes to an ordered sink.
    route: String,
    by: ClaimOwner,
    /// Whether that is the service that writes the rows.
    is_of_service: bool,
    has_ended: bool,
}

impl Claims {
    pub(crate) fn of(document: &Document) -> Self {
        // Where it says no time, those that were asked for have just begun.
        let now = document.get_datetime("now").copied();
        let now = now.unwrap_or(DateTime::MIN);
        let claims = document.get_array("claims").into_iter().flatten();
        let claim = |claim: &Bson| {
            let claim = claim.as_document()?;
            Some(Claim {
                route: claim.get_str("route").ok()?.to_owned(),
                by: bson::deserialize_from_bson(claim.get("by")?.clone()).ok()?,
                is_of_service: claim.get_bool("service").unwrap_or(false),
                has_ended: claim.get_datetime("until").is_ok_and(|until| *until <= now),
            })
        };
        let mut claims: Vec<Claim> = claims.filter_map(claim).collect();
        claims.sort_by_key(|claim| claim.has_ended);
        Self(claims)
    }

    /// Whether the service that writes the rows has all of them, or had them last.
    pub(crate) fn are_of_service(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|claim| claim.is_of_service)
    }

    /// Whether any of them holds.
    pub(crate) fn hold(&self) -> bool {
        self.0.first().is_some_and(|claim| !claim.has_ended)
    }

    /// The owner of the claim that has this name, if it holds.
    pub(crate) fn has(&self, name: &str) -> Option<&ClaimOwner> {
        let mut claims = self.0.iter().filter(|claim| !claim.has_ended);
        let claim = claims.find(|claim| claim.route == name)?;
        Some(&claim.by)
    }

    /// Who delivers a route.
    pub(crate) fn by(&self, route: &RouteId) -> Option<&ClaimOwner> {
        self.has(&route.to_string())
            .or_else(|| self.has(&format!("{}/", route.sink)))
    }

    /// The owners of all claims, those whose claims hold before the others.
    pub(crate) fn all(&self) -> Vec<&ClaimOwner> {
        let mut all = Vec::new();
        for claim in &self.0 {
            if !all.contains(&&claim.by) {
                all.push(&claim.by);
            }
        }
        all
    }
}

/// The collection and who delivers its rows, if that is what a document says that has the server's time in `now`.
pub(crate) fn read(document: &Document) -> Option<(String, Claims)> {
    let id = document.get_document("_id").ok()?;
    let collection = id.get_str("collection").ok()?;
    Some((collection.to_owned(), Claims::of(document)))
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;

    #[test]
    fn a_claim_that_has_ended_is_nobodys_and_says_who_delivered_last() {
        let at = DateTime::from_millis;
        let claim = |route: &str, by: &str, until| doc! { "route": route, "by": { "group": by }, "until": at(until) };
        let document = |claims: Vec<Document>| doc! { "_id": { "collection": "pots" }, "now": at(5), "claims": claims };
        let group = |id: &str| ClaimOwner::Group(id.into());
        let gone = claim("amqp/sync", "gone", 5);
        let both = document(vec![gone.clone(), claim("log/", "here", 6)]);
        let (collection, claims) = read(&both).unwrap();
        assert_eq!(collection, "pots");
        assert_eq!(claims.by(&RouteId::new("amqp", "sync")), None);
        assert_eq!(
            claims.by(&RouteId::new("log", "created")),
            Some(&group("here"))
        );
        assert_eq!(claims.all(), [&group("here"), &group("gone")]);
        let (_, last) = read(&document(vec![gone])).unwrap();
        assert_eq!(last.all(), [&group("gone")]);
    }
}
