//! One connection, and the socket under it.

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
use rustls::ClientConfig;
use tokio::net::{TcpSocket, lookup_host};
use tracing::Dispatch;

use super::tls::{self, Certificates};
use crate::{
    error::{Error, Result},
    model::{lock::lock, settings::Settings},
    sink::connect::connect_any,
};

/// How long name look-up, TCP, TLS and the AMQP handshake may take together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection that is being closed in good order may take to say so.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The heartbeat where the URI names none, in seconds: a half-open link is noticed within twice that.
const HEARTBEAT_SECS: u16 = 10;

/// The largest frame where the URI names none, in bytes: what RabbitMQ has by default. The client sets aside 64 times as much as is agreed on, and a
/// broker may have no limit.
const DEFAULT_FRAME_MAX: u32 = 131_072;

/// The least that a RabbitMQ asks for; before 4.1 it was half as much.
const MIN_FRAME_MAX: u32 = 8192;

/// A broker to connect to.
pub(crate) struct Node {
    uri: AMQPUri,
    /// The same for all nodes.
    certificates: Arc<Certificates>,
}

impl Node {
    /// Those of the settings. Refuses what cannot be used, before anything is connected.
    pub(crate) fn from_settings(settings: &Settings) -> Result<Vec<Self>> {
        let uris = &settings.amqp;
        let invalid = |origin: &'static str, value: &str, expected: &str| {
            Error::setting("TOA_OUTBOX_AMQP", origin, value, expected)
        };
        if uris.is_empty() {
            let expected =
                "set it to at least one URI such as amqp://user:password@host:port/vhost";
            return Err(invalid("not set", "", expected));
        }
        let parse_uri = |(index, uri): (usize, &String)| {
            parse(uri).map_err(|problem| {
                let number = index + 1;
                let expected = format!(
                    "expected amqp://user:password@host:port/vhost or amqps://…, URI {number} of {}: {problem}",
                    uris.len()
                );
                invalid("settings", "…", &expected)
            })
        };
        let uris: Vec<AMQPUri> = uris
            .iter()
            .enumerate()
            .map(parse_uri)
            .collect::<Result<_>>()?;
        let certificates = Certificates::new(settings, uris.iter().any(is_secure))?;
        let certificates = Arc::new(certificates);
        let node = |uri: AMQPUri| Self {
            uri,
            certificates: certificates.clone(),
        };
        Ok(uris.into_iter().map(node).collect())
    }

    /// The URI without credentials.
    pub(super) fn address(&self) -> String {
        address(&self.uri)
    }
}

fn parse(uri: &str) -> Result<AMQPUri, &'static str> {
    let plain = uri.strip_prefix("amqp://");
    let Some(address) = plain.or_else(|| uri.strip_prefix("amqps://")) else {
        return Err("its scheme is neither amqp nor amqps");
    };
    let end = address.find(['/', '?', '#']).unwrap_or(address.len());
    let (authority, rest) = address.split_at(end);
    // With a /, ? or # in the password, the parser takes the user for the host, and the beginning of the password for the port.
    if rest.contains('@') {
        return Err("special characters in user and password have to be percent-encoded");
    }
    let ipv6 = ipv6_host(authority);
    // What the parser says may repeat the URI, and with it the password.
    let mut uri: AMQPUri = uri.parse().map_err(
        |_| "it cannot be read; percent-encode what is special in user, password and vhost",
    )?;
    // The parser knows no IPv6 addresses, and puts localhost in their place.
    if let Some(address) = ipv6 {
        uri.authority.host = address.to_owned();
    }
    uri.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
    // Zero is no limit.
    let frame = uri.query.frame_max.filter(|&bytes| bytes > 0);
    uri.query.frame_max = frame.or(Some(DEFAULT_FRAME_MAX));
    Ok(uri)
}

