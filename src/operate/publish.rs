//! Publishes rows again, whoever has published them before, and what rows owe at once.
//!
//! A finished row owes its labels once more; of another what it owes is due now. Whoever serves the broker delivers that. Where no replica
//! does, or somebody asks for it, this process does, by the same parts. Either way the row says what became of it, and is asked.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use bson::{Bson, Document, RawDocumentBuf, doc};
use clap::Args;
use serde::Serialize;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Collection, Outboxes, Problem,
    limits::LOOK,
    refuse,
    rows::{Made, make},
};
use crate::{
    Amqp, Settings, argument,
    config::masked,
    deliver::{
        Relay,
        dispatcher::Dispatcher,
        registrar::RegistryCache,
        settler::{hasten, repeat},
        worker::Workers,
    },
    error::Result,
    sinks::{
        AMQP,
        amqp::{Broker, survey},
    },
    slots::{Census, Membership},
    store::{
        Owed, RouteId,
        inspect::{self, Glance, RouteState, Wanted, ids, is},
        registry::Registry,
    },
};

/// How many rows are published together.
const AT_ONCE: usize = 1000;

/// How long the broker may take to answer, and how long replicas may do nothing.
const PATIENCE: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(60);

/// How long a row waits for others to be written with: a tenth of this.
const INTERVAL: Duration = Duration::from_secs(1);

const UNKNOWN: &str = "nothing says what else it owes: no component is declared here and no replica has registered its labels; declare the \
                       components in toa-outbox.toml, or pass --mark if these labels are all";

/// What is to be published.
#[derive(Args)]
pub(crate) struct Asked {
    /// Their _id as `list` prints it
    #[arg(
        value_name = "ID",
        required_unless_present = "filter",
        conflicts_with = "filter"
    )]
    pub(crate) ids: Vec<String>,
    /// All that fit a MongoDB filter
    #[arg(long = "where", value_name = "JSON", value_parser = argument::filter)]
    pub(crate) filter: Option<Document>,
    /// Only this label; repeat it for several
    #[arg(long = "label", value_name = "LABEL")]
    pub(crate) labels: Vec<String>,
    /// At most so many rows; 0: all
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) limit: u32,
    /// Say what would be sent, and send nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Send rows that wait, even if no replica has said which labels they need
    #[arg(long)]
    pub(crate) mark: bool,
    /// Send from this machine, even if replicas run
    #[arg(long)]
    pub(crate) here: bool,
}

/// What came of it.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Published {
    pub(crate) rows: u64,
    pub(crate) messages: u64,
    pub(crate) failed: u64,
    /// Rows that owed something, and owe less now.
    pub(crate) marked: u64,
    /// Exchanges that have no queue, so that nobody got what was sent there from here.
    pub(crate) without_queue: Vec<String>,
    pub(crate) dry_run: bool,
}

/// What is to be said meanwhile.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Told {
    pub(crate) id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) component: Option<String>,
    /// Where its messages would go.
    pub(crate) exchanges: Vec<String>,
    pub(crate) problems: Vec<String>,
}

struct Publication<'a, F> {
    outboxes: &'a Outboxes,
    settings: &'a Settings,
    asked: &'a Asked,
    stop: &'a CancellationToken,
    registry: Arc<RegistryCache>,
    /// Hears of each row, and of what is wrong with the broker.
    tell: F,
    published: Published,
    /// What delivers from here, once something has to.
    own: Option<(Relay, Amqp)>,
}

/// A row that is on its way.
struct Sent {
    id: Bson,
    shown: String,
    /// By which labels, and whether each makes a message of it.
    routes: Vec<(RouteId, bool)>,
    /// Whether it owed something before.
    is_owing: bool,
}

/// Told of what happens while rows are published: of a row, or of the broker.
pub(crate) enum Event {
    Row(Told),
    /// One more row is done with.
    Step,
    Broker(String),
}

/// Publishes what is asked for, until `stop`: then what is on its way is waited for. However it ends, it is known what was done.
pub(crate) async fn publish(
    outboxes: &Outboxes,
    settings: &Settings,
    asked: &Asked,
    stop: &CancellationToken,
    tell: impl FnMut(Event),
) -> Result<(Published, Result<(), Problem>)> {
    let mut publication = Publication {
        registry: RegistryCache::open(Registry::new(&outboxes.database)).await?,
        published: Published {
            dry_run: asked.dry_run,
            ..Published::default()
        },
        own: None,
        outboxes,
        settings,
        asked,
        stop,
        tell,
    };
    let ended = publication.all().await;
    let mut published = publication.published;
    if let Some((relay, amqp)) = publication.own {
        relay.shutdown().await;
        let troubles = amqp.troubles();
        let unbound = troubles.borrow().clone().into_iter();
        let unbound = unbound.filter(|(_, trouble)| !trouble.keeps);
        published.without_queue = unbound.map(|(exchange, _)| exchange).collect();
    }
    Ok((published, ended))
}

