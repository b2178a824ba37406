//! Turns a `[[sink]]` table that has `endpoints` into its two sinks.
//!
//! See the [glossary](toa_outbox_core::glossary) for *endpoint* and *fan-out*.

use std::time::Duration;

use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::sink::{Order, endpoint::fanout_outbox},
    routing::selector::Selector,
    settings::section::Section,
    sink::{name_error, options::SinkOptions},
};
use toa_outbox_sinks::config::EndpointParts;

use super::SinkConfig;

pub(super) const DEAD_LETTER_TTL: Duration = Duration::from_hours(90 * 24);

/// Returns the fan-out of `sink`, which takes over its events and its filter.
pub(super) fn split_off(
    sink: &mut SinkConfig,
    EndpointParts { table, fan_out }: EndpointParts,
    section: &Section<'_>,
) -> Result<SinkConfig> {
    let name = format!("{}.fanout", sink.name);
    if name_error(&name).is_some() {
        return Err(section.error("name", "expected at most 93 characters"));
    }
    let mut options = match sink.options.order {
        Order::None => SinkOptions::new(),
        Order::Key => SinkOptions::key_order(),
        Order::Commit | Order::Audit => {
            let problem = "one endpoint would hold up all others; expected \"key\" or \"none\"";
            return Err(section.error("order", problem));
        }
    };
    options.filter = sink.options.filter.take();

    let own_rows = Selector::Patterns(vec![fanout_outbox(&table)]);
    let mut summary = json!({
        "name": name,
        "kind": "fanout",
        "events": sink.summary["events"].take(),
        "filter": sink.summary["filter"].take(),
        "order": options.order,
        "encoding": fan_out.format().encoding,
        "origin": sink.summary["origin"],
    });
    sink.summary["events"] = json!(own_rows.as_patterns());
    for (key, value) in fan_out.summary().as_object().into_iter().flatten() {
        summary[key] = value.clone();
    }

    Ok(SinkConfig {
        name,
        kind: sink.kind,
        selector: std::mem::replace(&mut sink.selector, own_rows),
        options,
        target: fan_out,
        table: sink.table.clone(),
        order_origin: sink.order_origin.clone(),
        summary,
    })
}
