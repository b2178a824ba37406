use bson::{Binary, DateTime, Document, Timestamp, doc, oid::ObjectId, spec::BinarySubtype};

use super::*;
use crate::{
    model::{entity_fields::EntityFields, event::Change, raw_event::RawEvent},
    sink::fixtures::event_message,
};

fn decimal(text: &str) -> Bson {
    Bson::Decimal128(text.parse().unwrap())
}

fn change() -> Change {
    let origin = doc! { "temperature": 20, "tags": ["new"] };
    let state = doc! {
        "_id": ObjectId::from_bytes([1; 12]),
        "uuid": bson::Uuid::from_bytes([2; 16]),
        "bytes": Binary { subtype: BinarySubtype::Generic, bytes: vec![0, 255] },
        "at": DateTime::from_millis(1_700_000_000_123),
        "far": DateTime::from_millis(i64::MAX),
        "temperature": 100,
        "big": i64::MAX,
        "half": 0.5,
        "price": decimal("9.99"),
        "fee": decimal("0.00"),
        "debt": decimal("-1.5E+3"),
        "precise": decimal("9.990000000000000000000000000000001"),
        "above": decimal("9223372036854775808"),
        "infinite": decimal("Infinity"),
        "nan": decimal("NaN"),
        "stamp": Timestamp { time: 7, increment: 8 },
        "empty": null,
        "tags": ["hot", "new"],
        "cups": [{ "size": 1 }, { "size": 3 }],
        "z": { "y": { "x": 1 }, "a": 2 },
    };
    Change {
        input: "boil".into(),
        trailers: doc! { "by": "me" }.into(),
        ..Change::changed(origin, state)
    }
}

fn eval_condition(text: &str) -> Result<bool, String> {
    let condition = compile_condition(text)?;
    condition(&change().into(), &EntityFields::default()).map_err(|error| error.to_string())
}

fn eval_payload(text: &str) -> Result<Bson, String> {
    let payload = compile_payload(text)?;
    let result =
        payload(&change().into(), &EntityFields::default()).map_err(|error| error.to_string());
    result.map(|value| value.expect("expected a custom payload"))
}

#[test]
fn conditions_see_the_whole_event() {
    for text in [
        "origin != null && state.temperature >= 100 && origin.temperature < 100",
        "input == 'boil' && trailers.by == \"me\"",
        "has(state.temperature) && !has(state.volume)",
        "state._id == '010101010101010101010101'",
        "state.uuid == '02020202-0202-0202-0202-020202020202'",
        "size(state.bytes) == 2",
        "state.at > timestamp('2023-11-14T00:00:00Z') && state.at.getFullYear() == 2023",
        "state.at - timestamp('2023-11-14T22:13:20Z') < duration('1s')",
        "state.far == 9223372036854775807 && state.big == state.far",
        "double(state.price) > 9.5 && state.half < 1",
        "state.stamp.t == 7",
        "state.empty == null",
        r#"quote(state.empty) == 'null' && quote(input + '"\né😀') == r'"boil\"\né\uD83D\uDE00"'"#,
        "state.tags == ['hot', 'new'] && 'hot' in state.tags && state.tags[0] == 'hot'",
        "state.cups.exists(cup, cup.size > 2) && state.cups.map(cup, cup.size) == [1, 3]",
        "state.cups.filter(state, state.size > 2).size() == 1",
        "state.z.y.x == 1 && state['z']['a'] == 2",
        "state.?volume.orValue(3) == 3 && optional.none().orValue(true)",
        "type(state.temperature) == int",
        "state.tags.all(tag, tag.matches('^[a-z]+$'))",
        "false || state.temperature > origin.temperature",
    ] {
        assert_eq!(eval_condition(text), Ok(true), "{text}");
    }
}

