//! Tells instances about the client, in the same headers that fabio sends.
//!
//! Forwarding headers from a client are trusted only if its address is in a range configured for load balancers in
//! front of this proxy. Any other client could claim any address.

use crate::auth::client_certificates::{self, ClientProof};
use crate::auth::is_alias;
use crate::http::session::{Role, Session};
use crate::options::{Options, is_private};
use http_codec::name::{
    FORWARDED, NameSet, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PREFIX, X_FORWARDED_PROTO,
    X_REAL_IP,
};
use http_codec::{Headers, Name};
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Once};

/// The forwarding headers other than `X-Forwarded-For`. The proxy derives them anew unless it trusts the peer fully.
const DERIVED: NameSet =
    NameSet::of(&[FORWARDED, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PREFIX, X_FORWARDED_PROTO, X_REAL_IP]);

/// What instances may take for a proxy's word about the client, in any spelling.
const CLAIMS: [&str; 13] = [
    client_certificates::HEADER,
    "client-ip",
    "front-end-https",
    "x-client-ip",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
    "x-real-ip",
    "x-scheme",
    "x-url-scheme",
];

/// Which of a peer's forwarding headers are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    Nothing,
    /// Only the last entries of `X-Forwarded-For` and `X-Forwarded-Proto`, which a load balancer writes itself. It
    /// passes the other headers on as its client has sent them.
    LastHop,
    Everything,
}

impl Trust {
    pub fn of(options: &Options, peer: IpAddr) -> Self {
        match (options.trusts(peer), options.derives_forwarded) {
            (false, _) => Self::Nothing,
            (true, true) => Self::LastHop,
            (true, false) => Self::Everything,
        }
    }
}

/// Properties of a client connection that are the same for all of its requests.
pub struct Peer {
    pub address: SocketAddr,
    /// Set if the service mesh has accepted the connection, and `None` in the ingress itself.
    pub session: Option<Box<Session>>,
    trust: Trust,
    /// Whether this proxy terminates TLS for the connection.
    pub has_tls: bool,
    pub proof: ClientProof,
    /// From this second of [`crate::clock`] on, the next response closes the connection.
    pub closes_at: u32,
    /// The IP address as text, followed by the peer's element of `Forwarded` for HTTPS. Both are formatted once for all
    /// requests of the connection.
    text: Vec<u8>,
    /// Where the address ends in `text`.
    address_length: usize,
}

impl Peer {
    pub fn new(address: SocketAddr, trust: Trust, has_tls: bool) -> Self {
        let ip = address.ip().to_canonical();
        let mut text = Vec::with_capacity(64);
        write_address(ip, &mut text);
        let address_length = text.len();
        write_element(ip, "https", &mut text);
        Self {
            address: SocketAddr::new(ip, address.port()),
            session: None,
            trust,
            has_tls,
            proof: ClientProof::default(),
            closes_at: u32::MAX,
            text,
            address_length,
        }
    }

