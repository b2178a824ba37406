//! Broker URIs, connection setup and socket teardown.

use std::{
    io,
    net::{Shutdown, SocketAddr, TcpStream},
    os::fd::AsFd,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use lapin::{
    AsyncTcpStream, Connection, ConnectionProperties, ErrorKind,
    protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError},
    uri::{AMQPScheme, AMQPUri},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::ClientConfig;
use toa_outbox_core::{
    error::{Error, Result},
    settings::{
        Settings, URI_SEPARATORS,
        query::{
            BOOLEAN, Query,
            Rule::{Apply, Ignore, Number, Refuse},
            Rules,
        },
        quotes::require_unquoted,
    },
    util::{clock::format_duration, lock::lock},
};
use tokio::net::{TcpSocket, lookup_host};
use tracing::Dispatch;

use super::tls::{self, AmqpTls};
use crate::common::connect::{ConnectFailure, connect_any};

/// Covers DNS, TCP, TLS and the AMQP handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Default heartbeat. A half-open connection is detected within two heartbeats.
const HEARTBEAT_SECS: u16 = 10;

/// RabbitMQ's default frame size in bytes. It bounds lapin's buffers, because a broker may
/// advertise no limit.
const DEFAULT_FRAME_MAX: u32 = 131_072;

const USE_AMQPS: &str = "use amqps://, which always verifies the certificate and the host name";

/// See <https://www.rabbitmq.com/docs/uri-query-parameters>.
const RULES: &Rules = &[
    ("heartbeat", Number),
    ("frame_max", Number),
    ("channel_max", Number),
    (
        "auth_mechanism auth",
        Apply(&[
            "plain",
            "amqplain",
            "external",
            "anonymous",
            "rabbit-cr-demo",
        ]),
    ),
    ("ssl tls", Apply(BOOLEAN)),
    ("verify", Apply(&["verify_peer", "verify_none"])),
    ("fail_if_no_peer_cert no_verify_ssl", Ignore),
    ("sslmode server_name_indication", Refuse(&[], USE_AMQPS)),
    (
        "cacertfile cafile certfile keyfile ssl_options",
        Refuse(
            &[],
            "use amqps:// with amqp_ca, amqp_cert and amqp_key, or a sink's ca, cert and key",
        ),
    ),
];

#[derive(Clone)]
pub(super) struct Node {
    uri: AMQPUri,
    tls: Arc<AmqpTls>,
}

impl Node {
    /// Returns one broker node for each configured URI. Validates the URIs and certificates without
    /// connecting.
    pub(super) fn from_settings(settings: &Settings) -> Result<Vec<Self>> {
        let uris = settings.amqp_uris();
        if uris.is_empty() {
            let expected =
                "set it to at least one URI such as amqp://user:password@host:port/vhost";
            return Err(Error::setting("TOA_OUTBOX_AMQP", "not set", "", expected));
        }

        let parse_uri = |(index, uri): (usize, &&str)| {
            parse(uri).map_err(|problem| {
                let number = index + 1;
                let expected = format!(
                    "expected amqp://user:password@host:port/vhost or amqps://…, URI {number} of {}: {problem}",
                    uris.len()
                );
                // The URI contains a password, so the error gives only its position.
                Error::setting("amqp", "settings", "…", expected)
            })
        };
        let uris: Vec<AMQPUri> = uris
            .iter()
            .enumerate()
            .map(parse_uri)
            .collect::<Result<_>>()?;

        let tls = Arc::new(AmqpTls::new(settings, uris.iter().any(is_secure))?);
        Ok(uris
            .into_iter()
            .map(|uri| Self {
                uri,
                tls: tls.clone(),
            })
            .collect())
    }

    /// The URI without credentials.
    pub(super) fn address(&self) -> String {
        address(&self.uri)
    }

    pub(super) async fn connect(&self) -> Result<(Connection, Arc<Socket>), ConnectFailure> {
        // If this future is cancelled, dropping the socket aborts the half-open connection.
        let socket = Arc::<Socket>::default();
        // The files were valid at startup but may have changed since.
        let tls = is_secure(&self.uri)
            .then(|| self.tls.load())
            .transpose()
            .map_err(|error| ConnectFailure::new(error, "restore the file"))?;

        let connecting = handshake(self.uri.clone(), tls, Arc::downgrade(&socket));
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => Ok((connection, socket)),
            Ok(Err(error)) => Err(describe_error(&error, self)),
            Err(_) => Err(ConnectFailure::new(
                format!("timed out after {}", format_duration(CONNECT_TIMEOUT)),
                "check that the port in the broker URI serves AMQP (over TLS, for amqps)",
            )),
        }
    }
}

