//! Removes or hashes sensitive event fields before they are stored.

use std::fmt;

use aws_lc_rs::hmac;
use bson::{Bson, Document, error::Result};

use crate::{
    error::BoxError,
    model::{
        canonical,
        entity_fields::EntityFields,
        event::{EVENT_FIELDS, EventData},
    },
};

/// In bytes. A shorter key could be brute-forced.
const MIN_KEY_LEN: usize = 16;

/// Removes or hashes an event field. See
/// [`Component::redact`](crate::routing::component::Component::redact).
///
/// The field is a dotted path such as `state.email`, `payload.card.number`, `trailers` or `key`.
/// Paths apply to every element of an array. Missing fields are ignored, and a field with a dot in
/// its name cannot be addressed.
///
/// A rule for `state` also applies to `origin` and vice versa, except with [`only`](Self::only).
///
/// A binary payload can only be redacted as a whole. If a rule names a
/// field of `payload`, emitting one fails.
#[derive(Clone)]
pub struct Redact {
    path: String,
    method: Method,
    is_exact: bool,
}

#[derive(Clone)]
enum Method {
    Remove,
    Hash,
    Hmac { key: hmac::Key, is_short: bool },
}

/// Omits the key.
impl fmt::Debug for Redact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = match self.method {
            Method::Remove => "removed",
            Method::Hash => "hashed",
            Method::Hmac { .. } => "hashed with a key",
        };
        write!(f, "{:?} {method}", self.path)
    }
}

