//! Changes of a sink's order, and servers that cannot provide commit order.

use test_support::{Mongo, shared, store_test};
use toa_outbox::Error;

use super::*;

async fn open_error(library: &Library, options: SinkOptions) -> Error {
    let builder = library.builder();
    let builder = builder.sink_with(SINK, &["*"], RecordingSink::default(), options);
    builder.open().await.err().expect("an error")
}

#[store_test(mongodb, sql)]
async fn mode_change_is_rejected() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    service.shutdown().await;
    let error = open_error(&library, SinkOptions::new()).await.to_string();
    assert!(error.contains("with order \"commit\""), "{error}");
}

#[store_test(mongodb)]
async fn standalone_server_is_rejected() {
    let standalone = shared("standalone-mongodb", Mongo::standalone()).await;
    let library = Library::on(&Fixture::on_mongo(&standalone.uri()).await);
    let error = open_error(&library, SinkOptions::commit_order()).await;
    assert!(matches!(error, Error::Unsupported { .. }), "{error}");
}

#[store_test(mongodb, sql)]
async fn changing_registered_order_is_rejected() {
    let fixture = Fixture::new().await;
    for (old, new) in [("", COMMIT), (COMMIT, "")] {
        fixture.write(1).await;
        let sidecar = fixture.start_with(&fixture.sink(SINK, old));
        fixture.wait_published().await;
        assert!(sidecar.stop().await.success());
        let before = fixture.store.registry().await;
        let mut sidecar = fixture.start_with(&fixture.sink(SINK, new));
        assert_eq!(sidecar.wait().await.code(), Some(2));
        let [line] = &sidecar.logs("`sink warehouse, order` (")[..] else {
            panic!("expected one error");
        };
        for expected in ["toml line ", "discovered outboxes", "rename the sink"] {
            assert!(line.contains(expected), "{line}");
        }
        assert_eq!(fixture.store.registry().await, before);
        fixture.remove_sink(SINK).await;
        assert!(!fixture.is_registered(SINK).await);
    }
}

/// With `--force`, an instance may still record deliveries for the sink, so `sinks remove` keeps
/// the registration. Such an instance may still treat the sink as ordered.
#[store_test(mongodb, sql)]
async fn removed_sink_can_return_with_another_order() {
    let fixture = Fixture::new().await;
    for (count, order) in [(2, ""), (4, COMMIT), (6, "")] {
        let fixture = fixture.clone().with_sink(SINK, order);
        fixture.write(1).await;
        let fields = state::ordered_fields("warehouse/*");
        fixture.insert_with(events(1), fields).await;
        let sidecar = fixture.start();
        fixture.wait_distinct(SINK, count).await;
        fixture.wait_published().await;
        assert_eq!(cursor(&fixture).await.is_some(), order == COMMIT);
        assert!(sidecar.stop().await.success());
        let remove = "sinks remove warehouse --force --yes --json";
        fixture.run(remove).await.json();
        let records = fixture.store.records(&doc! { "sink": SINK }).await;
        assert!(!records.is_empty());
    }
}