/// Parses a broker URI, and fills in the sink's defaults. The error never quotes the URI.
fn parse(uri: &str) -> Result<AMQPUri, String> {
    require_unquoted(uri)?;
    let plain = uri.strip_prefix("amqp://");
    let Some(address) = plain.or_else(|| uri.strip_prefix("amqps://")) else {
        return Err("the scheme must be amqp or amqps".into());
    };

    let end = address.find(['/', '?', '#']).unwrap_or(address.len());
    let (authority, rest) = address.split_at(end);
    // An unescaped `/`, `?` or `#` in the password would be parsed as part of `host:port`.
    if rest.contains('@') {
        return Err("special characters in user and password have to be percent-encoded".into());
    }

    let (_, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.contains(URI_SEPARATORS) {
        return Err("it lists several hosts; give each a URI of its own".into());
    }

    // The parser would send the credentials to localhost.
    if !authority.is_empty() && (host.is_empty() || host.starts_with(':')) {
        return Err("it has no host".into());
    }

    let ipv6 = ipv6_host(host);
    // Drops the parameters that only tune an application's own client.
    let query = Query::parse(uri, RULES)?;
    // Refuse to connect in plain text if the user evidently expects TLS.
    if plain.is_some() && (query.is("ssl", "true") || query.is("verify", "verify_peer")) {
        return Err(format!("a parameter asks for TLS; {USE_AMQPS}"));
    }

    // Discard the parser's error, which may contain the password.
    let mut uri: AMQPUri = query.to_url().parse().map_err(
        |_| "malformed URI; percent-encode special characters in the user, password and vhost",
    )?;
    // Some versions of the parser replace IPv6 addresses with localhost.
    if let Some(address) = ipv6 {
        uri.authority.host = address.to_owned();
    }
    // The specification reads a lone `/` as the vhost named "", but the common clients do not.
    if uri.vhost.is_empty() {
        uri.vhost = "/".into();
    }

    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
    // Zero means unlimited, and is replaced by the default like a missing value.
    let frame_max = uri.query.frame_max.filter(|&bytes| bytes > 0);
    uri.query.frame_max = Some(frame_max.unwrap_or(DEFAULT_FRAME_MAX));
    Ok(uri)
}

/// Returns the host without brackets if it is an IPv6 address.
fn ipv6_host(host: &str) -> Option<&str> {
    let (address, _) = host.strip_prefix('[')?.split_once(']')?;
    Some(address)
}

fn is_secure(uri: &AMQPUri) -> bool {
    uri.scheme == AMQPScheme::AMQPS
}

/// Formats a URI without credentials.
fn address(uri: &AMQPUri) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

    let authority = &uri.authority;
    let host = if authority.host.contains(':') {
        format!("[{}]", authority.host)
    } else {
        authority.host.clone()
    };
    let path = match &*uri.vhost {
        "/" => String::new(),
        vhost => format!("/{}", utf8_percent_encode(vhost, RESERVED)),
    };
    format!("{}://{host}:{}{path}", uri.scheme, authority.port)
}

/// Explains why the handshake with `node` failed.
fn describe_error(error: &lapin::Error, node: &Node) -> ConnectFailure {
    const UNKNOWN: &str = "check the broker URI and the broker's log";
    let wrong_protocol = || {
        ConnectFailure::new(
            format!("the server does not speak AMQP (or TLS, for amqps): {error}"),
            "check the port in the broker URI: the default is 5672 for amqp and 5671 for amqps",
        )
    };

    let hint = match error.kind() {
        ErrorKind::ParsingError(_) => return wrong_protocol(),
        ErrorKind::IOError(cause) => match tls::describe_error(cause) {
            Some(failure) => return failure,
            None if cause.kind() == io::ErrorKind::InvalidData => return wrong_protocol(),
            None => io_error_hint(cause.kind(), &node.uri),
        },
        ErrorKind::ProtocolError(reply) => match reply.kind() {
            AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) => {
                "check user and password in the broker URI"
            }
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) => {
                "check the virtual host in the broker URI, and this user's permissions on it"
            }
            _ => UNKNOWN,
        },
        _ => UNKNOWN,
    };
    ConnectFailure::new(error, hint)
}

fn io_error_hint(kind: io::ErrorKind, uri: &AMQPUri) -> &'static str {
    if is_disconnect(kind) && is_secure(uri) {
        // TLS 1.3 rejects a client certificate after the client starts writing, so a reset can hide
        // the alert.
        "the broker may have rejected the client certificate; check the certificate and key \
         settings"
    } else {
        "check host and port in the broker URI, and that the broker is running"
    }
}

fn is_disconnect(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        kind,
        BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof
    )
}

/// A duplicate of a connection's socket handle. Dropping it aborts the connection.
///
/// lapin can still write a cancelled publish, minutes later on a blocked connection. Shutting down
/// the duplicate guarantees that nothing more is sent.
#[derive(Default)]
pub(super) struct Socket(Mutex<Option<TcpStream>>);

impl Drop for Socket {
    fn drop(&mut self) {
        self.abort();
    }
}

impl Socket {
    /// Resets the connection and discards unsent data, even while lapin holds the socket.
    pub(super) fn abort(&self) {
        let socket = lock(&self.0).take();
        if let Some(socket) = socket {
            // Errors mean that the socket is already closed. Without `AF_UNSPEC` support, fall back
            // to a shutdown, followed by a reset when lapin drops its handle.
            let _ = rustix::net::connect_unspec(&socket);
            let _ = socket.shutdown(Shutdown::Both);
            let _ = TcpSocket::from_std_stream(socket).set_zero_linger();
        }
    }
}

