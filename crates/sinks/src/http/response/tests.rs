use super::*;
use toa_outbox_core::sink::fixtures::message;

fn response(status: u16, body: &str) -> Response {
    Response {
        status: StatusCode::from_u16(status).unwrap(),
        headers: HeaderMap::new(),
        body: body.into(),
        end: BodyEnd::Complete,
        has_idempotency_key: false,
    }
}

fn with_header(mut response: Response, name: &'static str, value: &str) -> Response {
    response.headers.insert(name, value.try_into().unwrap());
    response
}

/// Classifies a response to `count` messages, whose ids are `a.created` and `b.created`.
fn classify(response: &Response, count: usize) -> Result<Vec<Outcome>, BatchError> {
    response.classify(&[message("a", "1"), message("b", "1")][..count], "")
}

/// Returns the variant names of the outcomes, or that of the error.
fn kinds(response: &Response, count: usize) -> String {
    let name = |debug: String| debug.split(['(', ' ']).next().unwrap().to_owned();
    match classify(response, count) {
        Ok(outcomes) => {
            let names: Vec<_> = outcomes
                .iter()
                .map(|outcome| name(format!("{outcome:?}")))
                .collect();
            names.join(" ")
        }
        Err(error) => name(format!("{error:?}")),
    }
}

#[test]
fn every_status_is_classified_without_quoting_the_response() {
    for status in 100..=999 {
        let expected = match status {
            200..=299 => ["Delivered", "Delivered Delivered"],
            410 => ["Pause", "Pause Pause"],
            429 | 502..=504 => ["Overloaded"; 2],
            403 | 404 | 408 => ["Retry", "Failed"],
            ..=399 | 401 | 402 | 405..=407 | 414 | 421 | 423 | 425 | 426 | 499 => {
                ["Throttled", "Throttled Throttled"]
            }
            400..=499 => ["Reject", "Failed"],
            _ => ["Retry", "Failed"],
        };
        let response = with_header(response(status, "hunter2"), "retry-after", "hunter2");

        assert_eq!(
            [1, 2].map(|count| kinds(&response, count)),
            expected,
            "{status}"
        );
        let output = format!("{:?}", classify(&response, 1));
        assert!(!output.contains("hunter2"), "{output}");
    }
}

