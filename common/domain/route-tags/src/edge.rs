//! Parses fabio's tags for layer 4 routes: `urlprefix-:80 proto=tcp` opens port 80 on every node,
//! `urlprefix-192.0.2.1:80 proto=tcp` or `urlprefix-[2001:db8::1]:80 proto=tcp` only on the node that has this address.
//! Tags for the addresses of pools are resolved by [`crate::pools`].
//!
//! fabio does not support UDP. Here `proto=udp` opens a UDP port; as a separate tag, it means that the
//! service's virtual address accepts UDP, too.
//!
//! Tags for HTTP and for TLS by host name are handled by the ingress. Tags are untrusted input: an invalid one is a
//! typed problem of its service and does not affect other routes.

use crate::tag::{Excerpt, Tag};
use model::mesh::guard::{IPPROTO_TCP, IPPROTO_UDP};
use model::{ConnectionPolicy, ConnectionPolicyError, Instance, Visibility};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use thiserror::Error;

pub(crate) const POOL_OPTION: &str = "pool=";

/// A layer 4 route: flows to this port of the nodes' own addresses go to the instances with the tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelPortRoute {
    pub port: KernelPort,
    /// Restricts the route to this address.
    pub address: Option<IpAddr>,
}

/// A port with its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelPort {
    pub port: u16,
    pub proto: Proto,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proto {
    Tcp,
    Udp,
}

impl Proto {
    /// The protocol's number in IP headers and map keys.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => IPPROTO_TCP,
            Self::Udp => IPPROTO_UDP,
        }
    }

    /// The protocol with this number in map keys.
    pub fn of(number: u8) -> Self {
        if number == IPPROTO_UDP { Self::Udp } else { Self::Tcp }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// Whether the instance gets datagrams at its service's virtual address.
pub fn accepts_udp(instance: &model::Instance) -> bool {
    instance.balancing.has_udp_socket || instance.tags.iter().any(|tag| enables_udp(tag))
}

/// Whether a tag says that its instance accepts UDP.
pub fn enables_udp(tag: &str) -> bool {
    tag.trim() == "proto=udp"
        || matches!(parse(tag), Some(Ok(KernelPortRoute { port: KernelPort { proto: Proto::Udp, .. }, .. })))
}

/// The protocol with which a route calls its instance. `None` for other tags: `proto=udp` alone only permits UDP.
pub fn backend_proto(tag: &str) -> Option<Proto> {
    Tag::parse(tag).map(|_| if enables_udp(tag) { Proto::Udp } else { Proto::Tcp })
}

/// Why a `urlprefix-` tag is not a valid route.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TagProblem {
    #[error("invalid port `{0}`: write `urlprefix-:<port> proto=tcp` with a port from 1 to 65535")]
    Port(Excerpt),
    #[error(
        "invalid address `{0}`: expected an address of a node or pool (IPv6 in brackets); omit it to listen on all \
         addresses of every node"
    )]
    Address(Excerpt),
    #[error("`proto={0}` is not supported yet; use proto=tcp or proto=udp")]
    Proto(Excerpt),
    #[error("the option `{0}` is not supported yet for TCP routes; remove it")]
    Option(Excerpt),
    #[error(
        "`{0}` does not restrict a kernel port, so the port stays closed; list its clients in the service's meta \
         instead, as in `\"mesh.allow\" = \"10.0.0.0/8\"`"
    )]
    Access(Excerpt),
    #[error("invalid option `{0}`: {1}")]
    Value(Excerpt, ConnectionPolicyError),
    #[error("invalid option `{0}`: UDP has no connections; remove it or write proto=tcp")]
    NeedsTcp(Excerpt),
    #[error("`pool=` needs exactly one name; see `meshctl address pool list`")]
    PoolName,
    #[error("the service has no such address from pool `{0}`; see `meshctl address list`")]
    NotAssigned(Excerpt),
}

/// The forms of tags.
pub const FORMS: [&str; 3] =
    ["urlprefix-:PORT proto=tcp", "urlprefix-:PORT proto=udp", "urlprefix-ADDRESS:PORT proto=tcp"];

/// Parses a tag; `None` if it is not about a layer 4 route.
pub fn parse(tag: &str) -> Option<Result<KernelPortRoute, TagProblem>> {
    Tag::parse(tag).filter(|tag| !tag.is_for_ingress()).map(|tag| parse_route(&tag))
}

/// Whether callers of every namespace may use the instance's port. A program that registers itself at an agent belongs to the
/// machine, whose firewall decides.
pub fn visibility(instance: &Instance) -> Visibility {
    visibility_of_port(instance.balancing.has_static_port || instance.is_registered(), &instance.tags)
}

/// `is_open`: the port is published whatever the tags of its service say.
pub fn visibility_of_port(is_open: bool, tags: &[String]) -> Visibility {
    let has_kernel_port = || tags.iter().any(|tag| matches!(parse(tag), Some(Ok(_))));
    if is_open || has_kernel_port() { Visibility::Published } else { Visibility::Namespace }
}

