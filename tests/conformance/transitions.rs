//! Compares transitions with their definition, and every index with the resulting states.

use std::{collections::HashSet, future::poll_fn, task::Poll};

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use test_support::seeds;
use toa_outbox_core::{
    model::{
        event::EventKind,
        failure::{Fault, Reason},
        row::Row,
        transition::{DeadDelivery, PendingDelivery, UpdateGroup, Waiting, apply::RowState},
    },
    store::{ReadLimit, RemainingRoutes},
};

use super::*;

const SEEDS: u64 = 3;
const STEPS: usize = 40;
const ROWS: usize = 14;
const VARIANTS: usize = 18;

/// Allows for the resolution of the server's clock, in milliseconds.
const CLOCK_MARGIN: i64 = 20;

const SINKS: [&str; 2] = ["a", "A"];
/// The last one is for entity changes, which no row has.
const LABELS: [&str; 3] = ["*", "*:$0$'é?", "created"];
const KEYS: [&str; 3] = ["k", "K", "k "];

/// The last row. It stays new, so that an ordered feed has an end.
const SENTINEL: &str = "sentinel";

fn pick<T: Clone>(rng: &mut StdRng, values: &[T]) -> T {
    values.choose(rng).unwrap().clone()
}

fn subset<T>(rng: &mut StdRng, probability: f64, values: impl IntoIterator<Item = T>) -> Vec<T> {
    values
        .into_iter()
        .filter(|_| rng.random_bool(probability))
        .collect()
}

fn routes_of(sink: &str) -> [RouteId; 3] {
    LABELS.map(|label| RouteId::new(sink, label))
}

fn random_row(rng: &mut StdRng, index: usize) -> NewRow {
    NewRow {
        key: rng.random_bool(0.7).then(|| pick(rng, &KEYS).into()),
        lane: pick(rng, &[0, 1, 64, 127]),
        created_at: PAST + rng.random_range(0..2),
        not_before: rng
            .random_bool(0.3)
            .then(|| pick(rng, &[PAST - 1, PAST + 2, FUTURE])),
        ..row(format!("{index:02}"))
    }
}

const TEXTS: [&str; 2] = ["503", "$error '\\\" 🫖"];

fn random_update(rng: &mut StdRng) -> DeliveryUpdate {
    let attempt = Attempt {
        replays: pick(rng, &[0, 0, 0, 1]),
        attempts: pick(rng, &[0, 0, 1, 2]),
    };
    let text = pick(rng, &TEXTS);
    let error = if text == "503" {
        Reason::from(text)
    } else {
        Reason::new(text, Some(Fault::Configuration))
    };
    let delay = Duration::from_secs(pick(rng, &[0, 3600]));
    match rng.random_range(0..10) {
        0 | 1 => DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        },
        2 => DeliveryUpdate::Postponed {
            attempt,
            delay,
            error,
            is_sent: rng.random(),
        },
        3 | 4 => DeliveryUpdate::Dead { attempt, error },
        5 => DeliveryUpdate::Unroutable {
            attempt,
            waits_in: rng.random_bool(0.8).then(|| text.into()),
        },
        6 => DeliveryUpdate::Parked,
        7 => DeliveryUpdate::Filtered { attempt },
        8 => DeliveryUpdate::FailedInOrder { error },
        _ => DeliveryUpdate::Delivered,
    }
}

/// The random arguments of one step.
struct Arguments {
    registry: RegisteredRoutes,
    route: RouteId,
    routes: Vec<RouteId>,
    updates: Vec<(RouteId, DeliveryUpdate)>,
    dead: DeadDelivery,
    before: Date,
    partition: &'static str,
}

impl Arguments {
    fn new(rng: &mut StdRng, model: &Model) -> Self {
        let all = SINKS.map(routes_of).concat();
        let registered = subset(rng, 0.7, all.clone())
            .into_iter()
            .map(|route| RegisteredRoute {
                route,
                has_cursor: rng.random_bool(0.25),
                is_remote: rng.random_bool(0.3),
            });
        let registry = RegisteredRoutes {
            routes: registered.collect(),
            removed: Vec::new(),
            expires_at: if rng.random_bool(0.1) { PAST } else { FUTURE },
        };

        // Callers reopen or dead-letter only a route that carries the row's event.
        let route = RouteId::new(pick(rng, &SINKS), pick(rng, &LABELS[..2]));
        let routes = subset(rng, 0.6, all);

        let mut letters: Vec<_> = model
            .0
            .iter()
            .flat_map(|(_, state)| state.dead.clone())
            .collect();
        letters.push(DeadDelivery {
            route: route.clone(),
            attempt: Attempt::default(),
            error: "outdated".into(),
            at: Date(PAST),
        });
        let dead = pick(rng, &letters);

        Self {
            updates: routes
                .iter()
                .map(|route| (route.clone(), random_update(rng)))
                .collect(),
            before: Date(dead.at.0 + pick(rng, &[0, 1, FUTURE])),
            partition: pick(rng, &TEXTS),
            registry,
            route,
            routes,
            dead,
        }
    }