    /// Whether the client is a program of the cluster, which must notice as little of the proxy as possible.
    #[inline]
    pub fn is_internal(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !matches!(session.role, Role::Gateway(_)))
    }

    /// Whether the connection is to close between two requests.
    #[inline]
    pub fn is_obsolete(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.router.is_obsolete())
    }

    /// Whether the next response is the last. An idle connection is not closed for its age: a request may be on its way.
    #[inline]
    pub fn ends_with_response(&self) -> bool {
        self.is_obsolete() || crate::clock::now() >= self.closes_at
    }

    /// The session, if this is the inbound side of the service mesh, where the proxy stands in front of one instance.
    #[inline]
    pub fn inbound_session(&self) -> Option<&Session> {
        self.session.as_deref().filter(|session| matches!(session.role, Role::Inbound))
    }

    /// The name under which a request on `route` is counted: the caller's in the mesh, and otherwise the route's.
    #[inline]
    pub fn metrics_label<'a>(&'a self, route: &'a Arc<str>) -> &'a Arc<str> {
        match self.session.as_ref().map(|session| &session.role) {
            Some(Role::Outbound(caller) | Role::Gateway(caller)) => caller,
            Some(Role::Inbound) | None => route,
        }
    }

    /// Whether the client uses TLS, to this proxy or to the load balancer in front of it.
    pub fn is_secure(&self, headers: &Headers) -> bool {
        if !headers.contains_any(DERIVED) {
            return self.has_tls;
        }
        let scheme = match self.trust {
            Trust::Nothing => None,
            Trust::LastHop => headers.list(X_FORWARDED_PROTO).next_back(),
            Trust::Everything => headers.list(X_FORWARDED_PROTO).next().or_else(|| forwarded_proto(headers)),
        };
        match scheme {
            Some(scheme) => scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"),
            None => self.has_tls,
        }
    }

    /// The address of the client behind trusted proxies: the last of the `hops` that is not a trusted proxy itself. If
    /// all are trusted it is the last hop, and without hops it is the peer.
    pub fn client_address(&self, hops: &[IpAddr], options: &Options) -> IpAddr {
        let hops = if self.trust == Trust::Nothing { &[] } else { hops };
        let client = hops.iter().rfind(|hop| !options.trusts(**hop)).or(hops.last());
        client.map_or(self.address.ip(), IpAddr::to_canonical)
    }

    /// The addresses that a route's restrictions judge, the nearest one first. A proxy that the operator has named is left out
    /// if it forwards for someone. Nothing in its header is, because a client in the proxies' range could claim any address.
    pub fn judged_addresses<'a>(&self, hops: &'a [IpAddr], options: &Options) -> (IpAddr, &'a [IpAddr]) {
        let is_named = options.names_proxies && self.trust != Trust::Nothing && options.names_proxy(self.address.ip());
        match hops.split_last() {
            Some((client, claimed)) if is_named => (*client, claimed),
            _ => (self.address.ip(), hops),
        }
    }

    /// Adds the headers that tell the instance about the client and the original request. All of them describe the same
    /// client and scheme.
    pub fn add_forwarding_headers(&self, headers: &mut Headers, host: &str, is_secure: bool) {
        let scheme = if is_secure { "https" } else { "http" };
        let default_port = if is_secure { "443" } else { "80" };

        // Remove what the peer is not trusted to say.
        if self.trust == Trust::Nothing {
            if headers.contains(X_FORWARDED_FOR) {
                warn_of_unnamed_proxy(self.address.ip());
            }
            headers.retain(|name| !is_claim(name));
        }
        if self.trust != Trust::Everything {
            headers.remove_all(DERIVED);
        }

        // If a trusted load balancer has named its client, describe that client.
        if let Some(client) = last_forwarded_for(headers) {
            add_unless_present(headers, FORWARDED, |value| write_element(client, scheme, value));
            add_unless_present(headers, X_REAL_IP, |value| write_address(client, value));
        }

        // Append the peer to the lists of hops. The prepared element ends in "https", and is cut short for "http".
        let (address, https_element) = self.text.split_at(self.address_length);
        let element = &https_element[..https_element.len() - "https".len() + scheme.len()];
        headers.join(X_FORWARDED_FOR, b", ", Some(address));
        headers.join(FORWARDED, b", ", Some(element));

        // Fill in whatever is still missing from this connection and request.
        let port = port_of(host).unwrap_or(default_port);
        add_unless_present(headers, X_REAL_IP, |value| value.extend_from_slice(address));
        add_unless_present(headers, X_FORWARDED_PROTO, |value| value.extend_from_slice(scheme.as_bytes()));
        add_unless_present(headers, X_FORWARDED_HOST, |value| value.extend_from_slice(host.as_bytes()));
        add_unless_present(headers, X_FORWARDED_PORT, |value| value.extend_from_slice(port.as_bytes()));
    }
}

