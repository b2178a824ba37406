//! Runs `tests/examples/kafka_docs`: the Kafka quickstart, and the Spring Boot and Go examples.

use test_support::{Fixture, features::clients::assert_succeeds_with, store_test};

async fn assert_passes(test: &str) {
    let fixture = Fixture::empty().await;
    let libraries = [
        "packages/python/python",
        ".servers/python",
        ".servers/python-brokers",
    ];
    let libraries = libraries.map(|path| format!("{}/{path}", test_support::PROJECT));
    let env: [(&str, &str); 2] = [
        ("TOA_OUTBOX_STORE", &fixture.url),
        ("PYTHONPATH", &libraries.join(":")),
    ];
    let command = ["python3", "-m", "unittest", &format!("kafka_docs.{test}")];
    assert_succeeds_with("../tests/examples", &command, &env).await;
}

#[store_test(postgres, third_party)]
async fn quickstart_survives_an_outage() {
    assert_passes("test_quickstart").await;
}

#[store_test(postgres, third_party)]
async fn spring_boot_example_bills_each_order_once() {
    assert_passes("test_examples.SpringBootTest").await;
}

#[store_test(postgres, third_party)]
async fn go_example_bills_each_order_once() {
    assert_passes("test_examples.GoTest").await;
}
