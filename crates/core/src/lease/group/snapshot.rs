//! A read-only view of the groups, for reporting.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bson::{DateTime, Document};

use super::{GroupStore, Owners, codec, covers_route, declaration_name, instance_of, route_name};
use crate::{
    error::Result,
    lease::{
        protocol::{GroupState, Member, Route, Routes},
        tenants::{ALL_TENANTS, tenant_route},
    },
    model::{
        lane::{LANES, Slot},
        route::RouteId,
    },
    routing::tenant::Tenant,
};

#[derive(Clone, Debug, Default)]
pub struct MembershipSnapshot {
    /// Keyed by sink.
    pub groups: BTreeMap<String, Group>,
    /// Why a sink's group document could not be decoded.
    pub parse_errors: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Group {
    pub state: GroupState,
    /// The ids of the members whose last heartbeat is within their lease.
    alive: BTreeSet<String>,
    pub epoch_age: Duration,
}

impl MembershipSnapshot {
    pub async fn load(store: &Arc<impl GroupStore + ?Sized>) -> Result<Self> {
        // Compare with the server's clock, which also wrote the timestamps.
        let (documents, now) = store.read_groups().await?;
        let now = DateTime::from_millis(now);

        let mut snapshot = Self::default();
        for document in &documents {
            let Ok(sink) = document.get_str("_id").map(str::to_owned) else {
                continue;
            };
            match codec::decode(document) {
                Ok(state) => {
                    let epoch_at = document.get_datetime("epochAt").ok().copied();
                    let group = Group {
                        state,
                        alive: live_members(document, now),
                        epoch_age: epoch_at
                            .map_or(Duration::MAX, |at| now.saturating_duration_since(at)),
                    };
                    snapshot.groups.insert(sink, group);
                }
                Err(error) => {
                    snapshot.parse_errors.insert(sink, error);
                }
            }
        }
        Ok(snapshot)
    }

    /// Turns the groups of a home into those of one `tenant`, as if they listed its `routes`. Each
    /// of those is given with its outbox.
    pub fn into_tenant(mut self, tenant: &Tenant, routes: &[(&str, RouteId)]) -> Self {
        for (sink, group) in &mut self.groups {
            let shared: Route = route_name(ALL_TENANTS, tenant_route(sink)).into();
            let own = routes
                .iter()
                .filter(|(_, route)| *route.sink == **sink)
                .map(|(outbox, route)| route_name(outbox, route).into());
            let own: Routes = Arc::new(own.collect());

            let is_owner = |member: &&Member| {
                let slot = group.state.slot(&member.id, &shared);
                slot.is_some_and(|slot| slot.owns(tenant.lane()))
            };
            let owner = group.live().find(is_owner).map(|member| member.id.clone());

            // Without a live owner, any of the members may be the next.
            group.state.members.retain(|member| {
                member.routes.contains(&shared) && owner.as_ref().is_none_or(|id| *id == member.id)
            });
            for member in &mut group.state.members {
                member.routes = Arc::clone(&own);
            }
            let members = &group.state.members;
            group
                .alive
                .retain(|id| members.iter().any(|member| *member.id == **id));
        }
        self
    }

    /// Returns the sinks and groups with a member that serves the outbox.
    ///
    /// The last members of a retired sink are never evicted, so groups without a live member are
    /// returned only if there is no other.
    pub fn groups_for(&self, outbox: &str) -> Vec<(&str, &Group)> {
        let groups = self
            .groups
            .iter()
            .map(|(sink, group)| (&**sink, group))
            .filter(|(_, group)| group.serving(outbox).next().is_some());
        let (live, dead): (Vec<_>, Vec<_>) = groups.partition(|(_, group)| group.live_count() > 0);
        if live.is_empty() { dead } else { live }
    }

    /// Counts the live instances and all instances that serve the outbox, for any sink.
    pub fn instance_counts(&self, outbox: &str) -> (usize, usize) {
        let mut instances = BTreeMap::new();
        for (_, group) in self.groups_for(outbox) {
            for member in group.serving(outbox) {
                let instance = instance_of(&member.id);
                *instances.entry(instance).or_insert(false) |= group.is_alive(member);
            }
        }

        let alive = instances.values().filter(|is_alive| **is_alive).count();
        (alive, instances.len())
    }

