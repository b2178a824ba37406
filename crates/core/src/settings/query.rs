//! Selects the parameters of a connection URL that apply to the relay.
//!
//! An application's URL may have any of the hundreds of options that tune its own driver, so an
//! unknown parameter is dropped, unless it may affect security or looks like a typo.
//!
//! Errors never quote a value, or a name that may be part of a password.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use super::keys::BACKLOG_LIMIT_HINT;

/// An unknown parameter is refused if its name contains one of these.
const SECURITY_WORDS: &str = "ssl tls cert cafile capath cadata crl ocsp key pfx trust verif \
    identity crypt cipher secure security auth pass secret token role gss krb kerberos sasl \
    require proxy ssh factory";

/// The values of a boolean parameter.
pub const BOOLEAN: &[&str] = &["true 1 yes", "false 0 no"];

/// Maps space-separated parameter names to their rule. Names match regardless of case, `-` and `_`.
pub type Rules = [(&'static str, Rule)];

pub enum Rule {
    /// Kept under the first name. The value must be one of these, if any. Each lists its
    /// space-separated spellings, and is kept as the first.
    Apply(&'static [&'static str]),
    /// Like `Apply`, for an unsigned integer.
    Number,
    /// Dropped, although its name would get it refused.
    Ignore,
    /// Refused with a remedy, except for the listed values, which are safe to drop.
    Refuse(&'static [&'static str], &'static str),
}

/// A URL with only the parameters that apply.
pub struct Query<'a> {
    base: &'a str,
    /// Canonical names and percent-encoded values.
    params: Vec<(&'static str, String)>,
}

impl<'a> Query<'a> {
    /// Splits `url`, and keeps, drops or refuses each parameter according to `rules`.
    pub fn parse(url: &'a str, rules: &Rules) -> Result<Self, String> {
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
            // `add` handles a parameter that `rules` know, and returns `false` for any other.
            if query.add(name, value, rules)? {
                continue;
            }

            // The URL's only `@` comes after the `?`, so that `?` is probably part of a password.
            if pair.contains('@') && !base.contains('@') {
                return Err("special characters in a password have to be percent-encoded".into());
            }
            // An unknown parameter is dropped, unless it may affect security or looks like a typo.
            let Some(problem) = check_unknown(name, value, rules) else {
                continue;
            };

            let is_word = name
                .chars()
                .all(|c| c.is_alphanumeric() || "-_.".contains(c));
            // The rest of a password with an unescaped `&` looks like a parameter, so refer to it
            // by position if its name could be a secret.
            if is_word && query.get("password").is_none() {
                return Err(format!("parameter `{name}` {problem}"));
            }
            return Err(format!("parameter {number} {problem}"));
        }
        Ok(query)
    }

    /// Handles one parameter according to its rule. Returns `false` if it has none.
    pub fn add(&mut self, name: &str, value: &str, rules: &Rules) -> Result<bool, String> {
        let wanted = normalize(name);
        let Some(known) = known_names(rules).find(|known| normalize(known.name) == wanted) else {
            return Ok(false);
        };

        let invalid = |problem| format!("parameter `{}` {problem}", known.name);
        let Some(value) = known.check(value).map_err(invalid)? else {
            return Ok(true);
        };

        match self.get(known.canonical) {
            Some(earlier) if earlier == decode(value) => {}
            Some(_) => {
                return Err(invalid(
                    "is set twice, to different values; remove one".into(),
                ));
            }
            None => self.params.push((known.canonical, value.to_owned())),
        }
        Ok(true)
    }

    /// Returns the decoded value of the parameter with this canonical name.
    pub fn get(&self, name: &str) -> Option<Cow<'_, str>> {
        let (_, value) = self.params.iter().find(|(key, _)| *key == name)?;
        Some(decode(value))
    }

    pub fn is(&self, name: &str, value: &str) -> bool {
        self.get(name).is_some_and(|actual| actual == value)
    }

    pub fn remove(&mut self, name: &str) {
        self.params.retain(|(key, _)| *key != name);
    }

    /// Renames the parameter `from`, unless `to` is set.
    pub fn rename(&mut self, from: &str, to: &'static str) {
        if self.get(to).is_none()
            && let Some((name, _)) = self.params.iter_mut().find(|(key, _)| *key == from)
        {
            *name = to;
        }
    }

    pub fn to_url(&self) -> String {
        let pairs: Vec<_> = self
            .params
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        format!("{}?{}", self.base, pairs.join("&"))
    }
}

