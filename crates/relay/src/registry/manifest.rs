//! The manifest of an outbox: its component name, retention and format version.
//!
//! It is part of the outbox's [record](super::records). `init`, its printed DDL or the first relay
//! writes it, and running relays [restore](super::recovery) it.
//!
//! - The name is derived once, or declared, and then stored. Only `init` changes it.
//!   An outbox has no other name, so a declaration under another one is refused.
//! - It records the database, so that an outbox that has [moved](super::moved) is noticed.
//! - An outbox that has finished rows but no manifest may be someone's history. It is relayed, but
//!   relays expire nothing in it until it is *adopted*: by `init --retention`, or by a relay that
//!   declares it and has a `retention`.
//!
//! See the [glossary](toa_outbox_core::glossary) for *manifest*, *component*, *declared*,
//! *discovered* and *selector*.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use toa_outbox_core::{
    error::{Error, Result},
    model::retention::Retention,
    routing::{
        component::Component,
        naming::{Naming, toa_component},
        outbox_name::OutboxNames,
        routes::covers,
        selector::Selector,
    },
    settings::Settings,
    store::{
        FinishedRows, KnownSchema, SampledContents, Store,
        migration::{LATEST, Migration},
        try_set_retention,
    },
    telemetry::command::CliCommand,
};

use super::{
    Registry, RegistrySnapshot, outbox_id,
    records::{Manifest, Nullable, OutboxRecord},
};

/// Who writes a manifest.
#[derive(Clone, Copy)]
pub enum Author<'a> {
    /// A relay that discovered the outbox.
    Discovery,
    /// A relay or a writer that declares the outbox as this component.
    Declaration(&'a str),
    /// The `init` command.
    Init {
        /// Replaces the stored name.
        name: Option<&'a str>,
        /// For an outbox that has no name when the manifest is written. A relay may have restored
        /// one since the command read the registry.
        default_name: Option<&'a str>,
        /// `false` if the operator did not select the outbox, so `init` merely discovered it.
        is_chosen: bool,
    },
}

impl<'a> Author<'a> {
    /// Returns the name that the author proposes.
    fn name(self) -> Option<&'a str> {
        match self {
            Self::Discovery => None,
            Self::Declaration(name) => Some(name),
            Self::Init {
                name, default_name, ..
            } => name.or(default_name),
        }
    }
}

/// An update of a manifest, and the facts that it is based on.
struct Update<'a> {
    author: Author<'a>,
    /// The author's retention setting.
    retention: Option<Retention>,
    /// The name that the discovery rule gives.
    derived_name: Option<String>,
    /// The database name from which new component names are derived.
    namespace: String,
    database: String,
    /// `None` if the outbox had a settled manifest, so that its rows were not looked at.
    finished_rows: Option<FinishedRows>,
    /// The latest format of the author's release.
    format: Migration,
}

impl Update<'_> {
    fn apply(&self, record: &mut OutboxRecord) {
        record.declared |= matches!(self.author, Author::Declaration(_));

        let manifest = &mut record.manifest;
        self.apply_name(manifest);
        self.apply_retention(manifest);
        manifest
            .database
            .get_or_insert_with(|| self.database.clone());

        // Only `init` applies migrations.
        let is_init = matches!(self.author, Author::Init { .. });
        if manifest.version == 0 || (is_init && manifest.version < self.format.version) {
            manifest.version = self.format.version;
            manifest.min_version = self.format.min_version;
        }
    }

    fn apply_name(&self, manifest: &mut Manifest) {
        manifest
            .namespace
            .get_or_insert_with(|| self.namespace.clone());

        if let Author::Init {
            name: Some(name), ..
        } = self.author
        {
            return manifest.rename(name);
        }
        let proposed = self.author.name().map(str::to_owned);
        let first_name = proposed.or_else(|| self.derived_name.clone());
        if manifest.name().is_none() {
            manifest.name = Nullable::or_null(first_name);
        }
    }

    fn apply_retention(&self, manifest: &mut Manifest) {
        if let Some(finished_rows) = self.finished_rows
            && manifest.adopted.is_absent()
        {
            manifest.adopted = Nullable::Value(finished_rows == FinishedRows::None);
            if let FinishedRows::Expiring(retention) = finished_rows {
                manifest.retention = Some(retention);
            }
        }

        // Only a retention that was set for this very outbox may delete its history.
        let is_chosen = match self.author {
            Author::Discovery => false,
            Author::Declaration(_) => true,
            Author::Init { is_chosen, .. } => is_chosen,
        };
        if is_chosen && self.retention.is_some() {
            manifest.adopted = Nullable::Value(true);
        }
        if manifest.is_adopted() && self.retention.is_some() {
            manifest.retention = self.retention;
        }
    }
}

