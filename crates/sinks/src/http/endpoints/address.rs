//! Decides which addresses an untrusted URL may lead to. Performs no I/O.
//!
//! The ranges are those of IANA's registries of special-purpose addresses:
//! <https://www.iana.org/assignments/iana-ipv4-special-registry> and
//! <https://www.iana.org/assignments/iana-ipv6-special-registry>.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

const fn v4(address: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::from_bits(u32::from_be_bytes(address)), prefix)
}

const fn v6(first: u16, second: u16, prefix: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), prefix)
}

const SPECIAL_V4: [Ipv4Net; 15] = [
    v4([0, 0, 0, 0], 8),
    v4([10, 0, 0, 0], 8),
    v4([100, 64, 0, 0], 10),
    v4([127, 0, 0, 0], 8),
    // Azure's host agent has this public address in every virtual network.
    v4([168, 63, 129, 16], 32),
    v4([169, 254, 0, 0], 16),
    v4([172, 16, 0, 0], 12),
    v4([192, 0, 0, 0], 24),
    v4([192, 0, 2, 0], 24),
    v4([192, 88, 99, 0], 24),
    v4([192, 168, 0, 0], 16),
    v4([198, 18, 0, 0], 15),
    v4([198, 51, 100, 0], 24),
    v4([203, 0, 113, 0], 24),
    // Multicast, reserved and broadcast.
    v4([224, 0, 0, 0], 3),
];

const GLOBAL_UNICAST: Ipv6Net = v6(0x2000, 0, 3);

/// Within [`GLOBAL_UNICAST`]: protocol assignments such as Teredo, documentation, and 6to4.
const SPECIAL_V6: [Ipv6Net; 4] = [
    v6(0x2001, 0, 23),
    v6(0x2001, 0xdb8, 32),
    v6(0x2002, 0, 16),
    v6(0x3fff, 0, 20),
];

/// A gateway forwards these to the IPv4 address in their last 32 bits.
const NAT64: Ipv6Net = v6(0x64, 0xff9b, 96);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
}

impl Scheme {
    /// Returns why no address of a host is [permitted](is_permitted). Names none of them, because a
    /// customer may see this.
    pub(super) fn refusal(self) -> &'static str {
        match self {
            Self::Http => "the URL must start with https://",
            Self::Https => "the host has no public address",
        }
    }
}

/// Returns `true` for an address in the `allowed` networks, and with HTTPS for a public one.
pub(super) fn is_permitted(address: IpAddr, scheme: Scheme, allowed: &[IpNet]) -> bool {
    let address = address.to_canonical();
    allowed.iter().any(|network| network.contains(&address))
        || (scheme == Scheme::Https && is_public(address))
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !SPECIAL_V4.iter().any(|range| range.contains(&address)),
        IpAddr::V6(address) if NAT64.contains(&address) => {
            is_public(Ipv4Addr::from_bits(address.to_bits() as u32).into())
        }
        IpAddr::V6(address) => {
            GLOBAL_UNICAST.contains(&address)
                && !SPECIAL_V6.iter().any(|range| range.contains(&address))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permits(address: &str, scheme: Scheme, allowed: &[&str]) -> bool {
        let allowed: Vec<_> = allowed.iter().map(|it| it.parse().unwrap()).collect();
        is_permitted(address.parse().unwrap(), scheme, &allowed)
    }

    #[test]
    fn only_public_addresses_over_https_are_permitted() {
        let public = "1.1.1.1 100.63.255.255 100.128.0.0 172.15.255.255 172.32.0.0 223.255.255.255 \
            2606:4700::1111 2001:4860::1 ::ffff:1.1.1.1 64:ff9b::101:101";
        for address in public.split_whitespace() {
            assert!(permits(address, Scheme::Https, &[]), "{address}");
            assert!(!permits(address, Scheme::Http, &[]), "{address}");
        }

        let others = "0.0.0.0 10.1.2.3 100.100.100.200 127.0.0.1 127.255.0.1 168.63.129.16 \
            169.254.169.254 172.16.0.1 172.31.255.255 192.0.0.192 192.168.1.1 198.19.0.1 \
            224.0.0.1 255.255.255.255 :: ::1 ::127.0.0.1 ::ffff:127.0.0.1 ::ffff:10.0.0.1 \
            64:ff9b::7f00:1 64:ff9b:1::1 2001::1 2001:db8::1 2002:7f00:1:: fc00::1 fd00:ec2::254 \
            fe80::1 fec0::1 ff02::1";
        for address in others.split_whitespace() {
            assert!(!permits(address, Scheme::Https, &[]), "{address}");
        }
    }

    #[test]
    fn allowed_network_is_permitted_with_either_scheme() {
        let allowed = ["10.1.0.0/16"];
        for scheme in [Scheme::Http, Scheme::Https] {
            assert!(permits("10.1.2.3", scheme, &allowed));
            assert!(permits("::ffff:10.1.2.3", scheme, &allowed));
            assert!(!permits("10.2.0.1", scheme, &allowed));
        }
        assert!(!permits("1.1.1.1", Scheme::Http, &allowed));
    }
}
