//! The sink registry, which decides which sinks get a row, whether or not an instance serves them.
//!
//! The registry holds several kinds of documents, distinguished by `_id`:
//!
//! - `{ collection, sink }` and `{ outbox }`: [registrations and outboxes](records), the latter
//!   with their [manifests](manifest)
//! - `{ sink }`: a pause with its [canary](admin::canary), a *hold* (which stops sending while an
//!   operator discards deliveries) and the time of the last retry request, for all outboxes
//! - `{ secret }`: the key with which consoles mask event data
//! - `{ streak }`: how many messages in a row a sink has failed to deliver
//! - `{ consumers }`: the partitions of a sink that have had [consumers]
//! - `{ health, instance }`: the [health report](health) of a sink on one instance
//! - `{ cursor }` and `{ watermark }`: the positions of an ordered sink
//! - `{ approval, .. }`: an operator's approval
//!
//! Registering only adds, and nothing expires: only an operator [removes](removal) a route. Every
//! instance polls the registry, and checks it again before it completes rows.

mod admin;
mod backfill;
pub(crate) mod cache;
mod consumers;
pub mod cursors;
pub mod discovery;
pub mod edit;
mod health;
mod issue;
mod limit;
mod manifest;
pub mod moved;
mod outboxes;
mod records;
mod recovery;
mod removal;
pub mod renamed;
pub(crate) mod snapshot;
mod streaks;
#[cfg(test)]
mod tests;

use std::{fmt::Display, time::Duration};

use crate::registry::snapshot::REGISTRY_MAX_AGE;
use bson::{Bson, DateTime, Document, doc};
use toa_outbox_core::{
    error::{Error, Result},
    model::{pause::Pause, route::RouteId, row::Date, sink::Order},
    store::{
        DatabaseRef,
        documents::{Query, REGISTRY_COLLECTION, outbox_id},
    },
    util::clock::{BootInstant, millis},
};

use edit::{EditResult, array, entries_for, remove_entries, set_default, set_optional};

pub(crate) use consumers::ConsumerHistory;
pub(crate) use health::ISSUE_TTL;
pub(crate) use issue::ReportedIssue;
pub use manifest::Author;
pub use records::RegistrationId;
pub(crate) use snapshot::{Registration, RemovedRegistration};
pub use snapshot::{RegistrySnapshot, SinkRecord};

/// The time after which a route's removal has taken effect everywhere: older registry snapshots
/// are stale, and updates based on them have finished.
pub(crate) const PROPAGATION_DELAY: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub struct Registry {
    database: DatabaseRef,
}

/// The routes and options that an instance registers for one sink and scope.
#[derive(Clone, Debug)]
pub(crate) struct RegistrationRequest {
    pub(crate) id: RegistrationId,
    pub(crate) kind: &'static str,
    pub(crate) order: Order,
    /// How long rows wait for a handler that no instance runs. `None` is forever.
    pub(crate) grace: Option<Duration>,
    /// The declared routes, or one [selector](toa_outbox_core::routing::selector::Selector).
    pub(crate) routes: Vec<RouteId>,
    pub(crate) starts_now: bool,
    pub(crate) mandatory: Option<bool>,
}

impl RegistrationRequest {
    /// Returns the error for a sink that is already `registered` with a conflicting order.
    pub(crate) fn order_error(&self, registered: Order) -> Error {
        let requested = self.order.name();
        let registered = registered.name();
        let scope = self.id.outbox.as_deref().unwrap_or("discovered outboxes");
        let expected = format!(
            "its order is {requested:?}, but it is registered for {scope} with order \
             {registered:?}; rename the sink, or remove the registered one with `toa-outbox sinks remove`"
        );
        Error::setting("sink", "builder", &self.id.sink, expected)
    }

    /// Returns the order of the stored `sink` if it conflicts with the requested one.
    fn conflict(&self, sink: &Document) -> Option<Order> {
        let has_routes = sink
            .get_array("routes")
            .is_ok_and(|routes| !routes.is_empty());
        let without_cursor = [Order::None, Order::Key].map(Order::name);
        let registered = match sink.get_str("order") {
            Ok(name) if without_cursor.contains(&name) => Order::None,
            _ => Order::Commit,
        };
        (has_routes && registered.has_cursor() != self.order.has_cursor()).then_some(registered)
    }

