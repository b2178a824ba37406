//! Who shares the lanes at the moment, as far as one can tell who only reads.

use std::collections::{BTreeMap, BTreeSet};

use bson::{Bson, DateTime, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database, options::ReadConcern};

use super::{claims, codec};
use crate::{
    error::{Error, Result},
    membership::{self, Document},
    model::{
        lane::{LANES, Slot},
        route::RouteId,
    },
    store::{
        members::{
            COLLECTION,
            claims::{ClaimOwner, Claims},
            prefix,
        },
        primary,
    },
};

/// Everything in the collection of the groups.
#[derive(Debug)]
pub(crate) struct Census {
    database: String,
    groups: BTreeMap<String, Result<Seen, String>>,
    /// By outbox collection, who delivers its rows.
    bindings: BTreeMap<String, Claims>,
}

/// A group as it is spelled, and which of its members live.
type Seen = (Document, BTreeSet<String>);

/// The replicas that share lanes, as one outbox collection sees them: of their routes those to it, by the names its
/// rows know them by.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: Vec<Member>,
    /// Whether everybody has stood down for the present epoch, so that lanes are owned.
    pub(crate) is_settled: bool,
    /// Why the document says nothing to this version.
    pub(crate) foreign: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: String,
    /// Whether the member has given a sign of life within its lease.
    pub(crate) is_alive: bool,
    /// Whether it has stood down for the present epoch.
    pub(crate) has_acknowledged: bool,
    /// Whether it serves anything, of this collection or of another.
    pub(crate) is_serving: bool,
    pub(crate) routes: BTreeSet<String>,
    /// Those it would own for some route once everybody has acknowledged.
    pub(crate) lanes: Vec<u8>,
}

impl Census {
    /// Reads all groups, and who delivers which collection.
    pub(crate) async fn take(database: &Database) -> Result<Self> {
        let slots: Collection<bson::Document> = database.collection(COLLECTION);
        let asked = async {
            // The server says what time it is, since it also wrote when each member gave its last sign of life.
            let with_time = vec![doc! { "$addFields": { "now": "$$NOW" } }];
            let found = slots
                .aggregate(with_time)
                .read_concern(ReadConcern::majority())
                .selection_criteria(primary())
                .into_future();
            found.await?.try_collect::<Vec<_>>().await
        };
        let found = asked.await.map_err(|error| {
            Error::store("reading who delivers", slots.namespace().to_string(), error)
        })?;
        let mut census = Self {
            database: database.name().to_owned(),
            groups: BTreeMap::new(),
            bindings: BTreeMap::new(),
        };
        for document in &found {
            match document.get("_id") {
                Some(Bson::String(id)) => {
                    let now = document
                        .get_datetime("now")
                        .copied()
                        .unwrap_or_else(|_| DateTime::now());
                    let alive = codec::alive(document, now);
                    let seen = codec::read(document).map(|group| (group, alive));
                    census.groups.insert(id.clone(), seen);
                }
                _ => census.bindings.extend(claims::read(document)),
            }
        }
        Ok(census)
    }

    /// Returns the owners of the claims on a collection, live claims first.
    pub(crate) fn who_delivers(&self, collection: &str) -> Vec<&ClaimOwner> {
        let bound = self.bindings.get(collection);
        bound.map_or_else(Vec::new, Claims::all)
    }

    /// Whether only the service that writes the rows of a collection delivers them, or did so last.
    pub(crate) fn is_of_service(&self, collection: &str) -> bool {
        let bound = self.bindings.get(collection);
        bound.is_some_and(Claims::are_of_service)
    }

    /// The first that [`who_delivers`](Self::who_delivers) names; none: nobody has delivered yet.
    pub(crate) fn delivered_by(&self, collection: &str) -> Option<&ClaimOwner> {
        self.who_delivers(collection).first().copied()
    }

    /// Whether a replica that is set up in another way would have to stand by: others deliver rows of the collection, or did so minutes ago.
    pub(crate) fn is_claimed(&self, collection: &str) -> bool {
        self.bindings.get(collection).is_some_and(Claims::hold)
    }

    /// The replicas that deliver the rows of a collection, but for those with static slots.
    pub(crate) fn group_of(&self, collection: &str) -> Option<Group> {
        let groups = self.who_delivers(collection).into_iter().filter_map(|by| {
            let ClaimOwner::Group(id) = by else {
                return None;
            };
            // The group of a whole database is shared by its components.
            let prefix = prefix(*id == self.database, collection);
            Some(match self.groups.get(id)? {
                Ok((group, alive)) => Group::of(group, alive, &prefix),
                Err(foreign) => Group {
                    foreign: Some(foreign.clone()),
                    ..Group::default()
                },
            })
        });
        groups.reduce(Group::join)
    }

    /// Whether a route of a collection is delivered by replicas with static slots: nobody tells whether they live.
    #[cfg(feature = "sidecar")]
    pub(crate) fn is_fixed(&self, collection: &str, route: &RouteId) -> bool {
        let bound = self.bindings.get(collection);
        let by = bound.and_then(|bound| bound.by(route));
        by.or_else(|| self.delivered_by(collection))
            .is_some_and(|by| matches!(by, ClaimOwner::StaticSlots(_)))
    }
}

