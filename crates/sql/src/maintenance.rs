//! What `init`, `check` and a starting relay do with the tables of one outbox.
//!
//! They work on the [sections](crate::schema::section::Section) of its schema. `check` reports each
//! difference from the expected schema or data as [drift](toa_outbox_core::store::check::Drift).

use std::{cmp, time::Duration};

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    model::retention::Retention,
    settings::Settings,
    store::{
        FinishedRows, Hazard, InitOptions, RelayRole, Schema, Store,
        check::{Drift, DriftKind, Writers},
        migration,
    },
    telemetry::command::CliCommand,
};

use super::{
    connection::{
        driver::{NO_PARAMS, or_null},
        request::retry_conflicts,
    },
    names::META,
    rows::{deliveries::RowScope, table::Table},
    schema::{
        access::Writes,
        columns::State::Finished,
        install::{IfIncomplete, Presence},
        key_triggers::Numbering,
        section::Section,
    },
};

#[async_trait]
impl Schema for Table {
    async fn finished_rows(&self) -> Result<FinishedRows> {
        let sql = format!(
            "SELECT id FROM {} WHERE state = {Finished} LIMIT 1",
            self.quoted()
        );
        let finished = self.fetch("looking for finished rows", &sql, NO_PARAMS);
        Ok(if finished.await?.is_empty() {
            FinishedRows::None
        } else {
            FinishedRows::Retained
        })
    }

    async fn hazards(&self) -> Result<Vec<Hazard>> {
        self.database.find_hazards(&self.name).await
    }

    async fn repair_index(&self, pause: Duration) -> Result<usize> {
        self.reindex(self.indexed_rows(RowScope::Unfinished).await?, pause)
            .await
    }

    async fn check_access(&self, _: RelayRole) -> Result<()> {
        self.database
            .check_writes(&self.name, "state", Writes::UpdateDelete)
            .await?;
        self.database
            .check_writes(&self.deliveries(), "due", Writes::InsertUpdateDelete)
            .await
    }

    async fn check_format(&self) -> Result<()> {
        self.database.check_format(&self.name).await
    }

    async fn ensure_schema(&self, auto_migrate: bool, role: RelayRole) -> Result<()> {
        let may_create = auto_migrate && role != RelayRole::Discovering;
        self.database
            .ensure(
                Section::Outbox,
                &self.name,
                IfIncomplete::create_if(may_create),
            )
            .await
    }

    async fn ensure_keys(&self, settings: &Settings) -> Result<()> {
        self.database
            .ensure(
                Section::Outbox,
                &self.name,
                IfIncomplete::create_if(settings.auto_migrate),
            )
            .await?;
        self.database
            .ensure(
                Section::Keys,
                &self.name,
                IfIncomplete::create_if(settings.auto_migrate),
            )
            .await
    }