    /// Adds the routes to the stored `sink`. If that has none, it also gets the `inherited` ones.
    fn apply(&self, sink: &mut Document, inherited: &[RouteId], now: DateTime) -> EditResult {
        sink.insert("kind", self.kind);
        sink.insert("order", self.order.name());
        set_optional(sink, "mandatory", self.mandatory);
        set_optional(sink, "abandonAfter", self.grace.map(millis));
        // A relay of the previous release would abandon the sink by this.
        sink.remove("grace");
        sink.remove("abandoned");
        set_default(sink, "activeAt", now);

        let mut routes = self.routes.clone();
        if array(sink, "routes")?.is_empty() {
            sink.insert("since", now);
            routes.extend_from_slice(inherited);
        }

        // A route that is registered again keeps the time of its first registration.
        let mut entries = Vec::new();
        for route in &routes {
            let since = entries_for(sink, "routes", route)?
                .filter_map(|entry| get_datetime(entry, "since"))
                .min()
                .unwrap_or(now);
            entries.push(doc! { "route": route.to_string(), "at": now, "since": since }.into());
        }
        remove_entries(sink, "routes", &routes)?.extend::<Vec<Bson>>(entries);
        remove_entries(sink, "removed", &routes)?;
        Ok(())
    }
}

impl RegistrySnapshot {
    /// Decodes a registry document into the snapshot. The fields of its `_id` tell its kind; see
    /// the [module documentation](self). Ignores unknown kinds.
    fn insert(&mut self, mut document: Document) -> bson::error::Result<()> {
        let id = document.get_document("_id").ok();
        let key = |field| id?.get_str(field).ok().map(str::to_owned);

        if let Some(outbox) = key("outbox") {
            self.outboxes
                .insert(outbox, records::OutboxRecord::parse(document)?);
        } else if let Some(sink) = key("consumers") {
            self.consumers
                .insert(sink, bson::deserialize_from_document(document)?);
        } else if let Some(sink) = key("streak") {
            self.streaks
                .insert(sink, streaks::parse(&document).unwrap_or_default());
        } else if id.is_some_and(|id| id.contains_key("collection")) {
            // A registration. If its delivery order is one that only a newer release knows, note
            // that instead of failing, so that only this sink's outboxes become unusable. A sink
            // without routes was removed, and its order no longer matters.
            let unknown = records::take_unknown::<Order>(&mut document, "order");
            let sink: records::StoredSink = bson::deserialize_from_document(document)?;
            if let Some(setting) = unknown.filter(|_| !sink.routes.is_empty()) {
                self.unknown.insert(sink.id.clone(), setting);
            }
            self.stored.insert(sink.id.clone(), sink);
        } else {
            if let Some(sink) = key("sink") {
                self.add_controls(sink, &document);
            }

            // Health reports, and the issues in cursors. Each call ignores other kinds of
            // documents.
            self.add_report(&document);
            self.issues
                .extend(cursors::parse_issues(&document).unwrap_or_default());
            // A cursor's `toaRow` is the last row of the Toa framework that its sink has received.
            self.toa_rows
                .extend(id.cloned().zip(document.get("toaRow").cloned()));
        }
        Ok(())
    }

    /// Adds the pause, the requests and the hold of `sink`, as far as `document` has them.
    fn add_controls(&mut self, sink: String, document: &Document) {
        if let Some(pause) = parse_pause(document) {
            self.paused.insert(sink.clone(), pause);
        }
        if let Some(id) = admin::canary::parse_open_request(document) {
            self.canary_requests.insert(sink.clone(), id);
        }
        if let Some(retry_at) = get_date(document, "retryAt") {
            self.retry_requests.insert(sink.clone(), retry_at);
        }
        if get_datetime(document, "heldUntil") > get_datetime(document, "now") {
            self.held.insert(sink);
        }
    }
}

impl Registry {
    pub fn new(database: &DatabaseRef) -> Self {
        Self {
            database: database.clone(),
        }
    }

    pub(crate) fn database(&self) -> &DatabaseRef {
        &self.database
    }

    /// Registers the routes of `request`, keeping those that other instances registered.
    ///
    /// If the request adds routes to `snapshot`, the sink becomes active only after the longest
    /// time for which a writer may trust an older one. [`activate`](Self::activate) shortens that.
    ///
    /// A first declaration also keeps the routes that the sink had by discovery, so that their rows
    /// wait until an operator narrows it.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] if the sink is registered with a conflicting order.
    pub(crate) async fn register(
        &self,
        request: &RegistrationRequest,
        snapshot: &RegistrySnapshot,
    ) -> Result<()> {
        if let Some(setting) = snapshot.unknown.get(&request.id) {
            let sink = &request.id.sink;
            let problem = format!(
                "sink {sink} is registered with {setting}, which this release does not know; \
                 upgrade toa-outbox"
            );
            return Err(Error::unsupported(self.database.name(), problem));
        }

        let id = request.id.encode();
        let inherited = snapshot.inherited_by(request);
        let adds_routes = snapshot.adds_routes(request);
        let upsert = self.upsert("registering a sink", &id, |sink, now| {
            if let Some(order) = request.conflict(sink) {
                return Ok(Err(order));
            }
            request.apply(sink, &inherited, now)?;
            if adds_routes {
                sink.insert("activeAt", now.saturating_add_duration(REGISTRY_MAX_AGE));
            }
            Ok(Ok(()))
        });
        upsert.await?.map_err(|order| request.order_error(order))
    }

