//! Query string and form parameters.

use axum::{
    extract::{FromRequest, Request, rejection::StringRejection},
    http::Method,
};
use form_urlencoded::Serializer;
use maud::{Markup, html};
use toa_outbox_core::{error::Result, routing::tenant::Tenant};
use toa_outbox_relay::admin::invalid_arg;

pub(super) const TENANT_PARAM: &str = "tenant";

tokio::task_local! {
    static TENANT: Option<Tenant>;
}

/// Ordered name-value pairs. Names may repeat, and a pair with a blank value counts as absent.
#[derive(Clone, Debug, Default)]
pub(super) struct Fields(Vec<(String, String)>);

impl Fields {
    pub(super) fn parse(input: &str) -> Self {
        Self(
            form_urlencoded::parse(input.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name).next()
    }

    pub(super) fn get_owned(&self, name: &str) -> Option<String> {
        self.get(name).map(str::to_owned)
    }

    /// Parses an optional field. The error of `parse` describes the expected input.
    pub(super) fn parse_field<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>> {
        let parse = |input| parse(input).map_err(|expected| invalid_arg(name, input, expected));
        self.get(name).map(parse).transpose()
    }

    /// Fails unless each parameter is one of `names` and is given once, as it would be ignored.
    pub(super) fn expect_only(&self, names: &[&str]) -> Result<()> {
        for (name, _) in self.iter() {
            if !names.contains(&name) || self.get_all(name).nth(1).is_some() {
                let problem = "this page has no such parameter, or takes it only once";
                return Err(invalid_arg(name, "", problem));
            }
        }
        Ok(())
    }

    pub(super) fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.iter()
            .filter(move |(key, _)| *key == name)
            .map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.submitted().filter(|(_, value)| !value.is_empty())
    }

    /// Like [`iter`](Self::iter), but includes the pairs with a blank value.
    pub(super) fn submitted(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.trim()))
    }

    /// Returns a copy in which `value` replaces all values of `name`.
    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let others = self.0.iter().filter(|(key, _)| key != name).cloned();
        let pair = (name.to_owned(), value.to_owned());
        Self(others.chain([pair]).collect())
    }

    /// Returns a copy with only the fields in `names`.
    pub(super) fn only(&self, names: &[&str]) -> Self {
        self.filter(|name, _| names.contains(&name))
    }

    /// Returns a copy with only the pairs that `keep` accepts.
    pub(super) fn filter(&self, keep: impl Fn(&str, &str) -> bool) -> Self {
        let pairs = self.submitted();
        pairs.filter(|(name, value)| keep(name, value)).collect()
    }

    pub(super) fn url(&self, path: &str) -> String {
        url(path, self.iter())
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Fields {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Self {
        let pairs = pairs.into_iter();
        Self(
            pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }
}

/// Calls `render`, whose links and forms then select `tenant`.
pub(super) fn with_tenant<T>(tenant: Option<Tenant>, render: impl FnOnce() -> T) -> T {
    TENANT.sync_scope(tenant, render)
}

/// Returns the tenant of the page that is being rendered.
pub(super) fn current_tenant() -> Option<Tenant> {
    TENANT.try_get().ok().flatten()
}

/// Renders the input that keeps a form with the current tenant.
pub(super) fn tenant_input() -> Markup {
    let tenant = current_tenant();
    hidden_inputs(tenant.iter().map(|it| (TENANT_PARAM, it.as_str())))
}

/// Returns the URL of a page of the [current tenant](current_tenant).
pub(super) fn url<'a>(path: &str, fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let tenant = current_tenant();
    let query = Serializer::new(String::new())
        .extend_pairs(tenant.iter().map(|it| (TENANT_PARAM, it.as_str())))
        .extend_pairs(fields)
        .finish();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    }
}

pub(super) fn hidden_inputs<'a>(fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> Markup {
    html! {
        @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
    }
}

impl<S: Send + Sync> FromRequest<S> for Fields {
    type Rejection = StringRejection;

    async fn from_request(request: Request, state: &S) -> Result<Self, StringRejection> {
        if request.method() == Method::POST {
            return Ok(Self::parse(&String::from_request(request, state).await?));
        }
        Ok(Self::parse(request.uri().query().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_field_is_absent() {
        let fields = Fields::parse("sink=&id=a&id=b+c&label=%20");
        assert_eq!((fields.get("sink"), fields.get("label")), (None, None));
        assert_eq!(fields.get_all("id").collect::<Vec<_>>(), ["a", "b c"]);

        let updated = fields.with("id", "d&e");
        assert_eq!(updated.url("/rows"), "/rows?id=d%26e");
        assert_eq!(Fields::default().url("/rows"), "/rows");
    }

    #[test]
    fn parse_error_names_field_and_value() {
        let number = |input: &str| {
            input
                .parse::<u8>()
                .map_err(|_| "expected 1 to 9".to_owned())
        };

        let fields = Fields::parse("page=2&older=x");
        assert_eq!(fields.parse_field("page", number).unwrap(), Some(2));
        assert_eq!(fields.parse_field("max_rows", number).unwrap(), None);
        let error = fields.parse_field("older", number).unwrap_err().to_string();
        let expected = "invalid value \"x\" for `older` (argument): expected 1 to 9";
        assert_eq!(error, expected);
    }
}
