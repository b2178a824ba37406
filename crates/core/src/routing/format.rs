//! Where a sink's messages go, and in what form.

use std::collections::BTreeSet;

use bson::{Bson, spec::BinarySubtype};

use super::{
    address::{Address, Headers},
    encoding::{Encoding, to_text},
    envelope::Envelope,
    filter::Condition,
    message::Message,
    template::Template,
    tenant::TENANT_HEADER,
};
use crate::{error::BoxError, model::canonical::short_digest};

/// The template of an event's full name.
pub const EVENT_NAME: &str = "{namespace}.{name}.{label}";

/// No broker accepts a longer name, and the name ends up in logs and in the health report.
const MAX_DESTINATION_BYTES: usize = 4096;

/// How the relay addresses and encodes the messages of a sink. See
/// [`Sink::format`](crate::sink::Sink::format).
///
/// The templates are evaluated once per attempt, before the message reaches the sink. If one fails,
/// so does the attempt.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::{Encoding, Format};
///
/// let format = Format::default()
///     .destination("{namespace}.{name}".parse()?)
///     .header("event", "{label}".parse()?)
///     .encoding(Encoding::MessagePack);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Format {
    #[doc(hidden)]
    pub destination: Option<Template>,
    #[doc(hidden)]
    pub routing_key: Option<Template>,
    #[doc(hidden)]
    pub headers: Vec<(String, Template)>,
    #[doc(hidden)]
    pub encoding: Encoding,
    #[doc(hidden)]
    pub envelope: Envelope,
}

impl Format {
    /// Sets the template of [`Message::destination`], which must yield 1 to 4096 bytes. Each
    /// destination is a [partition](crate::sink::Sink::partition).
    pub fn destination(mut self, template: Template) -> Self {
        self.destination = Some(template);
        self
    }

    /// Sets the template of [`Message::routing_key`].
    pub fn routing_key(mut self, template: Template) -> Self {
        self.routing_key = Some(template);
        self
    }

    /// Adds a header to [`Message::headers`], replacing the event's. A null value removes it.
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.headers.push((name.into(), template));
        self
    }

    /// Sets the encoding of [`Message::body`]. Defaults to [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.encoding = encoding;
        self
    }

    /// Returns `true` if Toa's receivers get the events of a component that was taken over.
    #[doc(hidden)]
    pub fn reaches_toa(&self) -> bool {
        let destination = self.destination.as_ref().map(Template::outline);
        matches!(self.envelope, Envelope::Toa | Envelope::Auto)
            && destination.as_deref() == Some(EVENT_NAME)
    }

    /// Evaluates the templates of the destination, the routing key and the headers for `message`.
    pub(super) fn address(&self, message: &Message) -> Result<Address, BoxError> {
        let mut address = Address::default();

        if let Some(template) = &self.destination {
            address.destination = template.render(message)?;
            let length = address.destination.len();
            if !(1..=MAX_DESTINATION_BYTES).contains(&length) {
                return Err(template.error(format_args!(
                    "the name has {length} bytes in this row, expected 1 to {MAX_DESTINATION_BYTES}"
                )));
            }
        }

        if let Some(template) = &self.routing_key {
            let key = template.eval(message)?;
            // A key of plain bytes is kept as it is too, for sinks whose keys are bytes, such as
            // Kafka. The others use the text form below.
            if let Bson::Binary(binary) = &key
                && binary.subtype == BinarySubtype::Generic
            {
                address.binary_key = Some(binary.bytes[..].into());
            }
            address.routing_key = match key {
                Bson::Null | Bson::Undefined => None,
                Bson::String(key) => Some(key),
                key => Some(to_text(&key)?),
            };
        }

        if !self.headers.is_empty() || message.headers().keys().any(|name| claims_tenant(name)) {
            address.headers = Some(Box::new(self.merge_headers(message)?));
        }

        Ok(address)
    }

    fn merge_headers(&self, message: &Message) -> Result<Headers, BoxError> {
        let mut merged = message.headers().clone();
        let mut own = Vec::new();

        for (name, template) in &self.headers {
            let value = template
                .eval(message)
                .map_err(|error| format!("header {name}: {error}"))?;
            match value {
                Bson::Null | Bson::Undefined => merged.remove(name),
                value => merged.insert(name, value),
            };
            own.push(name.clone());
        }

        // The sink sets this header from `Message::tenant`, which prefers the database's tenant.
        let claims: Vec<_> = merged
            .keys()
            .filter(|name| claims_tenant(name))
            .cloned()
            .collect();
        for name in claims {
            merged.remove(name);
        }

        let size = bson::RawDocumentBuf::try_from(&merged)?.as_bytes().len();
        Ok(Headers { merged, own, size })
    }
}

