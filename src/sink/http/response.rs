//! Maps a response to outcomes. A disposition in the body takes precedence over the status.
//!
//! Reasons never quote the response, which is untrusted and may contain sensitive data.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime},
};

use hyper::header::RETRY_AFTER;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::connection::BufferedResponse;
use crate::{model::pause::is_valid_circuit, sink::Outcome};

/// Returns an outcome for each of `ids`, or an error if the batch should be bisected.
pub(super) fn classify(
    response: &BufferedResponse,
    ids: &[String],
    now: SystemTime,
) -> Result<Vec<Outcome>, String> {
    let body = response.body().as_deref().unwrap_or_default();
    let fallback = status_outcome(response, now);
    let mut by_id = match parse_dispositions(body, ids) {
        Some(by_id) => by_id,
        // An invalid disposition may have been meant as a refusal, so do not trust the 2xx.
        None if fallback == Ok(Outcome::Delivered) => return Err(INVALID_DISPOSITION.into()),
        None => HashMap::new(),
    };
    if by_id.is_empty() {
        return Ok(vec![fallback?; ids.len()]);
    }
    let fallback = fallback.unwrap_or_else(Outcome::Retry);
    let entries = ids.iter().map(|id| by_id.remove(id));
    Ok(entries
        .map(|outcome| outcome.unwrap_or(fallback.clone()))
        .collect())
}

const INVALID_DISPOSITION: &str =
    "invalid disposition in the response: check its value, ids and retry_after";

#[derive(Deserialize)]
struct NamedDisposition {
    id: String,
    #[serde(flatten)]
    disposition: Disposition,
}

/// The receiver's result for a message. Unknown fields are ignored.
#[derive(Deserialize)]
struct Disposition {
    disposition: DispositionKind,
    retry_after: Option<u64>,
    circuit: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum DispositionKind {
    Accepted,
    Duplicate,
    Rejected,
    Retry,
    Paused,
}

/// Returns the outcomes in the body by message id, or `None` if a disposition is invalid.
fn parse_dispositions(body: &[u8], ids: &[String]) -> Option<HashMap<String, Outcome>> {
    let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(body) else {
        return Some(HashMap::new());
    };
    if let Some(entries) = body.remove("dispositions") {
        let entries: Vec<NamedDisposition> = serde_json::from_value(entries).ok()?;
        let count = entries.len();
        let sent = entries.into_iter().filter(|entry| ids.contains(&entry.id));
        let by_id: HashMap<_, _> = sent
            .map(|entry| (entry.id, entry.disposition.into_outcome()))
            .collect();
        // Duplicate or unknown ids invalidate the list.
        return (by_id.len() == count).then_some(by_id);
    }
    if !body.contains_key("disposition") {
        return Some(HashMap::new());
    }
    let disposition: Disposition = serde_json::from_value(body.into()).ok()?;
    let outcome = disposition.into_outcome();
    Some(ids.iter().map(|id| (id.clone(), outcome.clone())).collect())
}

impl Disposition {
    fn into_outcome(self) -> Outcome {
        let delay = self.retry_after.filter(|&seconds| seconds > 0);
        let delay = delay.map(Duration::from_secs);
        let reason = |kind: &str| format!("the destination returned disposition `{kind}`");
        match self.disposition {
            DispositionKind::Accepted => Outcome::Delivered,
            DispositionKind::Duplicate => Outcome::Delivered,
            DispositionKind::Rejected => Outcome::Reject(reason("rejected")),
            DispositionKind::Retry if delay.is_none() => Outcome::Retry(reason("retry")),
            DispositionKind::Retry => Outcome::Throttled {
                reason: reason("retry") + long_delay_hint(delay),
                retry_after: delay,
            },
            DispositionKind::Paused => Outcome::Pause {
                reason: reason("paused"),
                circuit: self.circuit.filter(|id| is_valid_circuit(id)),
                retry_after: delay,
            },
        }
    }
}

fn status_outcome(response: &BufferedResponse, now: SystemTime) -> Result<Outcome, String> {
    let status = response.status().as_u16();
    let retry_after = response.headers().get(RETRY_AFTER);
    let delay = retry_after.and_then(|text| parse_retry_after(text.to_str().ok()?, now));
    let reason = format!(
        "the destination returned HTTP {status}{}",
        status_hint(status)
    );
    match status {
        200..=299 => Ok(Outcome::Delivered),
        410 => Ok(Outcome::Pause {
            reason,
            circuit: None,
            retry_after: delay,
        }),
        // These never count as an attempt, with or without `Retry-After`.
        429 | 503 => Ok(Outcome::Throttled {
            reason: reason + long_delay_hint(delay),
            retry_after: delay,
        }),
        // Includes redirects, which are never followed because the target may be untrusted.
        ..=399 | 401 | 403 | 404 | 407 | 408 | 425 => Ok(Outcome::Throttled {
            reason,
            retry_after: None,
        }),
        400..=499 => Ok(Outcome::Reject(reason)),
        500.. => Err(reason),
    }
}

/// Delays of at least this length are mentioned in the reason, to explain why the sink is idle.
const LONG_DELAY: Duration = Duration::from_secs(60);

/// Returns a suffix for the reason. It omits the duration, so that the health issue stays stable.
fn long_delay_hint(delay: Option<Duration>) -> &'static str {
    match delay {
        Some(delay) if delay >= LONG_DELAY => {
            " and requested a long delay; restart the instance to retry now"
        }
        _ => "",
    }
}

