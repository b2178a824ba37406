//! A read-only view of groups and route claims, for reporting and discovery.

use std::collections::{BTreeMap, BTreeSet};

use bson::{Bson, DateTime, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database, options::ReadConcern};

use super::{
    COLLECTION,
    claims::{self, ClaimOwner, Claims},
    codec, route_prefix,
};
use crate::{
    error::{Error, Result},
    membership::{self, GroupState},
    model::{
        lane::{LANES, Slot},
        route::RouteId,
    },
    store::primary,
};

#[derive(Debug)]
pub(crate) struct MembershipSnapshot {
    database: String,
    groups: BTreeMap<String, Result<StoredGroup, String>>,
    /// Keyed by outbox collection.
    claims: BTreeMap<String, Claims>,
}

/// A group document and the ids of its live members.
type StoredGroup = (GroupState, BTreeSet<String>);

/// A group's members, with their routes limited to one outbox and stripped of its prefix.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: Vec<Member>,
    /// Whether all members have acknowledged the current epoch. Lanes are owned only then.
    pub(crate) is_stable: bool,
    /// Why the group document could not be decoded.
    pub(crate) parse_error: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: String,
    /// Whether the member's last heartbeat is within its lease.
    pub(crate) is_alive: bool,
    /// Whether the member has acknowledged the current epoch.
    pub(crate) has_acknowledged: bool,
    /// Whether the member serves a route of any outbox.
    pub(crate) is_serving: bool,
    pub(crate) routes: BTreeSet<String>,
    /// The lanes that the member owns on at least one route once the group is stable.
    pub(crate) lanes: Vec<u8>,
}

impl MembershipSnapshot {
    pub(crate) async fn load(database: &Database) -> Result<Self> {
        let collection: Collection<bson::Document> = database.collection(COLLECTION);
        let query = async {
            // Compare with the server's clock, which also wrote the timestamps.
            let pipeline = vec![doc! { "$addFields": { "now": "$$NOW" } }];
            let cursor = collection
                .aggregate(pipeline)
                .read_concern(ReadConcern::majority())
                .selection_criteria(primary())
                .into_future();
            cursor.await?.try_collect::<Vec<_>>().await
        };
        let namespace = collection.namespace().to_string();
        let to_error = |error| Error::store("reading group membership", namespace, error);
        let documents = query.await.map_err(to_error)?;
        let mut snapshot = Self {
            database: database.name().to_owned(),
            groups: BTreeMap::new(),
            claims: BTreeMap::new(),
        };
        for document in &documents {
            match document.get("_id") {
                Some(Bson::String(id)) => {
                    let now = document.get_datetime("now").copied();
                    let now = now.unwrap_or_else(|_| DateTime::now());
                    let alive = codec::live_members(document, now);
                    let group = codec::decode(document).map(|group| (group, alive));
                    snapshot.groups.insert(id.clone(), group);
                }
                _ => snapshot.claims.extend(claims::parse(document)),
            }
        }
        Ok(snapshot)
    }

    /// Returns the owners of the claims on a collection, live claims first.
    pub(crate) fn claim_owners(&self, collection: &str) -> Vec<&ClaimOwner> {
        let claims = self.claims.get(collection);
        claims.map_or_else(Vec::new, Claims::owners)
    }

    /// Returns `true` if only the service that writes the outbox relays it, or last did.
    pub(crate) fn is_embedded(&self, collection: &str) -> bool {
        let claims = self.claims.get(collection);
        claims.is_some_and(Claims::all_embedded)
    }

    /// Returns the first of the [`claim_owners`](Self::claim_owners).
    pub(crate) fn primary_owner(&self, collection: &str) -> Option<&ClaimOwner> {
        self.claim_owners(collection).first().copied()
    }

    /// Returns `true` if any route of the outbox has a live claim.
    pub(crate) fn is_claimed(&self, collection: &str) -> bool {
        self.claims.get(collection).is_some_and(Claims::any_live)
    }

    /// Merges all groups with claims on the outbox. Instances with static slots are not included.
    pub(crate) fn group_for(&self, collection: &str) -> Option<Group> {
        let owners = self.claim_owners(collection);
        let groups = owners.into_iter().filter_map(|owner| {
            let ClaimOwner::Group(id) = owner else {
                return None;
            };
            // A database-wide group prefixes its routes with the collection name.
            let prefix = route_prefix(*id == self.database, collection);
            Some(match self.groups.get(id)? {
                Ok((group, alive)) => Group::new(group, alive, &prefix),
                Err(error) => Group {
                    parse_error: Some(error.clone()),
                    ..Group::default()
                },
            })
        });
        groups.reduce(Group::merge)
    }

    /// Returns `true` if instances with static slots, whose liveness is unknown, deliver the route.
    #[cfg(feature = "sidecar")]
    pub(crate) fn has_static_slots(&self, collection: &str, route: &RouteId) -> bool {
        let claims = self.claims.get(collection);
        let owner = claims.and_then(|claims| claims.owner(route));
        owner
            .or_else(|| self.primary_owner(collection))
            .is_some_and(|owner| matches!(owner, ClaimOwner::StaticSlots(_)))
    }
}