fn claims_tenant(header: &str) -> bool {
    header.eq_ignore_ascii_case(TENANT_HEADER)
}

/// What a sink contributes to [rendering](super::routes::Route::render) a row.
#[derive(Clone, Debug, Default)]
pub struct Renderer {
    pub format: Format,
    pub filter: Option<Condition>,
    /// Whether the body is the whole event instead of the label's payload.
    pub full_event: bool,
}

impl Renderer {
    /// Returns a digest by which instances compare a sink's filter and format, or `None` for the
    /// defaults. It ignores header values, which may be credentials, and what functions do.
    pub fn digest(&self) -> Option<String> {
        // Exhaustive, so that a new setting cannot be forgotten here.
        let Format {
            destination,
            routing_key,
            headers,
            encoding,
            envelope,
        } = &self.format;
        let destination = destination.as_ref().map(Template::outline);
        let header_names: BTreeSet<_> = headers.iter().map(|(name, _)| name).collect();

        let settings = (
            self.filter.as_ref().map(|filter| &filter.source),
            destination.filter(|outline| outline != EVENT_NAME),
            routing_key.as_ref().map(Template::outline),
            header_names,
            *encoding,
            *envelope == Envelope::Toa,
        );

        (settings != Default::default()).then(|| short_digest(&format!("{settings:?}")))
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::{model::event::Change, sink::fixtures::event_message};

    fn constant(value: impl Into<Bson>) -> Template {
        let value = value.into();
        Template::from_fn(move |_| Ok(value.clone()))
    }

    #[test]
    fn sink_headers_replace_or_remove_those_of_the_event() {
        let mut message = event_message(Change {
            headers: doc! { "kept": 1, "replaced": 2, "removed": 3 },
            ..Change::created(doc! {})
        });
        let format = Format::default()
            .header("replaced", constant("b"))
            .header("removed", constant(Bson::Null))
            .header("added", "{label}".parse().unwrap());

        message.address = format.address(&message).unwrap();
        let expected = doc! { "kept": 1, "replaced": "b", "added": "created" };
        assert_eq!(message.headers(), &expected);
    }

    #[test]
    fn digest_tells_formats_apart() {
        let digest = |format| {
            Renderer {
                format,
                ..Renderer::default()
            }
            .digest()
        };
        let to = |name: &str| Format::default().destination(name.parse().unwrap());

        assert_eq!(digest(to(EVENT_NAME)), None);
        let formats = [
            Format::default(),
            to("a.{name}"),
            to("a.{label}"),
            to("a.{label}").routing_key(constant(1)),
            to("a.{label}").header("tenant", constant(1)),
            to("a.{label}").encoding(Encoding::Bson),
        ];

        let count = formats.len();
        assert_eq!(BTreeSet::from(formats.map(digest)).len(), count);
    }

    #[test]
    fn destination_is_neither_empty_nor_huge() {
        let message = event_message(Change::created(doc! {}));
        for name in [String::new(), "x".repeat(MAX_DESTINATION_BYTES + 1)] {
            let format = Format::default().destination(constant(name));
            let error = format.address(&message).unwrap_err().to_string();
            assert!(error.contains("expected 1 to 4096"), "{error}");
        }
    }
}