impl RegistrySnapshot {
    pub fn manifest(&self, outbox: &str) -> Option<&Manifest> {
        let manifest = &self.outbox(outbox)?.manifest;
        (manifest.version != 0).then_some(manifest)
    }

    /// Returns `true` if a relay or `init` has written the manifest of `outbox`, and has decided on
    /// its adoption. Printed DDL does not decide that.
    pub(crate) fn is_examined(&self, outbox: &str) -> bool {
        self.manifest(outbox)
            .is_some_and(|manifest| !manifest.adopted.is_absent())
    }

    /// Returns the retention of an outbox, or `None` if no row may be deleted.
    pub(crate) fn retention(&self, outbox: &str) -> Option<Retention> {
        self.manifest(outbox)?.retention()
    }

    /// Returns the names that the database has had, starting with the one for new outboxes.
    ///
    /// The stored ones come first, so that a database that was restored under another name goes on
    /// naming its outboxes alike.
    fn namespaces(&self) -> Vec<&str> {
        let manifests = self.outboxes.values().map(|record| &record.manifest);
        let current = &*self.naming.namespace;
        let stored: BTreeSet<_> = manifests
            .filter_map(|manifest| manifest.namespace.as_deref())
            .filter(|&namespace| namespace != current)
            .collect();
        stored.into_iter().chain([current]).collect()
    }

    /// Returns the discovery rule for each of the [namespaces](Self::namespaces).
    fn namings(&self) -> impl Iterator<Item = Naming> {
        self.namespaces().into_iter().map(|namespace| Naming {
            namespace: namespace.to_owned(),
            ..self.naming
        })
    }

    /// Returns the name that the discovery rule gives `outbox`.
    fn derived_name(&self, outbox: &str) -> Option<String> {
        self.namings().next()?.derive(outbox)
    }

    pub fn stored_name(&self, outbox: &str) -> Option<&String> {
        self.manifest(outbox)?.name()
    }

    /// Returns the names of the recorded outboxes, and of those that are `known` here as a table
    /// and a name. The latter take precedence.
    pub fn names(&self, known: impl IntoIterator<Item = (String, String)>) -> OutboxNames {
        let mut names = OutboxNames::default();
        for (table, record) in &self.outboxes {
            let name = record
                .manifest
                .name()
                .cloned()
                .or_else(|| self.derived_name(table));
            let name = name.map(|name| (table.clone(), self.published_name(&name)));
            names.current.extend(name);
        }
        names.current.extend(known);
        names
    }

    /// Maps the id of a collection to the outbox that it is or was.
    pub(crate) fn outboxes_by_id(&self) -> HashMap<&str, &str> {
        let outboxes = self.outboxes.iter();
        let ids =
            outboxes.flat_map(|(name, record)| record.ids().iter().map(move |id| (&**id, &**name)));
        ids.collect()
    }

    /// Fails if `outbox` has another name than the `declared` one.
    pub fn check_name(&self, outbox: &str, declared: &str) -> Result<()> {
        let Some(name) = self.stored_name(outbox).filter(|name| *name != declared) else {
            return Ok(());
        };
        // A copy still has the names of its original.
        self.check_unmoved(outbox)?;
        Err(Error::component(
            declared.to_owned(),
            format!(
                "the outbox in {outbox:?} is named {name}; declare it under that name, or rename it \
                 with `{}`",
                CliCommand::init(outbox).option("--name", declared)
            ),
        ))
    }