#[test]
fn numbers_compare_by_value() {
    for text in [
        "state.fee == 0 && 0 == state.fee && state.fee == 0.0 && state.fee == 0u",
        "state.price == 9.99 && 9.99 == state.price && state.price != 10 && 9 != state.price",
        "state.price > 9 && 9.5 < state.price && state.price <= 9.99 && 10 >= state.price",
        "state.debt == -1500 && state.debt < -200 && state.debt > -1500.5",
        "state.debt < state.fee && state.fee < 0.001 && state.fee > -0.001",
        "state.precise > state.price && state.precise != 9.99 && state.above > state.big",
        "state.infinite > state.above && state.infinite == double(state.infinite)",
        "state.nan != state.nan && state.nan != 0",
        "state.fee in [1, 0] && 0 in [state.fee] && !(state.price in [9, 10])",
        "state.fee in {0: 'free'} && 'a' in state.z && !('b' in state.z)",
        "[0, {'a': 9.99}] == [state.fee, {'a': state.price}] && [0] != [state.price]",
        "optional.of(0) == state.?fee",
        "[state.fee, state.price].exists_one(each, 0 == each)",
        "state.temperature == 100.0 && state.temperature in [100.0] && state.half < 1",
        "state.price != '9.99' && state.fee != null",
        "int(state.price) == 9 && int(state.debt) == -1500 && int(state.fee) == 0",
    ] {
        assert_eq!(eval_condition(text), Ok(true), "{text}");
    }

    for text in [
        "state.nan < 1",
        "state.price < '10'",
        "int(state.above) > 0",
    ] {
        assert!(eval_condition(text).is_err(), "{text}");
    }
}