    fn transitions(&self) -> [Transition<'_>; VARIANTS] {
        let Self {
            registry,
            route,
            routes,
            updates,
            dead,
            before,
            partition,
        } = self;
        let waiting = Waiting {
            sink: &route.sink,
            partition,
            matcher: None,
        };
        [
            Transition::Complete { registry, updates },
            Transition::Publish { registry },
            Transition::DeadLetterAbandoned { registry, route },
            Transition::AddRoutes { routes, registry },
            Transition::Cancel {
                route,
                expires_at: registry.expires_at,
            },
            Transition::PruneDead {
                sink: &route.sink,
                before: *before,
                cause: SkipCause::Expired,
            },
            Transition::RenewTtl,
            Transition::Schedule(route),
            Transition::Replay(&dead.route, std::slice::from_ref(&dead.at)),
            Transition::Discard(&dead.route, std::slice::from_ref(&dead.at)),
            Transition::SkipOutstanding {
                registry,
                route,
                cause: SkipCause::Abandoned,
            },
            Transition::DiscardDropped(route),
            Transition::DiscardRow(std::slice::from_ref(route)),
            Transition::Resume(waiting),
            Transition::StopWaiting(waiting),
            Transition::Reopen(route),
            Transition::ClearBackoff(route),
            Transition::Reassign {
                from: route,
                to: std::slice::from_ref(&dead.route),
            },
        ]
    }
}

/// Sorts the lists, whose order has no meaning.
fn normalize(mut state: RowState) -> RowState {
    if let Some(deliveries) = &mut state.deliveries {
        deliveries.sort_by_key(|entry| entry.route.clone());
    }
    state.dead.sort_by_key(|entry| entry.route.clone());
    state.skipped.sort_by_key(|entry| entry.route.clone());
    state.reopened.sort();
    state
}

fn is_new(state: &RowState) -> bool {
    !state.is_published && state.deliveries.is_none()
}

fn is_due(state: &RowState) -> bool {
    is_new(state) && state.pending < Some(FUTURE)
}

fn has_delivery(state: &RowState, test: impl Fn(&PendingDelivery) -> bool) -> bool {
    state.deliveries.iter().flatten().any(test)
}

/// All rows of an outbox, sorted by id.
struct Model(Vec<(Row, RowState)>);

impl Model {
    async fn load(store: &dyn Store, ids: &[String]) -> Self {
        let rows = store.describe(&to_ids(ids)).await.unwrap();
        let mut rows: Vec<_> = rows
            .into_iter()
            .map(|stored| {
                let (row, remaining) = stored.fetched.unwrap();
                let summary = stored.summary;
                let state = RowState {
                    kind: Some(EventKind::Named),
                    pending: Some(row.pending),
                    not_before: row.not_before.map(Date),
                    is_toa_managed: false,
                    has_malformed_dead: false,
                    is_published: summary.is_published,
                    deliveries: match remaining {
                        RemainingRoutes::All => None,
                        RemainingRoutes::Only(deliveries) => Some(deliveries),
                    },
                    dead: summary.dead,
                    skipped: summary.skipped,
                    reopened: summary.reopened,
                    routed: summary.evidence.routed,
                    published_at: summary.published_at,
                    first_published_at: summary.first_published_at,
                    history: summary.history,
                };
                (Arc::unwrap_or_clone(row), normalize(state))
            })
            .collect();

        rows.sort_by_key(|(row, _)| row.id.clone());
        assert_eq!(rows.len(), ids.len());
        Self(rows)
    }

    fn ids(&self, test: impl Fn(&Row, &RowState) -> bool) -> Vec<String> {
        let rows = self.0.iter().filter(|(row, state)| test(row, state));
        rows.map(|(row, _)| row.id.to_string()).collect()
    }

