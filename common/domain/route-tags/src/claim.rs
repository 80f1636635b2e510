//! What a `urlprefix-` tag asks for that only one namespace can have: a host or a port.
//!
//! The catalog stores claims as text, so a change to their form needs a new feature level.

use crate::edge::{self, KernelPortRoute};
use crate::glob;
use crate::service_tags::expand_datacenter;
use crate::table::split_port;
use crate::tag::Tag;

/// The catalog puts this before a tag whose claim its namespace does not hold. The result is no route for any node.
pub const REFUSED_PREFIX: &str = "refused-";

/// `shop.example.com` or a pattern; the empty text for all routes without a host; `:80/tcp` for a port on all
/// addresses, and `:80/tcp@192.0.2.1` for a port on one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim(pub String);

/// The tag as its job wrote it, if the catalog has refused it.
pub fn refused_tag(tag: &str) -> Option<&str> {
    tag.strip_prefix(REFUSED_PREFIX).filter(|tag| Tag::parse(tag).is_some())
}

impl Claim {
    /// `None` if the tag is not about a route. `datacenter` is that of the instance.
    pub fn of(tag: &str, datacenter: &str) -> Option<Self> {
        let parsed = Tag::parse(tag)?;
        if !parsed.is_for_ingress() {
            // What a pool assigns belongs to one namespace anyway.
            let route = edge::parse(tag)?.ok().filter(|_| crate::pools::named_pool(&parsed).is_none());
            let KernelPortRoute { port, address } = route?;
            let at = address.map(|address| format!("@{address}")).unwrap_or_default();
            return Some(Self(format!(":{}/{}{at}", port.port, port.proto.as_str())));
        }
        let target = expand_datacenter(parsed.target, datacenter);
        if let Some(port) = target.strip_prefix(':').filter(|_| parsed.proto() == Some("tcp")) {
            return port.parse().ok().map(Self::of_tcp_port);
        }
        let host = match target.split_once('/') {
            Some((host, _)) => host.to_lowercase(),
            None if target.is_empty() || target.starts_with(':') => return None,
            None => target.to_lowercase(),
        };
        Some(Self(split_port(&host).0.to_owned()))
    }

    /// `None` unless the kernel serves the tag.
    pub fn of_kernel_port(tag: &str) -> Option<Self> {
        if Tag::parse(tag)?.is_for_ingress() { None } else { Self::of(tag, "") }
    }

    /// A TCP port on all addresses.
    pub fn of_tcp_port(port: u16) -> Self {
        Self(format!(":{port}/tcp"))
    }

    /// `None` for a host.
    pub fn port(&self) -> Option<u16> {
        self.0.strip_prefix(':')?.split_once('/')?.0.parse().ok()
    }

    /// The one address that a port is limited to.
    pub fn address(&self) -> Option<std::net::IpAddr> {
        self.0.split_once('@')?.1.parse().ok()
    }

    /// `None` for a port.
    pub fn host(&self) -> Option<&str> {
        (!self.0.contains('/')).then_some(&self.0)
    }

    /// How the claims begin that may [overlap](Self::overlaps) this one.
    pub fn overlap_prefix(&self) -> &str {
        match self.host() {
            Some(_) => "*.",
            None => self.0.split('@').next().unwrap_or_default(),
        }
    }

    /// Whether this claim would take traffic from the holder of another one.
    pub fn overlaps(&self, held: &Self) -> bool {
        let Some(host) = self.host() else {
            let is_same_port = self.overlap_prefix() == held.overlap_prefix();
            return self == held || (is_same_port && !(self.0.contains('@') && held.0.contains('@')));
        };
        // `*.example.com` covers the hosts below it. `*.com` and `*` are fallbacks that cover nothing.
        let domain = held.0.strip_prefix('*').filter(|domain| domain.starts_with('.') && !glob::is_pattern(domain));
        let Some(domain) = domain.filter(|domain| domain.matches('.').count() >= 2) else { return self == held };
        let ending = glob::literal_ends(host).1;
        let is_plain = !glob::is_pattern(host.strip_prefix('*').unwrap_or(host));
        host.ends_with(domain) || (!is_plain && domain.ends_with(ending))
    }
}

impl std::fmt::Display for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host() {
            Some("") => f.write_str("routing without a host"),
            Some(host) => write!(f, "host `{}`", crate::tag::Excerpt::of(host)),
            None => write!(f, "port {}", self.0.trim_start_matches(':').replace('@', " at ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_host_or_port_is_the_same_claim() {
        for (tag, expected) in [
            ("urlprefix-Shop.test/a strip=/a", Some("shop.test")),
            (" urlprefix-shop.test:8080/", Some("shop.test")),
            ("urlprefix-shop.test", Some("shop.test")),
            ("urlprefix-shop.test/ proto=tcp", Some("shop.test")),
            ("urlprefix-$DC.test/", Some("shop.test")),
            ("urlprefix-/a", Some("")),
            ("urlprefix-:8080/a", Some("")),
            ("urlprefix-:80 proto=tcp", Some(":80/tcp")),
            ("urlprefix-:080 proto=tcp pxyproto=true", Some(":80/tcp")),
            ("urlprefix-192.0.2.1:53 proto=udp", Some(":53/udp@192.0.2.1")),
            ("urlprefix-:0 proto=tcp", None),
            ("refused-urlprefix-shop.test/", None),
        ] {
            assert_eq!(Claim::of(tag, "shop").map(|claim| claim.0).as_deref(), expected, "{tag}");
        }
    }

    #[test]
    fn a_claim_overlaps_those_that_it_would_take_traffic_from() {
        for (wanted, held, expected) in [
            ("a.shop.test", "*.shop.test", true),
            ("*.a.shop.test", "*.shop.test", true),
            ("a.sho{p}.test", "*.shop.test", true),
            ("*.shop.test", "a.shop.test", false),
            ("*.test", "*.shop.test", false),
            ("shop.test", "*.test", false),
            ("myshop.test", "*.shop.test", false),
            (":80/tcp@192.0.2.1", ":80/tcp", true),
            (":80/tcp", ":80/tcp@192.0.2.1", true),
            (":80/tcp@192.0.2.2", ":80/tcp@192.0.2.1", false),
            (":80/udp", ":80/tcp", false),
        ] {
            assert_eq!(Claim(wanted.to_owned()).overlaps(&Claim(held.to_owned())), expected, "{wanted} {held}");
        }
    }
}
