//! Masks credentials in connection strings.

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

/// Masks the credentials of every URI in `text`, as in `mongodb://…@host/shop?replicaSet=rs0`.
pub(crate) fn mask_uris(text: &str) -> String {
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
    // Split at the last `@`, because a password can contain an unescaped one.
    let (credentials, rest) = match rest.rsplit_once('@') {
        Some((_, rest)) => ("…@", rest),
        None => ("", rest),
    };
    let (host, query) = match rest.split_once('?') {
        Some((host, query)) => (host, format!("?{}", mask_query(query))),
        None => (rest, String::new()),
    };
    format!("{scheme}://{credentials}{host}{query}")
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
            ("5000 ms", "5000 ms"),
        ] {
            assert_eq!(mask_uris(text), expected);
        }
    }
}