    fn states(&self) -> impl Iterator<Item = &RowState> {
        self.0.iter().map(|(_, state)| state)
    }

    fn count(&self, test: impl Fn(&RowState) -> bool) -> u64 {
        self.states().filter(|state| test(state)).count() as u64
    }

    /// Applies `transition` to the store and checks the result. Returns `true` if a row changed.
    async fn step(
        &mut self,
        fixture: &Fixture,
        ids: &[String],
        transition: Transition<'_>,
    ) -> bool {
        let started = now_millis();
        let matched = fixture.apply(ids, transition).await;
        let times = started - CLOCK_MARGIN..=now_millis() + CLOCK_MARGIN;
        let next = Self::load(&*fixture.store, &self.ids(|_, _| true)).await;

        let mut expected_matches = 0;
        let mut has_changed = false;
        for ((row, before), (stored, after)) in self.0.iter().zip(&next.0) {
            assert_eq!(stored, row);
            let apply = |now| transition.apply(before, Date(now)).map(normalize);
            let Some(expected) = apply(started).filter(|_| ids.contains(&row.id.to_string()))
            else {
                assert_eq!(after, before, "row {}", row.id);
                continue;
            };

            let is_explained = times.clone().any(|now| apply(now).as_ref() == Some(after));
            assert!(
                is_explained,
                "{before:?}\nbecame {after:?}\nexpected {expected:?}"
            );
            expected_matches += 1;
            has_changed |= after != before;
        }

        assert_eq!(matched, expected_matches);
        *self = next;
        has_changed
    }

    async fn check_polls(&self, store: &dyn Store, sink: &str, rng: &mut StdRng) {
        let share = pick(rng, &[0.0, 0.6, 0.6, 1.0, 1.0, 1.0]);
        let lanes = subset(rng, share, all_lanes());
        let labels = subset(rng, 0.8, LABELS);
        let until = pick(rng, &[None, Some(PAST), Some(FUTURE)]);

        let expected = self.ids(|row, state| {
            is_due(state)
                && lanes.contains(&row.lane)
                && until.is_none_or(|until| row.pending <= until)
        });
        assert_eq!(
            sorted(drain(store.find_due(&lanes, until, ReadLimit::rows(8)).await).await),
            expected
        );
        assert_eq!(list_due(store).await, self.ids(|_, state| is_due(state)));

        let now = pick(rng, &[PAST, now_millis(), FUTURE]);
        for order in [
            Order::None,
            Order::Key,
            pick(rng, &[Order::Commit, Order::Audit]),
        ] {
            let is_polled = |entry: &PendingDelivery| {
                *entry.route.sink == *sink
                    && labels.contains(&&*entry.route.matcher)
                    && order.is_due(entry.next_attempt_at, now)
            };
            let expected =
                self.ids(|row, state| lanes.contains(&row.lane) && has_delivery(state, is_polled));
            let rows =
                store.find_due_for_sink(sink, &labels, order, now, &lanes, ReadLimit::rows(8));
            assert_eq!(
                distinct(drain(rows.await).await),
                expected,
                "{order:?} at {now}"
            );
        }
    }

    async fn check_lookups(&self, store: &dyn Store, route: &RouteId, before: Date) {
        let lists_route = |state: &RowState| has_delivery(state, |entry| entry.route == *route);
        let ids = from_ids(store.first_ids(RowClass::OutstandingOn(route)).await);
        assert_eq!(ids, self.ids(|_, state| lists_route(state)));
        let rows = drain(store.scan(RowClass::OutstandingOn(route)).await).await;
        assert_eq!(sorted(rows), ids);

        let is_old = |dead: &DeadDelivery| dead.route.sink == route.sink && dead.at < before;
        let ids = store.first_ids(RowClass::DeadBefore(&route.sink, before));
        assert_eq!(
            distinct(from_ids(ids.await)),
            self.ids(|_, state| state.dead.iter().any(is_old))
        );
    }

