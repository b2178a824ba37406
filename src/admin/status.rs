//! The backlog of each collection, and the instances that own its lanes.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::{
    OutboxHandle, Outboxes, Topology, format_secs, load_registry,
    sinks::{SinkStatus, sink_statuses},
};
use crate::{
    error::Result,
    model::lane::LANES,
    sink::amqp::probe,
    store::{
        backlog::LaneBacklog,
        members::{
            Owners,
            snapshot::{Group, MembershipSnapshot},
        },
        registry::RegistrySnapshot,
    },
};

/// The number of collections queried concurrently.
const CONCURRENCY: usize = 8;

pub(crate) struct Status {
    pub(crate) collections: Vec<CollectionStatus>,
    pub(crate) sinks: Vec<SinkStatus>,
    pub(crate) membership: MembershipSnapshot,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CollectionStatus {
    pub(crate) component: String,
    pub(crate) collection: String,
    /// Whether the service that writes the outbox relays it, which excludes it from discovery.
    pub(crate) embedded: bool,
    /// Does not include `scheduled`.
    pub(crate) unpublished: u64,
    /// Whether counting stopped at the limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unpublished_more: bool,
    pub(crate) due: u64,
    /// Rows that are scheduled for later.
    pub(crate) scheduled: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) scheduled_more: bool,
    /// How long the oldest row has been due. Negative if it is not due yet.
    pub(crate) oldest_seconds: Option<i64>,
    /// An estimate. `None` if a count was truncated.
    pub(crate) published: Option<u64>,
    /// The instances that serve the collection, for any sink.
    pub(crate) instances: usize,
    pub(crate) alive: usize,
    /// Whether no instance is listed and a group has a format that this version cannot parse.
    #[serde(skip)]
    pub(crate) is_incompatible: bool,
    /// Sorted by sink and instance, unowned lanes last. Instances with different labels can share
    /// lanes.
    pub(crate) owners: Vec<LaneOwner>,
}

/// An instance's lanes for one sink, and their backlog. `instance` is `None` for unowned lanes.
#[derive(Clone, Serialize)]
pub(crate) struct LaneOwner {
    pub(crate) sink: String,
    pub(crate) instance: Option<String>,
    pub(crate) alive: bool,
    pub(crate) lanes: usize,
    pub(crate) unpublished: u64,
}

#[derive(Serialize)]
pub(crate) struct BrokerNode {
    /// The sink's name.
    pub(crate) broker: String,
    pub(crate) address: String,
    pub(crate) state: String,
}

/// Counting scans the unpublished rows, up to `max_count` per collection and row state.
pub(crate) async fn load_status(outboxes: &Outboxes, max_count: Option<u64>) -> Result<Status> {
    let (database, collections) = (&outboxes.database, &outboxes.collections);
    let (membership, snapshot) = tokio::try_join!(
        MembershipSnapshot::load(database),
        load_registry(database, collections)
    )?;
    let backlogs = collections
        .iter()
        .map(|outbox| outbox.store.lane_backlog(max_count));
    let backlogs = stream::iter(backlogs.collect::<Vec<_>>());
    let (backlogs, sinks) = tokio::try_join!(
        backlogs.buffered(CONCURRENCY).try_collect::<Vec<_>>(),
        sink_statuses(collections, &membership, &snapshot),
    )?;
    let pairs = collections.iter().zip(backlogs);
    Ok(Status {
        sinks,
        collections: pairs
            .map(|(outbox, backlog)| {
                CollectionStatus::new(outbox, &backlog, &membership, &snapshot)
            })
            .collect(),
        membership,
    })
}

/// Connects to each node of each RabbitMQ sink and returns its state.
pub(crate) async fn probe_brokers(topology: &Topology<'_>) -> Result<Vec<BrokerNode>> {
    let mut nodes = Vec::new();
    let brokers = topology.brokers.iter();
    for &(sink, settings) in brokers.filter(|(_, settings)| !settings.amqp.is_empty()) {
        for (address, connection) in probe::connect_all(settings).await? {
            let state = match connection {
                Err(reason) => format!("unreachable: {reason}"),
                Ok(connection) => {
                    let is_blocked = connection.connection().status().blocked();
                    connection.close().await;
                    if is_blocked { "blocked" } else { "up" }.into()
                }
            };
            let broker = sink.to_owned();
            nodes.push(BrokerNode {
                broker,
                address,
                state,
            });
        }
    }
    Ok(nodes)
}