/// A warning if one of a service's routes restricts its clients, and a TCP kernel port leads to the same instances for
/// everybody. Only for a service without `mesh.allow`.
pub fn unrestricted_port(tags: &[String]) -> Option<String> {
    let restriction = tags.iter().find_map(|tag| client_restriction(tag))?;
    let mut routes = tags.iter().filter_map(|tag| parse(tag)?.ok());
    let port = routes.find(|route| route.port.proto == Proto::Tcp)?.port.port;
    Some(format!(
        "kernel port {port} is open to everyone, because the `{restriction}` option of a route applies only at the \
         ingress; set `mesh.allow` in the service's meta, or remove the port"
    ))
}

/// The name of the first option with which an ingress tag restricts its clients.
fn client_restriction(tag: &str) -> Option<&str> {
    let tag = Tag::parse(tag).filter(Tag::is_for_ingress)?;
    for option in tag.options {
        if let Some((name @ ("auth" | "allow" | "deny"), _)) = option.split_once('=') {
            return Some(name);
        }
    }
    None
}

/// The policy with the options of a tag for a TCP port applied. Other tags, and invalid ones, change nothing.
pub fn connection_policy(tag: &str, policy: ConnectionPolicy) -> ConnectionPolicy {
    let Some(tag) = Tag::parse(tag).filter(|tag| !tag.is_for_ingress() && parse_route(tag).is_ok()) else {
        return policy;
    };
    let settings = tag.options.iter().filter_map(|option| option.split_once('='));
    settings.fold(policy, |policy, (key, value)| policy.with(key, value).unwrap_or(policy))
}

fn parse_route(tag: &Tag<'_>) -> Result<KernelPortRoute, TagProblem> {
    let proto = match tag.proto() {
        Some("tcp") => Proto::Tcp,
        Some("udp") => Proto::Udp,
        other => return Err(TagProblem::Proto(Excerpt::of(other.unwrap_or_default()))),
    };
    let (address, port) = parse_target(tag.target)?;
    let mut pools = tag.options.iter().filter_map(|option| option.strip_prefix(POOL_OPTION));
    if pools.next().is_some_and(str::is_empty) || pools.next().is_some() {
        return Err(TagProblem::PoolName);
    }
    tag.options.iter().try_for_each(|option| check_option(option, proto))?;
    Ok(KernelPortRoute { port: KernelPort { port, proto }, address })
}

fn parse_target(target: &str) -> Result<(Option<IpAddr>, u16), TagProblem> {
    let Some((address, port)) = target.rsplit_once(':') else { return Err(TagProblem::Port(Excerpt::of(target))) };
    let number = match port.parse::<u16>() {
        Ok(number @ 1..) if port.bytes().all(|byte| byte.is_ascii_digit()) => number,
        _ => return Err(TagProblem::Port(Excerpt::of(port))),
    };
    if address.is_empty() {
        return Ok((None, number));
    }
    let parsed = match address.strip_prefix('[').and_then(|address| address.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().map(IpAddr::V6),
        None => address.parse::<Ipv4Addr>().map(IpAddr::V4),
    };
    let Ok(parsed) = parsed else { return Err(TagProblem::Address(Excerpt::of(address))) };
    Ok((Some(parsed), number))
}

