//! Compares every [`Transition`] on a real server with its pure definition.
//!
//! Each seed inserts rows in random states, some reset by hand or malformed, and applies a random
//! sequence of transitions to them. The seeds are fixed, so the test always covers the same cases.

use std::collections::HashSet;

use bson::{RawDocument, RawDocumentBuf};
use futures::TryStreamExt;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use test_support::{shared_mongo, unique};
use toa_outbox_core::{
    model::{
        failure::{Fault, Reason},
        row::{Date, now_millis},
        transition::{DeadDelivery, Waiting, apply::RowState, history::HistoryEntry},
    },
    store::{Store, any_rows, state::*},
};

use super::*;
use crate::{MongoStore, codec};

const SEEDS: u64 = 40;
const ROWS: usize = 12;
const STEPS: usize = 20;
const VARIANTS: usize = 18;

/// Times are either long past or whole hours from the start, so the server's clock can be rounded.
const HOUR: i64 = 3_600_000;

/// Includes texts that the server could mistake for field paths.
const ROUTES: [(&str, &str); 5] = [
    ("a", "created"),
    ("a", "$updated"),
    ("a", "*"),
    ("b", "created"),
    ("b", "*:boil*"),
];

struct Generator {
    rng: StdRng,
    now: i64,
}

impl Generator {
    fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values.choose(&mut self.rng).unwrap().clone()
    }

    fn route(&mut self) -> RouteId {
        let (sink, matcher) = self.pick(&ROUTES);
        RouteId::new(sink, matcher)
    }

    fn routes(&mut self, probability: f64) -> Vec<RouteId> {
        let routes = ROUTES.iter().filter(|_| self.chance(probability));
        routes
            .map(|(sink, matcher)| RouteId::new(sink, matcher))
            .collect()
    }

    fn past(&mut self) -> Date {
        Date(self.rng.random_range(1..4))
    }

    fn time(&mut self) -> i64 {
        self.pick(&[1, 2, self.now + HOUR, self.now + 2 * HOUR])
    }

    fn attempt(&mut self) -> Attempt {
        Attempt {
            replays: self.pick(&[0, 0, 0, 1, 2]),
            attempts: self.pick(&[0, 0, 1, 2]),
        }
    }

    fn entries(&mut self, probability: f64, fields: fn(&mut Self) -> Document) -> Vec<Document> {
        let routes = self.routes(probability).into_iter();
        let entry = |route: RouteId| {
            let mut entry = doc! { "sink": &*route.sink, "label": &*route.matcher };
            if self.chance(0.4) {
                entry.insert("replays", self.rng.random_range(0..3_i64));
            }
            entry.extend(fields(self));
            entry
        };
        routes.map(entry).collect()
    }

    /// Returns the entries of one route, which are often as many as it can have.
    fn history(&mut self) -> Document {
        use TimelineKind::{DeadLettered, Delivered, Failed, Replayed};

        let mut entries = Vec::new();
        for _ in 0..self.pick(&[1, 20]) {
            let kind = self.pick(&[Failed, Failed, DeadLettered, Replayed, Delivered]);
            let detail = self.pick(&[None, Some("503")]);
            HistoryEntry::new(kind, detail, Some(self.past()), Attempted::Yes)
                .append_to(&mut entries);
        }
        doc! { "entries": bson::serialize_to_bson(&entries).unwrap() }
    }

    /// Chooses each field independently, which also yields states that no transition produces.
    fn row(&mut self, id: usize) -> Document {
        let events = [
            doc! { "state": {} },
            doc! { "state": {}, "name": "boiled" },
            doc! { "name": "boiled" },
            doc! { "name": 7 },
        ];
        let pending = if self.chance(0.9) {
            Bson::from(self.time())
        } else {
            "soon".into()
        };

        let mut row = doc! {
            "_id": id as i64, "pending": pending, "event": self.pick(&events), "published": false,
        };
        if self.chance(0.25) {
            row.insert("notBefore", Date(self.time()));
        }
        if self.chance(0.25) {
            return row;
        }

        row.insert("published", self.chance(0.4));
        let deliveries = self.entries(0.3, |this| match this.rng.random_range(0..3) {
            0 => doc! {},
            1 => doc! { "nextAttemptAt": this.time() },
            _ => doc! { "nextAttemptAt": this.time(), "attempts": this.pick(&[0, 1, 2]), "error": "500" },
        });
        let dead = self.entries(
            0.2,
            |this| doc! { "attempts": 1, "error": "400", "at": this.past() },
        );
        let skipped = self.entries(0.2, |this| {
            if this.chance(0.3) {
                let partition = this.pick(&["503", "$error"]);
                let reason = SkipCause::Unroutable.as_str();
                return doc! { "reason": reason, "at": this.past(), "partition": partition };
            }
            doc! { "reason": this.pick(&SkipCause::ALL).as_str(), "at": this.past() }
        });
        let reopened = self.entries(0.15, |_| doc! {});

        for (list, entries) in LISTS.into_iter().zip([deliveries, dead, skipped, reopened]) {
            if !entries.is_empty() && self.chance(0.7) {
                row.insert(list, entries);
            }
        }

        let history = self.entries(0.4, Self::history);
        if !history.is_empty() {
            row.insert("history", history);
        }
        if self.chance(0.5) {
            row.insert("routed", self.registry().fingerprints());
        }
        if self.chance(0.5) {
            row.insert("publishedAt", self.past());
        }

        match self.rng.random_range(0..20) {
            0 => row.insert("dead", false),
            1 => row.insert("deliveries", Bson::Null),
            2 => row.insert("deliveries", Bson::Array(Vec::new())),
            3 => row.insert("outstanding", vec!["elsewhere"]),
            _ => None,
        };
        row
    }

    fn registry(&mut self) -> RegisteredRoutes {
        let routes = self.routes(0.8).into_iter().map(|route| RegisteredRoute {
            route,
            has_cursor: self.chance(0.2),
            is_remote: self.chance(0.3),
        });
        RegisteredRoutes {
            routes: routes.collect(),
            removed: Vec::new(),
            // A snapshot from the future stays fresh however slowly the test runs.
            expires_at: self.pick(&[
                self.now - HOUR,
                self.now + HOUR,
                self.now + 2 * HOUR,
                self.now + 3 * HOUR,
            ]),
        }
    }

    fn update(&mut self) -> DeliveryUpdate {
        let attempt = self.attempt();
        let text = self.pick(&["503", "$error"]);
        let error = Reason::new(text, self.pick(&[None, Some(Fault::Configuration)]));
        let delay = Duration::from_secs(self.pick(&[0, 3600]));
        match self.rng.random_range(0..10) {
            0 => DeliveryUpdate::Failed {
                attempt,
                delay,
                error,
            },
            1 => DeliveryUpdate::Postponed {
                attempt,
                delay,
                error,
                is_sent: self.chance(0.5),
            },
            2 => DeliveryUpdate::Dead { attempt, error },
            3 => DeliveryUpdate::Unroutable {
                attempt,
                waits_in: self.chance(0.8).then(|| text.into()),
            },
            4 => DeliveryUpdate::Parked,
            5 => DeliveryUpdate::FailedEarlier {
                attempt,
                entry: HistoryEntry::new(
                    TimelineKind::Failed,
                    Some(text),
                    Some(self.past()),
                    Attempted::Yes,
                ),
            },
            6 => DeliveryUpdate::FailedInOrder { error },
            7 => DeliveryUpdate::Unselected,
            _ => DeliveryUpdate::Delivered,
        }
    }

    /// Returns one of the rows' dead letters, or one that may have changed since it was read.
    fn dead_letter(&mut self, rows: &[RowState]) -> DeadDelivery {
        let mut letters: Vec<_> = rows.iter().flat_map(|row| row.dead.clone()).collect();
        letters.push(DeadDelivery {
            route: self.route(),
            attempt: self.attempt(),
            error: String::new().into(),
            at: self.past(),
        });
        self.pick(&letters)
    }
}

