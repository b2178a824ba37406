//! An event belongs to the database that it was written in.
//!
//! Each manifest records that database. In one with another name, the outbox has *moved*, and no
//! instance [serves](RegistrySnapshot::served) it until an operator has said what happened:
//!
//! - A *restore* replaces the original. It keeps the rows and the names.
//! - A *copy* exists beside the original, which delivers the inherited rows itself. It deletes
//!   those, and sends its own under new names.

use std::collections::BTreeSet;

use toa_outbox_core::{
    error::{Error, Result},
    store::{
        KnownSchema, SampledContents, StoreOptions, StoreRef, StoredId, endpoints::EndpointQuery,
        inherited::CopyTime,
    },
};

use super::{
    Registry, RegistrySnapshot, cursors::Start, outbox_id, records::OutboxRecord,
    renamed::has_unfinished_rows,
};

const OPERATION: &str = "recording the database of an outbox";

/// An outbox that was written in the database `from`, and is now in `to`.
#[derive(Clone)]
pub struct Move {
    from: String,
    to: String,
}

impl Move {
    pub const REMEDY: &str = "if this database replaces that one, run `toa-outbox init \
        --restored`; if it is a copy, run `toa-outbox init --copied-at TIME`, which deletes the \
        rows from before the copy and gives the outboxes new names";

    pub fn cause(&self) -> String {
        let Self { from, to } = self;
        format!("its rows wait, because it belongs to the database {from} but is in {to}")
    }

    /// Returns `true` if the schema has moved together with its PostgreSQL database.
    pub fn keeps_schema(&self, schema: &str) -> bool {
        self.from.ends_with(&format!(".{schema}"))
    }

    /// Returns the namespace of a copy's outboxes. That is the `derived` one, preceded by the
    /// database if it is a schema that the original has too.
    fn namespace(&self, derived: &str) -> String {
        let schema = format!(".{derived}");
        match self.to.strip_suffix(&schema) {
            Some(database) if self.from.ends_with(&schema) => format!("{database}_{derived}"),
            _ => derived.to_owned(),
        }
    }
}

impl RegistrySnapshot {
    /// Returns the database that `outbox` belongs to. If that is not recorded, it is assumed to
    /// have moved with the others.
    pub(super) fn home(&self, outbox: &str) -> &str {
        let mut recorded = self
            .outboxes
            .values()
            .filter_map(|record| record.manifest.database.as_deref());
        self.recorded_database(outbox)
            .or_else(|| recorded.find(|database| !self.is_here(database)))
            .unwrap_or(&self.identity)
    }

    fn recorded_database(&self, outbox: &str) -> Option<&str> {
        self.outbox(outbox)?.manifest.database.as_deref()
    }

    /// Ignores case, as some servers and file systems do.
    pub(super) fn is_here(&self, database: &str) -> bool {
        database.eq_ignore_ascii_case(&self.identity)
    }

    /// Returns how `outbox` has moved, if it has.
    pub fn moved(&self, outbox: &str) -> Option<Move> {
        let home = self.home(outbox);
        (!self.is_here(home)).then(|| Move {
            from: home.to_owned(),
            to: self.identity.clone(),
        })
    }

    /// Returns the `original` name in another `namespace`. Names that differ only in their
    /// namespace keep it as a prefix, so that they stay apart.
    fn name_in_copy(&self, original: &str, namespace: &str) -> String {
        let (former, rest) = original.split_once('.').unwrap_or(("", original));
        let is_shared = self
            .outboxes
            .keys()
            .filter_map(|outbox| self.stored_name(outbox)?.split_once('.'))
            .any(|other| other.0 != former && other.1 == rest);

        if is_shared && former != namespace {
            format!("{namespace}.{former}_{rest}")
        } else {
            format!("{namespace}.{rest}")
        }
    }

    /// Returns `true` if any recorded outbox has moved.
    pub(crate) fn has_moved(&self) -> bool {
        self.outboxes.keys().any(|it| self.moved(it).is_some())
    }

    /// Fails if `outbox` has moved.
    pub(crate) fn check_unmoved(&self, outbox: &str) -> Result<()> {
        self.moved(outbox).map_or(Ok(()), |moved| {
            let problem = format!("outbox {outbox}: {}; {}", moved.cause(), Move::REMEDY);
            Err(Error::unsupported(&self.database, problem))
        })
    }