    /// Fails if renaming `outbox` to `name` would drop a route of a discovering sink, because its
    /// selectors match the current name but not the new one.
    fn check_rename(&self, outbox: &str, name: &str) -> Result<()> {
        let (Some(former), Some(renamed)) = (
            self.component(outbox),
            Component::discovered(&self.published_name(name), outbox),
        ) else {
            // The table is not named like an outbox, so no sink can discover it.
            return Ok(());
        };

        // A sink that is declared for the outbox has fixed routes, which the name does not affect.
        for record in self
            .records(outbox)
            .iter()
            .filter(|record| !record.is_declared())
        {
            let sink = &record.sink;
            let kept: Vec<_> = self
                .selectors(sink)
                .iter()
                .flat_map(|selector| Selector::from_route(selector).routes(sink, &renamed))
                .collect();
            // A route survives if the new name yields the same route, or a wider event pattern.
            let is_kept = |route| {
                kept.iter()
                    .any(|other| other == route || covers(other, route))
            };
            if !record.route_ids().all(is_kept) {
                let problem = format!(
                    "sink {sink} selects the events of this outbox as {}, and would lose them under \
                     this name; first deploy it with `events` that select both names",
                    former.id()
                );
                let component = name.to_owned();
                return Err(Error::component(component, problem));
            }
        }
        Ok(())
    }

    /// Returns the component that discovery sees in `outbox`, under its stored name if it has
    /// one. Returns `None` if it is not named like an outbox.
    pub fn component(&self, outbox: &str) -> Option<Component> {
        let derived = self.derived_name(outbox)?;
        let name = self.published_name(self.stored_name(outbox).unwrap_or(&derived));
        Component::discovered(&name, outbox)
    }

    /// Returns `true` if `outbox` is missing from the `listed` outbox names, although it would
    /// be among them. A manifest outlives an outbox that is renamed or dropped.
    fn is_gone(&self, outbox: &str, listed: &[String]) -> bool {
        self.naming.derive(outbox).is_some() && listed.iter().all(|name| name != outbox)
    }

    /// Returns the names that only outboxes have that are missing from `listed`. An outbox without
    /// a manifest may be one of those, renamed.
    pub fn vacant_names(&self, listed: &[String]) -> Vec<String> {
        let mut vacant = Vec::new();
        let mut taken = Vec::new();
        for (outbox, record) in &self.outboxes {
            if self.is_gone(outbox, listed) {
                vacant.extend(record.manifest.name().cloned());
            } else {
                taken.extend(record.manifest.name());
            }
        }
        vacant.retain(|name| !taken.contains(&name));
        vacant
    }

    /// Explains why only a newer release can use `outbox`, if that is so.
    pub fn newer_format(&self, outbox: &str) -> Option<String> {
        if let Some(manifest) = self
            .manifest(outbox)
            .filter(|manifest| manifest.is_too_new())
        {
            return Some(format!(
                "it has format version {}, and this release supports only version {}",
                manifest.version, LATEST.version
            ));
        }
        let (id, setting) = self.unknown.iter().find(|(id, _)| id.covers(outbox))?;
        Some(format!(
            "its sink {} is registered with {setting}, which this release does not know",
            id.sink
        ))
    }

    /// Fails if only a newer release can use `outbox`. Call this before changing anything.
    pub fn check_format(&self, outbox: &str) -> Result<()> {
        self.newer_format(outbox).map_or(Ok(()), |cause| {
            let problem = format!("cannot use {outbox}: {cause}; upgrade toa-outbox");
            Err(Error::unsupported(&self.database, problem))
        })
    }
}

impl Registry {
    /// Reads the registry. One that does not exist yet, or that the user may not read, counts as
    /// empty. Relays must use [`load`](Self::load).
    pub async fn load_optional(&self) -> Result<RegistrySnapshot> {
        match self.load().await {
            Err(error) if error.is_unauthorized() || error.is_missing_table() => {
                self.add_home(self.empty_snapshot().await?).await
            }
            result => result,
        }
    }

    /// Like [`RegistrySnapshot::component`], but also knows the name that Toa has for an outbox of
    /// its own. Use this where the name may be stored.
    pub async fn component(
        &self,
        outbox: &str,
        snapshot: &RegistrySnapshot,
    ) -> Result<Option<Component>> {
        let name = self.own_name(outbox, snapshot).await?;
        Ok(name.and_then(|name| Component::discovered(&snapshot.published_name(&name), outbox)))
    }

