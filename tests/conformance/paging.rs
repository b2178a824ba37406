//! A list has each row that matches throughout exactly once, however rows change meanwhile.

use std::collections::HashMap;

use futures::{StreamExt, stream::BoxStream};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use test_support::seeds;
use toa_outbox_core::store::inspect::{
    Cursor as ListCursor, RouteState, Start as ListStart, Visit,
};

use super::{inspect::parse_filter, *};

const SEEDS: u64 = 1;
const ROWS: usize = 24;
const SINKS: [&str; 2] = ["a", "b"];

/// Options of `list`, which cover each order and each way to read it.
const FILTERS: [&str; 17] = [
    "--state backlog",
    "--state backlog --sink b",
    "--state pending",
    "--state retrying",
    "--state scheduled",
    "--state unreadable",
    "--state dead",
    "--state dead --sink a",
    "--state delivered",
    "--state delivered --sink a",
    "--state skipped",
    "--state all",
    "--state all --since 2001-01-01T00:00:00Z",
    "--state all --event poured",
    "--state all --key k",
    "--state backlog --key k",
    "--state dead --key k",
];

fn routes() -> [KnownRoute; 2] {
    SINKS.map(|sink| KnownRoute {
        route: route(sink),
        since: Some(Date(0)),
    })
}

/// An outbox whose rows change at random.
struct Outbox {
    fixture: Fixture,
    rng: StdRng,
    ids: Vec<String>,
}

impl Outbox {
    async fn new(rng: StdRng) -> Self {
        let mut outbox = Self {
            fixture: Fixture::new().await,
            rng,
            ids: Vec::new(),
        };
        if outbox.rng.random() {
            outbox.fixture.store.create_key_index().await.unwrap();
        }
        outbox.insert(ROWS).await;
        outbox
    }

    /// Inserts rows whose ids and times are unrelated, and whose times are often equal.
    async fn insert(&mut self, count: usize) {
        let mut rows = Vec::new();
        for _ in 0..count {
            let rng = &mut self.rng;
            let id = format!("{:03}-{}", rng.random_range(0..1000), self.ids.len());
            self.ids.push(id.clone());
            rows.push(NewRow {
                name: if rng.random() { "boiled" } else { "poured" },
                key: rng.random_bool(0.6).then(|| "k".into()),
                lane: rng.random_range(0..LANES),
                created_at: PAST + rng.random_range(0..4),
                not_before: rng.random_bool(0.1).then_some(FUTURE),
                digest: rng.random_bool(0.1).then_some("00"),
                ..row(id)
            });
        }
        self.fixture.insert(&rows).await;
    }

    /// Makes a batch of rows succeed, fail or die on one sink, or replays or discards them.
    async fn change(&mut self) {
        let rng = &mut self.rng;
        let ids: Vec<_> = self.ids.choose_multiple(rng, self.ids.len() / 4).collect();
        let rows = self.fixture.summaries(&ids).await;
        let route = &route(SINKS.choose(rng).unwrap());
        let registry = &registry(&SINKS);

        let is_outstanding = |row: &&RowSummary| {
            matches!(
                row.state(route),
                RouteState::Unattempted | RouteState::Outstanding(_)
            )
        };
        let outstanding: Vec<_> = rows
            .iter()
            .filter(is_outstanding)
            .map(|row| &row.id)
            .collect();

        let update = match rng.random_range(0..10) {
            0..4 => DeliveryUpdate::Delivered,
            4 => failed("503"),
            5..8 => dead("400"),
            8 => {
                let cause = SkipCause::Discarded;
                let discard = Transition::SkipOutstanding {
                    registry,
                    route,
                    cause,
                };
                self.fixture.apply(&ids, discard).await;
                return;
            }
            _ => {
                for row in &rows {
                    let replay = match row.state(route) {
                        RouteState::Dead(letter) => {
                            Transition::Replay(&letter.route, std::slice::from_ref(&letter.at))
                        }
                        _ => Transition::Reopen(route),
                    };
                    self.fixture.apply(&[&row.id], replay).await;
                }
                return;
            }
        };
        let updates = &[(route.clone(), update)];
        let complete = Transition::Complete { registry, updates };
        self.fixture.apply(&outstanding, complete).await;
    }

    /// Returns the rows that match `filter` now. They are looked up by id, which takes no order.
    async fn matching(&self, filter: &RowQuery) -> BTreeSet<String> {
        let by_id = RowQuery {
            ids: self.ids.clone(),
            ..filter.clone()
        };
        self.fixture.query(&by_id).await.into_iter().collect()
    }