/// Whether one address has forwarded the request again and again. Each round would hold two more sockets.
#[inline]
pub fn has_looped(headers: &Headers) -> bool {
    const ROUNDS_MAX: usize = 16;
    if !headers.contains(X_FORWARDED_FOR) {
        return false;
    }
    let mut hops = headers.list(X_FORWARDED_FOR).rev();
    let last = hops.next();
    hops.take_while(|hop| Some(*hop) == last).nth(ROUNDS_MAX).is_some()
}

/// Replaces `hops` by the addresses in `X-Forwarded-For`.
#[inline]
pub fn read_hops(headers: &Headers, hops: &mut Vec<IpAddr>) {
    hops.clear();
    if headers.contains(X_FORWARDED_FOR) {
        let entries = headers.list(X_FORWARDED_FOR).filter_map(|entry| str::from_utf8(entry).ok());
        hops.extend(entries.flat_map(route_tags::forwarded_for));
    }
}

#[inline]
fn is_claim(name: &[u8]) -> bool {
    matches!(name, [b'x' | b'X' | b'f' | b'F', ..] | [b'c' | b'C', b'l' | b'L', ..])
        && CLAIMS.iter().any(|claim| is_alias(name, claim))
}

/// Warns once, because any neighbour can send the header.
#[cold]
fn warn_of_unnamed_proxy(peer: IpAddr) {
    static WARNING: Once = Once::new();
    if is_private(peer) {
        WARNING.call_once(|| {
            daemon::log_warning!(
                "ignoring the X-Forwarded-… headers of {peer}; if that is your load balancer, name it in \
                 `ingress.trusted_proxies`"
            );
        });
    }
}

#[inline]
fn add_unless_present(headers: &mut Headers, name: Name<'_>, write: impl FnOnce(&mut Vec<u8>)) {
    if !headers.contains(name) {
        headers.append_with(name, write);
    }
}

/// The address that the peer has appended. If that is invalid, earlier entries are not used instead, because a client
/// wrote them.
fn last_forwarded_for(headers: &Headers) -> Option<IpAddr> {
    let last = str::from_utf8(headers.list(X_FORWARDED_FOR).next_back()?).ok()?;
    route_tags::forwarded_for(last).next().map(|address| address.to_canonical())
}

/// The scheme in the first element of `Forwarded` (RFC 7239 section 5.4).
fn forwarded_proto(headers: &Headers) -> Option<&[u8]> {
    let first = str::from_utf8(headers.list(FORWARDED).next()?).ok()?;
    let mut pairs = first.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case("proto")).map(|(_, scheme)| scheme.trim_matches('"').as_bytes())
}

/// Writes one element of `Forwarded`, in which an IPv6 address is quoted and bracketed (RFC 7239 section 6).
fn write_element(address: IpAddr, scheme: &str, to: &mut Vec<u8>) {
    to.extend_from_slice(if address.is_ipv4() { b"for=" } else { b"for=\"[" });
    write_address(address, to);
    to.extend_from_slice(if address.is_ipv4() { b";proto=" } else { b"]\";proto=" });
    to.extend_from_slice(scheme.as_bytes());
}

fn write_address(address: IpAddr, to: &mut Vec<u8>) {
    let IpAddr::V4(address) = address else {
        // Writing to memory cannot fail.
        return drop(write!(to, "{address}"));
    };
    for octet in address.octets() {
        to.extend_from_slice(itoa::Buffer::new().format(octet).as_bytes());
        to.push(b'.');
    }
    to.pop();
}