impl Group {
    /// With one that has claimed what this one does not deliver. Nobody owns a lane in one that is not settled.
    fn join(mut self, mut other: Self) -> Self {
        for group in [&mut self, &mut other] {
            if !group.is_settled {
                let members = group.members.iter_mut();
                members.for_each(|member| member.lanes.clear());
            }
        }
        self.members.extend(other.members);
        Self {
            members: self.members,
            is_settled: self.is_settled || other.is_settled,
            foreign: self.foreign.or(other.foreign),
        }
    }

    fn of(group: &Document, alive: &BTreeSet<String>, prefix: &str) -> Self {
        let members = group.members.iter().map(|member| Member {
            id: member.id.to_string(),
            is_alive: alive.contains(&*member.id),
            has_acknowledged: member.seen.as_ref() == Some(&group.epoch),
            is_serving: !member.routes.is_empty(),
            routes: member
                .routes
                .iter()
                .filter_map(|route| Some(route.strip_prefix(prefix)?.to_owned()))
                .collect(),
            lanes: lanes(group, member, prefix),
        });
        Self {
            members: members.collect(),
            is_settled: group.settled(),
            foreign: None,
        }
    }

    /// The members that own a lane, each for a route of its own: they may know different ones.
    pub(crate) fn owners(&self, lane: u8) -> impl Iterator<Item = &Member> {
        let members = self.members.iter().filter(|_| self.is_settled);
        members.filter(move |member| member.lanes.contains(&lane))
    }

    /// Every route that some member serves.
    pub(crate) fn routes(&self) -> BTreeSet<&str> {
        let routes = self.members.iter().flat_map(|member| &member.routes);
        routes.map(String::as_str).collect()
    }

    /// Whether a live member serves this route.
    pub(crate) fn serves(&self, route: &RouteId) -> bool {
        self.members.iter().any(|member| member.serves(route))
    }

    pub(crate) fn alive(&self) -> usize {
        self.members.iter().filter(|member| member.is_alive).count()
    }
}

impl Member {
    /// Whether the member lives and serves this route.
    pub(crate) fn serves(&self, route: &RouteId) -> bool {
        self.is_alive && self.routes.contains(&route.to_string())
    }
}

fn lanes(group: &Document, member: &membership::Member, prefix: &str) -> Vec<u8> {
    let routes = member.routes.iter();
    let routes = routes.filter(|route| route.starts_with(prefix));
    let slots: Vec<Slot> = routes
        .filter_map(|route| group.slot(&member.id, route))
        .collect();
    let owned = |lane: &u8| slots.iter().any(|slot| slot.owns(*lane));
    (0..LANES).filter(owned).collect()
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

    fn member(id: &str, beat: u64, seen: u64, routes: &[&str]) -> membership::Member {
        membership::Member {
            id: id.into(),
            beat,
            seen: Some(epoch(seen)),
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        }
    }

    fn group(members: &[(&str, u64, u64)]) -> Document {
        let member =
            |&(id, beat, seen): &(&str, u64, u64)| member(id, beat, seen, &["amqp/created"]);
        Document {
            epoch: epoch(2),
            members: members.iter().map(member).collect(),
        }
    }

    #[test]
    fn who_has_given_no_sign_of_life_within_its_lease_is_dead() {
        let now = DateTime::from_millis(100_000);
        let member = |id: &str, ago: i64| doc! { "id": id, "lease": 6000, "at": DateTime::from_millis(100_000 - ago) };
        let new = doc! { "id": "new" };
        let group = doc! { "members": [member("a", 100), member("b", 7000), new] };
        let alive = ["a", "new"].map(str::to_owned);
        assert_eq!(codec::alive(&group, now), alive.into());
    }

    #[test]
    fn nobody_owns_a_lane_while_somebody_has_not_let_go() {
        let open = Group::of(&group(&[("a", 5, 2), ("b", 5, 1)]), &BTreeSet::new(), "");
        assert!(!open.is_settled && open.owners(0).next().is_none());
        assert_eq!(open.members[0].lanes.len(), 64);
        let settled = Group::of(&group(&[("a", 5, 2), ("b", 5, 2)]), &BTreeSet::new(), "");
        let owners: Vec<&str> = settled.owners(1).map(|owner| owner.id.as_str()).collect();
        assert_eq!(owners, ["b"]);
    }

    #[test]
    fn a_collection_sees_of_a_shared_group_what_is_its_own() {
        let (pots, cups) = (
            "tea_pots_outbox/amqp/created",
            "tea_cups_outbox/amqp/boiled",
        );
        let mut shared = group(&[]);
        shared.members = vec![member("a", 5, 2, &[pots]), member("b", 5, 2, &[pots, cups])];
        let of = |collection| Group::of(&shared, &BTreeSet::new(), &prefix(true, collection));
        let lanes = |group: &Group| -> Vec<usize> {
            let members = group.members.iter();
            members.map(|member| member.lanes.len()).collect()
        };
        let (pots, cups) = (of("tea_pots_outbox"), of("tea_cups_outbox"));
        assert_eq!(pots.routes(), ["amqp/created"].into());
        assert_eq!(lanes(&pots), [64, 64]);
        assert_eq!(lanes(&cups), [0, 128]);
        assert!(cups.members[0].is_serving);
        assert_eq!(lanes(&of("tea_outbox")), [0, 0]);
    }
}