/// The IPv6 address of the host, without its brackets; none if the host is given in another way.
fn ipv6_host(authority: &str) -> Option<&str> {
    let (_, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (address, _) = host.strip_prefix('[')?.split_once(']')?;
    Some(address)
}

fn is_secure(uri: &AMQPUri) -> bool {
    uri.scheme == AMQPScheme::AMQPS
}

/// A URI without credentials.
fn address(uri: &AMQPUri) -> String {
    let authority = &uri.authority;
    let host = if authority.host.contains(':') {
        format!("[{}]", authority.host)
    } else {
        authority.host.clone()
    };
    format!("{}://{host}:{}/{}", uri.scheme, authority.port, uri.vhost)
}

/// Why there is no connection, and what to do about it.
fn describe_error(error: &lapin::Error, node: &Node) -> String {
    let wrong_protocol = || {
        format!(
            "what answers speaks neither AMQP nor, if the scheme is amqps, TLS: {error}; check the port in TOA_OUTBOX_AMQP: \
             amqp has 5672 and amqps 5671 by default"
        )
    };
    let hint = match error.kind() {
        ErrorKind::ParsingError(_) => return wrong_protocol(),
        ErrorKind::IOError(cause) => match tls::describe_error(cause) {
            Some(reason) => return format!("TLS: {reason}"),
            None if cause.kind() == io::ErrorKind::InvalidData => return wrong_protocol(),
            // A broker ends the connection without a word where it cannot agree on the size of a frame.
            None if node.uri.query.frame_max < Some(MIN_FRAME_MAX)
                && is_disconnect(cause.kind()) =>
            {
                "a broker does so that refuses the frame_max in TOA_OUTBOX_AMQP: RabbitMQ takes no less than 8192, leave it out"
            }
            // In TLS 1.3 a client is refused after it has begun to write: what the broker says of it may be lost in a reset.
            None if is_secure(&node.uri) && is_disconnect(cause.kind()) => {
                "a broker does so too that does not accept what this client shows, see TOA_OUTBOX_AMQP_CERT and \
                 TOA_OUTBOX_AMQP_KEY"
            }
            None => "check host and port in TOA_OUTBOX_AMQP, and that the broker runs",
        },
        ErrorKind::ProtocolError(reply) => match reply.kind() {
            AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) => {
                "check user and password in TOA_OUTBOX_AMQP"
            }
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) => {
                "check the virtual host in TOA_OUTBOX_AMQP, and this user's permissions on it"
            }
            _ => return error.to_string(),
        },
        _ => return error.to_string(),
    };
    format!("{error}; {hint}")
}

/// Whether the other side ended the connection.
fn is_disconnect(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        kind,
        BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof
    )
}

/// A connection that can be cut.
///
/// Futures dropped in the client may still be written to the socket later, minutes later on a blocked
/// connection. So the link keeps a second handle of the socket: once that is shut down, nothing can
/// leave. Dropping the link cuts it.
pub(crate) struct BrokerConnection {
    connection: Connection,
    pub(super) socket: Arc<Socket>,
    /// The URI without credentials.
    pub(super) address: String,
}

/// The second handle. The socket is cut when this is dropped.
#[derive(Default)]
pub(super) struct Socket(Mutex<Option<TcpStream>>);

impl BrokerConnection {
    /// Connects to a node, or says why that fails and what to do about it.
    pub(super) async fn open(node: &Node) -> Result<Self, String> {
        // Dropped on the way, it cuts what is half open.
        let socket = Arc::<Socket>::default();
        let tls = is_secure(&node.uri).then(|| node.certificates.load());
        // They were in order at the start.
        let tls = tls.transpose().map_err(|error| error.to_string())?;
        let connecting = connect(node.uri.clone(), tls, Arc::downgrade(&socket));
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => Ok(Self {
                connection,
                socket,
                address: node.address(),
            }),
            Ok(Err(error)) => Err(describe_error(&error, node)),
            Err(_) => Err(format!(
                "no answer within {} s: check the port in TOA_OUTBOX_AMQP: it has to speak AMQP and, if the scheme is amqps, TLS",
                CONNECT_TIMEOUT.as_secs()
            )),
        }
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Ends the connection in good order.
    pub(crate) async fn close(&self) {
        let close = self.connection.close(200, "bye".into());
        // Past the time, or with an error, it is cut all the same.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.abort();
    }
}

impl Socket {
    /// The system lets go of what it still holds, whoever else has the socket: nothing of it is sent, only
    /// a reset.
    pub(super) fn abort(&self) {
        let socket = lock(&self.0).take();
        if let Some(socket) = socket {
            // Errors say that it is cut already. Where a connection cannot be dissolved, it is ended in good
            // order, and the reset comes once the client has let go of it.
            let _ = rustix::net::connect_unspec(&socket);
            let _ = socket.shutdown(Shutdown::Both);
            let _ = TcpSocket::from_std_stream(socket).set_zero_linger();
        }
    }
}

async fn connect(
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
            silence_lapin_logs();
            let host = uri.authority.host.clone();
            let addresses = lookup_host((&*host, uri.authority.port)).await?.collect();
            let connect = |address: SocketAddr| AsyncTcpStream::connect(&runtime, address);
            let plain = connect_any(addresses, CONNECT_TIMEOUT, connect).await?;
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

/// Keeps what the client's own thread tells out of every log: frame by frame, the password among them, and each message that is
/// returned with its body. What matters of it we say ourselves.
fn silence_lapin_logs() {
    // It connects in the thread in which it goes on to read and write. Any other is the application's.
    if std::thread::current().name() == Some("lapin-io-loop") {
        let guard = tracing::dispatcher::set_default(&Dispatch::none());
        // For as long as the thread lives.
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

    /// The client would ask the system for 137 GB, and the process would be aborted.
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
            let settings = Settings {
                amqp: uris.iter().map(|&uri| uri.into()).collect(),
                ..Settings::default()
            };
            let error = Node::from_settings(&settings).err().unwrap().to_string();
            assert!(
                error.contains("TOA_OUTBOX_AMQP") && !error.contains("secret"),
                "{error}"
            );
        };
        assert_invalid(&[]);
        assert_invalid(&["http://me:secret@host"]);
        assert_invalid(&["amqp://me:secret@host:port"]);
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
