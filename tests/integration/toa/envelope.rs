//! Messages for Toa's receivers, and Toa's messages in our inboxes.

use bson::{Binary, doc, spec::BinarySubtype};
use serde_json::{Value, json};
use test_support::{Fixture, TIMEOUT, event, eventually, store_test, with};
use toa_outbox::{Inbox, ToaMessage};

use super::{Comq, with_vhost};

const SINK: &str = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nenvelope = 'toa'\n";
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[store_test(mongodb, sql)]
async fn comq_receives_header_body_and_id() {
    let mut fixture = with_vhost(Fixture::new().await).await;
    fixture.config += SINK;
    let comq = Comq::bind(&fixture, &["placed"], 1).await;
    let headers = doc! { "headers": { "traceparent": TRACE } };
    let row = with(event("placed", doc! { "tea": "sencha 🫖" }), headers);
    let row_id = fixture.insert(row).await;
    let _sidecar = fixture.start();

    let message = comq.receive().await.remove(0);
    assert_eq!(message["id"], row_id);
    assert_eq!(message["headers"]["toa.io/amqp"], "0");
    let payload = json!({ "tea": "sencha 🫖" });
    let expected = json!({ "id": message["toaId"], "payload": payload, "telemetry": TRACE });
    assert_eq!(message["body"], expected);
}

#[store_test(mongodb)]
async fn payload_that_is_not_json_stays_outstanding() {
    let mut fixture = with_vhost(Fixture::new().await).await;
    fixture.config += SINK;
    let mut msgpack = fixture.clone();
    msgpack.config += "encoding = 'msgpack'";
    msgpack.assert_fails("run", "requires JSON").await;

    let (subtype, bytes) = (BinarySubtype::Generic, vec![0xff]);
    let payload = Binary { subtype, bytes };
    let binary = doc! { "name": "placed", "payload": payload, "contentType": "image/png" };
    fixture
        .insert(with(event("placed", 0), doc! { "event": binary }))
        .await;
    let _sidecar = fixture.start();
    let failed = eventually(TIMEOUT, "it fails", async || fixture.failed().await.pop()).await;
    assert!(failed.error.contains("needs a JSON payload"), "{failed:?}");
}

#[store_test(mongodb)]
async fn inbox_recognizes_a_message_by_its_id() {
    let fixture = Fixture::empty().await;
    let inbox = Inbox::open(fixture.mongo()).await.unwrap();
    let id = "5d1c6b2f3e0a5c7d9b8e4f6a1c2d3e4f";
    let mut results = Vec::new();
    for id in [id, id, &id.replace('5', "6")] {
        let body = json!({ "payload": { "hot": true }, "id": id, "trail": [] });
        let message: ToaMessage<Value> = serde_json::from_value(body).unwrap();
        let once = inbox.once(
            "billing",
            &message,
            async |_| Ok::<_, toa_outbox::Error>(()),
        );
        results.push(once.await.unwrap().is_some());
    }
    assert_eq!(results, [true, false, true]);
}