    /// Makes a sink active after `delay`, unless it is active sooner.
    pub(crate) async fn activate(&self, id: &RegistrationId, delay: Duration) -> Result<()> {
        self.update("activating a sink", &id.encode(), |sink, now| {
            let active_at = now.saturating_add_duration(delay);
            if get_datetime(sink, "activeAt").is_none_or(|stored| active_at < stored) {
                sink.insert("activeAt", active_at);
            }
            Ok(())
        })
        .await
    }

    /// Marks a handler as abandoned, unless an instance has registered it since `handler` was read.
    pub(crate) async fn abandon(&self, handler: &SinkRecord) -> Result<()> {
        let id = handler.source().encode();
        self.update("abandoning a handler", &id, |sink, _| {
            let registered_at = array(sink, "routes")?
                .iter()
                .filter_map(|entry| get_date(entry.as_document()?, "at"))
                .max();
            if registered_at == Some(handler.registered_at) {
                sink.insert("abandoned", true);
            }
            Ok(())
        })
        .await
    }

    /// Reads the durable state of the whole registry.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub async fn load(&self) -> Result<RegistrySnapshot> {
        let mut snapshot = self.read(Query::Registry).await?;
        snapshot.include_recorded();
        Ok(snapshot)
    }

    /// Reads only what decides the routes of `outbox`. Much cheaper than [`load`](Self::load)
    /// in a database with many outboxes.
    pub(crate) async fn load_routes(&self, outbox: &str) -> Result<RegistrySnapshot> {
        self.read(Query::Routes(outbox)).await
    }

    async fn read(&self, query: Query<'_>) -> Result<RegistrySnapshot> {
        let operation = "reading the sink registry";
        let requested_at = BootInstant::now();
        let (documents, read_at) = self.database.list_documents(operation, query).await?;

        let mut snapshot = RegistrySnapshot {
            read_at,
            requested_at,
            ..self.empty_snapshot().await?
        };

        for mut document in documents {
            // Health reports and order losses expire relative to this field.
            document.insert("now", DateTime::from_millis(read_at));
            let id = document.get("_id").cloned().unwrap_or_default();
            // Ignoring a damaged registration would complete rows without its sink.
            snapshot
                .insert(document)
                .map_err(|error| self.damaged(operation, id, error))?;
        }
        Ok(snapshot)
    }

    async fn empty_snapshot(&self) -> Result<RegistrySnapshot> {
        Ok(RegistrySnapshot {
            database: self.database.name().to_owned(),
            identity: self.database.identity().await?,
            naming: self.database.naming().await?,
            has_entities: self.database.capabilities().has_entities,
            ..RegistrySnapshot::default()
        })
    }

    fn error(&self, operation: &'static str, problem: String) -> Error {
        Error::store(
            operation,
            self.database.qualified_name(REGISTRY_COLLECTION),
            problem,
        )
    }

    fn damaged(&self, operation: &'static str, id: impl Display, error: impl Display) -> Error {
        let problem = format!(
            "cannot read document {id} ({error}); if a newer release wrote it, upgrade toa-outbox, \
             and if it is damaged, repair it"
        );
        self.error(operation, problem)
    }

    /// Pauses a sink on all instances. An existing pause is left unchanged.
    pub(crate) async fn pause(&self, sink: &str, pause: &Pause) -> Result<()> {
        let fields = encode_pause(pause);
        self.upsert("pausing a sink", &pause_id(sink), |stored, _| {
            if !stored.contains_key("paused") {
                stored.extend(fields.clone());
            }
            Ok(())
        })
        .await
    }
}

fn pause_id(sink: &str) -> Document {
    doc! { "sink": sink }
}

/// Returns the fields of a pause document.
fn encode_pause(pause: &Pause) -> Document {
    doc! { "paused": {
        "circuit": &pause.circuit,
        "reason": &pause.reason,
        "since": pause.since,
        "retryAfter": pause.retry_after_seconds.and_then(|seconds| i64::try_from(seconds).ok()),
    } }
}

fn get_date(document: &Document, field: &str) -> Option<Date> {
    get_datetime(document, field).map(Date::from)
}

fn get_datetime(document: &Document, field: &str) -> Option<DateTime> {
    document.get_datetime(field).ok().copied()
}

fn parse_pause(document: &Document) -> Option<Pause> {
    let paused = document.get_document("paused").ok()?;
    let retry_after = paused.get_i64("retryAfter").ok();
    let circuit = paused.get_str("circuit").ok()?.to_owned();
    let reason = paused.get_str("reason").unwrap_or_default().to_owned();
    let retry_after_seconds = retry_after.and_then(|seconds| u64::try_from(seconds).ok());
    Some(Pause::stored(
        circuit,
        reason,
        get_date(paused, "since")?,
        retry_after_seconds,
    ))
}