fn port_of(host: &str) -> Option<&str> {
    let digits = host.bytes().rev().take_while(u8::is_ascii_digit).count();
    let (name, port) = host.split_at(host.len() - digits);
    (digits > 0 && name.ends_with(':')).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Lines<'a> = &'a [(&'a str, &'a str)];

    fn peer(address: &str, trust: Trust) -> Peer {
        Peer::new(SocketAddr::new(address.parse().unwrap(), 4711), trust, false)
    }

    fn headers(lines: Lines<'_>) -> Headers {
        lines.iter().copied().collect()
    }

    #[test]
    fn by_default_a_neighbour_states_neither_address_nor_scheme_nor_certificate() {
        let options = Options::default();
        let address = "10.0.0.200".parse().unwrap();
        let claims = [
            ("x-real-ip", "127.0.0.1"),
            ("x-forwarded-for", "127.0.0.1"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-client-cert", "Subject=admin"),
            ("x_forwarded_client_cert", "Subject=admin"),
            ("x_forwarded_for", "127.0.0.1"),
            ("x-forwarded-ssl", "on"),
            ("x-forwarded-scheme", "https"),
            ("x-scheme", "https"),
            ("client-ip", "127.0.0.1"),
        ];
        let neighbour = peer("10.0.0.200", Trust::of(&options, address));
        let seen = forwarded(&neighbour, &claims, "shop.test");
        let values = claims.map(|(name, _)| seen.list(name).map(String::from_utf8_lossy).collect::<String>());
        assert_eq!(values, ["10.0.0.200", "10.0.0.200", "http", "", "", "", "", "", "", ""]);
        assert_eq!(options.idle_max(address), options.idle_max("127.0.0.1".parse().unwrap()));
    }

    fn forwarded(peer: &Peer, before: Lines<'_>, host: &str) -> Headers {
        let mut headers = headers(before);
        let is_secure = peer.is_secure(&headers);
        peer.add_forwarding_headers(&mut headers, host, is_secure);
        headers
    }

    fn text(headers: &Headers, name: Name<'_>) -> String {
        headers.get_all(name).map(|line| String::from_utf8_lossy(line)).collect::<Vec<_>>().join("\n")
    }

    fn forwarded_header(peer: &Peer, before: Lines<'_>, name: &str) -> String {
        text(&forwarded(peer, before, "a.example:8080"), name.into())
    }

    #[test]
    fn restrictions_skip_only_the_proxies_that_the_operator_has_named() {
        let judged = |trusted: Option<&str>, from: &str, hops: &[&str]| {
            let mut options = Options::default();
            if let Some(range) = trusted {
                options = Options { trusted: vec![range.parse().unwrap()], names_proxies: true, ..options };
            }
            let hops: Vec<IpAddr> = hops.iter().map(|hop| hop.parse().unwrap()).collect();
            let peer = peer(from, Trust::of(&options, from.parse().unwrap()));
            let (nearest, farther) = peer.judged_addresses(&hops, &options);
            farther.iter().chain([&nearest]).map(IpAddr::to_string).collect::<Vec<_>>().join(" ")
        };
        let balancers = Some("10.0.7.0/24");
        assert_eq!(judged(balancers, "10.0.7.1", &["192.0.2.9"]), "192.0.2.9");
        assert_eq!(judged(balancers, "10.0.7.1", &[]), "10.0.7.1");
        // A client cannot hide behind what it claims itself.
        assert_eq!(judged(balancers, "10.0.7.1", &["192.0.2.9", "10.0.7.2"]), "192.0.2.9 10.0.7.2");
        assert_eq!(judged(balancers, "10.0.7.1", &["10.0.7.2", "192.0.2.9"]), "10.0.7.2 192.0.2.9");
        assert_eq!(judged(balancers, "10.0.8.1", &["192.0.2.9"]), "192.0.2.9 10.0.8.1");
        assert_eq!(judged(None, "10.0.7.1", &["192.0.2.9"]), "192.0.2.9 10.0.7.1");
        assert_eq!(judged(Some("0.0.0.0/0"), "10.0.7.1", &["192.0.2.9"]), "192.0.2.9 10.0.7.1");
    }

    #[test]
    fn only_a_trusted_peers_forwarding_headers_are_kept() {
        let balancer = peer("10.0.0.1", Trust::Everything);
        let untrusted = peer("2001:db8::1", Trust::Nothing);
        let before = [
            ("x-forwarded-for", "192.0.2.1"),
            ("x-real-ip", "192.0.2.1"),
            ("x-forwarded-proto", "https"),
            ("forwarded", "for=192.0.2.1"),
        ];
        for (name, by_balancer, by_untrusted) in [
            ("x-forwarded-for", "192.0.2.1, 10.0.0.1", "2001:db8::1"),
            ("x-real-ip", "192.0.2.1", "2001:db8::1"),
            ("x-forwarded-proto", "https", "http"),
            ("x-forwarded-host", "a.example:8080", "a.example:8080"),
            ("x-forwarded-port", "8080", "8080"),
            ("forwarded", "for=192.0.2.1, for=10.0.0.1;proto=https", "for=\"[2001:db8::1]\";proto=http"),
        ] {
            assert_eq!(
                (forwarded_header(&balancer, &before, name), forwarded_header(&untrusted, &before, name)),
                (by_balancer.into(), by_untrusted.into())
            );
        }
        assert!(balancer.is_secure(&headers(&before)) && !untrusted.is_secure(&headers(&before)));
        // A load balancer added its own line after one that its client had made up.
        let lines = [("x-forwarded-for", "198.51.100.1"), ("X-Forwarded-For", "192.0.2.1")];
        assert_eq!(forwarded_header(&balancer, &lines, "x-forwarded-for"), "198.51.100.1, 192.0.2.1, 10.0.0.1");
    }

    /// `Forwarded`, `X-Real-Ip`, and `X-Forwarded-Proto`, `-Host`, `-Port` and `-Prefix` behind a balancer.
    fn behind_balancer(trust: Trust, before: Lines<'_>) -> [String; 6] {
        let headers = forwarded(&peer("10.0.0.1", trust), before, "a.example");
        [FORWARDED, X_REAL_IP, X_FORWARDED_PROTO, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PREFIX]
            .map(|name| text(&headers, name))
    }

    const OVER_TLS: [&str; 6] =
        ["for=203.0.113.9;proto=https, for=10.0.0.1;proto=https", "203.0.113.9", "https", "a.example", "443", ""];

    #[test]
    fn all_headers_agree_behind_a_balancer_that_terminates_tls() {
        for trust in [Trust::LastHop, Trust::Everything] {
            let before = [("x-forwarded-for", "203.0.113.9"), ("x-forwarded-proto", "https")];
            assert_eq!(behind_balancer(trust, &before), OVER_TLS);
        }
        let standard = [("x-forwarded-for", "203.0.113.9"), ("forwarded", "for=203.0.113.9;proto=https")];
        assert_eq!(behind_balancer(Trust::Everything, &standard), OVER_TLS);
    }

    #[test]
    fn derived_headers_ignore_what_the_balancer_only_passes_on() {
        let forged = [
            ("x-forwarded-for", "127.0.0.1, 203.0.113.9:4711"),
            ("x-forwarded-proto", "http, https"),
            ("x-real-ip", "127.0.0.1"),
            ("x-forwarded-host", "forged.example"),
            ("x-forwarded-port", "1"),
            ("x-forwarded-prefix", "/forged"),
            ("forwarded", "for=127.0.0.1"),
        ];
        assert_eq!(behind_balancer(Trust::LastHop, &forged), OVER_TLS);
        assert_eq!(behind_balancer(Trust::Everything, &forged)[3], "forged.example");
        let real_ip = |list| behind_balancer(Trust::LastHop, &[("x-forwarded-for", list)])[1].clone();
        let lists = ["192.0.2.1, 10.9.9.9", "192.0.2.1, unknown", "[2001:db8::1]:80", ""];
        assert_eq!(lists.map(real_ip), ["10.9.9.9", "10.0.0.1", "2001:db8::1", "10.0.0.1"]);
    }
}
