//! [`Admin`], through which a service operates its own outbox.

use std::{fmt, slice, sync::Arc};

use toa_outbox_core::{
    error::{Error, Result},
    routing::{component::Component, message::Message, routes::Routes},
    store::{DatabaseRef, open_store},
};
use tokio_util::sync::CancellationToken;

use super::{
    ActionLimits, Cursor, Filter, ListedRow, Operator, OutboxHandle, OutboxStatus, Pause,
    RowDetails, RowList, Terms,
    audit::Actor,
    details::row_details,
    load_registry,
    preview::Preview,
    rows::{Effort, load_page},
    sinks::{self, UnknownSink},
    status::load_status,
};
use crate::{
    health::{assess, sink::MAX_COUNT},
    pipeline::worker::Worker,
};

const TERMS: Terms = Terms {
    ids: "Filter::id",
    sink: "Filter::sink",
    state: "Filter::state",
    all_dead: "Filter::new().state(StateFilter::Dead)",
    approval: "ActionLimits::approval",
    max_rows: "ActionLimits::max_rows",
    max_bytes: "ActionLimits::max_bytes",
    max_time: "ActionLimits::max_time",
    dry_run: "Action::dry_run",
    show: "Admin::show",
    status: "Admin::status",
};

/// Inspects and repairs the deliveries of one outbox. See the [module](super) for an example.
///
/// It only reads and changes what is stored, and running relays do the sending. It therefore covers
/// the sinks and handlers of every instance, also on an outbox that has none of its own.
///
/// Cheap to clone. It does not keep the relay running, and still works after a shutdown.
///
/// Every method returns [`Error::Store`] if the database fails or the user lacks a privilege.
#[derive(Clone)]
pub struct Admin {
    database: DatabaseRef,
    outbox: Arc<OutboxHandle>,
    pub(super) actor: Actor,
}

impl Admin {
    /// `workers` are those of this process. Sends no request.
    #[doc(hidden)]
    pub fn new(
        database: &DatabaseRef,
        component: &Component,
        routes: Arc<Routes>,
        workers: &[Arc<Worker>],
    ) -> Self {
        let previews = workers.iter().map(|worker| {
            let preview = Preview {
                renderer: worker.renderer.clone(),
                destination_kind: None,
                properties: Box::new(Message::properties),
            };
            (worker.name.to_string(), preview)
        });

        let outbox = OutboxHandle {
            component: component.clone(),
            store: open_store(database, component),
            routes,
            has_assumed_routes: workers.is_empty(),
            previews: previews.collect(),
        };

        Self {
            database: database.clone(),
            outbox: Arc::new(outbox),
            actor: Actor {
                name: format!("{} (library)", component.id()).into(),
                warn: |problem| tracing::warn!("{problem}"),
            },
        }
    }

    /// Sets the name under which the audit log records actions, such as that of a signed-in user.
    /// Defaults to `<namespace>.<name> (library)`.
    #[must_use]
    pub fn with_actor(mut self, name: &str) -> Self {
        self.actor.name = name.into();
        self
    }

    /// Returns the first page of the rows that match `filter`: as many as its limit, or else 100.
    /// Without a state, it lists the backlog, or those in any state if the filter has ids or a key.
    ///
    /// A filter that few rows match can scan the whole outbox. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if the limit is 0, if [`Filter::ids`] is empty, or if no row
    /// matches and the filter names an unknown sink.
    pub async fn list(&self, filter: Filter) -> Result<RowList> {
        self.list_page(filter, None).await
    }

    /// Returns the page that follows `cursor`, which is the [`next`](RowList::next) of the previous
    /// page with the same filter.
    ///
    /// A row that matches from the first page to the last is on exactly one, even if it is retried,
    /// dead-lettered or delivered meanwhile. The rows of a page may be replayed or discarded before
    /// the next is read. If that leaves a row with another matching dead letter, it can recur.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] as [`list`](Self::list) does, and if the cursor is from a list
    /// with another order.
    pub async fn list_after(&self, filter: Filter, cursor: &Cursor) -> Result<RowList> {
        self.list_page(filter, Some(cursor)).await
    }

    async fn list_page(&self, filter: Filter, after: Option<&Cursor>) -> Result<RowList> {
        let filter = filter.validate()?;
        let operator = self.operator();
        let registry = load_registry(operator.database, operator.outboxes).await?;
        let page = load_page(operator, &registry, &filter, after, Effort::Unbounded).await?;
        Ok(RowList {
            rows: page.rows.into_iter().map(ListedRow::new).collect(),
            next: page.next,
        })
    }