    /// Applies the given migrations, creates what is missing, and rebuilds what is derived from the
    /// rows. On MySQL, returns the account that the triggers run as, which must not be dropped.
    async fn init(&self, options: InitOptions) -> Result<Option<String>> {
        let database = &self.database;
        let name = self.name.as_str();

        // The tables can be older than their manifest says.
        let mut migrations = options.migrations;
        if let Some(missing) = database.first_missing_migration(name).await? {
            let needed = migration::after(missing.version - 1);
            migrations = cmp::max_by_key(migrations, needed, |list| list.len());
        }

        // Apply each migration to all sections before the next. `Keys` is migrated only if the
        // outbox has it.
        for migration in migrations.chunks(1) {
            database.migrate(Section::Meta, META, migration).await?;
            database.migrate(Section::Outbox, name, migration).await?;
            if database.presence(Section::Keys, name).await? != Presence::Missing {
                database.migrate(Section::Keys, name, migration).await?;
            }
        }

        let mut sections = vec![(Section::Meta, META), (Section::Outbox, name)];
        // `ordered` asks for the counters that key order needs.
        if options.ordered {
            sections.push((Section::Keys, name));
        }

        // `presence` fails if a table of the application has one of our names, so check all
        // sections before creating any. It does not cover the trigger that validates inserts.
        let mut incomplete = Vec::new();
        for (section, name) in sections {
            if database.presence(section, name).await? != Presence::Complete
                || (section == Section::Outbox && database.lacks_insert_trigger(name).await?)
            {
                incomplete.push((section, name));
            }
        }

        for (section, name) in incomplete {
            database.create(section, name).await?;
            database.ensure(section, name, IfIncomplete::Fail).await?;
        }

        // Bring the table of deliveries, the recorded size and the key counters in line with the
        // rows, which may have been restored or edited by hand.
        self.rebuild().await?;
        if let Some(bytes) = options.max_size {
            // Only SQLite can limit the size of the unfinished rows. The caller passes `u64::MAX`
            // to remove the limit: that does not fit an `i64`, so it is stored as null.
            let sql = format!(
                "UPDATE {name}_usage SET max_bytes = {}",
                or_null(i64::try_from(bytes).ok())
            );
            database
                .update("setting the size limit", name, &sql, NO_PARAMS)
                .await?;
        }

        database.definer(name).await
    }

    async fn create_key_index(&self) -> Result<()> {
        retry_conflicts(|| self.database.create_key_index(&self.name)).await
    }

    /// Reports problems with the tables and triggers. Only a complete outbox is examined further.
    async fn drift(&self, _: Option<Retention>) -> Result<Vec<Drift>> {
        let database = &self.database;
        let name = self.name.as_str();
        let presence = database.presence(Section::Outbox, name).await?;
        let is_complete = presence == Presence::Complete;

        let problem = match presence {
            // `Missing` means that any of the section's tables is. If there are rows, it is not the
            // outbox itself.
            Presence::Missing if self.has_rows().await? => {
                let message = format!(
                    "a table that belongs to it, such as {name}_deliveries, does not exist"
                );
                Some((DriftKind::Broken, message))
            }
            Presence::Missing => Some((DriftKind::Missing, "the table does not exist".into())),
            Presence::Broken(problem) => Some((DriftKind::Broken, problem)),
            Presence::Complete if database.lacks_insert_trigger(name).await? => {
                let message = "the trigger toa_outbox_check is missing or disabled, so malformed \
                               rows may be accepted";
                Some((DriftKind::Validator, message.into()))
            }
            Presence::Complete => None,
        };

        let mut drift = Vec::new();
        drift.extend(problem.map(|(kind, message)| Drift::repairable(kind, message, name)));
        drift.extend(numbering_drift(database.numbering(name).await?, name));

        if is_complete {
            // Compare the deliveries and counters with the rows, and look for a PostgreSQL
            // publication that blocks updates and for triggers that are not ours.
            drift.extend(self.derived_drift().await?);
            drift.extend(database.publication_drift(name).await?);
            drift.extend(database.foreign_trigger_drift(name).await?);
        }

        Ok(drift)
    }

    async fn detached_sources(&self) -> Result<Vec<String>> {
        self.database.detached_sources(&self.name).await
    }

    async fn writers(&self) -> Result<Option<Writers>> {
        self.database.list_writers(&self.name).await
    }
}

fn numbering_drift(numbering: Numbering, name: &str) -> Option<Drift> {
    match numbering {
        Numbering::Absent | Numbering::Working => None,
        Numbering::Broken(problem) => Some(Drift::new(
            DriftKind::Broken,
            problem,
            format!(
                "as an administrator whose account will be kept, run: {}",
                CliCommand::new("init --ordered").arg(name)
            ),
        )),
        Numbering::Unverified => Some(Drift::new(
            DriftKind::Unmanaged,
            "cannot verify the definer of the triggers, without which every insert fails",
            format!(
                "grant this user `INSERT (name)` on {name}, which is too little to write an event"
            ),
        )),
    }
}
