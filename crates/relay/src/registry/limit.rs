//! Refuses registrations that would give an outbox more routes than one relay can serve.
//!
//! Nothing that is registered expires, so rows would wait for such sinks even after a rollback.

use std::collections::BTreeSet;

use toa_outbox_core::{
    error::{Error, Result},
    model::route::RouteId,
    routing::{
        component::Component,
        routes::{RouteSet, check_route_count, covers},
        selector::{Selector, possible_components},
    },
    store::RelayRole,
};

use super::{RegistrationRequest, RegistrySnapshot, SinkRecord};

/// The selector of a sink that is registered for all discovered outboxes.
struct SinkSelector<'a> {
    sink: &'a str,
    selector: Selector,
}

impl<'a> From<&'a RouteId> for SinkSelector<'a> {
    fn from(route: &'a RouteId) -> Self {
        Self {
            sink: &route.sink,
            selector: Selector::from_route(route),
        }
    }
}

impl RegistrySnapshot {
    /// Fails if `requests` would take a present or future outbox over the limit, together with the
    /// registered sinks. `role` is that of the relay that makes them.
    pub(crate) fn check_route_limit(
        &self,
        requests: &[RegistrationRequest],
        role: RelayRole,
    ) -> Result<()> {
        let (declared, discovering): (Vec<_>, Vec<_>) = requests
            .iter()
            .filter(|request| self.adds_routes(request))
            .partition(|request| request.id.outbox.is_some());

        self.check_declared(&declared, role)?;
        if discovering.is_empty() {
            return Ok(());
        }
        self.check_discovering(&discovering)
    }

    fn check_declared(&self, requests: &[&RegistrationRequest], role: RelayRole) -> Result<()> {
        let outboxes: BTreeSet<_> = requests
            .iter()
            .filter_map(|request| request.id.outbox.as_ref())
            .collect();

        for outbox in outboxes {
            // A service is about to hide its outbox from discovering sinks, unless they have it.
            let hides_outbox = role == RelayRole::Embedded
                && self
                    .outbox(outbox)
                    .is_none_or(|record| record.discovered_by().is_empty());
            let registered = self
                .records(outbox)
                .iter()
                .filter(|sink| sink.is_declared() || !hides_outbox)
                .flat_map(SinkRecord::route_ids)
                .cloned()
                .collect();
            let requested = requests
                .iter()
                .filter(|request| request.id.covers(outbox))
                .flat_map(|request| request.routes.clone())
                .collect();

            let name = self.stored_name(outbox).unwrap_or(outbox);
            check_sum(name.clone(), &registered, &requested)?;
        }
        Ok(())
    }

    fn check_discovering(&self, requests: &[&RegistrationRequest]) -> Result<()> {
        let requested: Vec<_> = requests
            .iter()
            .flat_map(|request| &request.routes)
            .map(SinkSelector::from)
            .collect();

        let mut recorded = BTreeSet::new();
        for outbox in self.resolved.keys() {
            let Some(component) = self.component(outbox) else {
                continue;
            };

            let registered = self.route_ids(outbox).cloned().collect();
            let in_effect = requested
                .iter()
                .filter(|entry| self.is_discoverable(outbox, entry.sink));
            check_sum(component.id(), &registered, &routes(in_effect, &component))?;
            recorded.insert(component.id());
        }

        // Any other outbox, which need not exist yet, gets its routes only from selectors.
        let stored: Vec<_> = self
            .stored_in(None)
            .flat_map(|sink| &sink.routes)
            .map(|entry| SinkSelector::from(&entry.route))
            .collect();
        let selectors = stored.iter().chain(&requested).map(|entry| &entry.selector);
        for component in possible_components(selectors) {
            if !recorded.contains(&component.id()) {
                let registered = routes(&stored, &component);
                check_sum(component.id(), &registered, &routes(&requested, &component))?;
            }
        }
        Ok(())
    }
}

fn routes<'a>(
    selectors: impl IntoIterator<Item = &'a SinkSelector<'a>>,
    component: &Component,
) -> BTreeSet<RouteId> {
    selectors
        .into_iter()
        .flat_map(|entry| entry.selector.routes(entry.sink, component))
        .collect()
}