    /// Returns a row with the state of each of its deliveries, or `None` if it does not exist or
    /// its retention has passed. `id` may also be a `webhook-id` or a CloudEvents id. This method
    /// is cancel safe.
    ///
    /// # Errors
    ///
    /// Only [`Error::Store`].
    pub async fn show(&self, id: impl ToString) -> Result<Option<RowDetails>> {
        let id = id.to_string();
        Ok(row_details(self.operator(), &id).await?.into_iter().next())
    }

    /// Pauses a sink or handler, and returns the pause in effect. An existing one is kept.
    ///
    /// The pause applies to **every outbox of the database** that has a sink of this name, and
    /// lasts across restarts. Instances stop sending within a few seconds, and keep the undelivered
    /// rows. `reason` is cut to 256 characters. If this method is cancelled, the sink may be
    /// paused.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] for an unknown sink, and [`Error::ActionFailed`] if someone else
    /// resumed it at once.
    pub async fn pause(&self, sink: &str, reason: &str) -> Result<Pause> {
        let actor = Some(&self.actor);
        let (pause, _) =
            sinks::pause(&self.database, sink, reason, UnknownSink::Refuse, actor).await?;
        Ok(pause)
    }

    /// Resumes a sink in every outbox of the database. Returns `false` if it was not paused.
    ///
    /// `circuit` is the [id of the pause](Pause::circuit), so that a later pause is not lifted by
    /// accident. With [`ActionLimits::canary`] or [`ActionLimits::max_time`], this waits for
    /// deliveries.
    ///
    /// # Errors
    ///
    /// - [`Error::Setting`] for an unknown sink, another circuit id, or a backlog that exceeds
    ///   `limits` or needs an [approval](ActionLimits::approval). The sink stays paused.
    /// - [`Error::ActionFailed`] if the canary or the wait fails. The sink is then paused, with the
    ///   same circuit id.
    /// - [`Error::Store`], after which the sink may be resumed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the sink paused until the canary is delivered, and resumed after
    /// that.
    pub async fn resume(&self, sink: &str, circuit: &str, limits: ActionLimits) -> Result<bool> {
        let stop = CancellationToken::new();
        let tenants = None;
        sinks::resume(
            self.operator(),
            tenants,
            sink,
            circuit,
            &limits,
            Some(&self.actor),
            &stop,
        )
        .await
    }

    /// Counts the backlog and the dead letters, and assesses each sink.
    ///
    /// It takes several queries per sink, so prefer `health` for a frequent probe. It sees a relay
    /// only once that has taken its lanes, so directly after `open` it can report that none is
    /// running. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Only [`Error::Store`].
    pub async fn status(&self) -> Result<OutboxStatus> {
        let (backlogs, observed, _) = load_status(self.operator(), Some(MAX_COUNT)).await?;
        // An outbox that cannot be read would otherwise appear to be empty.
        let problem = observed
            .outboxes
            .iter()
            .find_map(|outbox| outbox.error.clone());
        match (backlogs.first(), problem) {
            (Some(backlog), None) => Ok(OutboxStatus::new(backlog, assess(observed))),
            (_, problem) => {
                let name = self.outbox.store.qualified_name();
                let problem = problem.unwrap_or_default();
                Err(Error::store("reading the status", name, problem))
            }
        }
    }

    pub(super) fn operator(&self) -> Operator<'_> {
        Operator {
            database: &self.database,
            outboxes: slice::from_ref(&*self.outbox),
            terms: &TERMS,
        }
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin")
            .field("outbox", &self.outbox.name())
            .field("actor", &self.actor.name)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_spawnable<T: Send + 'static>(_: impl Fn(Admin) -> T) {}

    #[test]
    fn all_futures_are_send() {
        assert_spawnable(|admin| async move { admin.list(Filter::new()).await });
        assert_spawnable(|admin| async move { admin.show("id").await });
        assert_spawnable(|admin| async move { admin.replay(Filter::new()).await });
        assert_spawnable(|admin| async move { admin.pause("sink", "reason").await });
        assert_spawnable(
            |admin| async move { admin.resume("sink", "id", ActionLimits::new()).await },
        );
        assert_spawnable(|admin| async move { admin.status().await });
    }
}
