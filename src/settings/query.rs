//! Checks the query parameters of connection URLs, because drivers skip those they do not know.
//!
//! Errors never quote a value, or a name that may be part of a password.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// The minimum Jaro-Winkler similarity of a suggested name.
const MIN_SIMILARITY: f64 = 0.85;

/// Maps space-separated parameter names to their rule. Names match regardless of case, `-` and `_`.
pub(crate) type Rules = [(&'static str, Rule)];

pub(crate) enum Rule {
    /// Passed to the driver under the first name. The value must be one of these, if any.
    Apply(&'static [&'static str]),
    /// Like `Apply`, for an unsigned integer.
    Number,
    /// Dropped, because it affects neither security nor data.
    Ignore,
    /// Refused with a remedy, except for the listed values, which describe what we do anyway.
    Refuse(&'static [&'static str], &'static str),
}

/// A URL with only the parameters that apply.
pub(crate) struct Query<'a> {
    base: &'a str,
    /// Canonical names and percent-encoded values.
    params: Vec<(&'static str, String)>,
}

impl<'a> Query<'a> {
    pub(crate) fn parse(url: &'a str, rules: &Rules) -> Result<Self, String> {
        check_delimiters(url)?;
        let (base, text) = url.split_once('?').unwrap_or((url, ""));
        let mut query = Self {
            base,
            params: Vec::new(),
        };
        for (number, pair) in (1..).zip(text.split('&').filter(|pair| !pair.is_empty())) {
            let Some((name, value)) = pair.split_once('=') else {
                return Err(format!("parameter {number} is not of the form name=value"));
            };
            if !query.add(name, value, rules)? {
                let is_word = name
                    .chars()
                    .all(|it| it.is_alphanumeric() || "-_.".contains(it));
                // The rest of a password with an unescaped `&` looks like a parameter.
                let subject = if is_word && query.get("password").is_none() {
                    format!("`{name}`")
                } else {
                    number.to_string()
                };
                let remedy = suggest(name, rules);
                return Err(format!("parameter {subject} is unknown; {remedy}"));
            }
        }
        Ok(query)
    }

    /// Handles one parameter according to its rule. Returns `false` if it has none.
    pub(crate) fn add(&mut self, name: &str, value: &str, rules: &Rules) -> Result<bool, String> {
        let wanted = normalize(name);
        let Some((name, names, rule)) = entries(rules).find(|it| normalize(it.0) == wanted) else {
            return Ok(false);
        };
        let decoded = decode(value);
        let is_match = |known: &&str| known.eq_ignore_ascii_case(&decoded);
        let is_among = |values: &[&str]| values.iter().any(is_match);
        // Some drivers accept only the listed spelling.
        let value = match rule {
            Rule::Apply(values) => values.iter().copied().find(is_match).unwrap_or(value),
            _ => value,
        };
        let problem = match rule {
            Rule::Ignore if decoded.contains('=') => "must be followed by `&`".into(),
            Rule::Ignore => return Ok(true),
            Rule::Refuse(harmless, _) if is_among(harmless) => return Ok(true),
            Rule::Refuse(_, remedy) => format!("is not supported; {remedy}"),
            Rule::Number if decoded.parse::<u32>().is_err() => "must be a number".into(),
            Rule::Apply(values) if !values.is_empty() && !is_among(values) => {
                format!("must be one of {}", values.join(", "))
            }
            _ if value.is_empty() => "is empty; give it a value or remove it".into(),
            _ => match self.get(first(names)) {
                Some(earlier) if earlier == decode(value) => return Ok(true),
                Some(_) => "is set twice, to different values; remove one".into(),
                None => {
                    self.params.push((first(names), value.to_owned()));
                    return Ok(true);
                }
            },
        };
        Err(format!("parameter `{name}` {problem}"))
    }

    /// Returns the decoded value of the parameter with this canonical name.
    pub(crate) fn get(&self, name: &str) -> Option<Cow<'_, str>> {
        let (_, value) = self.params.iter().find(|it| it.0 == name)?;
        Some(decode(value))
    }

    pub(crate) fn to_url(&self) -> String {
        let pairs = self
            .params
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        format!("{}?{}", self.base, Vec::from_iter(pairs).join("&"))
    }
}

/// Fails if a parameter would be lost in a fragment, the path or the value of another parameter.
pub(crate) fn check_delimiters(url: &str) -> Result<(), &'static str> {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let address = base.rsplit_once('@').map_or(base, |(_, address)| address);
    if address.contains('#') || query.contains('#') {
        return Err("a URL cannot have a fragment; remove it, or write `#` as %23");
    }
    let hides_parameter = |text: &str| {
        let rest = text.split_once(['?', '&', ';']);
        rest.is_some_and(|(_, rest)| rest.contains('='))
    };
    if hides_parameter(address) || query.split('&').any(hides_parameter) {
        return Err("write `?` before the first parameter and `&` before each further one");
    }
    Ok(())
}

/// Returns each name, with all the names of its rule and the rule.
fn entries(rules: &Rules) -> impl Iterator<Item = (&'static str, &'static str, &Rule)> {
    rules
        .iter()
        .flat_map(|(names, rule)| names.split(' ').map(move |name| (name, *names, rule)))
}

fn suggest(name: &str, rules: &Rules) -> String {
    let applied = rules
        .iter()
        .filter(|(_, rule)| matches!(rule, Rule::Apply(_) | Rule::Number));
    let names = Vec::from_iter(applied.map(|(names, _)| first(names)));
    let similarity = |known: &str| strsim::jaro_winkler(&normalize(known), &normalize(name));
    match names
        .iter()
        .max_by(|a, b| similarity(a).total_cmp(&similarity(b)))
    {
        Some(best) if similarity(best) >= MIN_SIMILARITY => format!("did you mean `{best}`?"),
        _ => format!("remove it, or use one of {}", names.join(", ")),
    }
}

fn first(names: &str) -> &str {
    names.split_once(' ').map_or(names, |(first, _)| first)
}

fn normalize(name: &str) -> String {
    decode(name).replace(['-', '_'], "").to_ascii_lowercase()
}

fn decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}