/// Connects and logs in. Stores a duplicate of the TCP handle in `socket` as soon as there is one,
/// so that the caller can abort the connection even while lapin, the AMQP client, has data queued.
async fn handshake(
    uri: AMQPUri,
    tls: Option<Arc<ClientConfig>>,
    socket: Weak<Socket>,
) -> Result<Connection, lapin::Error> {
    let properties = ConnectionProperties::default()
        .with_connection_name(concat!("toa-outbox ", env!("CARGO_PKG_VERSION")).into());
    let runtime = lapin::runtime::default_runtime()?;

    Connection::connector(
        uri,
        runtime,
        async move |uri: AMQPUri, runtime| {
            // This closure runs on lapin's I/O thread.
            silence_lapin_logs();
            let host = uri.authority.host.clone();
            let addresses = lookup_host((&*host, uri.authority.port)).await?.collect();
            let connect = |address: SocketAddr| AsyncTcpStream::connect(&runtime, address);
            let plain = connect_any(addresses, CONNECT_TIMEOUT, connect).await?;

            // `socket` is gone if the caller has given up, as on a timeout.
            if let (AsyncTcpStream::Plain(stream), Some(socket)) = (&plain, socket.upgrade()) {
                let duplicate = stream.get_ref().as_fd().try_clone_to_owned()?;
                *lock(&socket.0) = Some(TcpStream::from(duplicate));
            }

            match &tls {
                None => Ok(plain),
                Some(tls) => Ok(plain.into_rustls(&tls.clone().into(), &host).await?),
            }
        },
        properties,
    )
    .await
}

/// Disables tracing on lapin's I/O thread, which would repeat each error that the sink reports.
fn silence_lapin_logs() {
    // lapin connects on its I/O thread. Any other thread belongs to the application.
    if std::thread::current().name() == Some("lapin-io-loop") {
        let guard = tracing::dispatcher::set_default(&Dispatch::none());
        // Keep tracing disabled for the lifetime of the thread.
        std::mem::forget(guard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_omits_credentials() {
        let uri = parse("amqps://me:secret@host:5671/v").unwrap();
        assert_eq!(address(&uri), "amqps://host:5671/v");
        assert_eq!(uri.query.heartbeat, Some(HEARTBEAT_SECS));
    }

    #[test]
    fn address_selects_the_same_vhost() {
        for (path, expected) in [
            ("", ""),
            ("/%2f", ""),
            ("/", ""),
            ("/my-shop", "/my-shop"),
            ("/%2fa%20b%40", "/%2Fa%20b%40"),
        ] {
            let uri = parse(&format!("amqp://me:secret@host{path}")).unwrap();
            assert_eq!(address(&uri), format!("amqp://host:5672{expected}"));
            assert_eq!(parse(&address(&uri)).unwrap().vhost, uri.vhost);
        }
    }

    #[test]
    fn frame_max_is_always_bounded() {
        let frame = |uri: &str| parse(uri).unwrap().query.frame_max;
        assert_eq!(frame("amqp://host"), Some(131_072));
        assert_eq!(frame("amqp://host/v?frame_max=0"), Some(131_072));
        assert_eq!(frame("amqp://host/v?frame_max=262144"), Some(262_144));
    }

    #[test]
    fn ipv6_host_is_preserved() {
        for text in [
            "amqp://me:secret@[fd00::5]:5673/v",
            "amqp://[fd00::5]:5673/v",
        ] {
            let uri = parse(text).unwrap();
            assert_eq!(uri.authority.host, "fd00::5", "{text}");
            assert_eq!(address(&uri), "amqp://[fd00::5]:5673/v", "{text}");
        }
        assert!(parse("amqp://[fd00::5").is_err());
    }

    #[test]
    fn invalid_uri_error_omits_credentials() {
        let assert_invalid = |uris: &[&str]| {
            let mut settings = Settings::default();
            settings.amqp = uris.iter().map(|&uri| uri.into()).collect();
            let error = Node::from_settings(&settings).err().unwrap().to_string();
            assert!(
                error.to_lowercase().contains("amqp` (") && !error.contains("secret"),
                "{error}"
            );
        };

        assert_invalid(&[]);
        assert_invalid(&["http://me:secret@host"]);
        assert_invalid(&["amqp://me:secret@host:port"]);
        assert_invalid(&["amqp://me:secret@"]);
        assert_invalid(&["amqp://me:secret@:5672/v"]);
        assert_invalid(&["amqp://host", "me:secret@host"]);
        assert_invalid(&["amqp://me:123/secret@host"]);
        assert_invalid(&["amqp://me:#secret@host"]);
        assert_invalid(&["amqp://me:12?secret@host/v"]);
    }

    #[test]
    fn percent_encoded_parts_are_decoded() {
        let uri = parse("amqp://m%40e:%23se%2Fcret@host/a%40b").unwrap();
        let user = &uri.authority.userinfo;
        assert_eq!((&*user.username, &*user.password), ("m@e", "#se/cret"));
        assert_eq!((&*uri.authority.host, &*uri.vhost), ("host", "a@b"));
    }
}