impl Redact {
    /// Removes the field at `path`.
    ///
    /// A top-level `input`, `trailers`, `payload` or `key` becomes null, and `headers` is emptied.
    pub fn remove(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            method: Method::Remove,
            is_exact: false,
        }
    }

    /// Replaces the field at `path` with `sha256:<hex>`, so consumers can still detect changes.
    ///
    /// The hash input is the BSON document `{ value: <the value> }` with all keys sorted. Values
    /// from a small set, such as phone numbers, can be brute-forced: use [`key`](Self::key).
    pub fn hash(path: impl Into<String>) -> Self {
        Self {
            method: Method::Hash,
            ..Self::remove(path)
        }
    }

    /// Replaces the field with `hmac-sha256:<hex>`, keyed with a secret of at least 16 bytes.
    ///
    /// All instances must use the same key, or a repeated write looks like a different event.
    pub fn key(mut self, secret: impl AsRef<[u8]>) -> Self {
        let secret = secret.as_ref();
        self.method = Method::Hmac {
            key: hmac::Key::new(hmac::HMAC_SHA256, secret),
            is_short: secret.len() < MIN_KEY_LEN,
        };
        self
    }

    /// Applies the rule only to the path as written, not to both `state` and `origin`.
    pub fn only(mut self) -> Self {
        self.is_exact = true;
        self
    }

    /// Returns the path of the first invalid rule, and the reason.
    pub(super) fn find_invalid<'a>(
        rules: &'a [Self],
        fields: &EntityFields,
    ) -> Option<(&'a str, String)> {
        for (index, rule) in rules.iter().enumerate() {
            if let Some(problem) = rule.error(fields) {
                return Some((&rule.path, problem.to_owned()));
            }

            if let Some(earlier) = rules[..index].iter().find(|earlier| earlier.overlaps(rule)) {
                let path = &earlier.path;
                let problem = format!("it overlaps with {path:?}; remove one of the two rules");
                return Some((&rule.path, problem));
            }
        }
        None
    }

    /// Returns the path of a rule that removes the field which an ordering key is derived from.
    pub(super) fn find_key_removal<'a>(
        rules: &'a [Self],
        fields: &EntityFields,
    ) -> Option<&'a str> {
        let is_key = |path: &Vec<&str>| match path.as_slice() {
            ["key"] => true,
            ["state", name] => fields.id == *name,
            _ => false,
        };

        rules
            .iter()
            .find(|rule| rule.is_removal() && rule.paths().iter().any(is_key))
            .map(|rule| rule.path.as_str())
    }

    /// Explains why the rule is invalid, regardless of other rules.
    fn error(&self, fields: &EntityFields) -> Option<&'static str> {
        let names: Vec<&str> = self.path.split('.').collect();
        let is_invalid = |name: &&str| name.is_empty() || name.contains('\0');

        match names.as_slice() {
            [part, ..] if !EVENT_FIELDS.contains(part) => Some(
                "expected a path that starts with state, origin, input, trailers, payload, key or headers",
            ),
            ["state" | "origin"] => Some("it cannot be redacted as a whole; name its fields"),
            ["headers"] if !self.is_removal() => {
                Some("headers cannot be hashed as a whole; name a single header")
            }
            ["state" | "origin", name, ..] if fields.deleted == *name => {
                Some("the default labels depend on the deletion field")
            }
            names if names.iter().any(is_invalid) => {
                Some("expected dot-separated field names, such as state.email")
            }
            _ => match self.method {
                Method::Hmac { is_short: true, .. } => {
                    Some("its key is too short; expected at least 16 bytes")
                }
                _ => None,
            },
        }
    }

    /// Returns `true` if a path of one rule equals or contains a path of the other.
    fn overlaps(&self, other: &Self) -> bool {
        let is_nested = |a: &[&str], b: &[&str]| a.starts_with(b) || b.starts_with(a);
        let paths = self.paths();
        let others = other.paths();
        paths.iter().any(|a| others.iter().any(|b| is_nested(a, b)))
    }

    /// Returns the rule's path as field names, and its mirror in `state` or `origin` if it has one.
    fn paths(&self) -> Vec<Vec<&str>> {
        let path: Vec<&str> = self.path.split('.').collect();
        let mirror = match path[0] {
            "state" if !self.is_exact => "origin",
            "origin" if !self.is_exact => "state",
            _ => return vec![path],
        };
        let mirror = [&[mirror], &path[1..]].concat();
        vec![path, mirror]
    }

    #[doc(hidden)]
    pub fn is_removal(&self) -> bool {
        matches!(self.method, Method::Remove)
    }

    /// Returns the path within the payload of a named event, if the rule applies to that.
    #[doc(hidden)]
    pub fn payload_path(&self) -> Option<Vec<&str>> {
        let mut names = self.path.split('.');
        (names.next() == Some("payload")).then(|| names.collect())
    }

    /// Applies `rules` in order. Fails if one names a field inside a binary payload.
    #[doc(hidden)]
    pub fn apply(rules: &[Self], mut event: EventData) -> std::result::Result<EventData, BoxError> {
        for rule in rules {
            if let EventData::Named(named) = &mut event
                && named.content_type.is_some()
                && let Some(path) = rule.payload_path()
            {
                if !path.is_empty() {
                    return Err(format!(
                        "cannot redact {:?} in a binary payload; redact it before encoding, and \
                         emit the event through a component without that rule",
                        rule.path
                    )
                    .into());
                }
                // The bytes are about to become a hash or null.
                named.content_type = None;
            }

            for path in rule.paths() {
                rule.redact(&mut event, &path)?;
            }
        }
        Ok(event)
    }

    /// Applies the rule at `path`, whose first name selects a part of the event.
    fn redact(&self, event: &mut EventData, path: &[&str]) -> Result<()> {
        let part = path[0];
        let path = &path[1..];

        let value = match (event, part) {
            (event, "headers") => return self.redact_document(event.headers_mut(), path),
            (EventData::Change(change), "state") => {
                return self.redact_document(&mut change.state, path);
            }
            (EventData::Change(change), "origin") => match &mut change.origin {
                Some(origin) => return self.redact_document(origin, path),
                None => return Ok(()),
            },
            (EventData::Change(change), "trailers") => &mut change.trailers,
            (EventData::Change(change), "input") => &mut change.input,
            (EventData::Named(named), "payload") => &mut named.payload,
            (EventData::Named(named), "key") => &mut named.key,
            _ => return Ok(()),
        };

        // Null marks an absent field, so it is not hashed.
        match value {
            Bson::Null => Ok(()),
            value => self.redact_value(value, path),
        }
    }

    fn redact_document(&self, document: &mut Document, path: &[&str]) -> Result<()> {
        match path {
            // Validation allows only `headers` as a whole document, and only for removal.
            [] => document.clear(),
            [name] if self.is_removal() => drop(document.remove(name)),
            [name, rest @ ..] => {
                if let Some(value) = document.get_mut(name) {
                    self.redact_value(value, rest)?;
                }
            }
        }
        Ok(())
    }

    fn redact_value(&self, value: &mut Bson, path: &[&str]) -> Result<()> {
        if path.is_empty() {
            *value = self.replacement(value)?;
            return Ok(());
        }

        match value {
            Bson::Document(document) => self.redact_document(document, path),
            Bson::Array(values) => values
                .iter_mut()
                .try_for_each(|value| self.redact_value(value, path)),
            _ => Ok(()),
        }
    }

    /// Returns the hash of `value`, or null for a removal.
    #[doc(hidden)]
    pub fn replacement(&self, value: &Bson) -> Result<Bson> {
        Ok(match &self.method {
            Method::Remove => Bson::Null,
            Method::Hash => {
                let digest = canonical::digest(&canonical::encode_value(value)?);
                format!("sha256:{}", hex::encode(digest)).into()
            }
            Method::Hmac { key, .. } => {
                let digest = hmac::sign(key, &canonical::encode_value(value)?);
                format!("hmac-sha256:{}", hex::encode(digest)).into()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::model::event::{Change, NamedEvent};

    const KEY: &str = "a key of sixteen";

    fn find_invalid(rules: &[Redact]) -> Option<(&str, String)> {
        Redact::find_invalid(rules, &EntityFields::default())
    }

    fn redacted(rules: &[Redact], change: Change) -> Change {
        assert_eq!(find_invalid(rules), None);
        match Redact::apply(rules, change.into()).unwrap() {
            EventData::Change(change) => change,
            EventData::Named(named) => panic!("{named:?}"),
        }
    }

    fn with_input(change: Change, input: impl Into<Bson>) -> Change {
        let input = input.into();
        Change { input, ..change }
    }

    fn error(rules: &[Redact]) -> (&str, String) {
        find_invalid(rules).unwrap()
    }

    #[test]
    fn removes_field_inside_arrays() {
        let cups = |owner: Option<&str>| {
            let owner = || owner.map(|owner| ("owner".to_owned(), owner.into()));
            let cup = |size: i32| -> Document {
                let mut cup = doc! { "size": size };
                cup.extend(owner());
                cup
            };
            doc! { "material": "clay", "cups": [cup(1), 7, [cup(2)]] }
        };

        let event = Change::changed(cups(Some("me")), cups(Some("you")));
        let event = with_input(event, cups(Some("he")));
        let actual = redacted(&[Redact::remove("state.cups.owner")], event);
        let expected = with_input(Change::changed(cups(None), cups(None)), cups(Some("he")));
        assert_eq!(actual, expected);
    }

    #[test]
    fn state_rule_also_applies_to_origin() {
        let event = || Change::changed(doc! { "a": 1 }, doc! { "a": 2 });
        let rule = |path: &str| Redact::remove(path);
        let both = Change::changed(doc! {}, doc! {});

        assert_eq!(redacted(&[rule("state.a")], event()), both);
        assert_eq!(redacted(&[rule("origin.a")], event()), both);
        let state = Change::changed(doc! { "a": 1 }, doc! {});
        assert_eq!(redacted(&[rule("state.a").only()], event()), state);
        let origin = Change::changed(doc! {}, doc! { "a": 2 });
        assert_eq!(redacted(&[rule("origin.a").only()], event()), origin);
    }

    #[test]
    fn hash_is_canonical_and_stable() {
        let digest = |rule: &Redact, value: Bson| {
            let event = redacted(
                std::slice::from_ref(rule),
                Change::created(doc! { "a": value }),
            );
            event.state.get_str("a").unwrap().to_owned()
        };

        let plain = Redact::hash("state.a");
        let a = doc! { "x": 1, "y": 2 };
        let b = doc! { "y": 2, "x": 1 };
        assert_eq!(digest(&plain, a.into()), digest(&plain, b.into()));
        assert_ne!(digest(&plain, 1.into()), digest(&plain, 1_i64.into()));
        assert_eq!(digest(&plain, "me@example.com".into()), GOLDEN);

        let keyed = plain.clone().key(KEY);
        assert_eq!(digest(&keyed, "me@example.com".into()), GOLDEN_KEYED);
        assert!(!format!("{keyed:?}").contains(KEY), "{keyed:?}");
    }

    const GOLDEN: &str = "sha256:7dee436e44b24e121582800b0432568a40c713f8ce2c8d151b80f614d85e565a";
    const GOLDEN_KEYED: &str =
        "hmac-sha256:eed3305f19222681241004c2a83a1f938bd69f5495f297b6d084d2718ebc21d6";

    #[test]
    fn redacts_whole_input_and_trailers() {
        let event = || Change {
            input: 1.into(),
            trailers: 2.into(),
            ..Change::created(doc! {})
        };
        let rules = [Redact::remove("input"), Redact::remove("trailers")];
        assert_eq!(redacted(&rules, event()), Change::created(doc! {}));

        let rules = [Redact::hash("input")];
        let input = redacted(&rules, event()).input;
        assert!(input.as_str().unwrap().starts_with("sha256:"), "{input}");
        let empty = Change::created(doc! {});
        assert_eq!(redacted(&rules, empty.clone()), empty);
    }

    #[test]
    fn redacts_named_event_fields() {
        let named = |payload: Bson, key: Bson, headers| {
            let name = "placed".into();
            EventData::Named(NamedEvent {
                name,
                payload,
                content_type: None,
                key,
                headers,
            })
        };
        let order = doc! { "email": "me", "total": 7 };
        let event = named(
            order.into(),
            "me".into(),
            doc! { "user": "me", "tenant": 1 },
        );

        let rules = ["payload.email", "key", "headers.user"].map(Redact::remove);
        assert_eq!(find_invalid(&rules), None);
        let expected = named(doc! { "total": 7 }.into(), Bson::Null, doc! { "tenant": 1 });
        assert_eq!(Redact::apply(&rules, event).unwrap(), expected);
    }

    #[test]
    fn invalid_rule_reports_its_path() {
        for path in [
            "",
            "email",
            "entity.email",
            "state",
            "origin",
            "state._deleted",
            "state.",
            "state..a",
            "input.a\0",
        ] {
            assert_eq!(error(&[Redact::remove(path)]).0, path);
        }

        let short = Redact::hash("state.a").key("short");
        assert!(error(&[short]).1.contains("16 bytes"));

        let overlapping = [Redact::remove("state.a"), Redact::hash("origin.a.b")];
        assert!(error(&overlapping).1.contains("\"state.a\""));

        let disjoint = [
            Redact::remove("state.a").only(),
            Redact::hash("origin.a").only(),
            Redact::remove("state.ab"),
        ];
        assert_eq!(find_invalid(&disjoint), None);
    }
}