impl<F: FnMut(Event)> Publication<'_, F> {
    async fn all(&mut self) -> Result<(), Problem> {
        let collections = &self.outboxes.collections;
        self.check_labels(collections)?;
        let census = match self.asked.dry_run {
            true => None,
            false => Some(Census::take(&self.outboxes.database).await?),
        };
        let mut missing: Vec<&String> = self.asked.ids.iter().collect();
        let named = || {
            let ids: Vec<Bson> = self.asked.ids.iter().flat_map(|id| ids(id)).collect();
            doc! { "_id": { "$in": ids } }
        };
        let wanted = Wanted {
            filter: Some(self.asked.filter.clone().unwrap_or_else(named)),
            limit: self.asked.limit,
            ..Wanted::default()
        };
        let stores = collections.iter().map(|one| &one.store);
        let mut found = inspect::find(stores, wanted, true).await?;
        while !self.stop.is_cancelled()
            && let Some(mut rows) = found.next_batch(AT_ONCE).await?
        {
            missing.retain(|id| !rows.iter().any(|(_, row)| is(row, id)));
            for (index, collection) in collections.iter().enumerate() {
                let its_own = rows.extract_if(.., |(of, _)| *of == index);
                let its_own: Vec<_> = its_own.map(|(_, row)| row).collect();
                let (routes, is_served) = self.chosen(collection, census.as_ref());
                self.batch(collection, &routes, is_served, &its_own).await?;
            }
        }
        if !self.stop.is_cancelled() {
            for id in missing {
                self.failed(None, id, vec!["there is no such row".into()]);
            }
        }
        Ok(())
    }

    /// By which labels rows of a collection are published, and whether replicas do it: then it is by those that they serve.
    fn chosen(&self, collection: &Collection, census: Option<&Census>) -> (Vec<RouteId>, bool) {
        let group = census.and_then(|census| census.group_of(collection.name()));
        let group = group.unwrap_or_default();
        let labels = &self.asked.labels;
        let mut routes = self.routes(collection);
        routes.retain(|route| {
            labels.is_empty() || labels.iter().any(|label| **label == *route.label)
        });
        let is_served = !self.asked.here && routes.iter().any(|route| group.serves(route));
        routes.retain(|route| match is_served {
            true => group.serves(route),
            false => collection.routes.find(route).is_some(),
        });
        (routes.into_iter().collect(), is_served)
    }

    fn check_labels(&self, collections: &[Collection]) -> Result<()> {
        let routes = collections.iter().flat_map(|one| self.routes(one));
        let known: BTreeSet<String> = routes.map(|route| route.label.to_string()).collect();
        let mut labels = self.asked.labels.iter();
        let Some(stranger) = labels.find(|label| !known.contains(*label)) else {
            return Ok(());
        };
        let known = Vec::from_iter(known).join(", ");
        let expected = format!("no component here has it; there are {known}");
        Err(refuse("--label", stranger, expected))
    }

    /// Every label to the broker: what is registered, and what is configured here.
    fn routes(&self, collection: &Collection) -> BTreeSet<RouteId> {
        let known = self.registry.known();
        let own = collection.routes.all.iter().map(|route| &route.id);
        let registered = known.of(collection.name()).flat_map(|sink| &sink.routes);
        let all = own.chain(registered.map(|served| &served.route));
        all.filter(|route| *route.sink == *AMQP).cloned().collect()
    }

    /// Counts a row that is not sent, or not in full, and says why.
    fn failed(&mut self, collection: Option<&Collection>, id: &str, problems: Vec<String>) {
        self.published.failed += 1;
        (self.tell)(Event::Row(Told {
            id: masked(id),
            component: collection.map(|one| one.component.id()),
            exchanges: Vec::new(),
            problems,
        }));
    }

    async fn batch(
        &mut self,
        collection: &Collection,
        wanted: &[RouteId],
        is_served: bool,
        rows: &[RawDocumentBuf],
    ) -> Result<(), Problem> {
        let is_known =
            self.asked.mark || self.registry.known().of(collection.name()).next().is_some();
        let mut sent = Vec::new();
        for raw in rows {
            match sift(collection, wanted, raw, is_known || self.asked.dry_run) {
                Err(problem) => {
                    self.failed(Some(collection), &Glance::of(raw).id, vec![problem]);
                    (self.tell)(Event::Step);
                }
                Ok((row, exchanges)) if self.asked.dry_run => {
                    self.published.rows += 1;
                    self.published.messages += exchanges.len() as u64;
                    (self.tell)(Event::Row(Told {
                        id: masked(&row.shown),
                        component: Some(collection.component.id()),
                        exchanges,
                        problems: Vec::new(),
                    }));
                }
                Ok((row, _)) => sent.push(row),
            }
        }
        if sent.is_empty() {
            return Ok(());
        }
        let store = &collection.store;
        // First, or rows would owe what nobody delivers.
        let from_here = match is_served {
            true => None,
            false => Some(self.own(collection).await?),
        };
        let ids = |is_owing| {
            let rows = sent.iter().filter(|row| row.is_owing == is_owing);
            rows.map(|row| row.id.clone()).collect::<Vec<_>>()
        };
        let finished = ids(false);
        if !finished.is_empty() {
            repeat(store, &finished, wanted).await?;
        }
        if is_served {
            hasten(store, &ids(true), wanted, &self.registry).await?;
        }
        self.delivered(collection, from_here.as_deref(), wanted, sent)
            .await
    }

    /// Waits until these rows are delivered: from here, or by replicas where there is no dispatcher.
    async fn delivered(
        &mut self,
        collection: &Collection,
        from_here: Option<&Dispatcher>,
        wanted: &[RouteId],
        mut sent: Vec<Sent>,
    ) -> Result<(), Problem> {
        let mut moved = Instant::now();
        while !self.stop.is_cancelled() {
            let given_up = match from_here {
                Some(dispatcher) => {
                    let ids: Vec<Bson> = sent.iter().map(|row| row.id.clone()).collect();
                    let rows = collection.store.with_ids(&ids).await?;
                    let pass = self.pass(dispatcher, &rows, wanted).await;
                    // The broker has all of them, and those that are still owed cannot be changed.
                    pass.then_some(
                        "it was sent and cannot be marked, so it will be sent again: delete the row, or mend it",
                    )
                }
                None => (moved.elapsed() > IDLE).then_some(
                    "nobody has delivered it yet, it is still owed; see `toa-outbox status`",
                ),
            };
            let before = sent.len();
            sent = self.look(collection, sent, given_up).await?;
            if sent.is_empty() {
                break;
            }
            if sent.len() < before {
                moved = Instant::now();
            }
            if from_here.is_none() {
                sleep(LOOK).await;
            }
        }
        Ok(())
    }

    /// Gives these rows to the broker, if it takes any. After `stop`, what is on its way is waited for, and written down.
    async fn pass(
        &mut self,
        dispatcher: &Dispatcher,
        rows: &[RawDocumentBuf],
        wanted: &[RouteId],
    ) -> bool {
        let Some((relay, amqp)) = &self.own else {
            return false;
        };
        let mut broker = amqp.state();
        let tell = &mut self.tell;
        let mut trouble = |broker: &Broker| {
            let trouble = match broker {
                Broker::Up { .. } => return,
                Broker::Blocked { reason } => {
                    format!("the broker blocks publications ({reason}): waiting")
                }
                Broker::Away { reason, .. } => format!("the broker is away ({reason}): waiting"),
            };
            tell(Event::Broker(trouble));
        };
        let only = dispatcher.routes.that(|route| wanted.contains(&route.id));
        let mut delivering = std::pin::pin!(dispatcher.deliver(rows, only));
        let pass = loop {
            tokio::select! {
                pass = &mut delivering => break pass,
                () = self.stop.cancelled() => {
                    relay.shutdown().await;
                    return false;
                }
                Ok(()) = broker.changed() => trouble(&broker.borrow_and_update()),
            }
        };
        if !pass {
            trouble(&broker.borrow());
            let _ = self.stop.run_until_cancelled(amqp.up()).await;
        }
        pass
    }

    /// Asks these rows what became of them. Returns those that still wait; where there is a reason to give them up, they have failed.
    async fn look(
        &mut self,
        collection: &Collection,
        sent: Vec<Sent>,
        given_up: Option<&str>,
    ) -> Result<Vec<Sent>> {
        let ids: Vec<Bson> = sent.iter().map(|row| row.id.clone()).collect();
        let rows = collection.store.with_ids(&ids).await?;
        let rows = rows.iter().map(|raw| Glance::of(raw));
        let mut rows: HashMap<String, Glance> = rows.map(|row| (row.id.clone(), row)).collect();
        let (mut waiting, now) = (Vec::new(), self.registry.now());
        for one in sent {
            let row = rows.remove(&one.shown);
            let became = one.routes.iter().map(|(route, _)| {
                let failed = || given_up.map(|why| Err(why.to_owned()));
                became(row.as_ref(), route, now).or_else(failed)
            });
            let Some(became) = became.collect::<Option<Vec<_>>>() else {
                waiting.push(one);
                continue;
            };
            let (mut messages, mut done, mut problems) = (0, 0, Vec::new());
            for ((route, is_message), became) in one.routes.iter().zip(became) {
                match became {
                    Ok(()) => {
                        done += 1;
                        messages += u64::from(*is_message);
                    }
                    Err(why) => problems.push(format!("{route}: {why}")),
                }
            }
            self.published.messages += messages;
            self.published.marked += u64::from(one.is_owing && done > 0);
            match problems.is_empty() {
                true => self.published.rows += 1,
                false => self.failed(Some(collection), &one.shown, problems),
            }
            (self.tell)(Event::Step);
        }
        Ok(waiting)
    }

    /// What delivers the rows of a collection from here.
    async fn own(&mut self, collection: &Collection) -> Result<Arc<Dispatcher>, Problem> {
        let settings = Settings {
            interval: INTERVAL,
            ..self.settings.clone()
        };
        let relay = match &self.own {
            Some((relay, _)) => relay,
            None => {
                let amqp = connected(&settings).await?;
                let mut workers = Workers::default();
                workers.broker(&amqp);
                let registry = self.registry.clone();
                let relay = Relay::start(&settings, Membership::none(), workers, registry);
                &self.own.insert((relay, amqp)).0
            }
        };
        let is_its = |one: &Arc<Dispatcher>| one.store.collection() == collection.name();
        if let Some(known) = relay.dispatchers.all().into_iter().find(is_its) {
            return Ok(known);
        }
        let component = &collection.component;
        let routes = component.all_routes(true, &settings.events, [])?;
        let mut taken = relay
            .take_up(vec![(collection.store.clone(), Arc::new(routes))])
            .await;
        // One for each that was given.
        Ok(taken.swap_remove(0).dispatcher.clone())
    }
}

