//! Chooses the instance that delivers an outbox to an ordered sink.

use std::{collections::BTreeSet, ops::Bound};

use super::route_name;
use crate::{
    membership::{GroupState, Member},
    model::route::RouteId,
    routing::routes::covers,
};

/// Returns the member of an ordered sink's `group` that owns the sink's cursor in an outbox.
///
/// Picks the member whose patterns cover the most routes. Ties are broken by a hash of the outbox
/// and sink, which spreads the cursors across the group.
pub(crate) fn cursor_owner<'a>(
    group: &'a GroupState,
    collection: &str,
    sink: &str,
) -> Option<&'a Member> {
    let prefix = route_name(collection, "");
    let routes_of = |member: &Member| -> Vec<RouteId> {
        let from = (Bound::Included(&*prefix), Bound::Unbounded);
        let names = member.routes.range::<str, _>(from);
        let names = names.map_while(|name| name.strip_prefix(&prefix));
        names.filter_map(RouteId::parse).collect()
    };
    let served: Vec<Vec<RouteId>> = group.members.iter().map(routes_of).collect();
    let all: BTreeSet<&RouteId> = served.iter().flatten().collect();
    let coverage = |own: &Vec<RouteId>| {
        let is_covered = |route: &RouteId| own.iter().any(|it| it == route || covers(it, route));
        all.iter().filter(|route| is_covered(route)).count()
    };
    let counts: Vec<usize> = served.iter().map(coverage).collect();
    let max = counts.iter().max().filter(|max| **max > 0)?;
    let members = group.members.iter().zip(&counts);
    let candidates = Vec::from_iter(members.filter(|(_, count)| *count == max));
    Some(candidates[stable_hash(collection, sink) as usize % candidates.len()].0)
}

/// FNV-1a, which is the same on every platform and in every build.
fn stable_hash(collection: &str, sink: &str) -> u32 {
    let bytes = collection.bytes().chain(sink.bytes());
    bytes.fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::membership::Epoch;

    /// Given each member's labels in a hundred outboxes, returns the members that own a cursor.
    fn owners(labels: [&[&str]; 3]) -> Vec<usize> {
        let outboxes = Vec::from_iter((0..100).map(|index| format!("outbox{index}")));
        let member = |(index, labels): (usize, &&[&str])| {
            let routes = outboxes.iter().flat_map(|outbox| {
                let name = |label: &&str| route_name(outbox, RouteId::new("hook", label)).into();
                labels.iter().map(name)
            });
            Member {
                id: index.to_string().into(),
                heartbeat: 0,
                acked_epoch: None,
                routes: Arc::new(routes.collect()),
                lease: Duration::ZERO,
            }
        };
        let group = GroupState {
            epoch: Epoch {
                number: 1,
                nonce: "x".into(),
            },
            members: labels.iter().enumerate().map(member).collect(),
        };
        let owners = outboxes
            .iter()
            .filter_map(|it| cursor_owner(&group, it, "hook"));
        let owners: BTreeSet<usize> = owners.map(|owner| owner.id.parse().unwrap()).collect();
        owners.into_iter().collect()
    }

    #[test]
    fn owner_covers_the_most_routes() {
        let (old, new) = (["b"], ["a", "b"]);
        assert_eq!(owners([&old, &old, &[]]), [0, 1]);
        assert_eq!(owners([&old, &new, &old]), [1]);
        assert_eq!(owners([&old, &["a"], &new]), [2]);
        assert_eq!(owners([&["*:paid", "*:placed"], &["*"], &["*:p*"]]), [1]);
        assert!(owners([&[], &[], &[]]).is_empty());
    }
}
