//! The rows that the relay itself inserts, and the standings of endpoints.

use bson::{Binary, Bson, spec::BinarySubtype};
use toa_outbox_core::{
    model::{event::NamedEvent, row::Sequence},
    store::{
        documents::{Key, NO_DEADLINE, Query},
        endpoints::{DerivedRow, EndpointQuery},
    },
};

use super::*;

const FANOUT: &str = "hooks_toa_fanout";

fn derived(id: &str, body: &[u8]) -> DerivedRow {
    let body = Binary {
        subtype: BinarySubtype::Generic,
        bytes: body.to_vec(),
    };
    DerivedRow {
        id: id.into(),
        lane: 5,
        sequence: Some(Sequence {
            key: "k".into(),
            number: 7,
        }),
        event: NamedEvent {
            name: "größe".into(),
            payload: body.into(),
            content_type: Some("application/json".into()),
            key: Bson::Null,
            headers: doc! { "a": "'\\\"$0$ é" },
        },
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn derived_row_is_inserted_once_and_reads_back_unchanged() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let store = database.store(FANOUT, StoreOptions::default());
    let ordered = false;
    store.init(InitOptions { ordered, ..INIT }).await.unwrap();

    let bodies: [&[u8]; 2] = [b"{ \"a\": 1.0 }\0\xff", b""];
    let inserts = [
        vec![derived("a", bodies[0])],
        vec![derived("a", b"again"), derived("b", bodies[1])],
    ];
    for rows in inserts {
        database.insert_missing(FANOUT, rows).await.unwrap();
    }

    let mut cursor = store
        .find_sequenced("s", &["*"], &["k".into()], 0, 10)
        .await
        .unwrap();
    let mut found = Vec::new();
    while let Some(mut batch) = cursor.next_batch().await.unwrap() {
        found.extend(batch.rows().map(|fetched| fetched.unwrap().0));
    }
    found.sort_by_key(|row| row.id.clone());

    assert_eq!(found.len(), 2);
    for (row, body) in found.iter().zip(bodies) {
        let written = derived(&row.id.to_string(), body);
        assert_eq!((row.lane, &row.sequence), (written.lane, &written.sequence));
        assert_eq!(row.event.payload_value(), written.event.payload);
        assert_eq!(row.event.headers(), &written.event.headers);
        assert_eq!(row.event.name(), Some("größe"));
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn table_of_endpoints_is_created_once_and_may_be_empty() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    for _ in 0..2 {
        database.create_endpoints("hooks").await.unwrap();
    }

    for query in [EndpointQuery::Ids(&["'$0$"]), EndpointQuery::Tenants(&[])] {
        assert!(
            database
                .find_endpoints("hooks", query)
                .await
                .unwrap()
                .is_empty()
        );
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn standings_are_listed_by_id() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    for id in ["a", "A", "b"] {
        let new = doc! { "_id": id };
        let swap = database.swap_document("", Key::Standing(id), None, Some(&new), NO_DEADLINE);
        assert!(swap.await.unwrap());
    }

    let ids = ["a".to_owned(), "c".to_owned()];
    let (found, _) = database
        .list_documents("", Query::Standings(&ids))
        .await
        .unwrap();
    assert_eq!(found, [doc! { "_id": "a" }]);
}