    async fn check_keys(&self, store: &dyn Store, sink: &str, rng: &mut StdRng) {
        let labels = subset(rng, 0.8, LABELS);
        let keys = subset(rng, 0.8, KEYS.map(Arc::from));
        let is_waiting = |state| {
            has_delivery(state, |entry| {
                *entry.route.sink == *sink
                    && labels.contains(&&*entry.route.matcher)
                    && entry.attempt.replays == 0
            })
        };

        let mut numbered: Vec<_> = self
            .0
            .iter()
            .filter_map(|(row, state)| Some((row.sequence.clone()?, row, state)))
            .collect();
        numbered.sort_by_key(|(sequence, ..)| (sequence.key.clone(), sequence.number));

        let limit = pick(rng, &[1, 3, 100]);
        let next = numbered.iter().filter(|(sequence, _, state)| {
            keys.contains(&sequence.key) && (is_new(state) || is_waiting(state))
        });
        let expected: Vec<_> = next
            .take(limit as usize)
            .map(|(_, row, _)| row.id.to_string())
            .collect();
        assert_eq!(
            drain(store.find_sequenced(sink, &labels, &keys, 0, limit).await).await,
            expected
        );

        let after = pick(rng, &["", "", "K", "k"]);
        numbered.retain(|(sequence, _, state)| *sequence.key > *after && is_waiting(state));
        numbered.dedup_by_key(|(sequence, ..)| sequence.key.clone());
        let expected: Vec<_> = numbered
            .into_iter()
            .map(|(sequence, row, _)| (sequence, Some(row.lane)))
            .collect();
        assert_eq!(
            store.scan_keys(sink, &labels, after).await.unwrap(),
            expected
        );
    }

    async fn check_counts(&self, store: &dyn Store, sink: &str) {
        let new = self.count(is_due);
        let partial = self.count(|state| state.deliveries.is_some());
        let dead = self.count(|state| state.is_published && !state.dead.is_empty());
        for (kind, expected) in [
            (RowFilter::New, new),
            (RowFilter::Partial, partial),
            (RowFilter::Dead, dead),
        ] {
            let stats = store.stats(kind, 100).await.unwrap();
            assert_eq!(
                (stats.rows, stats.oldest.is_some()),
                (expected, expected > 0),
                "{kind:?}"
            );
        }
        let size = store.size(BacklogLimit::Rows(100)).await.unwrap();
        assert_eq!(size, new + partial + dead);

        let stats = store
            .stats(RowFilter::OutstandingFor(sink), 100)
            .await
            .unwrap();
        let is_for_sink = |entry: &PendingDelivery| *entry.route.sink == *sink;
        assert_eq!(
            stats.rows,
            self.count(|state| has_delivery(state, is_for_sink))
        );
        let has_failed = |entry: &PendingDelivery| is_for_sink(entry) && entry.error.is_some();
        assert_eq!(
            stats.failed,
            self.count(|state| has_delivery(state, has_failed))
        );

        assert_eq!(
            store.count_dead(sink, 100).await.unwrap(),
            self.count(|state| state.dead.iter().any(|dead| *dead.route.sink == *sink))
        );

        for known in [&[][..], &[sink]] {
            let unknown = store.unregistered_dead_sinks(known, 100).await.unwrap();
            let is_unknown = |sink: &str| !known.contains(&sink);
            assert!(unknown.iter().all(|sink| is_unknown(sink)), "{unknown:?}");
            let is_missing =
                |sink: &str| is_unknown(sink) && !unknown.iter().any(|name| name == sink);
            let missing =
                self.count(|state| state.dead.iter().any(|dead| is_missing(&dead.route.sink)));
            assert_eq!(missing, 0, "{unknown:?}");
        }

        let backlog = store.lane_backlog(None).await.unwrap();
        assert_eq!(backlog.dead, self.count(|state| !state.dead.is_empty()));
    }

