//! Webhook URL parsing.

use hyper::{
    Uri,
    http::uri::{Authority, PathAndQuery, Scheme},
};

use super::invalid_setting;
use crate::error::Result;

/// A parsed URL. The path and query are never displayed, because they often contain a token.
pub(super) struct Endpoint {
    pub(super) is_secure: bool,
    pub(super) authority: Authority,
    path: PathAndQuery,
}

impl Endpoint {
    pub(super) fn parse(url: &str) -> Result<Self> {
        let expected = "expected a URL such as https://host[:port][/path][?query] (or http://)";
        // Omit the URL from errors, since any part of it may be secret.
        let invalid = |expected: &str| invalid_setting("url", "…", expected);
        let parts = url
            .parse::<Uri>()
            .map_err(|_| invalid(expected))?
            .into_parts();
        let (Some(scheme), Some(authority), Some(path)) =
            (parts.scheme, parts.authority, parts.path_and_query)
        else {
            return Err(invalid(expected));
        };
        if authority.as_str().contains('@') {
            return Err(invalid(
                "the URL must not contain credentials; requests are signed with the secret",
            ));
        }
        let is_secure = scheme == Scheme::HTTPS;
        let is_http = is_secure || scheme == Scheme::HTTP;
        if !is_http || authority.host().is_empty() || authority.port_u16() == Some(0) {
            return Err(invalid(expected));
        }
        Ok(Self {
            is_secure,
            authority,
            path,
        })
    }

    /// Returns the host, without brackets for an IPv6 address.
    pub(super) fn host(&self) -> &str {
        let host = self.authority.host();
        host.strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host)
    }

    pub(super) fn port(&self) -> u16 {
        let default = if self.is_secure { 443 } else { 80 };
        self.authority.port_u16().unwrap_or(default)
    }

    pub(super) fn target(&self) -> Uri {
        self.path.clone().into()
    }

    /// Returns the scheme, host and port, which are safe to log.
    pub(super) fn address(&self) -> String {
        let scheme = if self.is_secure { "https" } else { "http" };
        format!("{scheme}://{}", self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::Endpoint;

    #[test]
    fn url_is_parsed() {
        for (url, host, port, target, address) in [
            ("http://a", "a", 80, "/", "http://a"),
            ("https://a.b/in?t=x", "a.b", 443, "/in?t=x", "https://a.b"),
            (
                "https://[::1]:8443/",
                "::1",
                8443,
                "/",
                "https://[::1]:8443",
            ),
            ("HTTP://a:8080?x", "a", 8080, "/?x", "http://a:8080"),
        ] {
            let endpoint = Endpoint::parse(url).unwrap();
            assert_eq!((endpoint.host(), endpoint.port()), (host, port), "{url}");
            assert_eq!(endpoint.target().to_string(), target, "{url}");
            assert_eq!(endpoint.address(), address, "{url}");
        }
    }

    #[test]
    fn invalid_url_error_omits_the_url() {
        for url in [
            "",
            "hunter2",
            "/hunter2",
            "ftp://a/hunter2",
            "http://",
            "http://a:0/hunter2",
            "https://me:hunter2@a/",
            "https://a b/hunter2",
        ] {
            let text = Endpoint::parse(url).err().unwrap().to_string();
            assert!(
                text.starts_with("invalid `url` ") && !text.contains("hunter2"),
                "{text}"
            );
        }
    }
}