/// Refuses unknown options. fabio ignores them, but here a misspelt `allow=` would open a port to
/// everybody.
fn check_option(option: &str, proto: Proto) -> Result<(), TagProblem> {
    if matches!(option, "proto=tcp" | "proto=udp" | "pxyproto=false") || option.starts_with(POOL_OPTION) {
        return Ok(());
    }
    let (key, value) = option.split_once('=').unwrap_or((option, ""));
    match ConnectionPolicy::default().with(key, value) {
        Ok(_) if proto == Proto::Tcp => Ok(()),
        Ok(_) => Err(TagProblem::NeedsTcp(Excerpt::of(option))),
        Err(_) if matches!(key, "allow" | "deny") => Err(TagProblem::Access(Excerpt::of(option))),
        Err(ConnectionPolicyError::UnknownKey) => Err(TagProblem::Option(Excerpt::of(option))),
        Err(error) => Err(TagProblem::Value(Excerpt::of(option), error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn excerpt(text: &str) -> Excerpt {
        Excerpt::of(text)
    }

    fn route(port: u16, proto: Proto) -> KernelPortRoute {
        KernelPortRoute { port: KernelPort { port, proto }, address: None }
    }

    #[test]
    fn tcp_port_tags_are_routes() {
        for tag in ["urlprefix-:80 proto=tcp", "  urlprefix-:80   proto=tcp ", "urlprefix-:80 pxyproto=false proto=tcp"]
        {
            assert_eq!(parse(tag), Some(Ok(route(80, Proto::Tcp))), "{tag}");
        }
        assert_eq!(parse("urlprefix-:65535 proto=tcp"), Some(Ok(route(65_535, Proto::Tcp))));
        for (written, address) in [("192.0.2.1", "192.0.2.1"), ("[2001:db8::5]", "2001:db8::5")] {
            let address = Some(address.parse().expect("an address"));
            let tag = format!("urlprefix-{written}:80 proto=tcp");
            assert_eq!(parse(&tag), Some(Ok(KernelPortRoute { address, ..route(80, Proto::Tcp) })), "{tag}");
        }
    }

    #[test]
    fn other_tags_are_ignored() {
        let http = ["urlprefix-", "urlprefix-/api", "urlprefix-example.com/ strip=/x", "urlprefix-:80"];
        let others = ["", "v1", "url-prefix-:80", "proto=tcp", "URLPREFIX-:80 proto=tcp"];
        for tag in http.into_iter().chain(others) {
            assert_eq!(parse(tag), None, "{tag}");
        }
    }

    #[test]
    fn unsupported_routes_are_reported() {
        let problem = |tag: &str| parse(tag).and_then(Result::err);
        assert_eq!(problem("urlprefix-:80 proto=sctp"), Some(TagProblem::Proto(excerpt("sctp"))));
        for address in ["[192.0.2.1]", "2001:db8::5", "[::1", "n1"] {
            let tag = format!("urlprefix-{address}:80 proto=tcp");
            assert_eq!(problem(&tag), Some(TagProblem::Address(excerpt(address))));
        }
        assert_eq!(problem("urlprefix-:80 proto=tcp strip=/a"), Some(option("strip=/a")));
        let guarded = problem("urlprefix-:80 proto=tcp allow=ip:10.0.0.0/8").expect("a problem").to_string();
        assert!(guarded.contains("mesh.allow") && !guarded.contains("remove"), "{guarded}");
        assert_eq!(parse("urlprefix-:80 proto=tcp pxyproto=true"), None, "the ingress has to write a header");
    }

    #[test]
    fn options_of_tcp_ports_set_the_connection_policy() {
        let tag = "urlprefix-:80 proto=tcp app_protocol=http drain_timeout=65s";
        assert_eq!(parse(tag), Some(Ok(route(80, Proto::Tcp))));
        let policy = connection_policy(tag, ConnectionPolicy::default());
        assert_eq!((policy.is_http, policy.drain_timeout.as_secs()), (true, 65));
        let udp = "urlprefix-:53 proto=udp on_critical=reset";
        let misspelt = "urlprefix-:80 proto=tcp app_protocol=h2";
        assert_eq!(parse(udp), Some(Err(TagProblem::NeedsTcp(excerpt("on_critical=reset")))));
        assert!(matches!(parse(misspelt), Some(Err(TagProblem::Value(..)))));
        assert!(connection_policy(udp, ConnectionPolicy::default()).is_passive());
    }

    fn option(text: &str) -> TagProblem {
        TagProblem::Option(excerpt(text))
    }

    #[test]
    fn routes_tell_which_socket_an_instance_needs() {
        let tags = ["urlprefix-/", "urlprefix-:53 proto=tcp", "urlprefix-:53 proto=udp", "proto=udp", "v2"];
        let tcp = Some(Proto::Tcp);
        let udp = Some(Proto::Udp);
        assert_eq!(tags.map(backend_proto), [tcp, tcp, udp, None, None]);
    }

    #[test]
    fn udp_is_enabled_by_a_route_or_a_plain_tag() {
        assert_eq!(parse("urlprefix-:53 proto=udp"), Some(Ok(route(53, Proto::Udp))));
        assert!(enables_udp("urlprefix-:53 proto=udp") && enables_udp(" proto=udp "));
        assert!(!enables_udp("urlprefix-:53 proto=tcp") && !enables_udp("udp"));
    }

    #[test]
    fn invalid_ports_are_refused() {
        for port in ["0", "65536", "-1", "+80", "http", "", "８０", "99999999999999999999"] {
            let tag = format!("urlprefix-:{port} proto=tcp");
            assert!(matches!(parse(&tag), Some(Err(TagProblem::Port(_)))), "{tag}");
        }
    }

    #[test]
    fn quoted_tags_are_truncated_and_free_of_control_characters() {
        let tag = format!("urlprefix-:80 proto=\u{1b}[2J{}", "x".repeat(10_000));
        let message = parse(&tag).and_then(Result::err).map(|problem| problem.to_string()).unwrap_or_default();
        assert!(message.len() < 200 && !message.contains('\u{1b}'), "{message}");
    }

    proptest! {
        #[test]
        fn hostile_tags_never_panic(text in "\\PC{0,80}", junk in any::<String>()) {
            parse(&text);
            parse(&junk);
            parse(&format!("urlprefix-{junk}"));
            parse(&format!("urlprefix-:{text} proto=tcp"));
            parse(&format!("urlprefix-:80 {junk} proto=tcp"));
        }
    }
}
