//! Finds and prepares the outboxes of a relay that declares none.
//!
//! Discovery runs in rounds. A *starting* sink is a new one that is configured to skip the existing
//! rows.
//!
//! See the [glossary](toa_outbox_core::glossary) for *manifest* and *selector*.

use std::{
    collections::{HashMap, HashSet},
    fmt::Display,
    mem::{Discriminant, discriminant},
    sync::Mutex,
};

use futures::{StreamExt, stream};
use toa_outbox_core::{
    error::{Error, Result},
    model::sink::IssueScope,
    routing::{component::Component, routes::Routes, selector::Selector},
    store::{StoreRef, open_store},
    util::lock::lock,
};

use super::{
    Attacher, PlannedOutbox, check,
    registration::{self, Activation, starting_now},
};
use crate::registry::{
    Author, RegistrationRequest, RegistrySnapshot,
    cursors::Watermarks,
    discovery::{Exclusion, discover},
};

/// The number of outboxes prepared concurrently.
const CONCURRENCY: usize = 16;

/// Why an outbox is not attached.
pub struct AttachFailure {
    /// Where the stored health reports list it, or `None` if `status` finds it by itself.
    pub scope: Option<IssueScope>,
    pub cause: String,
}

impl AttachFailure {
    pub fn new(component: &Component, cause: impl Display) -> Self {
        let name = component.id();
        Self {
            cause: format!("cannot attach {name}: {cause}; run `toa-outbox check` for details"),
            scope: Some(IssueScope::Unattached(Some(component.outbox_name()))),
        }
    }
}

impl From<Error> for AttachFailure {
    fn from(error: Error) -> Self {
        Self {
            scope: Some(IssueScope::Unattached(None)),
            cause: error.to_string(),
        }
    }
}

/// The outboxes of one round of discovery.
#[derive(Default)]
pub struct Found {
    /// Those that this relay may attach.
    components: Vec<Component>,
    /// Those that are unreadable, or were renamed with a backlog.
    failures: Vec<AttachFailure>,
    /// The sinks that are [`starting_now`]. Empty after the first round.
    starting: Vec<String>,
}

impl Found {
    pub(crate) fn has_outboxes(&self) -> bool {
        !self.components.is_empty()
    }

    /// Returns the outboxes whose existing rows a [starting](starting_now) sink will skip.
    ///
    /// Writes their manifests first. Skipping marks rows as finished, and an outbox that has
    /// finished rows but no manifest is taken for someone's history, whose rows never expire.
    async fn prepare_passed_over(
        &self,
        attacher: &Attacher,
        requests: &[RegistrationRequest],
        snapshot: &RegistrySnapshot,
    ) -> Result<Vec<StoreRef>> {
        let mut stores = Vec::new();
        for component in &self.components {
            let outbox = component.outbox_name();
            let is_passed_over = requests.iter().any(|request| {
                self.starting.contains(&request.id.sink) && snapshot.would_route(request, &outbox)
            });

            // An outbox in the format of a newer release must not be modified.
            if is_passed_over && snapshot.newer_format(&outbox).is_none() {
                let store = open_store(attacher.database(), component);
                attacher
                    .cache
                    .registry
                    .write_manifest(
                        &*store,
                        snapshot,
                        Author::Discovery,
                        attacher.settings.retention,
                    )
                    .await?;
                stores.push(store);
            }
        }
        Ok(stores)
    }
}

/// What earlier rounds have found.
#[derive(Default)]
pub struct Discovery {
    prepared: Mutex<HashSet<String>>,
    /// The outboxes that no local sink matches, each with its name. A new name may make it match.
    unmatched: Mutex<HashMap<String, String>>,
    /// The last logged skip reason of each skipped outbox.
    skipped: Mutex<HashMap<String, Discriminant<Exclusion>>>,
    /// The renamed outboxes that were found to have only finished rows.
    archived: Mutex<HashSet<String>>,
}

impl Discovery {
    /// Registers each sink for all outboxes, present and future. `selector` returns the event names
    /// that a sink subscribes to. Safe to repeat.
    ///
    /// Returns the times from which every writer knows of the sinks, and the present outboxes.
    pub async fn register(
        &self,
        attacher: &mut Attacher,
        selector: impl Fn(&str) -> Selector,
    ) -> Result<(Activation, Found)> {
        let database = attacher.database().clone();
        let snapshot = attacher.cache.snapshot();
        check::formats(&database, &snapshot).await?;

        let requests: Vec<_> = attacher
            .workers
            .iter()
            .map(|sink| {
                let routes = vec![selector(&sink.name).to_route(&sink.name)];
                // `None` registers the sink for all outboxes instead of a particular one.
                registration::request(&sink.name, &sink.options, None, routes, &attacher.settings)
            })
            .collect();
        check::orders(&requests, &snapshot)?;
        check::route_limit(&requests, &snapshot, attacher.role)?;

        // An ordered sink has no cursor in an outbox until that is discovered. Its watermark stores
        // the time at which such a cursor will start, so it must precede the registration, or the
        // sink could miss rows in between.
        let ordered: Vec<_> = attacher
            .workers
            .iter()
            .filter(|sink| sink.options.order.has_cursor())
            .map(|sink| sink.name.clone())
            .collect();
        if let Some(sink) = ordered.first() {
            // One check covers all ordered sinks. The name is only for the error message.
            check::streams(&database, sink).await?;
        }
        attacher.watermarks = Watermarks::open(&database, ordered).await?;

        // Find the outboxes whose existing rows the starting sinks skip. An unreadable outbox is
        // not among them, so even those sinks will get its backlog.
        let mut found = self.find(attacher).await?;
        found.starting = starting_now(&requests, &snapshot);
        let stores = found
            .prepare_passed_over(attacher, &requests, &snapshot)
            .await?;

        let activation = attacher
            .register(requests, &stores, &found.starting)
            .await?;
        Ok((activation, found))
    }