/// Fails if a parameter would be lost in a fragment, the path or the value of another parameter.
fn check_delimiters(url: &str) -> Result<(), &'static str> {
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

/// One of the names that a rule applies to.
struct KnownName<'a> {
    name: &'static str,
    /// The first name of the rule.
    canonical: &'static str,
    rule: &'a Rule,
}

impl KnownName<'_> {
    /// Returns the value to keep, `None` if the parameter is dropped, or why it is refused.
    fn check<'v>(&self, value: &'v str) -> Result<Option<&'v str>, String> {
        let choices = match *self.rule {
            Rule::Ignore => return Ok(None),
            Rule::Refuse(harmless, _) if find_choice(harmless, value).is_some() => return Ok(None),
            Rule::Refuse(_, remedy) => return Err(format!("is not supported; {remedy}")),
            Rule::Apply(choices) => choices,
            Rule::Number => &[],
        };

        if value.is_empty() {
            // An unset variable in a template must not turn TLS off.
            if mentions_tls(self.name) {
                return Err("is empty; give it a value or remove it".into());
            }
            return Ok(None);
        }

        if matches!(self.rule, Rule::Number) && decode(value).parse::<u32>().is_err() {
            return Err("must be a number".into());
        }
        if choices.is_empty() {
            return Ok(Some(value));
        }

        find_choice(choices, value).map(Some).ok_or_else(|| {
            let choices: Vec<_> = choices.iter().copied().map(first).collect();
            format!("must be one of {}", choices.join(", "))
        })
    }
}

fn known_names(rules: &Rules) -> impl Iterator<Item = KnownName<'_>> {
    rules.iter().flat_map(|(names, rule)| {
        let canonical = first(names);
        names.split(' ').map(move |name| KnownName {
            name,
            canonical,
            rule,
        })
    })
}

/// Returns the first spelling of the choice that `value` is a spelling of.
fn find_choice(choices: &[&'static str], value: &str) -> Option<&'static str> {
    let value = decode(value);
    let is_match = |spelling: &str| spelling.eq_ignore_ascii_case(&value);
    choices
        .iter()
        .copied()
        .find(|spellings| spellings.split(' ').any(is_match))
        .map(first)
}

/// Returns why a parameter without a rule cannot be dropped.
fn check_unknown(name: &str, value: &str, rules: &Rules) -> Option<String> {
    if decode(value).contains('=') && mentions_tls(value) {
        return Some("must be followed by `&`".into());
    }

    let name = normalize(name);
    if name == "backloglimit" {
        return Some(format!("has no effect in a URL; {BACKLOG_LIMIT_HINT}"));
    }

    let is_sensitive = name == "ca" || SECURITY_WORDS.split(' ').any(|word| name.contains(word));
    let is_typo_of = |known: &str| {
        let known = normalize(known);
        strsim::damerau_levenshtein(&known, &name) <= (known.len() / 3).min(2)
            || (is_sensitive && known.starts_with(&name))
    };
    let intended = known_names(rules)
        .filter(|known| matches!(known.rule, Rule::Apply(_) | Rule::Number))
        .find(|known| is_typo_of(known.name));
    if let Some(known) = intended {
        return Some(format!("is unknown; did you mean `{}`?", known.name));
    }

    let problem = "is unknown, and may affect security; remove it, or replace it as in \
                   docs/reference/configuration.md#url-parameters";
    is_sensitive.then(|| problem.into())
}

fn mentions_tls(text: &str) -> bool {
    let text = normalize(text);
    text.contains("ssl") || text.contains("tls")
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
