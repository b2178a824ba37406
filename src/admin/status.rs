//! The backlog of each collection, and the instances that own its lanes.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::{
    OutboxHandle, Outboxes, format_secs,
    sinks::{SinkStatus, sink_statuses},
};
use crate::{
    error::Result,
    model::{lane::LANES, settings::Settings},
    sink::amqp::probe,
    store::{
        backlog::LaneBacklog,
        members::snapshot::{Group, MembershipSnapshot},
        registry::Registry,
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
    pub(crate) unpublished: u64,
    /// Whether counting stopped at the limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unpublished_more: bool,
    pub(crate) due: u64,
    /// How long the oldest row has been due. Negative if it is not due yet.
    pub(crate) oldest_seconds: Option<i64>,
    /// An estimate. `None` if the unpublished count was truncated.
    pub(crate) published: Option<u64>,
    pub(crate) delivered_by: Option<String>,
    /// `None` if the collection has no membership group, for example with static slots.
    pub(crate) instances: Option<usize>,
    pub(crate) alive: Option<usize>,
    /// Why this version cannot parse the group's membership document.
    #[serde(skip)]
    pub(crate) incompatible: Option<String>,
    /// Sorted by instance, unowned lanes last. Instances with different labels can share lanes.
    pub(crate) owners: Vec<LaneOwner>,
}

/// An instance's lanes and their backlog. `instance` is `None` for unowned lanes.
#[derive(Clone, Serialize)]
pub(crate) struct LaneOwner {
    pub(crate) instance: Option<String>,
    pub(crate) alive: bool,
    pub(crate) lanes: usize,
    pub(crate) unpublished: u64,
}

#[derive(Serialize)]
pub(crate) struct BrokerNode {
    #[serde(rename = "sink")]
    pub(crate) address: String,
    pub(crate) state: String,
}

/// Counting scans the unpublished rows, up to `max_count` per collection and row state.
pub(crate) async fn load_status(outboxes: &Outboxes, max_count: Option<u64>) -> Result<Status> {
    let (database, collections) = (&outboxes.database, &outboxes.collections);
    let registry = Registry::new(database);
    let (membership, snapshot) =
        tokio::try_join!(MembershipSnapshot::load(database), registry.load())?;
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
            .map(|(outbox, backlog)| CollectionStatus::new(outbox, &backlog, &membership))
            .collect(),
        membership,
    })
}

/// Connects to each configured broker node and returns its state.
pub(crate) async fn probe_broker(settings: &Settings) -> Result<Vec<BrokerNode>> {
    if settings.amqp.is_empty() {
        return Ok(Vec::new());
    }
    let mut nodes = Vec::new();
    for (address, connection) in probe::connect_all(settings).await? {
        let state = match connection {
            Err(reason) => format!("unreachable: {reason}"),
            Ok(connection) => {
                let is_blocked = connection.connection().status().blocked();
                connection.close().await;
                if is_blocked { "blocked" } else { "up" }.into()
            }
        };
        nodes.push(BrokerNode { address, state });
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
    ) -> Self {
        let group = membership.group_for(collection.name());
        Self {
            component: collection.component.id(),
            collection: collection.name().to_owned(),
            unpublished: backlog.unpublished,
            unpublished_more: backlog.published.is_none(),
            due: backlog.due,
            oldest_seconds: backlog.oldest.map(|millis| millis / 1000),
            published: backlog.published,
            delivered_by: membership
                .primary_owner(collection.name())
                .map(ToString::to_string),
            instances: group.as_ref().map(|group| group.members.len()),
            alive: group.as_ref().map(Group::live_count),
            owners: group
                .as_ref()
                .map_or_else(Vec::new, |group| lane_owners(group, backlog)),
            incompatible: group.and_then(|group| group.parse_error),
        }
    }
}

/// A [`LaneOwner`] summed over all collections of its group.
pub(crate) struct InstanceStatus {
    pub(crate) group: String,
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

/// Returns the lane owners sorted by group and name, with each group's unowned lanes last.
pub(crate) fn instance_statuses(collections: &[CollectionStatus]) -> Vec<InstanceStatus> {
    let mut instances = BTreeMap::new();
    for collection in collections {
        let group = collection.delivered_by.as_deref().unwrap_or_default();
        for owner in &collection.owners {
            let key = (group, owner.instance.is_none(), owner.instance.as_deref());
            let entry = instances.entry(key).or_insert_with(|| InstanceStatus {
                group: group.to_owned(),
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

fn lane_owners(group: &Group, backlog: &LaneBacklog) -> Vec<LaneOwner> {
    let owner = |instance: Option<&str>, alive, lanes: &[u8]| {
        let unpublished = lanes.iter().filter_map(|lane| backlog.by_lane.get(lane));
        LaneOwner {
            instance: instance.map(str::to_owned),
            alive,
            lanes: lanes.len(),
            unpublished: unpublished.sum(),
        }
    };
    let members = group.members.iter().map(|member| {
        let lanes = if group.is_stable {
            member.lanes.as_slice()
        } else {
            &[]
        };
        owner(Some(&member.id), member.is_alive, lanes)
    });
    let mut owners: Vec<LaneOwner> = members.collect();
    owners.sort_by(|a, b| a.instance.cmp(&b.instance));
    let unowned = (0..LANES).filter(|lane| group.owners(*lane).next().is_none());
    let unowned: Vec<u8> = unowned.collect();
    if !unowned.is_empty() {
        owners.push(owner(None, false, &unowned));
    }
    owners
}