    /// Returns the name that discovery gives `outbox` within its own database.
    async fn own_name(&self, outbox: &str, snapshot: &RegistrySnapshot) -> Result<Option<String>> {
        let stored = snapshot.stored_name(outbox);
        let derived = snapshot.derived_name(outbox);
        if stored.is_none()
            && let Some(name) = toa_component(outbox)
            && derived.as_ref() != Some(&name)
            && self.database.is_toa_outbox(outbox).await?
        {
            return Ok(Some(name));
        }
        Ok(derived.map(|derived| stored.cloned().unwrap_or(derived)))
    }

    /// Points a declared `component` at its outbox, unless it names one itself.
    ///
    /// That is the outbox with the component's name in its manifest, or else an existing one that
    /// discovery would give that name, or else the default one, which may not exist yet.
    ///
    /// # Errors
    ///
    /// [`Error::Component`] if several outboxes have the name, or one had it until it was renamed.
    pub async fn locate(
        &self,
        component: Component,
        snapshot: &RegistrySnapshot,
    ) -> Result<Component> {
        if component.names_outbox() {
            return Ok(component);
        }

        let id = component.id();
        let default = component.outbox_name();

        // Ignore the records of outboxes that no longer exist, if the user may list them.
        let mut present: BTreeMap<_, _> = snapshot.outboxes.iter().collect();
        match self.database.outbox_names().await {
            Ok(listed) => present.retain(|outbox, _| !snapshot.is_gone(outbox, &listed)),
            Err(error) if error.is_unauthorized() => {}
            Err(error) => return Err(error),
        }

        let refuse = |problem| Err(Error::component(id.clone(), problem));

        // Prefer the outbox whose manifest has the name.
        let found: Vec<&str> = present
            .keys()
            .map(|outbox| outbox.as_str())
            .filter(|outbox| snapshot.stored_name(outbox) == Some(&id))
            .collect();
        if found.contains(&&*default) {
            return Ok(component);
        } else if let [outbox] = found[..] {
            return Ok(component.outbox(outbox));
        } else if !found.is_empty() {
            return refuse(format!(
                "several outboxes have this name ({}); choose one with `outbox`",
                found.join(", ")
            ));
        }

        // Refuse the former name of a renamed outbox, or a new, empty one would take its place.
        for OutboxRecord { manifest, .. } in present.values() {
            if let Some(name) = manifest.name()
                && manifest.former_name.get() == Some(&id)
            {
                return refuse(format!(
                    "its outbox was renamed to {name}; declare that name, or choose another table \
                     with `outbox`"
                ));
            }
        }

        // Discovery derives `shop.orders` from `orders_outbox` in the database `shop`, although the
        // default table of that name has the `shop` prefix. Use the unprefixed table if it exists,
        // has no other name, and the default one does not exist.
        let unprefixed = snapshot
            .namings()
            .find_map(|naming| naming.unprefixed_outbox(&id));
        if let Some(other) = unprefixed.filter(|name| snapshot.stored_name(name).is_none())
            && (present.contains_key(&other) || self.holds_rows(&other).await?)
            && !(present.contains_key(&default) || self.holds_rows(&default).await?)
        {
            return Ok(component.outbox(other));
        }

        // Fall back to the default table, provided that the database allows its name.
        self.database.check_name(&default)?;
        Ok(component)
    }

    /// Returns `true` if the contents of `outbox` show that it really is one.
    async fn holds_rows(&self, outbox: &str) -> Result<bool> {
        if self.database.check_name(outbox).is_err() {
            return Ok(false);
        }
        match self
            .database
            .sample_contents(outbox, KnownSchema::Unknown)
            .await
        {
            Err(error) if error.is_unauthorized() => Ok(false),
            result => Ok(matches!(
                result?,
                SampledContents::Rows | SampledContents::Incomplete(_)
            )),
        }
    }

