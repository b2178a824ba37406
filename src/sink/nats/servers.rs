//! Turns URLs, credentials and certificates into the options for connecting to each server.

use std::path::{Path, PathBuf};

use async_nats::{ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;

use super::{ORIGIN, invalid_setting};
use crate::{
    error::{Error, Result},
    settings::layer::{mask_path, read_secret},
    sink::common::tls::{PemFile, config_builder},
};

const EXPECTED_URL: &str = "expected URLs such as nats://host[:port] or tls://host[:port], with \
                            any credentials percent-encoded";

/// A confidential setting. Does not implement `Debug`, to keep it out of logs.
#[derive(Clone)]
pub(super) enum Secret {
    Text(String),
    File(PathBuf),
}

#[derive(Clone)]
pub(super) enum Login {
    Password(String, Secret),
    Token(Secret),
    /// A `.creds` file with a user JWT and an NKey seed.
    Credentials(PathBuf),
}

/// Where the servers and the means to connect to them come from.
#[derive(Clone)]
pub(super) struct Servers {
    pub(super) urls: Secret,
    pub(super) login: Option<Login>,
    pub(super) ca: Option<PathBuf>,
    /// The client certificate and its private key.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
    pub(super) inbox_prefix: String,
}

pub(super) struct Server {
    /// The scheme, host and port, which are safe to log.
    pub(super) address: String,
    pub(super) options: ConnectOptions,
}

impl Servers {
    /// Reads all files and returns at least one server. Blocks.
    pub(super) fn load(&self) -> Result<Vec<Server>> {
        let urls = self.parse_urls()?;
        let requires_tls = self.requires_tls(&urls);
        let tls = match self.load_tls() {
            // Plain TCP must work on a system without root certificates.
            Err(_) if !requires_tls => None,
            result => Some(result?),
        };
        let server = |url: &ServerAddr| {
            let mut options = self.log_in(url)?.custom_inbox_prefix(&self.inbox_prefix);
            if let Some(tls) = &tls {
                options = options.tls_client_config(tls.clone());
            }
            if !requires_tls {
                options = options.tls_optional();
            }
            let address = address(url, requires_tls);
            Ok(Server { address, options })
        };
        urls.iter().map(server).collect()
    }

    /// Returns the [addresses](Server::address), without reading credentials.
    #[cfg(feature = "sidecar")]
    pub(super) fn addresses(&self) -> Result<Vec<String>> {
        let urls = self.parse_urls()?;
        let requires_tls = self.requires_tls(&urls);
        Ok(urls.iter().map(|url| address(url, requires_tls)).collect())
    }

    /// A failover must not downgrade to plain TCP, so this applies to all servers.
    fn requires_tls(&self, urls: &[ServerAddr]) -> bool {
        self.ca.is_some() || self.identity.is_some() || urls.iter().any(ServerAddr::tls_required)
    }

    fn parse_urls(&self) -> Result<Vec<ServerAddr>> {
        let is_valid = |server: &ServerAddr| {
            let url = server.clone().into_inner();
            // Anything after the port may be the rest of a password with an unescaped character.
            let has_rest = url.path().len() > 1 || url.query().or(url.fragment()).is_some();
            !server.is_websocket() && !server.host().is_empty() && !has_rest
        };
        let parse = |url: &str| {
            url.parse()
                .ok()
                .filter(|it| url.contains("://") && is_valid(it))
        };
        let text = self.urls.read("url")?;
        let urls = text.split(|c: char| c == ',' || c.is_whitespace());
        let urls: Option<Vec<_>> = urls.filter(|url| !url.is_empty()).map(parse).collect();
        let urls = urls.filter(|urls| !urls.is_empty());
        urls.ok_or_else(|| self.urls.invalid("url", EXPECTED_URL))
    }

    fn log_in(&self, url: &ServerAddr) -> Result<ConnectOptions> {
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let options = ConnectOptions::new();
        Ok(match (&self.login, url.username(), url.password()) {
            (None, None, _) => options,
            (None, Some(token), None) => options.token(decode(token)),
            (None, Some(user), Some(password)) => {
                options.user_and_password(decode(user), decode(password))
            }
            (Some(_), Some(_), _) => {
                let problem = "credentials are set both in the URL and separately; remove one";
                return Err(self.urls.invalid("url", problem));
            }
            (Some(Login::Password(user, password)), ..) => {
                options.user_and_password(user.clone(), password.read("password")?)
            }
            (Some(Login::Token(token)), ..) => options.token(token.read("token")?),
            (Some(Login::Credentials(path)), ..) => {
                let file = Secret::File(path.clone());
                // The parser requires the final newline.
                let options = options.credentials(&(file.read("credentials")? + "\n"));
                let expected = "expected a .creds file with a user JWT and an NKey seed";
                options.map_err(|_| file.invalid("credentials", expected))?
            }
        })
    }

    fn load_tls(&self) -> Result<ClientConfig> {
        let pem = |name, path: &Path| PemFile::new(name, ORIGIN, path.to_owned());
        let ca = self.ca.as_ref().map(|path| pem("ca", path));
        let builder = config_builder("ca", ca.as_ref())?;
        let Some((cert, key)) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let (cert, key) = (pem("cert", cert), pem("key", key));
        builder
            .with_client_auth_cert(cert.certificates()?, key.key()?)
            .map_err(|error| key.invalid(format!("expected the private key of `cert`: {error}")))
    }
}

fn address(url: &ServerAddr, requires_tls: bool) -> String {
    let scheme = if requires_tls { "tls" } else { "nats" };
    match (url.host(), url.port()) {
        (host, port) if host.contains(':') => format!("{scheme}://[{host}]:{port}"),
        (host, port) => format!("{scheme}://{host}:{port}"),
    }
}

impl Secret {
    /// Returns the value of `setting`, without the trailing newline of a file.
    fn read(&self, setting: &str) -> Result<String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => {
                let text = read_secret(path).map_err(|problem| self.invalid(setting, problem))?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
        }
    }

    fn invalid(&self, setting: &str, expected: impl Into<String>) -> Error {
        match self {
            Self::Text(_) => invalid_setting(setting, expected),
            Self::File(path) => {
                Error::setting(format!("{setting}_file"), ORIGIN, mask_path(path), expected)
            }
        }
    }
}
