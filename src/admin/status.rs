//! What waits in each collection, for how long, and who sees to it.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::{
    Collection, Outboxes, seconds,
    sinks::{Sink, sinks},
};
use crate::{
    error::Result,
    model::{lane::LANES, settings::Settings},
    sink::amqp::probe,
    store::{
        backlog::Backlog,
        members::snapshot::{Census, Group},
        registry::Registry,
    },
};

/// How many collections are counted at a time.
const ABREAST: usize = 8;

pub(crate) struct Status {
    pub(crate) collections: Vec<CollectionStatus>,
    pub(crate) sinks: Vec<Sink>,
    pub(crate) census: Census,
}

/// What waits in one collection.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CollectionStatus {
    pub(crate) component: String,
    pub(crate) collection: String,
    pub(crate) unpublished: u64,
    /// Whether there are more than were counted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unpublished_more: bool,
    pub(crate) due: u64,
    /// For how long the oldest has been due; negative: it is not due yet.
    pub(crate) oldest_seconds: Option<i64>,
    /// None where not all that is unpublished was counted.
    pub(crate) published: Option<u64>,
    pub(crate) delivered_by: Option<String>,
    /// None where no group says who is there.
    pub(crate) replicas: Option<usize>,
    pub(crate) alive: Option<usize>,
    /// Why the group says nothing to this version.
    #[serde(skip)]
    pub(crate) foreign: Option<String>,
    /// By replica, and what is in lanes that nobody owns last. A lane may be that of several, each for other labels.
    pub(crate) owners: Vec<Owner>,
}

/// A replica, or nobody, and what waits in its lanes.
#[derive(Clone, Serialize)]
pub(crate) struct Owner {
    pub(crate) replica: Option<String>,
    pub(crate) alive: bool,
    pub(crate) lanes: usize,
    pub(crate) unpublished: u64,
}

/// A node of the broker, and how it is.
#[derive(Serialize)]
pub(crate) struct Node {
    #[serde(rename = "sink")]
    pub(crate) address: String,
    pub(crate) state: String,
}

/// Counts unpublished rows one by one: all of them, or `most` of each collection and kind.
pub(crate) async fn status(outboxes: &Outboxes, most: Option<u64>) -> Result<Status> {
    let (database, collections) = (&outboxes.database, &outboxes.collections);
    let registry = Registry::new(database);
    let (census, known) = tokio::try_join!(Census::take(database), registry.look())?;
    let backlogs = collections.iter().map(|one| one.store.backlog(most));
    let backlogs = stream::iter(backlogs.collect::<Vec<_>>());
    let (backlogs, sinks) = tokio::try_join!(
        backlogs.buffered(ABREAST).try_collect::<Vec<_>>(),
        sinks(collections, &census, &known),
    )?;
    let backlogged = collections.iter().zip(backlogs);
    Ok(Status {
        sinks,
        collections: backlogged
            .map(|(one, backlog)| CollectionStatus::new(one, &backlog, &census))
            .collect(),
        census,
    })
}

/// How the nodes of the broker are, by connecting to each; none where nothing says where the broker is.
pub(crate) async fn broker(settings: &Settings) -> Result<Vec<Node>> {
    if settings.amqp.is_empty() {
        return Ok(Vec::new());
    }
    let mut nodes = Vec::new();
    for (address, link) in probe::each(settings).await? {
        let state = match link {
            Err(reason) => format!("away: {reason}"),
            Ok(link) => {
                let is_blocked = link.connection().status().blocked();
                link.close().await;
                if is_blocked { "blocked" } else { "up" }.into()
            }
        };
        nodes.push(Node { address, state });
    }
    Ok(nodes)
}

impl CollectionStatus {
    /// For how long the oldest row has been due, or in how long it is; none where nothing waits.
    pub(crate) fn oldest(&self) -> Option<String> {
        self.oldest_seconds.map(|age| match age {
            0.. => seconds(age),
            _ => format!("due in {}", seconds(-age)),
        })
    }

    fn new(collection: &Collection, backlog: &Backlog, census: &Census) -> Self {
        let group = census.group_of(collection.name());
        Self {
            component: collection.component.id(),
            collection: collection.name().to_owned(),
            unpublished: backlog.unpublished,
            unpublished_more: backlog.published.is_none(),
            due: backlog.due,
            oldest_seconds: backlog.oldest.map(|millis| millis / 1000),
            published: backlog.published,
            delivered_by: census
                .delivered_by(collection.name())
                .map(ToString::to_string),
            replicas: group.as_ref().map(|group| group.members.len()),
            alive: group.as_ref().map(Group::alive),
            owners: group
                .as_ref()
                .map_or_else(Vec::new, |group| owners(group, backlog)),
            foreign: group.and_then(|group| group.foreign),
        }
    }
}

/// A replica, or nobody, and what waits in its lanes of all collections that its group delivers.
pub(crate) struct Replica {
    pub(crate) group: String,
    pub(crate) name: Option<String>,
    pub(crate) alive: bool,
    /// The fewest and the most lanes of one collection, as they may be configured differently.
    lanes: (usize, usize),
    pub(crate) unpublished: u64,
}

impl Replica {
    pub(crate) fn lanes(&self) -> String {
        match self.lanes {
            (fewest, most) if fewest == most => most.to_string(),
            (fewest, most) => format!("{fewest} to {most}"),
        }
    }
}

/// Whoever owns lanes, by group and name, and nobody last.
pub(crate) fn replicas(collections: &[CollectionStatus]) -> Vec<Replica> {
    let mut all = BTreeMap::new();
    for collection in collections {
        let group = collection.delivered_by.as_deref().unwrap_or_default();
        for owner in &collection.owners {
            let name = (group, owner.replica.is_none(), owner.replica.as_deref());
            let known = all.entry(name).or_insert_with(|| Replica {
                group: group.to_owned(),
                name: owner.replica.clone(),
                alive: owner.alive,
                lanes: (owner.lanes, owner.lanes),
                unpublished: 0,
            });
            let (fewest, most) = known.lanes;
            known.lanes = (fewest.min(owner.lanes), most.max(owner.lanes));
            known.unpublished += owner.unpublished;
        }
    }
    all.into_values().collect()
}

/// By name, and last nobody, who has the lanes that are free.
fn owners(group: &Group, backlog: &Backlog) -> Vec<Owner> {
    let owner = |replica: Option<&str>, alive, lanes: &[u8]| {
        let unpublished = lanes.iter().filter_map(|lane| backlog.by_lane.get(lane));
        Owner {
            replica: replica.map(str::to_owned),
            alive,
            lanes: lanes.len(),
            unpublished: unpublished.sum(),
        }
    };
    let members = group.members.iter().map(|member| {
        let lanes = match group.is_settled {
            true => member.lanes.as_slice(),
            false => &[],
        };
        owner(Some(&member.id), member.is_alive, lanes)
    });
    let mut owners: Vec<Owner> = members.collect();
    owners.sort_by(|one, other| one.replica.cmp(&other.replica));
    let free = (0..LANES).filter(|lane| group.owners(*lane).next().is_none());
    let free: Vec<u8> = free.collect();
    if !free.is_empty() {
        owners.push(owner(None, false, &free));
    }
    owners
}
