//! Turns URLs, credentials and certificates into the options for connecting to each server.

use async_nats::{ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use toa_outbox_core::error::Result;

use super::{ORIGIN, settings::NatsConfig};
use crate::common::secret::Secret;

const EXPECTED_URL: &str = "expected URLs such as nats://host[:port] or tls://host[:port], with \
                            any credentials percent-encoded";

pub(super) struct Server {
    /// The scheme, host and port, which are safe to log.
    pub(super) address: String,
    pub(super) options: ConnectOptions,
}

impl NatsConfig {
    /// Reads all files and returns at least one server. Blocks.
    pub(super) fn load(&self) -> Result<Vec<Server>> {
        let urls = self.parse_urls()?;
        let requires_tls = self.requires_tls(&urls);
        let tls = match self.tls.load(ORIGIN, "") {
            // Plain TCP must work on a system without root certificates.
            Err(_) if !requires_tls => None,
            result => Some(result?),
        };

        let inbox_prefix = self.inbox_prefix.as_deref().unwrap_or("_INBOX");
        let server = |url: &ServerAddr| {
            let mut options = self.log_in(url)?.custom_inbox_prefix(inbox_prefix);
            if let Some(tls) = &tls {
                options = options.tls_client_config(tls.clone());
            }
            if !requires_tls {
                options = options.tls_optional();
            }
            if self.handshake_first {
                options = options.tls_first();
            }
            let address = address(url, requires_tls);
            Ok(Server { address, options })
        };
        urls.iter().map(server).collect()
    }

    /// Returns the [addresses](Server::address), without reading credentials.
    pub(super) fn addresses(&self) -> Result<Vec<String>> {
        let urls = self.parse_urls()?;
        let requires_tls = self.requires_tls(&urls);
        Ok(urls.iter().map(|url| address(url, requires_tls)).collect())
    }

    /// A failover must not downgrade to plain TCP, so this applies to all servers.
    fn requires_tls(&self, urls: &[ServerAddr]) -> bool {
        self.handshake_first
            || self.tls.paths().next().is_some()
            || urls.iter().any(ServerAddr::tls_required)
    }

    fn urls(&self) -> Secret {
        let text = Some(self.url.join(" "));
        Secret::either(ORIGIN, "url", text, self.url_file.as_deref())
    }

    fn parse_urls(&self) -> Result<Vec<ServerAddr>> {
        let is_valid = |server: &ServerAddr| {
            let url = server.clone().into_inner();
            // Anything after the port may be the rest of a password with an unescaped character.
            let has_rest = url.path().len() > 1 || url.query().or(url.fragment()).is_some();
            !server.is_websocket() && !server.host().is_empty() && !has_rest
        };
        let parse = |url: &str| {
            // Without a scheme, anything but `host:port` may be a misplaced secret.
            let is_address = url.contains("://") || (url.contains(':') && !url.contains('@'));
            url.parse()
                .ok()
                .filter(|server| is_address && is_valid(server))
        };

        let text = self.urls().read()?;
        let urls: Option<Vec<_>> = text
            .split(|c: char| c == ',' || c == ';' || c.is_whitespace())
            .filter(|url| !url.is_empty())
            .map(parse)
            .collect();
        urls.filter(|urls| !urls.is_empty())
            .ok_or_else(|| self.urls().invalid(EXPECTED_URL))
    }

    /// Returns options with the credentials in `url`, or else with those of the settings.
    fn log_in(&self, url: &ServerAddr) -> Result<ConnectOptions> {
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let options = ConnectOptions::new();
        let has_token = self.token.is_some() || self.token_file.is_some();

        if let Some(user) = url.username() {
            if self.login.username.is_some() || has_token || self.credentials_file.is_some() {
                let problem = "credentials are set both in the URL and separately; remove one";
                return Err(self.urls().invalid(problem));
            }
            Ok(match url.password() {
                Some(password) => options.user_and_password(decode(user), decode(password)),
                // In a NATS URL, a user name without a password is a token.
                None => options.token(decode(user)),
            })
        } else if let Some(user) = &self.login.username {
            Ok(options.user_and_password(user.clone(), self.login.password(ORIGIN).read()?))
        } else if has_token {
            let text = self.token.clone();
            let path = self.token_file.as_deref();
            Ok(options.token(Secret::either(ORIGIN, "token", text, path).read()?))
        } else if let Some(path) = &self.credentials_file {
            let file = Secret::file(ORIGIN, "credentials_file", path.clone());
            // The parser requires the final newline.
            let options = options.credentials(&(file.read()? + "\n"));
            let expected = "expected a .creds file with a user JWT and an NKey seed";
            options.map_err(|_| file.invalid(expected))
        } else {
            Ok(options)
        }
    }
}

fn address(url: &ServerAddr, requires_tls: bool) -> String {
    let scheme = if requires_tls { "tls" } else { "nats" };
    match (url.host(), url.port()) {
        (host, port) if host.contains(':') => format!("{scheme}://[{host}]:{port}"),
        (host, port) => format!("{scheme}://{host}:{port}"),
    }
}
