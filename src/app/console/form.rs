//! What stands in the address bar, or in a form.

use axum::{
    extract::{FromRequest, Request, rejection::StringRejection},
    http::Method,
};
use form_urlencoded::Serializer;

use crate::admin::{Problem, refuse};

/// Names and values in their order. A name may come more than once.
#[derive(Clone, Debug, Default)]
pub(super) struct Fields(Vec<(String, String)>);

impl Fields {
    pub(super) fn parse(text: &str) -> Self {
        let fields = form_urlencoded::parse(text.as_bytes()).into_owned();
        let filled = fields.filter(|(_, value)| !value.trim().is_empty());
        Self(filled.collect())
    }

    /// The value of a field, if it was filled in.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let mut fields = self.iter();
        fields.find_map(|(known, value)| (known == name).then_some(value))
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(str::to_owned)
    }

    /// The same as `read` has it.
    pub(super) fn read<T>(
        &self,
        name: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Problem> {
        let refused = |text| move |expected: String| refuse(name, text, expected);
        let value = self.get(name).map(|text| read(text).map_err(refused(text)));
        Ok(value.transpose()?)
    }

    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let fields = self.iter().filter(move |(known, _)| *known == name);
        fields.map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = self.0.iter();
        fields.map(|(name, value)| (name.as_str(), value.trim()))
    }

    /// The same with another value for one of them.
    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let others = self.0.iter().filter(|(known, _)| known != name).cloned();
        let changed = (name.to_owned(), value.to_owned());
        Self(others.chain([changed]).collect())
    }

    /// The address of a page that is asked for with these.
    pub(super) fn address(&self, path: &str) -> String {
        address(path, self.iter())
    }
}

/// The address of a page with these fields.
pub(super) fn address<'a>(
    path: &str,
    fields: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> String {
    let query = Serializer::new(String::new()).extend_pairs(fields).finish();
    match query.is_empty() {
        true => path.to_owned(),
        false => format!("{path}?{query}"),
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
    fn a_field_that_is_empty_is_none() {
        let fields = Fields::parse("sink=&id=a&id=b+c&label=%20");
        assert_eq!((fields.get("sink"), fields.get("label")), (None, None));
        assert_eq!(fields.all("id").collect::<Vec<_>>(), ["a", "b c"]);
        let other = fields.with("id", "d&e");
        assert_eq!(other.address("/rows"), "/rows?id=d%26e");
        assert_eq!(Fields::default().address("/rows"), "/rows");
    }

    #[test]
    fn a_field_that_cannot_be_used_is_named_as_it_was_given() {
        let number = |text: &str| text.parse::<u8>().map_err(|_| "expected 1 to 9".to_owned());
        let fields = Fields::parse("page=2&older=x");
        assert_eq!(fields.read("page", number).unwrap(), Some(2));
        assert_eq!(fields.read("most", number).unwrap(), None);
        let refused = fields.read("older", number).unwrap_err().to_string();
        let expected = "older (argument): \"x\" cannot be used: expected 1 to 9";
        assert_eq!(refused, expected);
    }
}