#[test]
fn only_a_disposition_or_a_gone_url_rejects_explicitly() {
    let is_explicit = |status, body| {
        let outcomes = response(status, body).classify_for_url(&[message("a", "1")], "");
        matches!(outcomes.as_deref(), Ok([Outcome::Reject(reason)]) if !reason.is_inferred)
    };
    let by_id = r#"{"dispositions":[{"id":"a.created","disposition":"rejected"}]}"#;

    for status in 400..=499 {
        assert_eq!(is_explicit(status, ""), status == 410, "{status}");
        assert!(is_explicit(status, r#"{"disposition":"rejected"}"#));
        assert!(is_explicit(status, by_id));
    }
}

#[test]
fn conflict_is_retried_if_the_request_has_an_idempotency_key() {
    for (status, body, expected) in [
        (409, "", "Retry"),
        (409, r#"{"disposition":"rejected"}"#, "Reject"),
        (422, "", "Reject"),
    ] {
        let mut response = response(status, body);
        response.has_idempotency_key = true;
        assert_eq!(kinds(&response, 1), expected, "{status} {body}");
    }
}

#[test]
fn retry_after_parses_seconds_and_dates() {
    // Sun, 06 Nov 1994 08:49:37 GMT.
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777);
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
        let delay = parse_retry_after(text, now).map(|delay| delay.as_secs());
        assert_eq!(delay, seconds, "{text}");
    }
}

#[test]
fn retry_after_applies_to_410_429_503() {
    for (status, expected) in [
        (429, "Some(30s)"),
        (503, "Some(30s)"),
        (410, "Some(30s)"),
        (405, "None"),
    ] {
        let response = with_header(response(status, ""), "retry-after", "30");
        let output = format!("{:?}", classify(&response, 1));
        assert!(
            output.contains(&format!("retry_after: {expected}")),
            "{output}"
        );
        assert!(!output.contains("long delay"), "{output}");
    }
}

#[test]
fn reason_mentions_long_retry_after() {
    for response in [
        with_header(response(503, ""), "retry-after", "3600"),
        response(200, r#"{"disposition":"retry","retry_after":3600}"#),
    ] {
        let output = format!("{:?}", classify(&response, 1));
        assert!(output.contains("requested a long delay"), "{output}");
    }
}

#[test]
fn disposition_overrides_status() {
    for (fields, expected) in [
        (r#""accepted""#, ["Delivered", "Delivered Delivered"]),
        (r#""duplicate""#, ["Delivered", "Delivered Delivered"]),
        (r#""rejected""#, ["Reject", "Failed"]),
        (r#""retry""#, ["Retry", "Failed"]),
        (r#""retry","retry_after":0"#, ["Retry", "Failed"]),
        (r#""retry","retry_after":null"#, ["Retry", "Failed"]),
        (r#""retry","retry_after":30"#, ["Throttled"; 2]),
        (r#""paused""#, ["Pause", "Pause Pause"]),
    ] {
        for status in [200, 302, 409, 410, 500, 503] {
            let response = response(status, &format!("\u{feff} {{\"disposition\":{fields}}}"));
            assert_eq!(
                [1, 2].map(|count| kinds(&response, count)),
                expected,
                "{status} {fields}"
            );
        }
    }

    assert_eq!(
        kinds(&response(409, r#"{"disposition":"maybe"}"#), 1),
        "Reject"
    );
}

#[test]
fn delay_applies_to_the_destination_unless_it_names_a_message() {
    let by_id = r#"{"dispositions":[{"id":"a.created","disposition":"retry","retry_after":30}]}"#;
    assert!(classify(&response(200, by_id), 1).is_ok());

    let overall = r#"{"disposition":"retry","retry_after":30}"#;
    assert!(classify(&response(200, overall), 1).is_err());
}

#[test]
fn invalid_circuit_is_ignored() {
    let long = "x".repeat(129);
    for (id, is_valid) in [
        ("db-1_A", true),
        ("", false),
        ("a b", false),
        (&*long, false),
    ] {
        let body = format!(r#"{{"disposition":"paused","circuit":"{id}"}}"#);
        let outcomes = classify(&response(410, &body), 1).unwrap();
        let Outcome::Pause { circuit, .. } = &outcomes[0] else {
            panic!("{body}")
        };
        assert_eq!(circuit.as_deref(), is_valid.then_some(id));
    }
}

#[test]
fn unlisted_messages_follow_the_status_but_are_not_rejected() {
    let body = r#"{"dispositions":[{"id":"b.created","disposition":"rejected"}]}"#;
    for (status, unlisted) in [
        (200, "Delivered"),
        (422, "Retry"),
        (500, "Retry"),
        (503, "Throttled"),
    ] {
        assert_eq!(
            kinds(&response(status, body), 2),
            format!("{unlisted} Reject")
        );
    }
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
        "{'ok': True}",
        r#"{"dispositions":[]}"#,
        r#"{"disposition":"accepted","more":1,"id":7,"retry_after":1,"circuit":"a"}"#,
        r#"{"dispositions":[{"id":"a.created","disposition":"accepted","more":1}],"more":1}"#,
    ] {
        assert_eq!(kinds(&response(200, body), 1), "Delivered", "{body}");
    }
}

#[test]
fn invalid_disposition_fails_the_request() {
    for body in [
        r#"{"disposition":"retry","load":NaN}"#,
        r#"{"disposition":"ACCEPTED"}"#,
        r#"{"disposition":null}"#,
        r#"{"disposition":"retry","retry_after":-1}"#,
        r#"{"disposition":"retry","retry_after":1.5}"#,
        r#"{"disposition":"retry","retry_after":"1"}"#,
        r#"{"dispositions":{}}"#,
        r#"{"disposition":"retry","dispositions":[]}"#,
        r#"{"dispositions":[{"id":"a.created"}]}"#,
        r#"{"dispositions":[{"disposition":"accepted"},{"disposition":"accepted"}]}"#,
        r#"{"dispositions":[{"id":"a.created","disposition":"accepted"},{"id":"a.created","disposition":"retry"}]}"#,
        r#"{"dispositions":[{"id":"a","disposition":"retry"}]}"#,
    ] {
        let expected = Err(BatchError::failed(INVALID_DISPOSITION));
        assert_eq!(classify(&response(200, body), 2), expected, "{body}");
    }
}

#[test]
fn disposition_for_an_ambiguous_id_fails_the_request() {
    let body = r#"{"dispositions":[{"id":"a.created","disposition":"retry"}]}"#;
    let result = response(200, body).classify(&[message("a", "1"), message("a", "2")], "");
    assert_eq!(result, Err(BatchError::failed(INVALID_DISPOSITION)));
}

#[test]
fn partial_json_is_not_delivered() {
    for (end, content_type, body, expected) in [
        (BodyEnd::TooLarge, "text/html", r#"{"log":"xx"#, "Failed"),
        (BodyEnd::TooLarge, "text/html", r#"{"a":NaN,"b"#, "Failed"),
        (BodyEnd::TooLarge, "", "[1,", "Failed"),
        (BodyEnd::TooLarge, "", "  ", "Failed"),
        (
            BodyEnd::TooLarge,
            "application/problem+json",
            "\x1f",
            "Failed",
        ),
        (BodyEnd::TooLarge, "text/html", "<html>", "Delivered"),
        (BodyEnd::TooLarge, "", "[INFO] ok", "Delivered"),
        (BodyEnd::CutOff, "", "", "Failed"),
        (BodyEnd::Complete, "", r#"{"dispo"#, "Failed"),
        (BodyEnd::Complete, "application/json", "", "Delivered"),
    ] {
        let mut response = with_header(response(200, body), "content-type", content_type);
        response.end = end;
        assert_eq!(kinds(&response, 1), expected, "{body}");

        response.status = StatusCode::BAD_REQUEST;
        assert_eq!(kinds(&response, 1), "Reject", "{body}");
    }
}

#[test]
fn excerpt_is_one_short_line() {
    let excerpt = |body: &str| response(400, body).excerpt(&[]);
    assert_eq!(excerpt(" \n"), "");
    assert_eq!(excerpt("a\r\n\x1b[0m\u{202e}ü\0"), "; response: a [0m ü");
    assert_eq!(excerpt(&"ü".repeat(999)).matches('ü').count(), 256);
}

#[test]
fn excerpt_keeps_every_script() {
    for text in ["订单不存在，请重试。", "ไม่พบคำสั่งซื้อ", "क्रम नहीं", "«€5» 🫖"]
    {
        assert_eq!(
            response(400, text).excerpt(&[]),
            format!("{EXCERPT_PREFIX} {text}")
        );
    }

    let escaped = response(400, r#""\u041d\u0435\u0442 a\u002bb""#);
    assert_eq!(escaped.excerpt(&["a+b".into()]), r#"; response: "Нет …""#);

    let content_type = "text/plain; charset=windows-1251";
    let mut legacy = with_header(response(400, "Нет"), "content-type", content_type);
    assert_eq!(legacy.excerpt(&[]), "; response: Нет");
    legacy.body = b"\xcd\xe5\xf2".into();
    assert_eq!(legacy.excerpt(&[]), "; response: Нет");
}