#[test]
fn mixed_arithmetic_suggests_a_conversion() {
    for (text, expected) in [
        ("12.5 * 2", "double(a) * double(b)"),
        ("state.temperature / 2.5", "double(a) / double(b)"),
        ("state.price - 1", "double(a) - double(b)"),
        ("1 + state.price", "double(a) + double(b)"),
        ("'EUR ' + state.price", "convert it with string(…)"),
    ] {
        let error = eval_payload(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }

    assert_eq!(eval_payload("double(12.5) * double(2)"), Ok(25.0.into()));
}

#[test]
fn decimals_keep_their_precision() {
    let digits = "9.990000000000000000000000000000001";
    for text in ["state['precise']", "state.?precise.orValue(0)"] {
        assert_eq!(eval_payload(text), Ok(decimal(digits)), "{text}");
    }
    assert_eq!(eval_payload("string(state.precise)"), Ok(digits.into()));
}

#[test]
fn timestamp_strings_have_milliseconds() {
    let text = eval_payload("string(state.at - duration('123ms')) + ' ' + string(1)");
    assert_eq!(text, Ok("2023-11-14T22:13:20.000Z 1".into()));
}

#[test]
fn timestamp_fields_are_in_utc_by_default() {
    for (field, expected) in [
        ("getDate()", 2_i64),
        ("getHours()", 22),
        ("getHours('+03:00')", 1),
    ] {
        let text = format!("timestamp('2026-01-03T00:30:00+02:00').{field}");
        assert_eq!(eval_payload(&text), Ok(expected.into()), "{field}");
    }
}

#[test]
fn filter_error_suggests_a_condition_that_works() {
    let eval = |source: &str, value: &Bson| {
        let message = event_message(Change::created(doc! { "a": value }));
        let filter = super::compile_filter(source).unwrap();
        (filter.condition)(&message).map_err(|error| error.to_string())
    };

    for (value, expected) in [(Bson::Null, false), ("2.5".into(), true)] {
        let error = eval("payload.a > 1", &value).unwrap_err();
        let (_, example) = error.split_once("as in ").expect(&error);
        assert_eq!(eval(example, &value), Ok(expected), "{value}");
    }
}

#[test]
fn missing_field_is_an_error() {
    for (text, expected) in [
        ("state.volume > 1", "when: No such key: volume"),
        ("state.z.b == 1", "No such key: b"),
        ("state.empty.x == 1", "no matching overload"),
        ("state.temperature", "compare it"),
        ("state.temperature > 'hot'", "no matching overload"),
        ("state.tags[7] == ''", "out of bounds"),
    ] {
        let error = eval_condition(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }

    let created = RawEvent::from(Change::created(doc! { "temperature": 1 }));
    let guarded = compile_condition("origin != null && origin.temperature > 0").unwrap();
    assert!(!guarded(&created, &EntityFields::default()).unwrap());
    assert!(
        compile_condition("origin.temperature > 0").unwrap()(&created, &EntityFields::default())
            .is_err()
    );
}

#[test]
fn plain_paths_preserve_types_and_order() {
    let Change { state, origin, .. } = change();
    let actual = eval_payload("state").unwrap();
    assert_eq!(actual, state.clone().into());
    assert_eq!(eval_payload("origin"), Ok(origin.into()));

    let projected = eval_payload(
        "{'id': state._id, 'p': state.price, 'a': [state.uuid, has(state.volume) ? state.volume : state.z]}",
    );
    let expected = doc! {
        "id": state.get("_id"),
        "p": state.get("price"),
        "a": [state.get("uuid"), state.get("z")],
    };
    assert_eq!(projected, Ok(expected.into()));
}

#[test]
fn computed_values_convert_to_bson() {
    for (text, expected) in [
        ("state.temperature + 1", Bson::Int64(101)),
        ("7u", Bson::Int64(7)),
        ("state.half * 3.0", Bson::Double(1.5)),
        ("'pot ' + state._id", "pot 010101010101010101010101".into()),
        (
            "b'ab'",
            Binary {
                subtype: BinarySubtype::Generic,
                bytes: b"ab".to_vec(),
            }
            .into(),
        ),
        (
            "state.at + duration('1ms')",
            DateTime::from_millis(1_700_000_000_124).into(),
        ),
        ("state.?volume", Bson::Null),
        ("state.?temperature", Bson::Int64(100)),
        ("null", Bson::Null),
        (
            "[1, 'a', true].map(each, each)",
            vec![Bson::Int64(1), "a".into(), true.into()].into(),
        ),
        (
            "[state.z][0]",
            doc! { "a": 2_i64, "y": { "x": 1_i64 } }.into(),
        ),
        (
            "[{2: 'b', true: 'c', 'a': 1}][0]",
            doc! { "2": "b", "a": 1_i64, "true": "c" }.into(),
        ),
    ] {
        assert_eq!(eval_payload(text), Ok(expected), "{text}");
    }

    for (text, expected) in [
        ("duration('1s')", "a duration cannot be published"),
        ("18446744073709551615u", "too large"),
        ("state.volume", "No such key: volume"),
        ("{'a': state.volume}", "No such key: volume"),
        ("state.temperature ? 1 : 2", "true or false"),
        ("state.big + 1", "Overflow"),
        ("state.temperature / 0", "Division by zero"),
        ("{'a': 1, 'a': 2}", "repeated key"),
    ] {
        let error = eval_payload(text).unwrap_err();
        assert!(
            error.to_lowercase().contains(&expected.to_lowercase()),
            "{text}: {error}"
        );
    }
}

#[test]
fn invalid_expression_gives_one_line_error() {
    for (text, expected) in [
        ("", "CEL expression; line 1, column"),
        ("state.temperature >", "line 1, column"),
        ("state.\ntemperature > )", "line 2, column"),
        (
            "sate.temperature > 1",
            "unknown variable sate; expected one of origin, state",
        ),
        ("state.cups.all(cup, cap.size > 1)", "unknown variable cap"),
        (
            "state.tags.exists(t, t == 'a') && t == 'a'",
            "unknown variable t",
        ),
        ("length(state.tags) == 1", "unknown function length"),
        ("state.tags.length() == 1", "unknown function length"),
        ("state.tags.map(tag)", "unknown function map"),
        ("optional.off(1)", "unknown function off"),
        ("has(state)", "line 1"),
        ("'hot'", "true or false"),
        ("1 + 1", "true or false"),
        ("1 / 0 == 1", "by zero"),
    ] {
        let error = compile_condition(text).map(|_| ()).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
        assert!(!error.contains('\n'), "{error}");
    }
}

/// Test threads have a small stack, like runtime workers.
#[test]
fn deep_nesting_does_not_overflow_stack() {
    let nested = |open: &str, close: &str, depth: usize| {
        format!("{}state.a{}", open.repeat(depth), close.repeat(depth))
    };

    for depth in [10, 25, 30, 60, 100, 500, 2000, 100_000] {
        for text in [
            nested("(", ")", depth),
            nested("[", "]", depth),
            nested("{'a': ", "}", depth),
            nested("!", "", depth),
            nested("-", "", depth),
            nested("size(", ")", depth),
            nested("state.a ? 1 : ", "", depth),
            nested("[1].map(x, ", ")", depth.min(300)),
            nested("", ".b", depth),
            nested("", "[0]", depth),
            nested("", " + 1", depth),
            nested("", " && true", depth),
            nested("", ".f()", depth),
        ] {
            if let Ok(payload) = compile_payload(&text) {
                let _ = payload(&change().into(), &EntityFields::default());
            }
        }
    }
}

#[test]
fn long_boolean_chains_are_accepted() {
    let text = vec!["state.temperature > 1"; 50].join(" && ");
    assert_eq!(eval_condition(&text), Ok(true));
    assert_eq!(eval_condition(&text.replace("&&", "||")), Ok(true));
}

#[test]
fn evaluates_deeply_nested_event() {
    let deep = (0..100).fold(Document::new(), |inner, _| doc! { "a": inner });
    let size = compile_payload("size(state) + size(state.a.a.a)").unwrap();
    let size = size(&Change::created(deep).into(), &EntityFields::default());
    assert_eq!(size.unwrap(), Some(Bson::Int64(2)));
}

/// Evaluates `condition` on an event of about 400 KB.
fn eval_on_large_event(condition: &str) -> Result<bool, String> {
    let items = vec![doc! { "qty": 1, "sku": "a1" }; 15_000];
    let text = "ab".repeat(50_000);
    let state = doc! { "items": items, "text": text, "prices": { "a1": 2 }, "half": 0.5 };
    let event = Change::created(state).into();
    compile_condition(condition)?(&event, &EntityFields::default())
        .map_err(|error| error.to_string())
}

#[test]
fn linear_expressions_fit_the_budget() {
    for text in [
        "!payload.items.exists(i, has(payload.vip) && i.qty > 5)",
        "payload.items.all(i, i.qty < size(payload.items) && payload.items[0] == i)",
        "payload.items.all(i, i.sku in payload.prices && payload['prices'][i.sku] == 2)",
        "payload.items.all(i, payload.items != null && payload.?vip.orValue(true))",
        "payload.items.filter(i, i.qty > 0).map(i, i.sku).size() == 15000",
        r"payload.items.all(i, i.sku.matches('^\\w+$')) && matches(payload.text, '^(ab)+$')",
    ] {
        assert_eq!(eval_on_large_event(text), Ok(true), "{text}");
    }
}

#[test]
fn expensive_expressions_fail() {
    let doubled = format!(
        "['ab']{}.size() > 0",
        ".map(s, s + s + s + s + s + s + s + s)".repeat(9)
    );
    let quoted = format!(r"{}'\\'{} != ''", "quote(".repeat(28), ")".repeat(28));

    for text in [
        "payload.items.exists(a, payload.items.exists(b, a.qty > b.qty)) || true",
        "payload.items.map(i, payload.text).size() > 0",
        "payload.items.exists(i, payload.?text.hasValue() && false)",
        "payload.items.exists(i, payload.text.contains(i.sku))",
        "payload.items.exists(i, size(payload.text) == 0)",
        "payload.items.exists(i, payload.text != payload.text)",
        "payload.items.exists(i, i.qty in payload.items)",
        "payload.text.matches('a[ab]{5000}c')",
        "'a'.matches(payload.text)",
        &doubled,
        &quoted,
    ] {
        let error = eval_on_large_event(text).unwrap_err();
        assert!(error.contains("exceeds its budget"), "{text}: {error}");
    }

    let error = eval_on_large_event("payload.items.all(i, payload.items[payload.half] == i)");
    assert!(error.unwrap_err().contains("expected an int, found 0.5"));
}

/// The evaluation waits for another task, which needs the runtime's only thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn expensive_evaluation_frees_its_thread() {
    let evaluate = || {
        budget::spend(100_000).map_err(|error| error.to_string())?;
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        let result = receiver.recv_timeout(std::time::Duration::from_secs(60));
        result.map_err(|error| error.to_string())
    };

    let result = tokio::spawn(async move { budget::enforce(evaluate) }).await;
    assert_eq!(result.unwrap(), Ok(()));
}

#[test]
fn key_is_the_configured_identity_field() {
    let fields = EntityFields::new("id", "VERSION", "DELETED");
    let change = RawEvent::from(Change::created(doc! { "_id": 1, "id": 2 }));
    let key = compile_payload("key").unwrap()(&change, &fields);
    assert_eq!(key.unwrap(), Some(Bson::Int32(2)));
}