/// What is to be published of a row, and to which exchanges; why nothing can be.
fn sift(
    collection: &Collection,
    wanted: &[RouteId],
    raw: &RawDocumentBuf,
    is_known: bool,
) -> Result<(Sent, Vec<String>), String> {
    let (row, _) = collection
        .store
        .decode(raw)
        .map_err(|malformed| malformed.to_string())?;
    let row = Arc::new(row);
    let glance = Glance::of(raw);
    let is_owing = !glance.is_published;
    if is_owing && glance.owed.is_none() && !is_known {
        return Err(UNKNOWN.into());
    }
    let is_owed = |route: &&RouteId| match &glance.owed {
        Some(owed) if is_owing => owed.iter().any(|owed| owed.route == **route),
        _ => true,
    };
    let mut exchanges = Vec::new();
    let routes = wanted.iter().filter(is_owed).map(|route| {
        let made = make(collection, &row, route);
        if let Made::Message(message) = &made {
            exchanges.push(message.route.exchange.clone());
        }
        (route.clone(), !matches!(made, Made::Nothing))
    });
    let id = raw.get("_id").ok().flatten();
    let id = id.and_then(|id| id.try_into().ok());
    let sent = Sent {
        id: id.unwrap_or(Bson::Null),
        routes: routes.collect(),
        shown: glance.id,
        is_owing,
    };
    Ok((sent, exchanges))
}