    /// Returns the ids of the live members that serve a route of the outbox.
    pub fn served_by(&self, outbox: &str, route: &RouteId) -> Vec<&str> {
        let name = route_name(outbox, route);
        self.live_in(&route.sink)
            .filter(|member| member.routes.contains(&*name))
            .map(|member| &*member.id)
            .collect()
    }

    /// Returns `true` if a live member sends the events of a route, perhaps under a wider pattern.
    pub fn is_covered(&self, outbox: &str, route: &RouteId) -> bool {
        let name = route_name(outbox, route);
        self.live_in(&route.sink).any(|member| {
            // A member lists the routes of all its outboxes, so try the cheap comparison first.
            member.routes.contains(&*name)
                || member
                    .routes
                    .iter()
                    .any(|served| covers_route(served, &name))
        })
    }

    /// Returns `false` if it is certain that no live instance runs `sink` for the outbox. A member
    /// has no routes while it starts, or while its sink keeps failing.
    pub fn may_run(&self, outbox: &str, sink: &str) -> bool {
        let Some(group) = self.groups.get(sink) else {
            return self.parse_errors.contains_key(sink);
        };

        group.live().any(|member| member.routes.is_empty())
            || group.serving(outbox).any(|member| group.is_alive(member))
    }

    /// Counts the distinct combinations of declaration and routes with which live members serve
    /// `sink` for the outbox.
    pub fn declarations(&self, outbox: &str, sink: &str) -> usize {
        let prefixes = [declaration_name(outbox, ""), route_name(outbox, "")];
        let declarations = self.live_in(sink).filter_map(|member| {
            let names: Vec<_> = member
                .routes
                .iter()
                .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
                .collect();
            (!names.is_empty()).then_some(names)
        });
        declarations.collect::<BTreeSet<_>>().len()
    }

    /// Returns the routes of the outbox that any member serves, whether or not it is alive.
    pub fn routes(&self, outbox: &str) -> BTreeSet<RouteId> {
        let prefix = route_name(outbox, "");
        self.groups
            .values()
            .flat_map(|group| &group.state.members)
            .flat_map(|member| member.routes.iter())
            .filter_map(|name| RouteId::parse(name.strip_prefix(&prefix)?))
            .collect()
    }

    /// Returns the instances that are live members of the group of `sink`.
    pub fn live_instances(&self, sink: &str) -> BTreeSet<&str> {
        self.live_in(sink)
            .map(|member| instance_of(&member.id))
            .collect()
    }

    /// Returns the live members of the group of `sink`.
    fn live_in(&self, sink: &str) -> impl Iterator<Item = &Member> + use<'_> {
        self.groups.get(sink).into_iter().flat_map(Group::live)
    }

    /// Returns `true` if the same members are alive in both, and serve the same routes.
    pub fn has_same_live_members(&self, other: &Self) -> bool {
        let own = self.live_members().map(|it| (&it.id, &it.routes));
        own.eq(other.live_members().map(|it| (&it.id, &it.routes)))
    }

    pub fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.groups.values().flat_map(Group::live)
    }
}

impl Group {
    pub fn is_alive(&self, member: &Member) -> bool {
        self.alive.contains(&*member.id)
    }

    pub fn live(&self) -> impl Iterator<Item = &Member> {
        self.state
            .members
            .iter()
            .filter(|member| self.is_alive(member))
    }

    pub fn live_count(&self) -> usize {
        self.alive.len()
    }

    /// Returns the members that serve a route of the outbox.
    pub fn serving(&self, outbox: &str) -> impl Iterator<Item = &Member> {
        let prefix = route_name(outbox, "");
        self.state
            .members
            .iter()
            .filter(move |member| member.routes.iter().any(|route| route.starts_with(&prefix)))
    }

    /// Returns the lanes that `member` owns on at least one route of the outbox.
    pub fn lanes(&self, member: &Member, outbox: &str, owners: &Owners<'_>) -> Vec<u8> {
        if !self.state.is_stable() {
            return Vec::new();
        }

        let prefix = route_name(outbox, "");
        let slots: Vec<Slot> = member
            .routes
            .iter()
            .filter(|route| route.starts_with(&prefix))
            .filter_map(|route| owners.slot(&member.id, route))
            .collect();

        let is_owned = |lane: &u8| slots.iter().any(|slot| slot.owns(*lane));
        (0..LANES).filter(is_owned).collect()
    }
}

