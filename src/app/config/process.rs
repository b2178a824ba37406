//! Settings that only the binary uses.

use std::net::{Ipv4Addr, SocketAddr};

use secrecy::SecretString;
use serde::{Deserialize, Deserializer, de::Error as _};
use toa_outbox_core::{
    error::Result,
    model::entity_fields::EntityFields,
    routing::tenant::{Tenant, TenantPatterns},
    settings::{
        de::{parse, words},
        layer::Layer,
        quotes::require_unquoted,
    },
};

/// Minimum length of a console token, to resist guessing.
const MIN_TOKEN_LEN: usize = 20;

/// Connection, listener, console and logging settings, and the defaults of components.
#[derive(Deserialize)]
#[serde(default)]
pub(crate) struct ProcessConfig {
    /// The URL of the database, which may contain credentials.
    pub(crate) store: Option<String>,
    /// The name of the database, if the URL has none or another.
    pub(crate) database: Option<String>,
    /// The SQL schema of the outboxes.
    pub(crate) schema: Option<String>,
    /// The tenant that the database belongs to. With `tenants`, the one that a command applies to.
    #[serde(deserialize_with = "tenant")]
    pub(crate) tenant: Option<Tenant>,
    /// If set, the database is the home of those that match.
    #[serde(deserialize_with = "tenant_patterns")]
    pub(crate) tenants: Option<TenantPatterns>,
    /// Set by the commands that create a missing database file.
    #[serde(skip)]
    pub(crate) may_create: bool,
    /// Address of the health, metrics and console endpoints. `None` disables them.
    #[serde(deserialize_with = "listen_address")]
    pub(crate) listen: Option<SocketAddr>,
    /// Loaded from the file that the `console_tokens` setting names.
    #[serde(skip)]
    pub(crate) console_tokens: Vec<Token>,
    /// Whether `/login#token=TOKEN` signs in. Never with a token file: a link from another site
    /// could then replace a visitor's login or use up their attempts.
    #[serde(skip)]
    pub(crate) console_links: bool,
    /// Whether the console shows payloads, headers, keys and error texts.
    pub(crate) console_payloads: bool,
    #[serde(rename = "log_format", deserialize_with = "is_json")]
    pub(crate) json_logs: bool,
    /// A `tracing` filter, such as `warn,toa_outbox=debug`.
    #[serde(deserialize_with = "log_filter")]
    pub(crate) log_level: String,
    /// Applies to discovered outboxes, and to declared ones that set no names of their own.
    #[serde(deserialize_with = "entity_fields")]
    pub(crate) entity_fields: EntityFields,
}

impl Default for ProcessConfig {
    fn default() -> Self {
        Self {
            store: None,
            database: None,
            schema: None,
            tenant: None,
            tenants: None,
            may_create: false,
            listen: None,
            console_tokens: Vec::new(),
            console_links: false,
            console_payloads: true,
            json_logs: false,
            log_level: "info".into(),
            entity_fields: EntityFields::default(),
        }
    }
}

impl ProcessConfig {
    pub(super) fn load(layer: &Layer) -> Result<Self> {
        let mut config: Self = layer.deserialize()?;
        if layer.values.contains_key("console_tokens") {
            let (path, text) = layer.read_file("console_tokens")?;
            config.console_tokens = parse_tokens(&text)
                .map_err(|problem| layer.error("console_tokens", &path, problem))?;
        }
        Ok(config)
    }

    /// Makes a random write token for the user `name` the console's only one. Returns the link that
    /// signs in with it, relative to the console's URL.
    pub(crate) fn generate_console_link(&mut self, name: String) -> String {
        let secret = hex::encode(rand::random::<[u8; 16]>());
        let link = format!("login#token={secret}");

        self.console_links = true;
        self.console_tokens = vec![Token {
            name,
            can_write: true,
            secret: secret.into(),
        }];
        link
    }
}

/// A bare port binds to loopback, so that remote access is always explicit. As in Go programs,
/// `:port` means every interface.
fn listen_address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    let expected = "a port, or an address such as 127.0.0.1:9090 or [::]:9090";
    parse(input, expected, |text| {
        let (host, port) = text.rsplit_once(':').unwrap_or(("localhost", text));
        let host = match &*host.to_lowercase() {
            "localhost" => Ipv4Addr::LOCALHOST,
            "" => Ipv4Addr::UNSPECIFIED,
            _ => return text.parse().ok(),
        };
        Some(SocketAddr::from((host, port.parse().ok()?)))
    })
}

pub(super) fn entity_fields<'de, D: Deserializer<'de>, T: From<EntityFields>>(
    input: D,
) -> Result<T, D::Error> {
    parse(input, EntityFields::EXPECTED, EntityFields::parse)
}

