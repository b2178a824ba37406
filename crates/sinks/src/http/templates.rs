//! The parts of a request that depend on its message: the URL's path and query, and headers.

use bson::Bson;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{
    Url,
    header::{HOST, HeaderMap, HeaderName},
};
use toa_outbox_core::{
    error::{BoxError, Result},
    routing::{
        cloud_event::escape_controls, encoding::to_text, message::Message, template::Template,
    },
};

use super::{headers::is_reserved, invalid_setting};

/// Everything except the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

#[derive(Default)]
pub(super) struct Templates {
    url: Option<Template>,
    headers: Vec<(HeaderName, Template)>,
}

/// Returns the part of `url` that is the same for every message.
///
/// Fails if that does not include the whole host, because event data must not choose the server
/// that gets the credentials.
pub(super) fn constant_prefix(url: &str) -> Result<&str> {
    let Some((prefix, _)) = url.split_once('{') else {
        return Ok(url);
    };

    let authority = prefix.split_once("://").map_or("", |(_, rest)| rest);
    if authority
        .trim_start_matches(['/', '\\'])
        .contains(['/', '?'])
    {
        return Ok(prefix);
    }
    let expected = "only the path and the query can be templates; use one sink per host";
    Err(invalid_setting("url", expected))
}

impl Templates {
    /// Parses `url` if it is a template. Fails if there is a template although the sink
    /// `is_batched`, or one for a header that event data must not set.
    pub(super) fn new(url: &str, headers: &[(String, Template)], is_batched: bool) -> Result<Self> {
        const BATCHED: &str = "a template needs one message per request; remove `batch_size`";
        let mut templates = Self::default();

        if url.contains('{') {
            // The parser's message may quote the URL.
            let expected = "expected valid CEL expressions in braces, such as {payload.id}; \
                            write %7B and %7D for literal braces";
            let template = Template::parse(url).map_err(|_| invalid_setting("url", expected))?;
            if is_batched {
                return Err(invalid_setting("url", BATCHED));
            }
            templates.url = Some(template.named("url"));
        }

        for (name, template) in headers {
            let Ok(header) = HeaderName::try_from(name) else {
                return Err(invalid_setting("headers", "expected a valid header name"));
            };

            let setting = format!("headers.{name}");
            if is_reserved(&header) {
                return Err(invalid_setting(&setting, "the sink controls this header"));
            }
            if header == HOST {
                let expected = "event data must not choose the host; use one sink per host";
                return Err(invalid_setting(&setting, expected));
            }
            if is_batched {
                return Err(invalid_setting(&setting, BATCHED));
            }
            templates.headers.push((header, template.clone()));
        }
        Ok(templates)
    }

    pub(super) fn has_url(&self) -> bool {
        self.url.is_some()
    }

    /// Returns `None` if the URL is constant.
    pub(super) fn url(&self, message: &Message) -> Result<Option<Url>, BoxError> {
        let Some(template) = &self.url else {
            return Ok(None);
        };
        let url = template.render_with(message, |value, url| {
            // These would name another resource, even if they were escaped.
            if matches!(value, "" | "." | "..") && !url.contains('?') {
                return Err(format!("{value:?} cannot be part of a path").into());
            }
            url.extend(utf8_percent_encode(value, ESCAPED));
            Ok(())
        })?;

        Ok(Some(
            Url::parse(&url).map_err(|error| template.error(error))?,
        ))
    }

    /// Sets the headers, replacing the event's. A null value removes one.
    pub(super) fn set_headers(
        &self,
        headers: &mut HeaderMap,
        message: &Message,
    ) -> Result<(), BoxError> {
        for (name, template) in &self.headers {
            let value = template.eval(message);
            match value.map_err(|error| format!("header {name}: {error}"))? {
                Bson::Null | Bson::Undefined => headers.remove(name),
                value => headers.insert(name, escape_controls(&to_text(&value)?).try_into()?),
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;
    use toa_outbox_core::{model::event::Change, sink::fixtures::event_message};

    use super::*;

    #[test]
    fn event_data_cannot_leave_its_part_of_the_url() {
        let templates = Templates::new("https://a/to/{key}?q={key}", &[], false).unwrap();
        let url = |key: &str| templates.url(&event_message(Change::created(doc! { "_id": key })));
        let expected = "https://a/to/..%2F%3F%23%40?q=..%2F%3F%23%40";
        assert_eq!(url("../?#@").unwrap().unwrap().as_str(), expected);
        for key in ["", ".", ".."] {
            assert!(url(key).is_err(), "{key}");
        }

        for url in [
            "https://{key}/a",
            "https://a{key}",
            "https:///{key}",
            "{key}",
            "https://a:{key}/",
        ] {
            assert!(constant_prefix(url).is_err(), "{url}");
        }
    }
}