    /// Lists the outboxes that earlier rounds have not handled, as candidates to attach or as
    /// failures. Logs each skipped one once.
    pub async fn find(&self, attacher: &Attacher) -> Result<Found> {
        let database = attacher.database();
        let snapshot = attacher.cache.snapshot();

        // An outbox is unmatched if no local sink selected its events. Sinks select by component
        // name, so it is looked at again once its stored name has changed.
        let is_unmatched = |name: &str| {
            lock(&self.unmatched).get(name).is_some_and(|known| {
                snapshot
                    .stored_name(name)
                    .is_none_or(|stored| stored == known)
            })
        };
        let is_known = |name: &str| lock(&self.prepared).contains(name) || is_unmatched(name);
        let is_local = |sink: &String| attacher.workers.iter().any(|worker| *worker.name == **sink);

        let mut found = Found::default();
        for outbox in discover(database, is_known).await? {
            let component = outbox.component;
            let name = component.outbox_name();

            match outbox.sidecar_skip_reason {
                None => found.components.push(component),
                // A renamed table is not relayed. That is a failure while it has unfinished rows.
                // After that it is just an archive, which is logged once.
                Some(Exclusion::Renamed(renamed)) => {
                    let is_archived = lock(&self.archived).contains(&name);
                    if !is_archived && renamed.has_unfinished_rows(database).await {
                        let cause = format!("skipping outbox {name}: {renamed}");
                        // No `scope`, so health reports omit it: `status` finds renames by itself.
                        found.failures.push(AttachFailure { scope: None, cause });
                    } else if lock(&self.archived).insert(name.clone()) {
                        let former = renamed.former;
                        let reason = Exclusion::Archived { former };
                        tracing::info!("skipping outbox {name}: {reason}");
                    }
                }
                Some(Exclusion::Unreadable { cause }) => {
                    found.failures.push(AttachFailure::new(&component, cause));
                }
                // `prepare` would modify it, although it may now belong to someone else.
                Some(reason @ Exclusion::Altered { .. }) => {
                    found.failures.push(AttachFailure::new(&component, reason));
                }
                // It is an outbox, but is incomplete or has a newer format. Pass it on, so that
                // `prepare` fails and reports the problem.
                Some(reason) if reason.is_error() => found.components.push(component),
                // A service relays this outbox itself, but sinks that had it before that keep it.
                Some(Exclusion::Embedded { kept_by, .. }) if kept_by.iter().any(is_local) => {
                    found.components.push(component);
                }
                Some(reason) => {
                    let kind = discriminant(&reason);
                    if lock(&self.skipped).insert(name.clone(), kind) != Some(kind) {
                        tracing::info!("skipping outbox {name}: {reason}");
                    }
                }
            }
        }
        Ok(found)
    }

    /// Prepares the `found` outboxes concurrently, and returns the prepared ones and the failures.
    /// The caller must attach the former, because later rounds do not find them again.
    pub async fn prepare(
        &self,
        attacher: &Attacher,
        found: Found,
        routes: impl Fn(&Component) -> Result<Routes>,
    ) -> (Vec<PlannedOutbox>, Vec<AttachFailure>) {
        let mut outboxes = Vec::new();
        let mut failures = found.failures;

        // The cached snapshot may lack the component name that a new outbox's writer declared.
        if !found.components.is_empty()
            && let Err(error) = attacher.cache.refresh().await
        {
            failures.push(error.into());
            return (outboxes, failures);
        }

        let snapshot = &attacher.cache.snapshot();
        let starting = &found.starting;

        // An outbox that has moved may yet get another name, so it is attached only afterwards.
        let mut components = Vec::new();
        for component in found.components {
            match snapshot.check_unmoved(&component.outbox_name()) {
                Ok(()) => components.push(component),
                // No `scope`, because `status` finds it by itself.
                Err(error) => failures.push(AttachFailure {
                    scope: None,
                    cause: error.to_string(),
                }),
            }
        }

        let prepare = |component| {
            let planned =
                routes(component).and_then(|routes| attacher.plan_if_routed(component, routes));
            async move {
                let planned = planned?;
                if let Some(outbox) = &planned {
                    attacher.prepare(outbox, snapshot, starting).await?;
                }
                Ok::<_, Error>(planned)
            }
        };
        let prepared: Vec<_> = components.iter().map(prepare).collect();
        let results: Vec<_> = stream::iter(prepared).buffered(CONCURRENCY).collect().await;

        for (component, result) in components.iter().zip(results) {
            let name = component.outbox_name();
            match result {
                Ok(Some(outbox)) => {
                    lock(&self.prepared).insert(name);
                    outboxes.push(outbox);
                }
                // No sink of this relay matches the component.
                Ok(None) => {
                    lock(&self.unmatched).insert(name, component.id());
                }
                Err(error) => failures.push(AttachFailure::new(component, error)),
            }
        }

        // Cache the new manifests, so that they can be restored if the registry loses them.
        if !outboxes.is_empty()
            && let Err(error) = attacher.cache.refresh().await
        {
            failures.push(error.into());
        }
        (outboxes, failures)
    }
}

impl Attacher {
    /// Call this after each round of discovery has attached its outboxes.
    pub async fn advance_watermarks(&self) -> Result<()> {
        match &self.watermarks {
            Some(watermarks) => watermarks.advance().await,
            None => Ok(()),
        }
    }
}