    /// Fails if a relay must not send the rows of `outbox` under the name `component`: the outbox
    /// has moved or has another home, or it is a copy and the relay still has the name of its
    /// original.
    pub(crate) fn check_origin(&self, outbox: &str, component: &str) -> Result<()> {
        self.check_unmoved(outbox)?;
        self.check_home()?;
        // All tenants have the same names.
        if self.inheritance.is_some() {
            return self.check_distinct(outbox);
        }

        let original = self
            .manifest(outbox)
            .and_then(|manifest| manifest.original_name.as_deref());
        if original == Some(component)
            && let Some(name) = self.stored_name(outbox).filter(|name| *name != component)
        {
            let problem = format!(
                "outbox {outbox} is a copy of {component}, and is now named {name}; restart this \
                 relay with that name"
            );
            return Err(Error::unsupported(&self.database, problem));
        }
        Ok(())
    }
}

/// An outbox that has moved. Its table may be gone or, without a record, only be named like one.
pub struct MovedOutbox {
    pub store: StoreRef,
    pub moved: Move,
}

/// What [`Registry::accept_copy`] has done.
pub struct AcceptedCopy {
    pub deleted: u64,
    /// `None` if the outbox has no name yet.
    pub name: Option<String>,
}

impl Registry {
    /// Records the database of each outbox that lacks one, even if no relay serves it. Printed
    /// statements and older releases write such manifests.
    pub(crate) async fn record_homes(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let unrecorded = snapshot.outboxes.keys().filter(|outbox| {
            snapshot.manifest(outbox).is_some()
                && snapshot.recorded_database(outbox).is_none()
                && snapshot.newer_format(outbox).is_none()
        });
        for outbox in unrecorded {
            let id = outbox_id(outbox);
            self.update(OPERATION, &id, |record: &mut OutboxRecord, _| {
                let database = &mut record.manifest.database;
                database.get_or_insert_with(|| snapshot.home(outbox).to_owned());
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the outboxes that have moved, in the order in which they must be accepted: those
    /// without a recorded database come first, because they stop waiting with the last other one.
    ///
    /// Fails if one of them has the format of a newer release.
    pub async fn find_moved(&self, snapshot: &RegistrySnapshot) -> Result<Vec<MovedOutbox>> {
        let mut tables: BTreeSet<_> = snapshot.outboxes.keys().cloned().collect();
        tables.extend(self.database.outbox_names().await?);

        let mut outboxes = Vec::new();
        for table in tables {
            let Some(moved) = snapshot.moved(&table) else {
                continue;
            };
            snapshot.check_format(&table)?;

            let store = self.database.store(&table, StoreOptions::default());
            outboxes.push(MovedOutbox { store, moved });
        }

        outboxes.sort_by_key(|outbox| snapshot.recorded_database(outbox.store.outbox()).is_some());
        Ok(outboxes)
    }

    /// Records that `outbox` belongs to this database, so that all of its rows are delivered.
    pub async fn accept(&self, outbox: &MovedOutbox) -> Result<()> {
        let id = outbox_id(outbox.store.outbox());
        self.update(OPERATION, &id, |record: &mut OutboxRecord, _| {
            record.manifest.database = Some(outbox.moved.to.clone());
        })
        .await
    }

    /// Makes a tenant of a copy in which all rows are finished, so that none can be sent twice or
    /// for the wrong tenant. Leaves any other database as it is.
    pub(crate) async fn accept_finished_copy(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let outboxes = self.find_moved(snapshot).await?;
        for outbox in &outboxes {
            if self.is_filled(outbox).await? && has_unfinished_rows(&outbox.store).await? {
                return Ok(());
            }
        }

        // The finished rows stay, because a new one could be among those that it deletes.
        for outbox in &outboxes {
            self.rename_copy(outbox, snapshot).await?;
            self.accept(outbox).await?;
        }
        Ok(())
    }

    /// Returns rows of `outbox` that a copy may or may not have inherited.
    pub async fn find_undated(
        &self,
        outbox: &MovedOutbox,
        copied: CopyTime,
    ) -> Result<Vec<StoredId>> {
        if !self.is_filled(outbox).await? {
            return Ok(Vec::new());
        }
        outbox.store.find_undated(copied).await
    }

    /// Counts the endpoints in `table` that this database's events can reach. Those of a tenant
    /// reach only the records with its name, so a copy under a new name has none.
    pub async fn count_enabled_endpoints(&self, table: &str) -> Result<u64> {
        let tenant = self.database.tenancy().map(|it| it.tenant.as_str());
        let query = if tenant.is_some() {
            EndpointQuery::Tenants(tenant.as_slice())
        } else {
            EndpointQuery::All
        };

        let records = self.database.find_endpoints(table, query).await?;
        Ok(records.iter().filter(|it| it.is_enabled).count() as u64)
    }

    /// Returns `true` if the table of `outbox` holds the rows of an outbox.
    async fn is_filled(&self, outbox: &MovedOutbox) -> Result<bool> {
        let contents = self
            .database
            .sample_contents(outbox.store.outbox(), KnownSchema::Unknown);
        Ok(matches!(
            contents.await?,
            SampledContents::Rows | SampledContents::Incomplete(_)
        ))
    }

    /// Deletes the inherited rows of `outbox`, gives it a name in this database, and then
    /// [accepts](Self::accept) it. If this fails, the rows go on waiting, and it can be repeated.
    ///
    /// Returns `None` if it has neither a record nor inherited rows.
    pub async fn accept_copy(
        &self,
        outbox: &MovedOutbox,
        snapshot: &RegistrySnapshot,
        copied: CopyTime,
    ) -> Result<Option<AcceptedCopy>> {
        let store = &outbox.store;
        let deleted = if self.is_filled(outbox).await? {
            store.delete_inherited(copied).await?
        } else {
            0
        };
        if deleted == 0 && snapshot.outbox(store.outbox()).is_none() {
            return Ok(None);
        }
        let name = self.rename_copy(outbox, snapshot).await?;

        // An inherited cursor points into the original's history, from where its change stream
        // would return the inserts that made the copy.
        let ordered = snapshot.stored.values().filter(|sink| {
            sink.id.covers(store.outbox()) && sink.order().has_cursor() && !sink.routes.is_empty()
        });
        for sink in ordered {
            self.delete_cursor(store.outbox(), &sink.id.sink).await?;
            let cursor = self.cursor(store, &sink.id.sink);
            cursor.create(Start::Existing).await?;
        }

        self.accept(outbox).await?;
        Ok(Some(AcceptedCopy { deleted, name }))
    }

    /// Replaces the namespace in the stored name of `outbox`, and returns the new name.
    async fn rename_copy(
        &self,
        outbox: &MovedOutbox,
        snapshot: &RegistrySnapshot,
    ) -> Result<Option<String>> {
        let namespace = &outbox.moved.namespace(&snapshot.naming.namespace);
        let id = outbox_id(outbox.store.outbox());
        self.update(OPERATION, &id, |record: &mut OutboxRecord, _| {
            let manifest = &mut record.manifest;
            let former = manifest.namespace.replace(namespace.clone());

            // The writers of all tenants may declare one name, which they must be able to keep.
            let original = manifest.name()?.clone();
            let is_derived = original.split('.').next() == former.as_deref();
            if snapshot.inheritance.is_some() && !is_derived {
                return Some(original);
            }

            let name = snapshot.name_in_copy(&original, namespace);
            if name != original {
                manifest.rename(&name);
                manifest.original_name = Some(original);
            }
            Some(name)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::registry::snapshot::tests::snapshot;

    #[test]
    fn outbox_without_a_recorded_database_moves_with_the_others() {
        let moved = |databases: &[(&str, Option<&str>)], outbox| {
            let records: Vec<_> = databases
                .iter()
                .map(|(outbox, database)| doc! { "_id": outbox_id(outbox), "database": database })
                .collect();
            let mut snapshot = snapshot(&records);
            snapshot.identity = "tea".into();
            snapshot.moved(outbox).map(|moved| moved.from)
        };

        assert_eq!(moved(&[("a", None)], "a"), None);
        assert_eq!(moved(&[("a", Some("Tea"))], "b"), None);

        let mixed = [("a", Some("tea")), ("b", Some("coffee")), ("c", None)];
        assert_eq!(moved(&mixed, "a"), None);
        for outbox in ["b", "c", "d"] {
            assert_eq!(moved(&mixed, outbox).as_deref(), Some("coffee"));
        }
    }

    #[test]
    fn namespace_of_a_copy_is_what_sets_it_apart() {
        for (from, to, derived, expected) in [
            ("a", "b", "b", "b"),
            ("a.eu", "a.us", "us", "us"),
            ("a.app", "b.app", "app", "b_app"),
            ("a.eu", "a", "a", "a"),
        ] {
            let moved = Move {
                from: from.into(),
                to: to.into(),
            };
            assert_eq!(moved.namespace(derived), expected);
        }
    }
}