impl Group {
    /// Merges two groups that deliver different routes. An unstable group owns no lanes.
    fn merge(mut self, mut other: Self) -> Self {
        for group in [&mut self, &mut other] {
            if !group.is_stable {
                let members = group.members.iter_mut();
                members.for_each(|member| member.lanes.clear());
            }
        }
        self.members.extend(other.members);
        Self {
            members: self.members,
            is_stable: self.is_stable || other.is_stable,
            parse_error: self.parse_error.or(other.parse_error),
        }
    }

    fn new(group: &GroupState, alive: &BTreeSet<String>, prefix: &str) -> Self {
        let members = group.members.iter().map(|member| Member {
            id: member.id.to_string(),
            is_alive: alive.contains(&*member.id),
            has_acknowledged: member.acked_epoch.as_ref() == Some(&group.epoch),
            is_serving: !member.routes.is_empty(),
            routes: member
                .routes
                .iter()
                .filter_map(|route| Some(route.strip_prefix(prefix)?.to_owned()))
                .collect(),
            lanes: owned_lanes(group, member, prefix),
        });
        Self {
            members: members.collect(),
            is_stable: group.is_stable(),
            parse_error: None,
        }
    }

    /// Returns the owners of `lane`. Different routes can have different owners.
    pub(crate) fn owners(&self, lane: u8) -> impl Iterator<Item = &Member> {
        let members = self.members.iter().filter(|_| self.is_stable);
        members.filter(move |member| member.lanes.contains(&lane))
    }

    pub(crate) fn routes(&self) -> BTreeSet<&str> {
        let routes = self.members.iter().flat_map(|member| &member.routes);
        routes.map(String::as_str).collect()
    }

    /// Returns `true` if a live member serves `route`.
    pub(crate) fn serves(&self, route: &RouteId) -> bool {
        self.members.iter().any(|member| member.serves(route))
    }

    pub(crate) fn live_count(&self) -> usize {
        self.members.iter().filter(|member| member.is_alive).count()
    }
}

impl Member {
    pub(crate) fn serves(&self, route: &RouteId) -> bool {
        self.is_alive && self.routes.contains(&route.to_string())
    }
}

fn owned_lanes(group: &GroupState, member: &membership::Member, prefix: &str) -> Vec<u8> {
    let routes = member.routes.iter();
    let routes = routes.filter(|route| route.starts_with(prefix));
    let slots: Vec<Slot> = routes
        .filter_map(|route| group.slot(&member.id, route))
        .collect();
    let is_owned = |lane: &u8| slots.iter().any(|slot| slot.owns(*lane));
    (0..LANES).filter(is_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::membership::Epoch;

    fn epoch(number: u64) -> Epoch {
        Epoch {
            number,
            nonce: "x".into(),
        }
    }

    fn member(id: &str, heartbeat: u64, acked_epoch: u64, routes: &[&str]) -> membership::Member {
        membership::Member {
            id: id.into(),
            heartbeat,
            acked_epoch: Some(epoch(acked_epoch)),
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        }
    }

    fn group(members: &[(&str, u64, u64)]) -> GroupState {
        let member = |&(id, heartbeat, acked_epoch): &(&str, u64, u64)| {
            member(id, heartbeat, acked_epoch, &["amqp/created"])
        };
        GroupState {
            epoch: epoch(2),
            members: members.iter().map(member).collect(),
        }
    }

    #[test]
    fn member_with_expired_lease_is_dead() {
        let now = DateTime::from_millis(100_000);
        let member = |id: &str, age: i64| doc! { "id": id, "lease": 6000, "heartbeatAt": DateTime::from_millis(100_000 - age) };
        let new = doc! { "id": "new" };
        let group = doc! { "members": [member("a", 100), member("b", 7000), new] };
        let alive = ["a", "new"].map(str::to_owned);
        assert_eq!(codec::live_members(&group, now), alive.into());
    }

    #[test]
    fn lanes_are_unowned_until_all_members_ack() {
        let rebalancing = Group::new(&group(&[("a", 5, 2), ("b", 5, 1)]), &BTreeSet::new(), "");
        assert!(!rebalancing.is_stable && rebalancing.owners(0).next().is_none());
        assert_eq!(rebalancing.members[0].lanes.len(), 64);
        let stable = Group::new(&group(&[("a", 5, 2), ("b", 5, 2)]), &BTreeSet::new(), "");
        let owners: Vec<&str> = stable.owners(1).map(|owner| owner.id.as_str()).collect();
        assert_eq!(owners, ["b"]);
    }

    #[test]
    fn shared_group_is_filtered_by_collection() {
        let (pots, cups) = (
            "tea_pots_outbox/amqp/created",
            "tea_cups_outbox/amqp/boiled",
        );
        let mut shared = group(&[]);
        shared.members = vec![member("a", 5, 2, &[pots]), member("b", 5, 2, &[pots, cups])];
        let group_for =
            |collection| Group::new(&shared, &BTreeSet::new(), &route_prefix(true, collection));
        let lanes = |group: &Group| -> Vec<usize> {
            let members = group.members.iter();
            members.map(|member| member.lanes.len()).collect()
        };
        let (pots, cups) = (group_for("tea_pots_outbox"), group_for("tea_cups_outbox"));
        assert_eq!(pots.routes(), ["amqp/created"].into());
        assert_eq!(lanes(&pots), [64, 64]);
        assert_eq!(lanes(&cups), [0, 128]);
        assert!(cups.members[0].is_serving);
        assert_eq!(lanes(&group_for("tea_outbox")), [0, 0]);
    }
}