/// Whether a route of a row is done, or why it has failed; none while it waits.
fn became(row: Option<&Glance>, route: &RouteId, now: i64) -> Option<Result<(), String>> {
    match row.map_or(RouteState::Done, |row| row.state(route)) {
        RouteState::Done => Some(Ok(())),
        RouteState::Dead(dead) => Some(Err(format!("it was given up: {}", dead.error))),
        // It was put off.
        RouteState::Owed(Owed {
            due: Some(due),
            error: Some(error),
            ..
        }) if *due > now => Some(Err(error.clone())),
        RouteState::Untried | RouteState::Owed(_) => None,
    }
}

/// The broker, once it is connected; why it is not, when it takes too long.
async fn connected(settings: &Settings) -> Result<Amqp, Problem> {
    let amqp = Amqp::start(settings)?;
    if timeout(PATIENCE, amqp.up()).await.is_ok() {
        return Ok(amqp);
    }
    let nodes = survey::each(settings).await?;
    let reasons = nodes.into_iter().map(|(address, link)| match link {
        Ok(_) => format!("{address}: slow to answer, try again"),
        Err(reason) => format!("{address}: {reason}"),
    });
    let reasons: Vec<String> = reasons.collect();
    Err(Problem::Because(format!(
        "cannot connect to the broker; {}",
        reasons.join("; ")
    )))
}
