//! Splits lists of connection strings, and masks their credentials.

/// What other clients put between the URIs of a cluster.
pub const URI_SEPARATORS: [char; 2] = [',', ';'];

/// Query parameters that are safe to show. All other values are masked.
const SAFE_PARAMS: [&str; 12] = [
    "appName",
    "authMechanism",
    "authSource",
    "directConnection",
    "loadBalanced",
    "readPreference",
    "replicaSet",
    "retryWrites",
    "ssl",
    "tls",
    "w",
    "heartbeat",
];

impl super::Settings {
    /// Returns the URIs in `amqp`, of which an element may have several.
    #[doc(hidden)]
    pub fn amqp_uris(&self) -> Vec<&str> {
        let uris = self.amqp.iter().flat_map(|list| split_uris(list));
        uris.filter(|uri| !uri.is_empty()).collect()
    }
}

/// Splits `list` only at the separators that precede a scheme, since a password may have one too.
fn split_uris(list: &str) -> Vec<&str> {
    let is_uri = |text: &str| text.starts_with("amqp://") || text.starts_with("amqps://");
    let ends = list
        .match_indices(URI_SEPARATORS)
        .map(|(index, _)| index + 1)
        .filter(|&next| is_uri(&list[next..]))
        .chain([list.len()]);

    let mut uris = Vec::new();
    let mut start = 0;
    for end in ends {
        uris.push(list[start..end].trim_end_matches(URI_SEPARATORS));
        start = end;
    }
    uris
}

/// Masks the credentials of every URI in `text`, as in `mongodb://…@host/shop?replicaSet=rs0`.
pub fn mask_uris(text: &str) -> String {
    let mut uris: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match uris.last_mut() {
            // A password can contain an unescaped space.
            Some(uri) if !word.contains("://") => *uri = format!("{uri} {word}"),
            _ => uris.push(word.to_owned()),
        }
    }

    let masked: Vec<String> = uris.iter().map(|uri| mask_uri(uri)).collect();
    masked.join(" ")
}

fn mask_uri(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.to_owned();
    };

    // Split at the last `@` before the query, because a password can contain an unescaped one.
    let query_start = rest.find('?').filter(|&at| is_query(rest.split_at(at)));
    let base = &rest[..query_start.unwrap_or(rest.len())];
    let (credentials, rest) = match base.rfind('@').filter(|_| !base.starts_with('/')) {
        Some(at) => ("…@", &rest[at + 1..]),
        None => ("", rest),
    };

    // If that `@` was in the query after all, the remaining parameters start with `&`.
    match rest.find(['?', '&']).map(|at| rest.split_at(at + 1)) {
        Some((host, query)) => format!("{scheme}://{credentials}{host}{}", mask_query(query)),
        None => format!("{scheme}://{credentials}{rest}"),
    }
}

/// Returns `true` if a `?` follows hosts and a path and starts a parameter, so that it is not part
/// of a password.
fn is_query((before, after): (&str, &str)) -> bool {
    let is_host = |host: &str| {
        let port = host.rsplit_once(':').filter(|_| !host.ends_with(']'));
        port.is_none_or(|(_, port)| port.parse::<u16>().is_ok())
    };
    let address = before.rsplit('@').next().unwrap_or_default();
    let hosts = address.split_once('/').map(|(hosts, _)| hosts);
    hosts.is_some_and(|hosts| hosts.split(',').all(is_host))
        && after
            .split('@')
            .next()
            .is_some_and(|text| text.contains('='))
}

fn mask_query(query: &str) -> String {
    let is_safe = |name: &str| {
        SAFE_PARAMS
            .iter()
            .any(|safe| safe.eq_ignore_ascii_case(name))
    };
    let mask_param = |text: &str| match text.split_once('=') {
        Some((name, _)) if !is_safe(name) => format!("{name}=…"),
        _ => text.to_owned(),
    };
    let parameters: Vec<String> = query.split('&').map(mask_param).collect();
    parameters.join("&")
}

#[cfg(test)]
mod tests {
    use super::mask_uris;

    #[test]
    fn masks_credentials_but_not_hosts() {
        for (text, expected) in [
            ("mongodb://db/tea", "mongodb://db/tea"),
            (
                "mongodb://me:hunter2@db,b:2/tea?replicaSet=rs0",
                "mongodb://…@db,b:2/tea?replicaSet=rs0",
            ),
            ("mongodb://me:hunter2@x@db", "mongodb://…@db"),
            ("mongodb://me:hun/ter2@db", "mongodb://…@db"),
            (
                "mongodb://db/?tlsCertificateKeyFilePassword=hunter2&tls=true",
                "mongodb://db/?tlsCertificateKeyFilePassword=…&tls=true",
            ),
            ("amqp://me:hunter2@a amqp://b/v", "amqp://…@a amqp://b/v"),
            ("mongodb://me:hun ter2@db", "mongodb://…@db"),
            ("mongodb://me:hun/t?e=r2@db", "mongodb://…@db"),
            (
                "postgres://db:5/tea?user=me@corp&password=hunter2",
                "postgres://db:5/tea?user=…&password=…",
            ),
            (
                "postgres://db?user=me@corp&password=hunter2",
                "postgres://…@corp&password=…",
            ),
            (
                "sqlite:///home/me@corp/tea.db",
                "sqlite:///home/me@corp/tea.db",
            ),
            ("5000 ms", "5000 ms"),
        ] {
            assert_eq!(mask_uris(text), expected);
        }
    }
}
