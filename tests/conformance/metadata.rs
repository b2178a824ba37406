//! The registry, membership groups, statistics and the audit log.

use bson::oid::ObjectId;
use toa_outbox_core::{
    lease::{
        group::codec,
        protocol::{Epoch, GroupState, Member, Request, Response, Routes},
    },
    model::stats::{Counts, SinkMinute, minute_of},
    store::documents::{Key, Query},
};
use toa_outbox_relay::admin::{
    audit::{Actor, Audit, Intent},
    audit_log::{AuditLog, AuditResult},
    stats::read_minutes,
};

use super::*;

const OPERATION: &str = "testing";

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn swap_checks_the_whole_record_and_the_deadline() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let names = [
        "e",
        "E",
        "e ",
        "é",
        "'\\\"$0$",
        &"x".repeat(600),
        &"x".repeat(601),
    ];

    for name in names {
        let id = &doc! { "sink": name };
        let get = async || {
            database
                .get_document(OPERATION, Key::Registry(id))
                .await
                .unwrap()
                .0
        };
        let record = |kind: &str| doc! { "_id": id, "kind": kind, "z": [1, 1_i64, 0.1, null], "at": Date(PAST) };
        let lower = Some(&record("$a"));
        let upper = Some(&record("$A"));

        let mut current = None;
        for (old, new) in [
            (None, None),
            (lower, upper),
            (None, lower),
            (None, upper),
            (None, None),
            (upper, upper),
            (upper, None),
            (lower, lower),
            (lower, upper),
            (upper, None),
            (None, lower),
        ] {
            if old != new {
                let late = database.swap_document(OPERATION, Key::Registry(id), old, new, PAST);
                assert!(!late.await.unwrap(), "{old:?} to {new:?}");
            }

            let is_swapped = database
                .swap_document(OPERATION, Key::Registry(id), old, new, FUTURE)
                .await
                .unwrap();
            assert_eq!(is_swapped, old == current, "{old:?} to {new:?}");
            if is_swapped {
                current = new;
            }
            assert_eq!(get().await.as_ref(), current);
        }
    }

    for _ in 0..2 {
        database
            .delete_document(OPERATION, Key::Registry(&doc! { "sink": "e" }))
            .await
            .unwrap();
    }

    let started = now_millis();
    let (records, read_at) = database
        .list_documents(OPERATION, Query::Registry)
        .await
        .unwrap();
    let (_, missed_at) = database
        .get_document(OPERATION, Key::Registry(&doc! { "sink": "e" }))
        .await
        .unwrap();

    assert!(
        [read_at, missed_at]
            .iter()
            .all(|time| (started - 1000..now_millis() + 1000).contains(time))
    );
    let stored = records
        .iter()
        .map(|record| record["_id"]["sink"].as_str().unwrap());
    assert_eq!(sorted(stored), sorted(&names[1..]));
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn registry_of_one_outbox_has_only_what_decides_its_routes() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let empty = database
        .list_documents(OPERATION, Query::Routes("absent"))
        .await;
    assert!(empty.unwrap().1 > PAST, "an empty result has no time");

    let needed = [
        doc! { "collection": OUTBOX, "sink": "a" },
        doc! { "collection": OUTBOX, "sink": "x".repeat(600) },
        doc! { "collection": null, "sink": "b" },
        doc! { "outbox": OUTBOX },
    ];
    let others = [
        doc! { "collection": format!("{OUTBOX}2"), "sink": "a" },
        doc! { "outbox": "other" },
        doc! { "health": "a", "instance": "i" },
    ];

    for id in needed.iter().chain(&others) {
        let record = doc! { "_id": id };
        let swap =
            database.swap_document(OPERATION, Key::Registry(id), None, Some(&record), FUTURE);
        swap.await.unwrap();
    }

    let (records, _) = database
        .list_documents(OPERATION, Query::Routes(OUTBOX))
        .await
        .unwrap();
    assert_eq!(
        sorted(records.iter().map(|record| &record["_id"])),
        sorted(&needed)
    );
}

/// A store knows no field of a registry document, so a new field needs no change to it.
#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn registry_queries_return_whole_documents() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let id = &doc! { "outbox": OUTBOX };
    let record = doc! {
        "_id": id,
        "future": { "values": [1, 1_i64, 1.5, null, Date(PAST)] },
        "now": "stored",
        "record": "stored",
    };
    let swap = database.swap_document(OPERATION, Key::Registry(id), None, Some(&record), FUTURE);
    assert!(swap.await.unwrap());

    for query in [Query::Registry, Query::Routes(OUTBOX)] {
        let (records, read_at) = database.list_documents(OPERATION, query).await.unwrap();
        assert_eq!(records, std::slice::from_ref(&record));
        assert!(read_at > PAST);
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn contended_swap_has_one_winner() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let id = &doc! { "sink": "a" };

    let mut current = None;
    // Creates, replaces and deletes the record in turn.
    for round in 0..15 {
        let tasks = (0..6).map(async |task| {
            let new = (round % 3 < 2).then(|| doc! { "_id": id, "round": round, "task": task });
            let swap = database.swap_document(
                OPERATION,
                Key::Registry(id),
                current.as_ref(),
                new.as_ref(),
                FUTURE,
            );
            swap.await.unwrap().then_some(new)
        });

        let winners: Vec<_> = join_all(tasks).await.into_iter().flatten().collect();
        current = database
            .get_document(OPERATION, Key::Registry(id))
            .await
            .unwrap()
            .0;
        assert_eq!(winners, [current.clone()]);
    }
}

