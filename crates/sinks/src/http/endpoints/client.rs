//! The HTTP clients for untrusted URLs.
//!
//! A client connects only to the addresses that its resolver has checked, so a host cannot change
//! its answer between the check and the connection.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use ipnet::IpNet;
use reqwest::{
    Client, Proxy, Url,
    dns::{Addrs, Name, Resolve, Resolving},
};
use rustls::ClientConfig;
use toa_outbox_core::util::{hash::hash_of, lock::lock};
use tokio::{net::lookup_host, time::Instant};

use super::address::{Scheme, is_permitted};
use crate::http::credentials::client_builder;

/// With [`MAX_IDLE_PER_HOST`], bounds the sockets that stay open between requests.
const MAX_POOLED_HOSTS: usize = 128;
const MAX_IDLE_PER_HOST: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// How requests reach the endpoints.
#[derive(Clone)]
pub(super) enum Egress {
    /// To public addresses, and to these networks.
    Direct(Arc<[IpNet]>),
    /// Through a proxy, which has to check the addresses.
    Proxy(Box<Proxy>),
}

pub(super) struct Clients {
    egress: Egress,
    http: Pair,
    https: Pair,
    /// When each host that may have idle connections was last used, by the hash of its origin.
    pooled_hosts: Mutex<HashMap<u64, Instant>>,
}

struct Pair {
    pooled: Client,
    unpooled: Client,
}

impl Clients {
    pub(super) fn new(
        egress: &Egress,
        tls: &ClientConfig,
        timeout: Duration,
    ) -> reqwest::Result<Self> {
        let client = |scheme, max_idle| {
            let builder = client_builder(tls, timeout)
                .no_proxy()
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(max_idle);
            match egress.clone() {
                Egress::Direct(allowed) => builder.dns_resolver(Resolver { scheme, allowed }),
                Egress::Proxy(proxy) => builder.proxy(*proxy),
            }
            .build()
        };
        let pair = |scheme| -> reqwest::Result<_> {
            Ok(Pair {
                pooled: client(scheme, MAX_IDLE_PER_HOST)?,
                unpooled: client(scheme, 0)?,
            })
        };

        Ok(Self {
            egress: egress.clone(),
            http: pair(Scheme::Http)?,
            https: pair(Scheme::Https)?,
            pooled_hosts: Mutex::default(),
        })
    }

    /// Returns the client for `url`, or why it is refused. With `needs_new_connection`, the client
    /// reuses none.
    pub(super) fn select(
        &self,
        url: &Url,
        needs_new_connection: bool,
    ) -> Result<&Client, &'static str> {
        let (scheme, pair) = if url.scheme() == "https" {
            (Scheme::Https, &self.https)
        } else {
            (Scheme::Http, &self.http)
        };

        // No resolver sees a literal address. The URL's parser has normalized its notation.
        let host = url.host_str().unwrap_or_default();
        let literal = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_refused = match (&self.egress, literal) {
            (Egress::Proxy(_), _) => scheme == Scheme::Http,
            (Egress::Direct(allowed), Ok(address)) => !is_permitted(address, scheme, allowed),
            (Egress::Direct(allowed), Err(_)) => scheme == Scheme::Http && allowed.is_empty(),
        };

        if is_refused {
            Err(scheme.refusal())
        } else if !needs_new_connection && self.may_pool(url) {
            Ok(&pair.pooled)
        } else {
            Ok(&pair.unpooled)
        }
    }

    fn may_pool(&self, url: &Url) -> bool {
        let origin = hash_of((url.scheme(), url.host_str(), url.port()));
        let now = Instant::now();
        let mut hosts = lock(&self.pooled_hosts);
        if !hosts.contains_key(&origin) {
            hosts.retain(|_, used_at| now - *used_at < IDLE_TIMEOUT);
            if hosts.len() >= MAX_POOLED_HOSTS {
                return false;
            }
        }
        hosts.insert(origin, now);
        true
    }
}

struct Resolver {
    scheme: Scheme,
    allowed: Arc<[IpNet]>,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let (scheme, allowed) = (self.scheme, self.allowed.clone());
        Box::pin(async move {
            let addresses: Vec<_> = lookup_host((name.as_str(), 0))
                .await?
                .filter(|address| is_permitted(address.ip(), scheme, &allowed))
                .collect();
            if addresses.is_empty() {
                return Err(scheme.refusal().into());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use rustls::RootCertStore;

    use super::*;
    use crate::common::tls::provider_builder;

    fn clients() -> Clients {
        let tls = provider_builder().unwrap();
        let tls = tls.with_root_certificates(RootCertStore::empty());
        let egress = Egress::Direct([].into());
        Clients::new(&egress, &tls.with_no_client_auth(), IDLE_TIMEOUT).unwrap()
    }

    #[test]
    fn literal_address_is_checked_in_every_notation() {
        let clients = clients();
        for host in "127.0.0.1 127.1 2130706433 0x7f.1 0177.0.0.1 127.0.0.1. [::1] [::ffff:7f00:1]"
            .split(' ')
        {
            let url = format!("https://{host}/").parse().unwrap();
            let refusal = clients.select(&url, false).err();
            assert_eq!(refusal, Some(Scheme::Https.refusal()), "{host}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_some_hosts_keep_their_connections() {
        let clients = clients();
        let may_pool = |port| clients.may_pool(&format!("https://a:{port}").parse().unwrap());
        assert!((1..=MAX_POOLED_HOSTS).all(may_pool));
        assert!(may_pool(1) && !may_pool(9999));

        tokio::time::sleep(IDLE_TIMEOUT).await;
        assert!(may_pool(9999));
    }
}