    async fn check_cursor(&self, fixture: &Fixture, sink: &str, position: Cursor) {
        let cursor = fixture.cursor(sink);
        let routes = routes_of(sink);
        let all: Vec<_> = self.0.iter().map(|(row, _)| row.to_ref()).collect();
        let queued = self.ids(|row, state| {
            (is_new(state) && row.not_before.is_none())
                || has_delivery(state, |entry| {
                    *entry.route.sink == *sink && entry.next_attempt_at.is_none()
                })
        });

        let mut feed = cursor.feed(position, feed_options(&routes, 8));
        assert_eq!(read_until(&mut *feed, SENTINEL).await, queued);
        assert_eq!(
            sorted(
                cursor
                    .rows
                    .filter(&all, Unsent::Queued(&routes))
                    .await
                    .unwrap()
            ),
            queued
        );

        let scheduled = self.ids(|row, state| is_new(state) && row.not_before.is_some());
        assert_eq!(
            sorted(cursor.rows.filter(&all, Unsent::Scheduled).await.unwrap()),
            scheduled
        );
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn random_transitions_match_the_model() {
    let seeds = seeds(SEEDS);
    let mut effective = HashSet::new();
    for seed in seeds.start.. {
        if seed >= seeds.end && effective.len() == VARIANTS {
            break;
        }
        assert!(
            seed < seeds.end + 50,
            "only these had an effect: {effective:?}"
        );

        let fixture = Fixture::new().await;
        let rng = &mut StdRng::seed_from_u64(seed);
        let store = &*fixture.store;
        let mut rows: Vec<_> = (0..ROWS).map(|index| random_row(rng, index)).collect();
        rows.push(row(SENTINEL));
        fixture.insert(&rows).await;

        let all = sorted(rows.iter().map(|row| &row.id));
        let mut model = Model::load(store, &all).await;
        let cursors =
            join_all(SINKS.map(async |sink| (sink, backlog_cursor(&fixture, sink).await))).await;

        for _ in 0..STEPS {
            // `Complete` has the most cases.
            let variant = if rng.random_bool(0.2) {
                0
            } else {
                rng.random_range(0..VARIANTS)
            };
            let mut retries = 0..pick(rng, &[0, 20, 20]);
            // Most arguments match no row, so look for some that do.
            let (arguments, ids) = loop {
                let arguments = Arguments::new(rng, &model);
                let ids = subset(rng, 0.3, all[..ROWS].to_vec());
                let transition = arguments.transitions()[variant];
                let now = Date(now_millis());
                let matching = model.ids(|_, state| transition.apply(state, now).is_some());
                if matching.iter().any(|id| ids.contains(id)) || retries.next().is_none() {
                    break (arguments, ids);
                }
            };

            let transition = arguments.transitions()[variant];
            println!("SEED={seed}: {transition:?} on {ids:?}");
            if model.step(&fixture, &ids, transition).await {
                effective.insert(variant);
            }

            let (sink, cursor) = pick(rng, &cursors);
            model.check_polls(store, sink, rng).await;
            model
                .check_lookups(store, &arguments.route, arguments.before)
                .await;
            model.check_keys(store, sink, rng).await;
            model.check_counts(store, sink).await;
            model.check_cursor(&fixture, sink, cursor).await;
        }
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn stale_snapshot_matches_nothing() {
    let fixture = Fixture::new().await;
    let ids = ["new", "routed"];
    fixture.insert(&ids.map(row)).await;
    fixture.complete(&["routed"], "b", failed("503")).await;

    let (_, now) = fixture
        .database
        .list_documents(
            "testing",
            toa_outbox_core::store::documents::Query::Registry,
        )
        .await
        .unwrap();
    let expires_at = now;
    let registry = &RegisteredRoutes {
        expires_at,
        ..registry(&["a", "b"])
    };
    let updates = &[(route("a"), DeliveryUpdate::Delivered)];
    let routes = &[route("a")];
    let route = &routes[0];

    let mut model = Model::load(&*fixture.store, &sorted(ids)).await;
    for transition in [
        Transition::Publish { registry },
        Transition::Complete { registry, updates },
        Transition::DeadLetterAbandoned { registry, route },
        Transition::AddRoutes { routes, registry },
        Transition::Cancel { route, expires_at },
        Transition::SkipOutstanding {
            registry,
            route,
            cause: SkipCause::Abandoned,
        },
    ] {
        assert!(
            !model.step(&fixture, &sorted(ids), transition).await,
            "{transition:?}"
        );
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn each_group_gets_its_own_updates() {
    let fixture = Fixture::new().await;
    let store = &*fixture.store;
    let ids = fixture.fill(60).await;
    let mut model = Model::load(store, &ids).await;
    let rng = &mut StdRng::seed_from_u64(1);

    for count in [7, 1, 2, 30, 7] {
        let mut registry = Arguments::new(rng, &model).registry;
        registry.expires_at = FUTURE;
        let mut groups: Vec<_> = (0..count)
            .map(|_| UpdateGroup {
                rows: Vec::new(),
                updates: Arguments::new(rng, &model).updates,
            })
            .collect();
        for (row, _) in subset(rng, 0.7, &model.0) {
            groups[rng.random_range(0..count)].rows.push(row.to_ref());
        }

        let started = now_millis();
        assert!(store.complete(&groups, &registry).await.unwrap());
        let times = started - CLOCK_MARGIN..=now_millis() + CLOCK_MARGIN;

        let next = Model::load(store, &ids).await;
        for ((row, before), (_, after)) in model.0.iter().zip(&next.0) {
            let group = groups
                .iter()
                .find(|group| group.rows.contains(&row.to_ref()));
            let apply = |now| {
                let registry = &registry;
                let updates = &group?.updates;
                Transition::Complete { registry, updates }.apply(before, Date(now))
            };
            let mut expected = times.clone().map(|now| apply(now).map(normalize));
            let is_explained = expected.any(|state| state.as_ref().unwrap_or(before) == after);
            assert!(is_explained, "{before:?}\nbecame {after:?}\nwith {group:?}");
        }

        model = next;
        model.check_counts(store, SINKS[0]).await;
        registry.expires_at = PAST;
        assert!(!store.complete(&groups, &registry).await.unwrap());
    }
}

#[store_test(mongodb, core)]
async fn groups_may_exceed_the_size_of_a_command() {
    let fixture = Fixture::new().await;
    let store = &*fixture.store;
    let ids = fixture.fill(40).await;
    let error = |row: &Row| format!("{}{}", row.to_ref(), " ".repeat(512 << 10));
    let model = Model::load(store, &ids).await;

    let groups: Vec<_> = model
        .0
        .iter()
        .map(|(row, _)| UpdateGroup {
            rows: vec![row.to_ref()],
            updates: vec![(route("a"), dead(&error(row)))],
        })
        .collect();

    assert!(store.complete(&groups, &registry(&["a"])).await.unwrap());

    for (row, state) in Model::load(store, &ids).await.0 {
        assert!(
            state.dead[0].error == error(&row).into(),
            "{}",
            row.to_ref()
        );
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn concurrent_transitions_lose_no_update() {
    let fixture = Fixture::new().await;
    let sinks = ["a", "b", "c", "d", "e", "f"];
    let ids = fixture.fill(40).await;
    let registry = &registry(&sinks);

    let tasks = sinks.iter().enumerate().map(async |(index, sink)| {
        // Different orders provoke deadlocks.
        let mut ids = ids.clone();
        ids.rotate_left(index * 7);
        let last = if index == 0 {
            dead("400")
        } else {
            DeliveryUpdate::Delivered
        };
        for update in [DeliveryUpdate::Parked, last] {
            let updates = &[(route(sink), update)];
            for ids in ids.chunks(10 + index) {
                let matched = fixture.apply(ids, Transition::Complete { registry, updates });
                assert_eq!(matched.await, ids.len() as u64);
            }
        }
    });
    join_all(tasks).await;

    let model = Model::load(&*fixture.store, &ids).await;
    assert_eq!(
        model.ids(|_, state| state.is_published && state.dead.len() == 1),
        ids
    );
    for sink in sinks {
        model.check_counts(&*fixture.store, sink).await;
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn competing_transitions_have_one_winner_per_row() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(60).await;
    let routes = &[route("a")];
    let registry = &registry(&["a", "b"]);

    for rivals in [
        [
            Transition::SkipOutstanding {
                registry,
                route: &routes[0],
                cause: SkipCause::Abandoned,
            },
            Transition::Publish { registry },
        ],
        [Transition::Reopen(&routes[0]); 2],
    ] {
        for ids in ids.chunks(10) {
            let tasks = rivals
                .repeat(3)
                .into_iter()
                .map(|transition| fixture.apply(ids, transition));
            assert_eq!(join_all(tasks).await.iter().sum::<u64>(), 10, "{rivals:?}");
        }
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn dropped_transition_leaves_rows_unlocked_and_indexed() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(12).await;

    for (mut polls, id) in ids.chunks(1).enumerate() {
        let mut request = Box::pin(fixture.complete(id, "a", dead("400")));
        poll_fn(move |context| {
            if request.as_mut().poll(context).is_ready() || polls == 0 {
                return Poll::Ready(());
            }
            polls -= 1;
            Poll::Pending
        })
        .await;
        fixture.complete(id, "a", dead("400")).await;
    }

    assert_eq!(fixture.store.count_dead("a", 100).await.unwrap(), 12);
    assert_eq!(
        from_ids(
            fixture
                .store
                .first_ids(RowClass::OutstandingOn(&route("b")))
                .await
        ),
        ids
    );
}
