//! Client restrictions of a route: `allow=` and `deny=`.

use ipnet::IpNet;
use std::net::IpAddr;

/// Restriction by address. As in fabio, the addresses of all hops must be allowed: the peer and all in
/// `X-Forwarded-For`. A client can add addresses to that header, but cannot remove the one that a load
/// balancer in front of us adds.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Access {
    #[default]
    Any,
    Allow(Vec<IpNet>),
    Deny(Vec<IpNet>),
}

impl Access {
    pub fn allows(&self, peer: IpAddr, mut forwarded_for: impl Iterator<Item = IpAddr>) -> bool {
        *self == Access::Any || (self.allows_one(peer) && forwarded_for.all(|one| self.allows_one(one)))
    }

    fn allows_one(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let within = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&address));
        match self {
            Access::Any => true,
            Access::Allow(ranges) => within(ranges),
            Access::Deny(ranges) => !within(ranges),
        }
    }
}

/// Parses `ip:10.0.0.0/8,ip:192.0.2.1`; the error is the invalid item.
pub(crate) fn ranges(text: &str) -> Result<Vec<IpNet>, &str> {
    let range = |item: &str| {
        let (kind, value) = item.trim().split_once(':')?;
        let value = value.trim();
        let parsed = value.parse().ok().or_else(|| value.parse::<IpAddr>().ok().map(IpNet::from));
        parsed.filter(|_| kind.eq_ignore_ascii_case("ip"))
    };
    text.split(',').map(|item| range(item).ok_or(item)).collect()
}

/// The addresses in an `X-Forwarded-For` header, with or without ports. Other items are skipped.
pub fn forwarded_for(value: &str) -> impl Iterator<Item = IpAddr> + Clone {
    value.split(',').map(str::trim).filter_map(|item| {
        let bare = item.strip_prefix('[').and_then(|item| item.split(']').next()).unwrap_or(item);
        bare.parse().ok().or_else(|| item.parse::<std::net::SocketAddr>().ok().map(|with_port| with_port.ip()))
    })
}