/// Fails if `requested` adds to the `registered` routes of one outbox, and the sum is too large.
///
/// A narrower pattern of a registered sink adds nothing. It has to be deployed before
/// `sinks narrow` can free any route.
fn check_sum(
    component: String,
    registered: &BTreeSet<RouteId>,
    requested: &BTreeSet<RouteId>,
) -> Result<()> {
    check_route_count(component.clone(), requested.len())?;

    let added = requested
        .difference(registered)
        .filter(|route| !registered.iter().any(|other| covers(other, route)))
        .count();
    let existing = registered.len();
    if added == 0 || existing + added <= RouteSet::CAPACITY {
        return Ok(());
    }

    let problem = format!(
        "its registered sinks have {existing} routes and this configuration adds {added}, expected \
         at most {} in all; first free some with `toa-outbox sinks remove` or `toa-outbox sinks \
         narrow`",
        RouteSet::CAPACITY
    );
    Err(Error::component(component, problem))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use bson::{Document, doc};
    use toa_outbox_core::model::sink::Order;

    use super::*;
    use crate::registry::{
        RegistrationId,
        records::Lossless,
        snapshot::tests::{at, snapshot},
    };

    const POTS: &str = "tea_pots_outbox";

    /// Returns the requests of the sinks with these numbers, which are declared for `outbox` if it
    /// is given.
    fn sinks(outbox: Option<&str>, numbers: Range<u32>, pattern: &str) -> Vec<RegistrationRequest> {
        let selector = Selector::Patterns(vec![pattern.into()]);
        let request = |number| {
            let sink = format!("sink{number}");
            RegistrationRequest {
                id: RegistrationId::new(outbox, &sink),
                kind: "http",
                order: Order::None,
                grace: None,
                routes: match outbox {
                    Some(_) => selector.routes(&sink, &Component::new("tea", "pots")),
                    None => vec![selector.to_route(&sink)],
                },
                starts_now: false,
                mandatory: None,
            }
        };
        numbers.map(request).collect()
    }

    fn registered(requests: &[RegistrationRequest]) -> RegistrySnapshot {
        let store = |request: &RegistrationRequest| {
            let mut sink = Lossless::complete(doc! { "_id": request.id.encode() }).unwrap();
            request.apply(&mut sink, &[], at(10));
            sink.encode()
        };
        snapshot(&requests.iter().map(store).collect::<Vec<Document>>())
    }

    fn fits(stored: &[RegistrationRequest], requests: &[RegistrationRequest]) -> bool {
        let result = registered(stored).check_route_limit(requests, RelayRole::Declaring);
        result.is_ok()
    }

    #[test]
    fn registered_and_new_sinks_count_together() {
        for old in [None, Some(POTS)] {
            for new in [None, Some(POTS)] {
                let stored = sinks(old, 0..20, "*");
                assert!(fits(&stored, &sinks(new, 10..32, "*")), "{old:?} {new:?}");
                assert!(!fits(&stored, &sinks(new, 10..33, "*")), "{old:?} {new:?}");
            }
        }
    }

    #[test]
    fn limit_applies_to_each_future_outbox() {
        let stored = sinks(None, 0..32, "tea.pots.*");
        assert!(fits(&stored, &sinks(None, 32..64, "tea.cups.*")));
        assert!(!fits(&stored, &sinks(None, 32..33, "tea.*")));

        let stored = sinks(None, 0..20, "tea.*");
        assert!(!fits(&stored, &sinks(None, 20..40, "*.pots.*")));
    }

    #[test]
    fn outbox_over_the_limit_can_be_rolled_back_and_narrowed() {
        for outbox in [None, Some(POTS)] {
            let stored = sinks(outbox, 0..33, "*");
            assert!(fits(&stored, &sinks(outbox, 0..1, "*")));
            assert!(fits(&stored, &sinks(outbox, 0..33, "tea.pots.boiled")));
        }
    }

    #[test]
    fn discovering_sinks_do_not_count_for_a_new_embedded_outbox() {
        let snapshot = registered(&sinks(None, 0..32, "*"));
        let requests = sinks(Some(POTS), 32..33, "*");
        assert!(
            snapshot
                .check_route_limit(&requests, RelayRole::Embedded)
                .is_ok()
        );
    }
}