    /// Writes the manifest of an outbox that a relay is about to serve, and applies its retention.
    /// The outbox must have its schema.
    pub(crate) async fn attach(
        &self,
        store: &dyn Store,
        snapshot: &RegistrySnapshot,
        author: Author<'_>,
        settings: &Settings,
    ) -> Result<Manifest> {
        let manifest = self
            .write_manifest(store, snapshot, author, settings.retention)
            .await?;

        // Explain why the name differs from the one that the table suggests, as after a rename.
        let outbox = store.outbox();
        if let (Some(name), Some(derived)) = (manifest.name(), snapshot.naming.derive(outbox))
            && matches!(author, Author::Discovery)
            && *name != derived
        {
            tracing::info!(
                outbox = name,
                table = outbox,
                derived,
                "using the stored component name"
            );
        }

        match manifest.retention() {
            None => tracing::warn!(
                outbox = store.name(),
                "the outbox had finished rows but no manifest, so none of its rows expire; to \
                 adopt it, run `{}`",
                CliCommand::init(outbox).flags("--retention DURATION")
            ),
            Some(retention) if settings.auto_migrate => try_set_retention(store, retention).await?,
            // Without `auto_migrate`, a relay must not change the schema to apply the retention.
            Some(_) => {}
        }
        Ok(manifest)
    }

    /// Creates or updates a manifest, and returns it. `author` is who writes it: a declaring relay,
    /// a discovering relay or the `init` command. `retention` is the author's setting.
    ///
    /// # Errors
    ///
    /// [`Error::Component`] if the author declares another name than the outbox has, or if a sink
    /// would no longer select its events under a new name.
    pub async fn write_manifest(
        &self,
        store: &dyn Store,
        snapshot: &RegistrySnapshot,
        author: Author<'_>,
        retention: Option<Retention>,
    ) -> Result<Manifest> {
        let outbox = store.outbox();
        if let Author::Declaration(name) = author {
            snapshot.check_name(outbox, name)?;
        }

        // A new name must not cost a sink its routes, unless the outbox has never had an event.
        let is_used = snapshot.outbox(outbox).is_some_and(OutboxRecord::is_used);
        if let Some(name) = author.name()
            && let Err(error) = snapshot.check_rename(outbox, name)
            && (is_used || store.has_rows().await?)
        {
            return Err(error);
        }

        // Relays expire rows only in an adopted outbox. One without finished rows has no history to
        // lose and is adopted at once, so look for such rows.
        let finished_rows = match snapshot.manifest(outbox) {
            Some(manifest) if manifest.is_settled() => None,
            _ => Some(store.finished_rows().await?),
        };
        let derived_name = match author.name() {
            Some(_) => None,
            None => self.own_name(outbox, snapshot).await?,
        };
        let update = Update {
            author,
            retention,
            derived_name,
            namespace: snapshot.namespaces()[0].to_owned(),
            database: snapshot.home(outbox).to_owned(),
            finished_rows,
            format: LATEST,
        };

        // Record the collection's UUID, by which a later rename of the collection is recognized.
        let uuids = self.database.outbox_uuids(&[outbox]).await?;
        let operation = "writing the manifest of an outbox";
        let id = outbox_id(outbox);
        let written = self.upsert(operation, &id, |record: &mut OutboxRecord, _| {
            // Leave a manifest of a newer release alone. `check_format` reports it below.
            if !record.manifest.is_too_new() {
                update.apply(record);
                for (_, uuid) in &uuids {
                    record.add_ids(&[uuid]);
                }
            }
            record.clone()
        });

        let mut current = self.empty_snapshot().await?;
        current.outboxes.insert(outbox.to_owned(), written.await?);
        current.check_format(outbox)?;

        // Someone else may have named it first.
        if let Author::Declaration(name) = author {
            current.check_name(outbox, name)?;
        }
        Ok(current.manifest(outbox).cloned().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bson::{Document, doc};
    use toa_outbox_core::store::{DEFAULT_RETENTION, migration::FUTURE_MIGRATION};

    use super::*;
    use crate::registry::records::{Record, encode};

    const HOUR: Retention = Retention::For(Duration::from_secs(3600));
    const INIT: Author<'_> = Author::Init {
        name: None,
        default_name: None,
        is_chosen: true,
    };

    fn update(
        author: Author<'_>,
        retention: Option<Retention>,
        finished_rows: FinishedRows,
    ) -> Update<'_> {
        Update {
            author,
            retention,
            derived_name: Some("tea.pots".into()),
            namespace: "tea".into(),
            database: "tea".into(),
            finished_rows: Some(finished_rows),
            format: LATEST,
        }
    }