    async fn walk(&self, filter: &RowQuery, start: ListStart) -> BoxStream<'_, Result<Visit>> {
        let (store, routes) = (&self.fixture.store, routes());
        let visits = if filter.key.is_some() {
            store.walk_key("tea.pots", filter, &routes, start).await
        } else {
            store.walk("tea.pots", filter, &routes, start).await
        };
        visits.unwrap()
    }

    /// Reads all pages of `filter`, and changes rows between them.
    async fn check_pages(&mut self, filter: &RowQuery, window: Option<usize>) {
        let mut cursor = ListCursor::new(filter, tick().await.into());
        let mut throughout = self.matching(filter).await;
        let mut listed = Vec::new();

        loop {
            let start = ListStart {
                mark: cursor.mark(OUTBOX),
                started: Some(cursor.started),
                window,
            };
            let visits = self.walk(filter, start).await.take(filter.limit as usize);
            let visits: Vec<_> = visits.try_collect().await.unwrap();
            if visits.is_empty() {
                break;
            }

            for Visit { row, mark } in visits {
                listed.extend(row.map(|matched| matched.row.id));
                cursor.advance(OUTBOX, mark);
            }
            cursor = cursor.to_string().parse().unwrap();

            let letters = self.count_dead_letters().await;
            self.change().await;
            throughout = &throughout & &self.matching(filter).await;
            // A row moves if one of its dead letters is replayed, and another still matches.
            if filter.state() == StateFilter::Dead && filter.sink.is_none() {
                let now = self.count_dead_letters().await;
                for (id, _) in letters.iter().filter(|(id, count)| now[*id] < **count) {
                    throughout.remove(id);
                }
            }
            if self.rng.random_bool(0.2) {
                self.insert(1).await;
            }
        }

        for id in throughout {
            let count = listed.iter().filter(|listed| **listed == id).count();
            assert_eq!(count, 1, "{id} in {listed:?}");
        }
    }

    async fn count_dead_letters(&self) -> HashMap<String, usize> {
        let rows = self.fixture.summaries(&self.ids).await.into_iter();
        rows.map(|row| (row.id, row.dead.len())).collect()
    }
}

#[store_test(mongodb, sql, pgbouncer, core, every_store)]
async fn pages_have_each_row_that_matches_throughout_once() {
    for seed in seeds(SEEDS) {
        let mut rng = StdRng::seed_from_u64(seed);
        for options in FILTERS {
            let mut outbox = Outbox::new(StdRng::from_rng(&mut rng)).await;
            for _ in 0..8 {
                outbox.change().await;
            }

            let first: bool = outbox.rng.random();
            for newest in [first, !first] {
                let filter = RowQuery {
                    newest,
                    limit: outbox.rng.random_range(1..6),
                    ..parse_filter(options)
                };
                let is_bounded = filter.may_stop_early() && outbox.rng.random();
                println!("SEED={seed}: {options}, newest {newest}, bounded {is_bounded}");
                outbox.check_pages(&filter, is_bounded.then_some(7)).await;
            }
        }
    }
}

/// Replays the row on `a`, where it at once dies again or else is delivered.
async fn replay_and_finish(fixture: &Fixture, row: RowSummary) {
    let route = &route("a");
    let (replay, update) = match row.state(route) {
        RouteState::Dead(letter) => {
            let attempt = Attempt {
                replays: letter.attempt.replays + 1,
                attempts: 0,
            };
            let error = "400".into();
            (
                Transition::Replay(&letter.route, std::slice::from_ref(&letter.at)),
                DeliveryUpdate::Dead { attempt, error },
            )
        }
        _ => (Transition::Reopen(route), DeliveryUpdate::Delivered),
    };
    assert_eq!(fixture.apply(&[&row.id], replay).await, 1);
    fixture.complete(&[&row.id], "a", update).await;
}

#[store_test(mongodb, sql, pgbouncer, core, every_store)]
async fn consumer_that_replays_its_rows_gets_each_once() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(30).await;
    let (failing, delivered) = ids.split_at(15);
    fixture.publish(delivered).await;
    fixture.complete(failing, "a", dead("400")).await;
    tick().await;
    // The consumer leaves these dead letters, as it would those of a removed sink.
    fixture.complete(failing, "b", dead("410")).await;

    for (options, expected) in [
        ("--state dead", failing),
        ("--state dead --sink a", failing),
        ("--state delivered", delivered),
        ("--state all", &ids),
    ] {
        for newest in [false, true] {
            let filter = RowQuery {
                newest,
                // Makes the first rounds small.
                limit: 1,
                allows_skipped: true,
                ..parse_filter(options)
            };
            let start = ListStart {
                started: Some(tick().await.into()),
                ..ListStart::default()
            };

            let routes = routes();
            let walk = fixture.store.walk("tea.pots", &filter, &routes, start);
            let mut visits = walk.await.unwrap();
            let mut received = Vec::new();
            while let Some(visit) = visits.try_next().await.unwrap() {
                let row = visit.row.unwrap().row;
                received.push(row.id.clone());
                assert!(received.len() <= expected.len(), "{options}: {received:?}");
                replay_and_finish(&fixture, row).await;
            }
            assert_eq!(sorted(received), expected, "{options}, newest {newest}");
        }
    }
}
