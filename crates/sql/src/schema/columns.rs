//! The columns of an outbox, and the values that have a meaning in them.

use std::fmt;

use crate::dialect::Dialect;

/// The columns by which an outbox is recognized.
pub(crate) const OUTBOX_COLUMNS: &str = "id, event_id, name, payload, content_type, \
    payload_bytes, headers, msg_key, not_before, digest, seq, lane, created_at, pending, size, \
    state, delivery, done_at";

pub(crate) const DELIVERY_COLUMNS: &str =
    "row_id, sink, label, due, dead_at, replays, attempts, error, msg_key, seq, unroutable, fault";

/// The `state` column. It is displayed as its number, which the migrations spell out.
///
/// A query uses a partial index only if it repeats the index's condition, such as
/// `state < {Finished}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Not routed yet, so it is outstanding on every route.
    New = 0,
    /// Routed, with outstanding deliveries.
    Partial = 1,
    /// Only dead letters are left.
    Dead = 2,
    /// Nothing is outstanding or dead, so the row expires by its `done_at`.
    Finished = 3,
}

impl State {
    pub(crate) fn from_number(number: i64) -> Option<Self> {
        [Self::New, Self::Partial, Self::Dead, Self::Finished]
            .into_iter()
            .find(|&state| state as i64 == number)
    }

    /// Returns `true` if no delivery is outstanding.
    pub(crate) fn is_published(self) -> bool {
        matches!(self, Self::Dead | Self::Finished)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", *self as i64)
    }
}

/// Returns the condition of the index of the rows that someone else has finished. MySQL has no
/// partial indexes, so there it is part of the column `unconfirmed_at`.
pub(crate) fn unconfirmed_condition(dialect: Dialect) -> Option<String> {
    let (find, cast) = match dialect {
        // The casts make it read like the catalog's version.
        Dialect::Postgres => ("strpos", "::text"),
        Dialect::Sqlite => ("instr", ""),
        Dialect::MySql => return None,
    };

    Some(format!(
        "state = {} AND ({find}(delivery, '\"routed\":'{cast}) = 0 \
         OR {find}(delivery, '\"deliveries\":'{cast}) > 0)",
        State::Finished
    ))
}

/// The `due` of a delivery that an ordered sink's cursor schedules.
pub(crate) const UNSCHEDULED: i64 = -1;

/// The `content_type` of text that is JSON if we can parse it, and otherwise a binary payload.
/// The databases disagree with us and each other on what JSON is, so a trigger cannot decide that.
pub(crate) const MAYBE_JSON: &str = "text/x-maybe-json";

/// The header in which the trigger of `init --from` describes the text that it has stored. No
/// message has it. It is an object with these members, where a type may be null:
///
/// - `types`: the type of each header that is part of the source's record, by name.
/// - `key`: the name of the header that has the record's key, and its type.
/// - `headers`: the value of the column of headers, and its type.
/// - `payload`: the type of the payload.
pub(crate) const COPY_NOTES: &str = "toa-copy";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_have_the_numbers_of_the_migrations() {
        let states = [State::New, State::Partial, State::Dead, State::Finished];

        for (number, state) in (0..).zip(states) {
            assert_eq!(state.to_string(), number.to_string());
            assert_eq!(State::from_number(number), Some(state));
        }
        assert_eq!(State::from_number(4), None);
    }
}