    fn written(updates: &[Update<'_>]) -> Document {
        let mut document = doc! {};
        for update in updates {
            let mut record = OutboxRecord::open(document).unwrap();
            update.apply(&mut record);
            document = record.encode();
        }
        document
    }

    fn parse(record: &Document) -> Manifest {
        bson::deserialize_from_document(record.clone()).unwrap()
    }

    #[test]
    fn history_expires_only_once_adopted() {
        let retention = |updates: &[Update<'_>]| parse(&written(updates)).retention();
        let discovered = |finished_rows| update(Author::Discovery, Some(HOUR), finished_rows);
        let declared =
            |setting| update(Author::Declaration("a.b"), setting, FinishedRows::Retained);

        assert_eq!(retention(&[discovered(FinishedRows::None)]), Some(HOUR));
        assert_eq!(retention(&[discovered(FinishedRows::Retained)]), None);
        assert_eq!(retention(&[declared(None)]), None);
        assert_eq!(retention(&[declared(Some(HOUR))]), Some(HOUR));

        let emptied = [
            discovered(FinishedRows::Retained),
            discovered(FinishedRows::None),
        ];
        assert_eq!(retention(&emptied), None);

        let init = |setting| {
            [
                declared(None),
                update(INIT, setting, FinishedRows::Retained),
            ]
        };
        assert_eq!(retention(&init(None)), None);
        assert_eq!(retention(&init(Some(HOUR))), Some(HOUR));

        let new = update(INIT, None, FinishedRows::None);
        assert_eq!(retention(&[new]), Some(DEFAULT_RETENTION));
        let indexed = update(INIT, None, FinishedRows::Expiring(HOUR));
        assert_eq!(retention(&[indexed]), Some(HOUR));
        let copy = discovered(FinishedRows::Expiring(DEFAULT_RETENTION));
        assert_eq!(retention(&[copy]), Some(DEFAULT_RETENTION));
    }

    #[test]
    fn only_init_raises_the_version() {
        let current = || update(INIT, None, FinishedRows::None);
        let future = |author| Update {
            format: FUTURE_MIGRATION,
            ..update(author, None, FinishedRows::None)
        };

        let attached = written(&[current(), future(Author::Discovery)]);
        assert_eq!(Manifest::parse_newer(&attached), None);

        let migrated = written(&[current(), future(INIT), current()]);
        let manifest = Manifest::parse_newer(&migrated).unwrap();
        assert!(manifest.is_too_new());
        assert_eq!(manifest.version, FUTURE_MIGRATION.version);
    }

    #[test]
    fn only_init_replaces_a_name() {
        let by = |author| update(author, None, FinishedRows::None);
        let record = written(&[by(Author::Discovery), by(Author::Declaration("a.b"))]);
        assert_eq!(parse(&record).name().unwrap(), "tea.pots");
        let init = |name, default_name| {
            by(Author::Init {
                name,
                default_name,
                is_chosen: true,
            })
        };
        let record = written(&[by(Author::Discovery), init(None, Some("a.b"))]);
        assert_eq!(parse(&record).name().unwrap(), "tea.pots");
        let record = written(&[by(Author::Discovery), init(Some("a.b"), None)]);
        assert_eq!(parse(&record).name().unwrap(), "a.b");

        let former = parse(&written(&[by(Author::Discovery)]));
        assert!(!former.is_lost_in(&parse(&record)));
        assert!(parse(&record).is_lost_in(&former));
    }

    #[test]
    fn restore_replaces_defaults_that_were_written_meanwhile() {
        let chosen = update(Author::Declaration("a.b"), Some(HOUR), FinishedRows::None);
        let old = parse(&written(&[chosen]));
        let mut stored = parse(&written(&[update(INIT, None, FinishedRows::Retained)]));
        assert!(old.is_lost_in(&stored));

        old.restore(&mut stored);
        assert_eq!(parse(&encode(&stored)), Manifest { renames: 1, ..old });
    }

    #[test]
    fn new_manifest_has_the_stored_format() {
        let unnamed = Update {
            derived_name: None,
            ..update(INIT, Some(HOUR), FinishedRows::None)
        };
        let expected = doc! {
            "name": null, "namespace": "tea", "database": "tea",
            "adopted": true, "retention": "3600s",
            "version": LATEST.version, "minVersion": LATEST.min_version,
        };
        assert_eq!(written(&[unnamed]), expected);
    }
}
