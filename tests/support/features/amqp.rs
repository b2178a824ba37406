//! Helpers for the tests in `sinks/amqp`.

use lapin::types::{AMQPValue, FieldTable};

use crate::{BrokerAdmin, Fixture, TIMEOUT, eventually};

/// Returns a fixture whose default sink has the keys `options`, and its broker's administrator.
pub async fn with_sink(options: &str) -> (Fixture, BrokerAdmin) {
    let mut fixture = Fixture::new().await.with_broker().await;
    fixture.config = format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\n{options}");
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    (fixture, admin)
}

/// Returns the arguments of a declaration or a binding.
pub fn table(entries: &[(&str, &str)]) -> FieldTable {
    let mut table = FieldTable::default();
    for &(name, value) in entries {
        table.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    table
}

pub async fn wait_depth(admin: &BrokerAdmin, queue: &str, depth: u32) {
    let what = format!("the queue has {depth} messages");
    eventually(TIMEOUT, &what, async || admin.depth(queue).await >= depth).await;
}