fn parse(raw: &RawDocument) -> RowState {
    let event = raw.get_document("event").unwrap();
    let date = |field| raw.get_datetime(field).ok().map(Date::from);
    let state = RowState {
        kind: match (event.get_document("state"), event.get_str("name")) {
            (Ok(_), _) => Some(EventKind::Change),
            (_, Ok(_)) => Some(EventKind::Named),
            _ => None,
        },
        pending: codec::get_i64(raw, "pending"),
        not_before: date("notBefore"),
        is_toa_managed: codec::is_written_by_toa(raw),
        has_malformed_dead: raw.get_bool("dead").is_ok(),
        is_published: raw.get_bool("published").unwrap(),
        deliveries: match parse_remaining(raw).unwrap() {
            RemainingRoutes::All => None,
            RemainingRoutes::Only(deliveries) => Some(deliveries),
        },
        dead: parse_dead(raw),
        skipped: parse_skipped(raw),
        reopened: parse_reopened(raw),
        routed: parse_routed(raw),
        published_at: finished_at(date("publishedAt")),
        first_published_at: parse_first_published_at(raw),
        history: parse_history(raw),
    };

    let parsed = [state.dead.len(), state.skipped.len(), state.reopened.len()];
    for (list, parsed) in LISTS[1..].iter().zip(parsed) {
        let stored = raw
            .get_array(list)
            .ok()
            .map(|list| list.into_iter().count());
        assert_eq!(stored, (parsed > 0).then_some(parsed), "{list} of {raw:?}");
    }
    state
}