fn tenant<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Tenant>, D::Error> {
    parse(input, Tenant::EXPECTED, |name| Tenant::parse(name.trim()))
}

fn tenant_patterns<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<TenantPatterns>, D::Error> {
    let patterns = TenantPatterns::parse(words(input)?);
    patterns.map(Some).map_err(D::Error::custom)
}

fn is_json<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
    parse(input, "text or json", |format| {
        match &*format.to_lowercase() {
            "text" => Some(false),
            "json" => Some(true),
            _ => None,
        }
    })
}

/// Requires a level in every directive, because `tracing` treats a misspelled level as a target.
fn log_filter<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let level = |text: &str| match &*text.trim().to_lowercase() {
        "warning" => Some("warn".to_owned()),
        level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => Some(level.to_owned()),
        _ => None,
    };
    let directive = |text: &str| match text.trim().rsplit_once('=') {
        Some(("", _)) => None,
        Some((target, name)) => Some(format!("{target}={}", level(name)?)),
        None => level(text),
    };

    let expected = "off, error, warn, info, debug or trace, or a filter like warn,toa_outbox=debug";
    parse(input, expected, |text| {
        let directives: Option<Vec<_>> = text.split(',').map(directive).collect();
        Some(directives?.join(","))
    })
}

#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) name: String,
    pub(crate) can_write: bool,
    pub(crate) secret: SecretString,
}

/// Parses lines of the form `NAME read|write TOKEN`, skipping blank lines and `#` comments.
fn parse_tokens(text: &str) -> Result<Vec<Token>, String> {
    let mut tokens: Vec<Token> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        // A token may itself start with `#`.
        let is_comment = |index, word: &str| word.starts_with('#') && index != 2;
        let words: Vec<_> = (line.split_whitespace().enumerate())
            .map_while(|(index, word)| (!is_comment(index, word)).then_some(word))
            .collect();
        if words.is_empty() {
            continue;
        }

        let token = parse_token(&words).map_err(|problem| format!("line {number}: {problem}"))?;
        if tokens.iter().any(|other| other.name == token.name) {
            return Err(format!("line {number}: duplicate token name"));
        }
        tokens.push(token);
    }
    Ok(tokens)
}

fn parse_token(words: &[&str]) -> Result<Token, String> {
    let &[name, access, secret] = words else {
        return Err("expected a name without spaces, `read` or `write`, and a token".into());
    };

    let is_name_char = |c: char| c.is_alphanumeric() || "_-@.+".contains(c);
    if !name.chars().all(is_name_char) {
        return Err("expected a name of letters, digits and `_-@.+`".into());
    }
    let can_write = match &*access.to_lowercase() {
        "read" => false,
        "write" => true,
        _ => return Err("expected `read` or `write` after the name".into()),
    };
    require_unquoted(secret).map_err(|_| "remove the quotes around the token")?;
    if secret.len() < MIN_TOKEN_LEN {
        return Err(format!(
            "expected a token of at least {MIN_TOKEN_LEN} characters"
        ));
    }

    Ok(Token {
        name: name.to_owned(),
        can_write,
        secret: secret.into(),
    })
}

#[cfg(test)]
mod tests {
    use secrecy::ExposeSecret;

    use super::*;

    #[test]
    fn token_lines_have_name_access_and_long_secret() {
        let secret = "0123456789abcdefghij";
        let text = format!("# comment\n\nscreen read {secret}\nanna  write\t{secret}");
        let parsed = parse_tokens(&text).unwrap();

        assert!(parsed[0].name == "screen" && !parsed[0].can_write && parsed[1].can_write);
        assert_eq!(parsed[0].secret.expose_secret(), secret);
        assert!(!format!("{parsed:?}").contains(secret));

        for (text, cause) in [
            (format!("anna {secret}"), "`read` or `write`, and a token"),
            (format!("anna lee read {secret}"), "without spaces"),
            (format!("anna admin {secret}"), "after the name"),
            (format!("an/na write {secret}"), "letters, digits"),
            (format!("anna write '{secret}'"), "remove the quotes"),
            (format!("a read {secret}\na write {secret}"), "duplicate"),
            ("anna write short".to_owned(), "at least 20"),
        ] {
            let error = parse_tokens(&text).unwrap_err();
            assert!(error.contains(cause) && !error.contains(secret), "{error}");
        }
    }

    #[test]
    fn token_lines_may_have_an_email_address_and_a_comment() {
        let secret = "#123456789abcdefghij";
        let text = format!("anna@example.com WRITE {secret} # on call\r\njürgen read {secret}\r\n");
        let parsed = parse_tokens(&text).unwrap();

        assert!(parsed[0].name == "anna@example.com" && parsed[0].can_write);
        assert_eq!(parsed[0].secret.expose_secret(), secret);
        assert_eq!(parsed[1].name, "jürgen");
    }
}