impl CollectionStatus {
    pub(crate) fn format_oldest(&self) -> Option<String> {
        self.oldest_seconds.map(|age| match age {
            0.. => format_secs(age),
            _ => format!("due in {}", format_secs(-age)),
        })
    }

    fn new(
        collection: &OutboxHandle,
        backlog: &LaneBacklog,
        membership: &MembershipSnapshot,
        registry: &RegistrySnapshot,
    ) -> Self {
        let name = collection.name();
        let (alive, instances) = membership.instance_counts(name);
        let groups = membership.groups_for(name).into_iter();
        let owners = groups.flat_map(|(sink, group)| {
            let mut records = registry.sinks_for(name);
            let record = records.find(|it| it.sink == sink && !it.is_removed());
            let order = record.map(|it| it.order).unwrap_or_default();
            let assignment = Owners::new(&group.state, name, sink, order);
            lane_owners(sink, group, name, &assignment, backlog)
        });
        Self {
            component: collection.component.id(),
            collection: collection.name().to_owned(),
            embedded: registry
                .outbox(collection.name())
                .is_some_and(|it| it.embedded),
            unpublished: backlog.unpublished,
            unpublished_more: backlog.is_truncated,
            due: backlog.due,
            scheduled: backlog.scheduled,
            scheduled_more: backlog.scheduled_truncated,
            oldest_seconds: backlog.oldest.map(|millis| millis / 1000),
            published: backlog.published,
            instances,
            alive,
            owners: owners.collect(),
            is_incompatible: instances == 0 && !membership.parse_errors.is_empty(),
        }
    }
}

/// A [`LaneOwner`] summed over all collections.
pub(crate) struct InstanceStatus {
    pub(crate) sink: String,
    pub(crate) name: Option<String>,
    pub(crate) alive: bool,
    /// The minimum and maximum lanes per collection, which differ if their configurations do.
    lanes: (usize, usize),
    pub(crate) unpublished: u64,
}

impl InstanceStatus {
    pub(crate) fn format_lanes(&self) -> String {
        match self.lanes {
            (min, max) if min == max => max.to_string(),
            (min, max) => format!("{min} to {max}"),
        }
    }
}

/// Returns the lane owners sorted by sink and name, with each sink's unowned lanes last.
pub(crate) fn instance_statuses(collections: &[CollectionStatus]) -> Vec<InstanceStatus> {
    let mut instances = BTreeMap::new();
    for collection in collections {
        for owner in &collection.owners {
            let key = (
                &owner.sink,
                owner.instance.is_none(),
                owner.instance.as_deref(),
            );
            let entry = instances.entry(key).or_insert_with(|| InstanceStatus {
                sink: owner.sink.clone(),
                name: owner.instance.clone(),
                alive: owner.alive,
                lanes: (owner.lanes, owner.lanes),
                unpublished: 0,
            });
            let (min, max) = entry.lanes;
            entry.lanes = (min.min(owner.lanes), max.max(owner.lanes));
            entry.unpublished += owner.unpublished;
        }
    }
    instances.into_values().collect()
}

fn lane_owners(
    sink: &str,
    group: &Group,
    collection: &str,
    assignment: &Owners<'_>,
    backlog: &LaneBacklog,
) -> Vec<LaneOwner> {
    let owner = |instance: Option<&str>, alive, lanes: &[u8]| {
        let unpublished = lanes.iter().filter_map(|lane| backlog.by_lane.get(lane));
        LaneOwner {
            sink: sink.to_owned(),
            instance: instance.map(str::to_owned),
            alive,
            lanes: lanes.len(),
            unpublished: unpublished.sum(),
        }
    };
    let (mut owners, mut unowned) = (Vec::new(), Vec::from_iter(0..LANES));
    for member in group.serving(collection) {
        let lanes = group.lanes(member, collection, assignment);
        unowned.retain(|lane| !lanes.contains(lane));
        owners.push(owner(Some(&member.id), group.is_alive(member), &lanes));
    }
    owners.sort_by(|a, b| a.instance.cmp(&b.instance));
    if !unowned.is_empty() {
        owners.push(owner(None, false, &unowned));
    }
    owners
}