/// Rounds the times that depend on the server's clock, and sorts the lists.
fn normalize(mut row: RowState, now: i64) -> RowState {
    let round = |time: &mut i64| {
        if (now - HOUR / 2..PARKED).contains(time) {
            *time = now + (*time - now + HOUR / 2) / HOUR * HOUR;
        }
    };
    let deliveries = row.deliveries.iter_mut().flatten();
    deliveries
        .filter_map(|entry| entry.next_attempt_at.as_mut())
        .chain(row.dead.iter_mut().map(|dead| &mut dead.at.0))
        .chain(row.skipped.iter_mut().map(|skipped| &mut skipped.at.0))
        .chain(row.published_at.iter_mut().map(|at| &mut at.0))
        .chain(row.first_published_at.iter_mut().map(|at| &mut at.0))
        .for_each(round);
    for entry in row.history.values_mut().flatten() {
        for at in entry.at.iter_mut().chain(&mut entry.last_at) {
            let mut millis = at.timestamp_millis();
            round(&mut millis);
            *at = DateTime::from_millis(millis);
        }
    }

    if let Some(deliveries) = &mut row.deliveries {
        deliveries.sort_by_key(|entry| entry.route.clone());
    }
    row.dead.sort_by_key(|dead| dead.route.clone());
    row.skipped.sort_by_key(|skipped| skipped.route.clone());
    row.reopened.sort();
    row
}

async fn load(store: &MongoStore) -> Vec<RowState> {
    let outbox = store.rows();
    let rows: Vec<_> = outbox
        .find(doc! {})
        .sort(doc! { "_id": 1 })
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    rows.iter().map(|raw| parse(raw)).collect()
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn transitions_match_their_definition() {
    let client = shared_mongo().await.client().await;
    let store = MongoStore::new(&client.database(&unique("transitions")), "pots_outbox");
    let mut effective = HashSet::new();

    for seed in 0..SEEDS {
        let rng = StdRng::seed_from_u64(seed);
        let now = now_millis();
        let mut random = Generator { rng, now };
        let rows: Vec<_> = (0..ROWS)
            .map(|id| RawDocumentBuf::try_from(&random.row(id)).unwrap())
            .collect();
        store.rows().delete_many(doc! {}).await.unwrap();
        store.rows().insert_many(rows).await.unwrap();
        let mut rows = load(&store).await;

        for _ in 0..STEPS {
            let registry = &random.registry();
            let route = &random.route();
            let routes = &random.routes(0.5);
            let dead = &random.dead_letter(&rows);
            let updates: &Vec<_> = &routes
                .iter()
                .map(|route| (route.clone(), random.update()))
                .collect();

            let waiting = Waiting {
                sink: &route.sink,
                partition: random.pick(&["503", "$error"]),
                matcher: random.chance(0.3).then_some(&*route.matcher),
            };
            let variants: [Transition<'_>; VARIANTS] = [
                Transition::Publish { registry },
                Transition::Complete { registry, updates },
                Transition::DeadLetterAbandoned { registry, route },
                Transition::AddRoutes { routes, registry },
                Transition::Cancel {
                    route,
                    expires_at: registry.expires_at,
                },
                Transition::PruneDead {
                    sink: &route.sink,
                    before: Date(random.time()),
                    cause: random.pick(&[SkipCause::Expired, SkipCause::Discarded]),
                },
                Transition::RenewTtl,
                Transition::Schedule(route),
                Transition::Replay(&dead.route, std::slice::from_ref(&dead.at)),
                Transition::Discard(&dead.route, std::slice::from_ref(&dead.at)),
                Transition::SkipOutstanding {
                    registry,
                    route,
                    cause: random.pick(&[SkipCause::Abandoned, SkipCause::Discarded]),
                },
                Transition::Resume(waiting),
                Transition::StopWaiting(waiting),
                Transition::Reopen(route),
                Transition::ReopenUnconfirmed(route),
                Transition::DiscardUnconfirmed(route),
                Transition::ClearBackoff(route),
                Transition::Reassign {
                    from: route,
                    to: routes,
                },
            ];

            // `Complete` has the most cases.
            let variant = if random.chance(0.2) {
                1
            } else {
                random.rng.random_range(0..VARIANTS)
            };
            let transition = variants[variant];
            let ids: Vec<_> = (0..ROWS as i64)
                .filter(|_| random.chance(0.7))
                .map(Bson::from)
                .collect();

            let matched = store
                .apply_stored(
                    &any_rows(ids.iter().cloned().map(StoredId::from_bson)),
                    &transition,
                )
                .await
                .unwrap();

            let stored = load(&store).await;
            let mut expected_matches = 0;
            for (id, (before, after)) in (0_i64..).zip(rows.iter().zip(&stored)) {
                let context = format!("seed {seed}: {transition:?} on {before:?}");
                // A backoff that has just ended must read as such.
                let next = transition.apply(before, Date(now_millis()));
                let Some(next) = next.filter(|_| ids.contains(&id.into())) else {
                    assert_eq!(after, before, "{context}");
                    continue;
                };

                expected_matches += 1;
                assert_eq!(
                    normalize(after.clone(), now),
                    normalize(next, now),
                    "{context}"
                );
                let is_finished = after.is_published
                    && after.deliveries.is_none()
                    && after.dead.is_empty()
                    && after.skipped.iter().all(|entry| entry.waits_in().is_none());
                assert_eq!(after.published_at.is_some(), is_finished, "{context}");
                if after != before {
                    effective.insert(variant);
                }
            }
            assert_eq!(matched, expected_matches, "seed {seed}: {transition:?}");
            rows = stored;
        }
    }
    assert_eq!(effective.len(), VARIANTS, "{effective:?}");
}
