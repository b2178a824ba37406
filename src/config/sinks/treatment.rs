//! How the file has a sink treated: in which order, from where on, and what becomes of what it does not take.

use crate::{Policy, Safety, SinkOptions, config::file::Section, error::Result};

/// What the file may say.
const ORDERS: [&str; 3] = ["lanes", "ordered", "audit"];
const POLICIES: [&str; 3] = ["backoff", "webhook", "flat"];
/// With `lanes` there is no origin, and with the other orders no backlog.
const STARTS: [&str; 3] = ["backlog", "origin", "now"];

/// The keys that say it, besides `safety` and its [figures](FIGURES).
pub(super) const KEYS: [&str; 4] = ["order", "policy", "attempts", "start"];
/// How much of a backlog is sent at a time: the file has all of them, or none.
pub(super) const FIGURES: [&str; 3] = ["batch_bytes", "window_requests", "window_bytes"];

/// Some of the options of a sink in the words of the file, also where it leaves them out.
pub(crate) struct Words {
    pub(crate) order: &'static str,
    pub(crate) policy: &'static str,
    pub(crate) start: &'static str,
}

pub(super) fn treatment(section: &Section<'_>) -> Result<(SinkOptions, Words)> {
    let order = section.word("order", &ORDERS)?.unwrap_or("lanes");
    let options = match order {
        "ordered" => SinkOptions::ordered(),
        "audit" => SinkOptions::audit(),
        _ => SinkOptions::new(),
    };
    let (policy, options) = match order {
        "audit" => (nothing_is_given_up(section)?, options),
        _ => policy(section, options)?,
    };
    let mut options = safety(section, options)?;
    let start = start(section, order)?;
    options.is_from_now = start == "now";
    let words = Words {
        order,
        policy,
        start,
    };
    Ok((options, words))
}

fn policy(section: &Section<'_>, options: SinkOptions) -> Result<(&'static str, SinkOptions)> {
    let name = section.word("policy", &POLICIES)?.unwrap_or("backoff");
    let policy = match name {
        "webhook" => Policy::webhook(),
        "flat" => Policy::flat(),
        // With as many attempts as is usual for the order.
        _ => options.policy.clone(),
    };
    let policy = match section.number("attempts")? {
        Some(attempts) if !policy.gives_up() => {
            let expected =
                "expected none: policy = \"flat\" gives nothing up, however often it fails";
            return Err(section.fault("attempts", &attempts.to_string(), expected.into()));
        }
        Some(attempts) => policy.attempts(u32::try_from(attempts).unwrap_or(u32::MAX)),
        None => policy,
    };
    Ok((name, options.policy(policy)))
}

/// Limits how much of a backlog is sent at a time, as the file says. Where it says nothing, the sink decides.
fn safety(section: &Section<'_>, options: SinkOptions) -> Result<SinkOptions> {
    let [bytes, requests, window] = FIGURES.map(|key| section.number(key));
    match (section.switch("safety")?, bytes?, requests?, window?) {
        (None, None, None, None) => Ok(options),
        (Some(false), None, None, None) => Ok(options.safety(None)),
        (Some(true), None, None, None) => Ok(options.safety(Safety::default())),
        (None | Some(true), Some(bytes), Some(requests), Some(window)) => {
            let safety = Safety::new(bytes, requests, window, 1);
            Ok(options.safety(safety.map_err(|error| section.placed(error))?))
        }
        _ => {
            let expected = format!(
                "expected all of {}, or none of them and true or false",
                FIGURES.join(", ")
            );
            Err(section.fault("safety", "", expected))
        }
    }
}

/// A record that is to be complete leaves nothing to choose.
fn nothing_is_given_up(section: &Section<'_>) -> Result<&'static str> {
    let refuse = |key: &str, value: &str, expected: &str| {
        let reason = "with order = \"audit\" nothing is ever given up; order = \"ordered\" may";
        Err(section.fault(key, value, format!("expected {expected}: {reason}")))
    };
    match section.word("policy", &POLICIES)? {
        None | Some("flat") => {}
        Some(policy) => return refuse("policy", policy, "flat, or none at all"),
    }
    match section.number("attempts")? {
        None => Ok("flat"),
        Some(attempts) => refuse("attempts", &attempts.to_string(), "none"),
    }
}

/// Reads `start`. A sink skips existing rows only if it is set to `now` explicitly.
fn start(section: &Section<'_>, order: &str) -> Result<&'static str> {
    let start = section.word("start", &STARTS)?;
    let expected = match (order == "lanes", start) {
        (true, Some("origin")) => {
            "expected backlog, which is all that is unpublished, or now: an order begins at the origin, and with order = \"lanes\" \
             there is none"
        }
        (false, Some("backlog")) => {
            "expected origin, which is all that is still in the outbox, or now: with order = \"ordered\" or \"audit\" what was \
             published before comes too"
        }
        (_, Some(start)) => return Ok(start),
        (true, None) => return Ok("backlog"),
        (false, None) => return Ok("origin"),
    };
    Err(section.fault("start", start.unwrap_or_default(), expected.into()))
}