fn status_hint(status: u16) -> &'static str {
    match status {
        300..=399 => "; redirects are not followed, so update the URL if you trust the target",
        401 | 403 => "; check that both sides have the same secret and synchronized clocks",
        404 => "; check the URL",
        407 => "; a proxy requires authentication, configure it to allow these requests",
        410 => "; the endpoint is gone, check the URL and resume the sink",
        408 | 425 | 429 => "",
        400..=499 => "; the message was rejected, see the destination's logs",
        _ => "",
    }
}

/// Parses `Retry-After` as a positive number of seconds or a future HTTP date.
fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = if text.bytes().all(|byte| byte.is_ascii_digit()) {
        Duration::from_secs(text.parse().ok()?)
    } else {
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(now)
            .ok()?
    };
    (!delay.is_zero()).then_some(delay)
}

#[cfg(test)]
mod tests {
    use hyper::Response;

    use super::*;

    /// Sun, 06 Nov 1994 08:49:37 GMT.
    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777)
    }

    /// Classifies a response for two messages and asserts that their outcomes match.
    fn outcome_for(status: u16, retry_after: Option<&str>, body: &str) -> Result<Outcome, String> {
        let response = Response::builder().status(status);
        let response = match retry_after {
            Some(text) => response.header(RETRY_AFTER, text),
            None => response,
        };
        let response = response.body(Some(body.to_owned().into())).unwrap();
        let outcomes = classify(&response, &["a.x".into(), "b.x".into()], now())?;
        assert!(outcomes.len() == 2 && outcomes[0] == outcomes[1]);
        Ok(outcomes[0].clone())
    }

    fn kind(outcome: &Result<Outcome, String>) -> &'static str {
        match outcome {
            Ok(Outcome::Delivered) => "accepted",
            Ok(Outcome::Reject(_)) => "rejected",
            Ok(Outcome::Throttled { .. }) => "busy",
            Ok(Outcome::Pause { .. }) => "paused",
            Ok(Outcome::Unroutable) => "duplicate",
            Ok(Outcome::Retry(_)) | Err(_) => "failed",
        }
    }

    #[test]
    fn every_status_is_classified() {
        for status in 100..=999 {
            let expected = match status {
                200..=299 => "accepted",
                410 => "paused",
                429 | 503 | 401 | 403 | 404 | 407 | 408 | 425 => "busy",
                100..=199 | 300..=399 => "busy",
                400..=499 => "rejected",
                _ => "failed",
            };
            let outcome = outcome_for(status, None, "hunter2");
            assert_eq!(kind(&outcome), expected, "{status}");
        }
    }

    #[test]
    fn disposition_overrides_status() {
        for status in [200, 302, 409, 410, 500, 503] {
            let outcome = outcome_for(status, Some("7"), r#"{"disposition":"accepted"}"#);
            assert_eq!(kind(&outcome), "accepted", "{status}");
        }
        let ignored = outcome_for(409, None, r#"{"disposition":"maybe"}"#);
        assert_eq!(kind(&ignored), "rejected");
    }

    #[test]
    fn retry_after_parses_seconds_and_dates() {
        for (text, seconds) in [
            ("30", Some(30)),
            ("007", Some(7)),
            ("0", None),
            ("-1", None),
            ("+1", None),
            ("1.5", None),
            ("1 ", None),
            ("", None),
            ("soon", None),
            ("99999999999999999999", None),
            ("Sun, 06 Nov 1994 08:50:37 GMT", Some(60)),
            ("Sunday, 06-Nov-94 08:50:37 GMT", Some(60)),
            ("Sun Nov  6 08:50:37 1994", Some(60)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", None),
            ("Sun, 06 Nov 1994 08:48:37 GMT", None),
        ] {
            let delay = parse_retry_after(text, now()).map(|delay| delay.as_secs());
            assert_eq!(delay, seconds, "{text}");
        }
    }

    #[test]
    fn retry_after_applies_to_410_429_503() {
        let delay_for = |status, retry_after| match outcome_for(status, Some(retry_after), "") {
            Ok(
                Outcome::Throttled {
                    retry_after: delay, ..
                }
                | Outcome::Pause {
                    retry_after: delay, ..
                },
            ) => delay,
            other => panic!("{status}: {other:?}"),
        };
        let seconds = Some(Duration::from_secs(30));
        for (status, expected) in [(429, seconds), (503, seconds), (410, seconds), (404, None)] {
            assert_eq!(delay_for(status, "30"), expected, "{status}");
        }
        for status in [429, 503, 410, 401] {
            assert_eq!(delay_for(status, "soon"), None, "{status}");
        }
    }

    #[test]
    fn reason_mentions_long_retry_after() {
        let body = r#"{"disposition":"retry","retry_after":3600}"#;
        for outcome in [
            outcome_for(503, Some("3600"), ""),
            outcome_for(200, None, body),
        ] {
            let Ok(Outcome::Throttled { reason, .. }) = outcome else {
                panic!("{outcome:?}")
            };
            assert!(reason.contains("requested a long delay"), "{reason}");
        }
        for short in [None, Some("5")] {
            let output = format!("{:?}", outcome_for(503, short, ""));
            assert!(!output.contains("long delay"), "{output}");
        }
    }

    #[test]
    fn reason_omits_response_content() {
        for status in 100..=999 {
            let output = format!("{:?}", outcome_for(status, Some("hunter2"), "hunter2"));
            assert!(!output.contains("hunter2"), "{output}");
        }
    }

    fn classify_body(body: &str) -> Result<Vec<Outcome>, String> {
        let response = Response::new(Some(body.to_owned().into()));
        classify(&response, &["a.x".into(), "b.x".into()], now())
    }

    #[test]
    fn single_disposition_applies_to_whole_batch() {
        for (kind, outcome) in [
            ("accepted", Outcome::Delivered),
            ("duplicate", Outcome::Delivered),
        ] {
            let outcomes = classify_body(&format!(r#"{{"disposition":"{kind}"}}"#));
            assert_eq!(outcomes, Ok(vec![outcome; 2]));
        }
        let rejected = classify_body(r#"{"disposition":"rejected"}"#).unwrap();
        assert!(matches!(
            rejected[..],
            [Outcome::Reject(_), Outcome::Reject(_)]
        ));
        let retry = classify_body(r#"{"disposition":"retry","retry_after":30}"#).unwrap();
        assert!(
            matches!(retry[0], Outcome::Throttled { retry_after: Some(delay), .. } if delay.as_secs() == 30)
        );
        assert_eq!(retry[0], retry[1]);
        for no_delay in ["", r#","retry_after":0"#, r#","retry_after":null"#] {
            let failed = classify_body(&format!(r#"{{"disposition":"retry"{no_delay}}}"#)).unwrap();
            assert!(matches!(failed[..], [Outcome::Retry(_), Outcome::Retry(_)]));
        }
    }

    #[test]
    fn invalid_circuit_is_ignored() {
        let long = "x".repeat(129);
        for (circuit, is_valid) in [
            ("db-1_A", true),
            ("", false),
            ("a b", false),
            (&*long, false),
        ] {
            let body = format!(r#"{{"disposition":"paused","circuit":"{circuit}"}}"#);
            let outcomes = classify_body(&body).unwrap();
            let Outcome::Pause {
                circuit: parsed,
                retry_after: delay,
                ..
            } = &outcomes[0]
            else {
                panic!("{body}")
            };
            assert_eq!(parsed.as_deref(), is_valid.then_some(circuit));
            assert_eq!(*delay, None);
        }
    }

    #[test]
    fn unlisted_messages_fall_back_to_status() {
        let body = r#"{"dispositions":[{"id":"b.x","disposition":"duplicate"},{"id":"a.x","disposition":"accepted"}]}"#;
        assert_eq!(
            classify_body(body),
            Ok(vec![Outcome::Delivered, Outcome::Delivered])
        );
        let partial = r#"{"dispositions":[{"id":"b.x","disposition":"retry"}]}"#;
        let first_outcome = |outcomes: Result<Vec<Outcome>, String>| match &outcomes.unwrap()[..] {
            [fallback, Outcome::Retry(_)] => fallback.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(first_outcome(classify_body(partial)), Outcome::Delivered);
        let response = Response::builder().status(500);
        let response = response.body(Some(partial.into())).unwrap();
        let failed = first_outcome(classify(&response, &["a.x".into(), "b.x".into()], now()));
        assert!(matches!(failed, Outcome::Retry(reason) if reason.contains("500")));
    }

    #[test]
    fn unrelated_body_content_is_ignored() {
        for body in [
            "",
            "ok",
            "null",
            "[]",
            "{}",
            r#"{"status":"queued","data":{"disposition":"none"}}"#,
            r#"{"disposition":"accepted"} and more"#,
            r#"{"dispositions":[]}"#,
            r#"{"disposition":"accepted","more":1,"id":7,"retry_after":1,"circuit":"a"}"#,
            r#"{"dispositions":[{"id":"a.x","disposition":"accepted","more":1}],"more":1}"#,
        ] {
            assert_eq!(
                classify_body(body),
                Ok(vec![Outcome::Delivered; 2]),
                "{body}"
            );
        }
    }

    #[test]
    fn invalid_disposition_fails_the_batch() {
        for body in [
            r#"{"disposition":"ACCEPTED"}"#,
            r#"{"disposition":null}"#,
            r#"{"disposition":"retry","retry_after":-1}"#,
            r#"{"disposition":"retry","retry_after":1.5}"#,
            r#"{"disposition":"retry","retry_after":"1"}"#,
            r#"{"dispositions":{}}"#,
            r#"{"dispositions":[{"id":"a.x"}]}"#,
            r#"{"dispositions":[{"disposition":"accepted"},{"disposition":"accepted"}]}"#,
            r#"{"dispositions":[{"id":"a.x","disposition":"accepted"},{"id":"a.x","disposition":"retry"}]}"#,
            r#"{"dispositions":[{"id":"a","disposition":"retry"}]}"#,
        ] {
            assert_eq!(
                classify_body(body),
                Err(INVALID_DISPOSITION.into()),
                "{body}"
            );
        }
    }
}