/// Returns the ids of members whose last heartbeat is within their lease at server time `now`.
/// A member without `heartbeatAt` counts as alive.
fn live_members(group: &Document, now: DateTime) -> BTreeSet<String> {
    let is_alive = |member: &&Document| {
        let lease = Duration::from_millis(codec::get_u64(member, "lease").unwrap_or(0));
        let heartbeat_at = member.get_datetime("heartbeatAt").ok();
        heartbeat_at.is_none_or(|at| now.saturating_duration_since(*at) < lease)
    };

    codec::members(group)
        .filter(is_alive)
        .filter_map(|member| member.get_str("id").ok())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bson::doc;

    use super::*;
    use crate::{lease::protocol::Epoch, model::sink::Order};

    fn epoch(number: u64) -> Epoch {
        Epoch {
            number,
            nonce: "x".into(),
        }
    }

    const POTS: &str = "pots_outbox/amqp/created";
    const CUPS: &str = "cups_outbox/amqp/boiled";

    fn member(id: &str, acked_epoch: u64, routes: &[&str]) -> Member {
        Member {
            id: id.into(),
            heartbeat: 5,
            acked_epoch: Some(epoch(acked_epoch)),
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        }
    }

    fn group(members: Vec<Member>, alive: &[&str]) -> Group {
        let epoch = epoch(2);
        Group {
            state: GroupState { epoch, members },
            alive: alive.iter().map(|&id| id.to_owned()).collect(),
            epoch_age: Duration::ZERO,
        }
    }

    fn lane_counts(group: &Group, outbox: &str) -> Vec<usize> {
        let owners = Owners::new(&group.state, outbox, "", Order::None);
        let lanes = |member| group.lanes(member, outbox, &owners).len();
        group.serving(outbox).map(lanes).collect()
    }

    #[test]
    fn member_with_expired_lease_is_dead() {
        let now = DateTime::from_millis(100_000);
        let member = |id: &str, age: i64| doc! { "id": id, "lease": 6000, "heartbeatAt": DateTime::from_millis(100_000 - age) };
        let new = doc! { "id": "new" };
        let group = doc! { "members": [member("a", 100), member("b", 7000), new] };

        let alive = ["a", "new"].map(str::to_owned);
        assert_eq!(live_members(&group, now), alive.into());
    }

    #[test]
    fn lanes_are_unowned_until_all_members_ack() {
        let group = |acked| {
            group(
                vec![member("a", 2, &[POTS]), member("b", acked, &[POTS])],
                &[],
            )
        };
        assert_eq!(lane_counts(&group(1), "pots_outbox"), [0, 0]);
        assert_eq!(lane_counts(&group(2), "pots_outbox"), [64, 64]);
    }

    #[test]
    fn shared_group_is_filtered_by_outbox() {
        let group = group(
            vec![member("a", 2, &[POTS]), member("b", 2, &[POTS, CUPS])],
            &[],
        );
        assert_eq!(lane_counts(&group, "pots_outbox"), [64, 64]);
        assert_eq!(lane_counts(&group, "cups_outbox"), [128]);
        assert!(lane_counts(&group, "pots").is_empty());
    }

    #[test]
    fn instance_in_several_groups_counts_once() {
        let single = |id, route, alive| group(vec![member(id, 2, &[route])], alive);
        let groups = [
            ("amqp".into(), single("a.1", POTS, &["a.1"])),
            ("hook".into(), single("a.3", "pots_outbox/hook/*", &["a.3"])),
            (
                "retired".into(),
                single("b.1", "pots_outbox/retired/*", &[]),
            ),
        ];
        let snapshot = MembershipSnapshot {
            groups: groups.into(),
            ..MembershipSnapshot::default()
        };

        assert_eq!(snapshot.instance_counts("pots_outbox"), (1, 1));
        let served_by = |sink| snapshot.served_by("pots_outbox", &RouteId::new(sink, "*"));
        assert_eq!(served_by("hook"), ["a.3"]);
        assert!(served_by("retired").is_empty());
    }
}