fn member(id: &str) -> Member {
    Member {
        id: id.into(),
        heartbeat: 0,
        acked_epoch: None,
        routes: Routes::default(),
        lease: Duration::from_secs(3),
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn membership_requests_are_atomic() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let ids = ["a", "b", "c", "d", "e", "f"];

    let execute = async |request: Request| {
        database
            .execute_request("g", &request, TIMEOUT)
            .await
            .unwrap()
    };
    let race = async |requests: [Request; 6]| {
        let responses = join_all(requests.map(&execute)).await;
        responses
            .iter()
            .filter(|response| matches!(response, Response::Written(_)))
            .count()
    };

    let join = |id: &str| Request::Join {
        member: member(id),
        nonce: id.into(),
    };
    let create = |id: &str| {
        Request::Create(GroupState {
            epoch: Epoch {
                number: 1,
                nonce: id.into(),
            },
            members: vec![member(id)],
        })
    };

    assert_eq!(execute(join("a")).await, Response::Unmatched);
    assert_eq!(race(ids.map(create)).await, 1);
    assert_eq!(race(ids.map(join)).await, 5);
    for _ in 0..3 {
        assert_eq!(
            race(ids.map(|id| Request::Heartbeat { id: id.into() })).await,
            6
        );
    }

    let Response::Found(mut group) = execute(Request::Read).await else {
        panic!("the group is missing");
    };
    assert_eq!((group.epoch.number, group.members.len()), (6, 6));
    assert!(group.members.iter().all(|member| member.heartbeat == 3));

    let evict = |id: &str, heartbeat, epoch: &Epoch| Request::Evict {
        id: id.into(),
        heartbeat,
        epoch: epoch.clone(),
        nonce: "evicted".into(),
    };
    let renewed = group.epoch.successor("renewed".into());
    for request in [
        Request::Ack {
            id: "a".into(),
            epoch: group.epoch.clone(),
        },
        Request::Renew {
            id: "b".into(),
            epoch: group.epoch.clone(),
            routes: Routes::new(["$route".into()].into()),
            lease: Duration::from_secs(9),
            nonce: "renewed".into(),
        },
        Request::Ack {
            id: "c".into(),
            epoch: group.epoch.clone(),
        },
        evict("c", 2, &renewed),
        evict("c", 3, &renewed),
        Request::Heartbeat { id: "c".into() },
        Request::Leave {
            id: "d".into(),
            nonce: "left".into(),
        },
    ] {
        let expected = group
            .apply(&request)
            .map_or(Response::Unmatched, |()| Response::Written(group.clone()));
        assert_eq!(execute(request).await, expected);
    }

    let (groups, _) = database.read_groups().await.unwrap();
    assert_eq!(
        Vec::from_iter(groups.iter().map(codec::decode)),
        [Ok(group.clone())]
    );
    let polled = database.poll_group("g", TIMEOUT).await.unwrap().unwrap();
    assert_eq!(polled["epoch"], groups[0]["epoch"]);
    assert_eq!(database.poll_group("G", TIMEOUT).await.unwrap(), None);
    assert_eq!(race(ids.map(|id| evict(id, 3, &group.epoch))).await, 1);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn repeated_or_delayed_statistics_change_nothing() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let minute = minute_of(now_millis());
    let first = ObjectId::new();
    let second = ObjectId::new();

    for (instance, count) in [(first, 1), (first, 5), (first, 5), (first, 2), (second, 10)] {
        let counts = Counts {
            delivered: count,
            failed: 2 * count,
            lag_millis: count,
        };
        database
            .write_stats(
                instance,
                &SinkMinute {
                    sink: "a".into(),
                    minute,
                    counts,
                },
            )
            .await
            .unwrap();
    }

    let mut total = Counts::default();
    for entry in read_minutes(database, minute).await.unwrap() {
        assert_eq!((&*entry.sink, entry.minute), ("a", minute));
        total.merge(entry.counts);
    }
    assert_eq!(
        (total.delivered, total.failed, total.lag_millis),
        (15, 30, 10)
    );
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn audit_log_is_paged_newest_first() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let log = AuditLog::new(database);
    let actor = Actor {
        name: "operator".into(),
        warn: |problem| panic!("{problem}"),
    };

    let mut ids = Vec::new();
    for number in 0..102 {
        let audit = Audit::require(database, Some(&actor), Intent::new("replay", "all"));
        let audit = audit.await.unwrap();
        ids.insert(0, audit.id().unwrap().to_owned());
        audit.finish(AuditResult::new(number, "replayed")).await;
    }

    let first = log.page(None).await.unwrap();
    let second = log.page(Some(&first.entries[99].id)).await.unwrap();
    assert_eq!((first.has_more, second.has_more), (true, false));
    let listed = first.entries.into_iter().chain(second.entries);
    assert_eq!(listed.map(|entry| entry.id).collect::<Vec<_>>(), ids);

    let newest = log.get(&ids[0]).await.unwrap().unwrap();
    assert_eq!(newest.result.unwrap().affected, 101);
    assert!(log.get("missing").await.unwrap().is_none());
}
