//! Values that are inlined into PostgreSQL statements must reach the server unchanged.

use std::cell::RefCell;

use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    test_runner::{Config, TestRunner},
};
use toa_outbox_sql::{
    SqlHandle,
    connection::{
        driver::{Params, list},
        record::Record,
        session::Session,
    },
    error::SqlFailure,
};
use tokio::{runtime::Handle, task::spawn_blocking};

use super::{Fixture, OUTBOX, store_test};

/// Whatever has a meaning to the server's lexer, or to our placeholders.
const FRAGMENTS: &[&str] = &[
    "'",
    "''",
    "\"",
    "\\",
    "\\'",
    "\\\\",
    "\\x27",
    "\\047",
    "\\u0027",
    "\\n",
    "'\n'",
    "E'",
    "U&'",
    "$",
    "$1",
    "$0$",
    "$1$",
    "$99$",
    "$$",
    "$tag$",
    "?",
    "--",
    "/*",
    "*/",
    ";",
    "'; SELECT 1; --",
    "\n",
    "\r",
    "{",
    "}",
    ",",
    "%",
    "0",
    "é",
    "’",
    "＇",
    "¿",
    "縗",
    "🙂",
];

const SETTINGS: [&str; 3] = [
    "SET standard_conforming_strings = on",
    "SET standard_conforming_strings = off",
    "SET standard_conforming_strings = off; SET backslash_quote = off",
];

/// Returns text without null characters.
fn text() -> impl Strategy<Value = String> {
    let fragment = prop_oneof![
        3 => select(FRAGMENTS).prop_map(String::from),
        1 => any::<char>().prop_map(String::from),
    ];
    vec(fragment, 0..12).prop_map(|fragments| fragments.concat().replace('\0', ""))
}

fn integer() -> impl Strategy<Value = i64> {
    prop_oneof![any::<i64>(), select(&[i64::MIN, -1, 0, i64::MAX][..])]
}

/// Checks `property` for many `inputs` under each of the [`SETTINGS`], and shrinks a failure.
async fn check<S: Strategy + 'static>(
    inputs: fn() -> S,
    property: impl AsyncFn(&mut Session, S::Value) + Copy + Send + 'static,
) {
    let fixture = Fixture::empty().await;
    let pool = sqlx::PgPool::connect_lazy(&fixture.sql().unwrap().url).unwrap();
    let database = SqlHandle::beside(&pool, None, 2).unwrap();

    for settings in SETTINGS {
        // The server lexes a whole request at once, so the settings need a request of their own.
        let mut session = database.session("testing", OUTBOX).await.unwrap();
        session.mark_altered();
        session.script(settings).await.unwrap();

        // Proptest is synchronous.
        let runtime = Handle::current();
        let run = spawn_blocking(move || {
            let session = RefCell::new(session);
            let config = Config {
                failure_persistence: None,
                ..Config::default()
            };
            let result = TestRunner::new(config).run(&inputs(), |input| {
                runtime.block_on(property(&mut session.borrow_mut(), input));
                Ok(())
            });
            result.map_err(|error| error.to_string())
        });

        assert_eq!(run.await.unwrap(), Ok(()), "{settings}");
    }
}

/// Returns the result of `sql`, which must be exactly one record.
async fn query_one(session: &mut Session, sql: &str, params: &Params) -> Record {
    let records = session.query(sql, params).await.unwrap();
    assert_eq!(records.len(), 1);
    Record::single(records)
}

#[store_test(postgres)]
async fn inlined_values_round_trip() {
    let inputs = || (text(), text(), vec(any::<u8>(), 0..32), integer());

    check(inputs, async |session, (first, second, bytes, number)| {
        let mut params = Params::default();
        let a = params.bind(&first);
        let b = params.bind(&second);
        let data = params.bind_bytes(bytes.clone().into());
        let sql = format!("SELECT {b}, {a}, encode({data}, 'hex'), {b}, {number}, 'end'");

        let record = query_one(session, &sql, &params).await;

        assert_eq!(record.text(0).unwrap(), second);
        assert_eq!(record.text(1).unwrap(), first);
        assert_eq!(record.text(2).unwrap(), hex::encode(bytes));
        assert_eq!(record.text(3).unwrap(), second);
        assert_eq!(record.int(4).unwrap(), number);
        assert_eq!(record.text(5).unwrap(), "end");
    })
    .await;
}

#[store_test(postgres)]
async fn inlined_lists_round_trip() {
    let inputs = || (vec(text(), 1..16), vec(integer(), 1..16));

    check(inputs, async |session, (texts, numbers)| {
        let mut params = Params::default();
        let sql = format!(
            "SELECT to_json(ARRAY[{}])::text, to_json('{{{}}}'::bigint[])::text",
            params.bind_all(&texts),
            list(&numbers)
        );

        let record = query_one(session, &sql, &params).await;

        let json = |column| record.text(column).unwrap();
        assert_eq!(serde_json::from_str::<Vec<String>>(json(0)).unwrap(), texts);
        assert_eq!(serde_json::from_str::<Vec<i64>>(json(1)).unwrap(), numbers);
    })
    .await;
}

/// A raw null character would end the request early. The connection must stay usable.
#[store_test(postgres)]
async fn inlined_null_character_is_rejected() {
    check(
        || (text(), text()),
        async |session, (before, after)| {
            let mut params = Params::default();
            let sql = format!("SELECT {}", params.bind(format!("{before}\0{after}")));

            let Err(error) = session.query(&sql, &params).await else {
                panic!("the server has accepted a null character");
            };

            assert!(SqlFailure::InvalidData.caused(&error), "{error}");
        },
    )
    .await;
}
