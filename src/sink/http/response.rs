//! What an answer means for each message: the disposition that its body has for it, else its status.
//!
//! Reasons are our own words and a number. What a destination writes may be anything, of anyone, and is kept nowhere.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime},
};

use hyper::header::RETRY_AFTER;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::connection::Answer;
use crate::{model::pause::is_usable, sink::Verdict};

/// What becomes of each message of a request, in the order of their `ids`.
///
/// # Errors
///
/// Why the request failed, where nobody knows whether one message is to blame.
pub(super) fn verdicts(
    answer: &Answer,
    ids: &[String],
    now: SystemTime,
) -> Result<Vec<Verdict>, String> {
    let body = answer.body().as_deref().unwrap_or_default();
    let by_status = by_status(answer, now);
    let mut said = match said(body, ids) {
        Some(said) => said,
        // It may have said that it did not take them.
        None if by_status == Ok(Verdict::Accepted) => return Err(UNCLEAR.into()),
        None => HashMap::new(),
    };
    if said.is_empty() {
        return Ok(vec![by_status?; ids.len()]);
    }
    let by_status = by_status.unwrap_or_else(Verdict::Failed);
    let each = ids.iter().map(|id| said.remove(id));
    Ok(each.map(|own| own.unwrap_or(by_status.clone())).collect())
}

/// Why a request failed that the destination answered with a 2xx.
const UNCLEAR: &str = "the disposition in the destination's answer cannot be understood: its word, an id or retry_after is wrong";

/// What becomes of the message of this id.
#[derive(Deserialize)]
struct NamedDisposition {
    id: String,
    #[serde(flatten)]
    said: Disposition,
}

/// What becomes of a message. Whatever else stands there has no meaning.
#[derive(Deserialize)]
struct Disposition {
    disposition: Word,
    retry_after: Option<u64>,
    circuit: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Word {
    Accepted,
    Duplicate,
    Rejected,
    Retry,
    Paused,
}

/// What the body says of messages, by their ids: of all that were sent, of some, or of none. None if it has a disposition that cannot be understood.
fn said(body: &[u8], ids: &[String]) -> Option<HashMap<String, Verdict>> {
    let Ok(mut body) = serde_json::from_slice::<Map<String, Value>>(body) else {
        return Some(HashMap::new());
    };
    if let Some(each) = body.remove("dispositions") {
        let each: Vec<NamedDisposition> = serde_json::from_value(each).ok()?;
        let count = each.len();
        let sent = each.into_iter().filter(|one| ids.contains(&one.id));
        let said: HashMap<_, _> = sent.map(|one| (one.id, one.said.verdict())).collect();
        // It names none twice, and none that was not sent.
        return (said.len() == count).then_some(said);
    }
    if !body.contains_key("disposition") {
        return Some(HashMap::new());
    }
    let all: Disposition = serde_json::from_value(body.into()).ok()?;
    let verdict = all.verdict();
    Some(ids.iter().map(|id| (id.clone(), verdict.clone())).collect())
}

impl Disposition {
    fn verdict(self) -> Verdict {
        let after = self.retry_after.filter(|&seconds| seconds > 0);
        let after = after.map(Duration::from_secs);
        let reason = |word: &str| format!("the destination answered that it is {word}");
        match self.disposition {
            Word::Accepted => Verdict::Accepted,
            Word::Duplicate => Verdict::Duplicate,
            Word::Rejected => Verdict::Rejected(reason("rejected")),
            Word::Retry if after.is_none() => Verdict::Failed(reason("to be sent again")),
            Word::Retry => Verdict::Busy {
                reason: reason("to be sent again") + long_rest(after),
                after,
            },
            Word::Paused => Verdict::Paused {
                reason: reason("to be paused"),
                circuit: self.circuit.filter(|id| is_usable(id)),
                after,
            },
        }
    }
}

/// What the status says of every message alike.
fn by_status(answer: &Answer, now: SystemTime) -> Result<Verdict, String> {
    let status = answer.status().as_u16();
    let retry_after = answer.headers().get(RETRY_AFTER);
    let after = retry_after.and_then(|text| wait(text.to_str().ok()?, now));
    let reason = format!("the destination answered {status}{}", remedy(status));
    match status {
        200..=299 => Ok(Verdict::Accepted),
        410 => Ok(Verdict::Paused {
            reason,
            circuit: None,
            after,
        }),
        // No message is to blame, whatever it says of the time.
        429 | 503 => Ok(Verdict::Busy {
            reason: reason + long_rest(after),
            after,
        }),
        // A redirect as well: whoever is told of another place may decide whether to go there, we do not.
        ..=399 | 401 | 403 | 404 | 407 | 408 | 425 => Ok(Verdict::Busy {
            reason,
            after: None,
        }),
        400..=499 => Ok(Verdict::Rejected(reason)),
        500.. => Err(reason),
    }
}

/// From how long a rest on, whoever has repaired the destination would wonder why no messages come.
const LONG: Duration = Duration::from_secs(60);

/// The reason ends with this if the destination has asked for a long rest. The time is not in it: with another text each second, the same trouble
/// would look like a new one.
fn long_rest(after: Option<Duration>) -> &'static str {
    match after {
        Some(after) if after >= LONG => {
            ", and wants nothing for a while; restart the replica to try at once"
        }
        _ => "",
    }
}

/// What an operator may do about it.
fn remedy(status: u16) -> &'static str {
    match status {
        300..=399 => {
            ", which is not followed; set the URL to where it leads, if that is to be trusted"
        }
        401 | 403 => "; check that both sides have the same secret, and their clocks the time",
        404 => "; check the URL",
        407 => "; a proxy stands before it, let requests pass",
        410 => "; it is no longer there, check the URL and resume the sink",
        408 | 425 | 429 => "",
        400..=499 => "; it will not take this message, and its own log says why",
        _ => "",
    }
}

/// How long `Retry-After` says to wait: a positive whole number of seconds, or a date to come.
fn wait(text: &str, now: SystemTime) -> Option<Duration> {
    let wait = match text.bytes().all(|byte| byte.is_ascii_digit()) {
        true => Duration::from_secs(text.parse().ok()?),
        false => httpdate::parse_http_date(text)
            .ok()?
            .duration_since(now)
            .ok()?,
    };
    (!wait.is_zero()).then_some(wait)
}

#[cfg(test)]
mod tests {
    use hyper::Response;

    use super::*;

    /// Sun, 06 Nov 1994 08:49:37 GMT.
    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777)
    }

    /// What becomes of two messages, the same of both.
    fn verdict(status: u16, retry_after: Option<&str>, body: &str) -> Result<Verdict, String> {
        let answer = Response::builder().status(status);
        let answer = match retry_after {
            Some(text) => answer.header(RETRY_AFTER, text),
            None => answer,
        };
        let answer = answer.body(Some(body.to_owned().into())).unwrap();
        let verdicts = verdicts(&answer, &["a.x".into(), "b.x".into()], now())?;
        assert!(verdicts.len() == 2 && verdicts[0] == verdicts[1]);
        Ok(verdicts[0].clone())
    }

    fn word(verdict: &Result<Verdict, String>) -> &'static str {
        match verdict {
            Ok(Verdict::Accepted) => "accepted",
            Ok(Verdict::Rejected(_)) => "rejected",
            Ok(Verdict::Busy { .. }) => "busy",
            Ok(Verdict::Paused { .. }) => "paused",
            Ok(Verdict::Duplicate) => "duplicate",
            Ok(Verdict::Failed(_)) | Err(_) => "failed",
        }
    }

    #[test]
    fn every_status_has_its_meaning() {
        for status in 100..=999 {
            let expected = match status {
                200..=299 => "accepted",
                410 => "paused",
                429 | 503 | 401 | 403 | 404 | 407 | 408 | 425 => "busy",
                100..=199 | 300..=399 => "busy",
                400..=499 => "rejected",
                _ => "failed",
            };
            let verdict = verdict(status, None, "hunter2");
            assert_eq!(word(&verdict), expected, "{status}");
        }
    }

    #[test]
    fn a_disposition_goes_before_the_status() {
        for status in [200, 302, 409, 410, 500, 503] {
            let verdict = verdict(status, Some("7"), r#"{"disposition":"accepted"}"#);
            assert_eq!(word(&verdict), "accepted", "{status}");
        }
        let ignored = verdict(409, None, r#"{"disposition":"maybe"}"#);
        assert_eq!(word(&ignored), "rejected");
    }

    #[test]
    fn how_long_to_wait_is_a_number_of_seconds_or_a_date() {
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
            let wait = wait(text, now()).map(|wait| wait.as_secs());
            assert_eq!(wait, seconds, "{text}");
        }
    }

    #[test]
    fn waits_are_read_where_they_have_a_meaning() {
        let after = |status, retry_after| match verdict(status, Some(retry_after), "") {
            Ok(Verdict::Busy { after, .. } | Verdict::Paused { after, .. }) => after,
            other => panic!("{status}: {other:?}"),
        };
        let seconds = Some(Duration::from_secs(30));
        for (status, expected) in [(429, seconds), (503, seconds), (410, seconds), (404, None)] {
            assert_eq!(after(status, "30"), expected, "{status}");
        }
        for status in [429, 503, 410, 401] {
            assert_eq!(after(status, "soon"), None, "{status}");
        }
    }

    #[test]
    fn a_reason_says_that_the_destination_wants_a_long_rest() {
        let said = r#"{"disposition":"retry","retry_after":3600}"#;
        for verdict in [verdict(503, Some("3600"), ""), verdict(200, None, said)] {
            let Ok(Verdict::Busy { reason, .. }) = verdict else {
                panic!("{verdict:?}")
            };
            assert!(reason.contains("wants nothing for a while"), "{reason}");
        }
        for short in [None, Some("5")] {
            let unsaid = format!("{:?}", verdict(503, short, ""));
            assert!(!unsaid.contains("wants nothing"), "{unsaid}");
        }
    }

    #[test]
    fn what_the_destination_writes_is_in_no_reason() {
        for status in 100..=999 {
            let said = format!("{:?}", verdict(status, Some("hunter2"), "hunter2"));
            assert!(!said.contains("hunter2"), "{said}");
        }
    }

    fn of(body: &str) -> Result<Vec<Verdict>, String> {
        let answer = Response::new(Some(body.to_owned().into()));
        verdicts(&answer, &["a.x".into(), "b.x".into()], now())
    }

    #[test]
    fn one_word_is_for_all_of_it() {
        for (word, verdict) in [
            ("accepted", Verdict::Accepted),
            ("duplicate", Verdict::Duplicate),
        ] {
            let verdicts = of(&format!(r#"{{"disposition":"{word}"}}"#));
            assert_eq!(verdicts, Ok(vec![verdict; 2]));
        }
        let rejected = of(r#"{"disposition":"rejected"}"#).unwrap();
        assert!(matches!(
            rejected[..],
            [Verdict::Rejected(_), Verdict::Rejected(_)]
        ));
        let retry = of(r#"{"disposition":"retry","retry_after":30}"#).unwrap();
        assert!(
            matches!(retry[0], Verdict::Busy { after: Some(after), .. } if after.as_secs() == 30)
        );
        assert_eq!(retry[0], retry[1]);
        for at_any_time in ["", r#","retry_after":0"#, r#","retry_after":null"#] {
            let failed = of(&format!(r#"{{"disposition":"retry"{at_any_time}}}"#)).unwrap();
            assert!(matches!(
                failed[..],
                [Verdict::Failed(_), Verdict::Failed(_)]
            ));
        }
    }

    #[test]
    fn a_circuit_that_cannot_be_one_is_left_out() {
        let long = "x".repeat(129);
        for (circuit, is_taken) in [
            ("db-1_A", true),
            ("", false),
            ("a b", false),
            (&*long, false),
        ] {
            let body = format!(r#"{{"disposition":"paused","circuit":"{circuit}"}}"#);
            let verdicts = of(&body).unwrap();
            let Verdict::Paused {
                circuit: taken,
                after,
                ..
            } = &verdicts[0]
            else {
                panic!("{body}")
            };
            assert_eq!(taken.as_deref(), is_taken.then_some(circuit));
            assert_eq!(*after, None);
        }
    }

    #[test]
    fn each_message_has_its_own_in_any_order_and_the_status_counts_for_the_others() {
        let body = r#"{"dispositions":[{"id":"b.x","disposition":"duplicate"},{"id":"a.x","disposition":"accepted"}]}"#;
        assert_eq!(of(body), Ok(vec![Verdict::Accepted, Verdict::Duplicate]));
        let one = r#"{"dispositions":[{"id":"b.x","disposition":"retry"}]}"#;
        let is_as_said = |verdicts: Result<Vec<Verdict>, String>| match &verdicts.unwrap()[..] {
            [by_status, Verdict::Failed(_)] => by_status.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(is_as_said(of(one)), Verdict::Accepted);
        let answer = Response::builder().status(500);
        let answer = answer.body(Some(one.into())).unwrap();
        let failed = is_as_said(verdicts(&answer, &["a.x".into(), "b.x".into()], now()));
        assert!(matches!(failed, Verdict::Failed(reason) if reason.contains("500")));
    }

    #[test]
    fn what_is_no_disposition_says_nothing_and_what_else_a_disposition_has_neither() {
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
            assert_eq!(of(body), Ok(vec![Verdict::Accepted; 2]), "{body}");
        }
    }

    #[test]
    fn a_disposition_that_cannot_be_understood_accepts_nothing() {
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
            assert_eq!(of(body), Err(UNCLEAR.into()), "{body}");
        }
    }
}
