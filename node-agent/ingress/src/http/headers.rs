//! Headers that the proxy adds and removes. Hop-by-hop headers are removed (RFC 9110 section
//! 7.6.1), and instances get the client's address in the same headers that fabio sends.
//!
//! Forwarding headers from a client are trusted only if its address is in a range configured for
//! load balancers in front of this proxy. Any other client could claim any address.

use crate::options::Options;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};
use std::net::IpAddr;

pub static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
static X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
static PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// Which of a peer's forwarding headers are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    Nothing,
    /// What load balancers write themselves: the last entries of `X-Forwarded-For` and `X-Forwarded-Proto`. They pass
    /// the other headers on as their client has sent them.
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
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: IpAddr,
    trust: Trust,
    has_tls: bool,
    text: HeaderValue,
    /// The peer's element of `Forwarded`, for HTTP and for HTTPS.
    forwarded: [HeaderValue; 2],
}

impl Peer {
    pub fn new(address: IpAddr, trust: Trust, has_tls: bool) -> Self {
        let address = address.to_canonical();
        let forwarded = ["http", "https"].map(|scheme| forwarded_element(address, scheme));
        Self { address, trust, has_tls, text: printable(address.to_string()), forwarded }
    }

    /// Whether the client uses TLS, to this proxy or to the load balancer in front of it.
    pub fn is_secure(&self, headers: &HeaderMap) -> bool {
        let scheme = match self.trust {
            Trust::Nothing => None,
            Trust::LastHop => entries(headers, &X_FORWARDED_PROTO).next_back(),
            Trust::Everything => entries(headers, &X_FORWARDED_PROTO).next().or_else(|| forwarded_proto(headers)),
        };
        scheme
            .map_or(self.has_tls, |scheme| scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"))
    }

    /// Adds the headers that tell the instance about the client and the original request. All of them describe the same
    /// client and scheme.
    pub fn add_forwarding_headers(&self, headers: &mut HeaderMap, host: &HeaderValue) {
        let is_secure = self.is_secure(headers);
        let (scheme, port) = if is_secure { ("https", "443") } else { ("http", "80") };
        if self.trust == Trust::Nothing {
            headers.remove(&X_FORWARDED_FOR);
        }
        if self.trust != Trust::Everything {
            headers.remove(&X_FORWARDED_PREFIX);
            headers.remove(header::FORWARDED);
        }
        let client = last_forwarded_for(headers);
        if let Some(client) = client {
            headers.entry(header::FORWARDED).or_insert_with(|| forwarded_element(client, scheme));
        }
        append(headers, &X_FORWARDED_FOR, &self.text);
        append(headers, &header::FORWARDED, &self.forwarded[usize::from(is_secure)]);
        self.set_unless_trusted(headers, &X_REAL_IP, || {
            client.map_or_else(|| self.text.clone(), |client| printable(client.to_string()))
        });
        self.set_unless_trusted(headers, &X_FORWARDED_PROTO, || HeaderValue::from_static(scheme));
        self.set_unless_trusted(headers, &X_FORWARDED_HOST, || host.clone());
        self.set_unless_trusted(headers, &X_FORWARDED_PORT, || port_of(host).unwrap_or(HeaderValue::from_static(port)));
    }

    fn set_unless_trusted(&self, headers: &mut HeaderMap, name: &HeaderName, value: impl FnOnce() -> HeaderValue) {
        if self.trust != Trust::Everything || !headers.contains_key(name) {
            headers.insert(name, value());
        }
    }
}

/// The entries of a list. Each load balancer in the chain may have added a header line of its own.
fn entries<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// The address that the peer has appended. If that is invalid, earlier entries are not used instead, because a client
/// wrote them.
fn last_forwarded_for(headers: &HeaderMap) -> Option<IpAddr> {
    let last = str::from_utf8(entries(headers, &X_FORWARDED_FOR).next_back()?).ok()?;
    route_tags::forwarded_for(last).next().map(|address| address.to_canonical())
}

/// The scheme in the first element of `Forwarded` (RFC 7239 section 5.4).
fn forwarded_proto(headers: &HeaderMap) -> Option<&[u8]> {
    let first = str::from_utf8(entries(headers, &header::FORWARDED).next()?).ok()?;
    let mut pairs = first.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case("proto")).map(|(_, scheme)| scheme.trim_matches('"').as_bytes())
}

fn forwarded_element(address: IpAddr, scheme: &str) -> HeaderValue {
    printable(match address {
        IpAddr::V4(address) => format!("for={address};proto={scheme}"),
        IpAddr::V6(address) => format!("for=\"[{address}]\";proto={scheme}"),
    })
}

fn printable(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("addresses are printable")
}

/// Appends an entry to a list, and joins the list's lines.
fn append(headers: &mut HeaderMap, name: &HeaderName, value: &HeaderValue) {
    let mut all: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    all.push(value.as_bytes());
    let joined = HeaderValue::from_bytes(&all.join(&b", "[..]));
    headers.insert(name, joined.unwrap_or_else(|_| value.clone()));
}

fn port_of(host: &HeaderValue) -> Option<HeaderValue> {
    let colon = host.as_bytes().iter().rposition(|byte| *byte == b':')?;
    let digits =
        Some(&host.as_bytes()[colon + 1..]).filter(|port| !port.is_empty() && port.iter().all(u8::is_ascii_digit));
    HeaderValue::from_bytes(digits?).ok()
}

/// Tells the instance which prefix was removed from the path.
pub fn set_forwarded_prefix(headers: &mut HeaderMap, strip: &str) {
    if let Ok(prefix) = HeaderValue::from_str(strip) {
        headers.insert(&X_FORWARDED_PREFIX, prefix);
    }
}

/// The protocol that the client asks to upgrade to. HTTP/2 is excluded, because clients can use it from the start.
pub fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    let is_requested = connection_options(headers).any(|name| name == header::UPGRADE);
    (is_requested && !protocol.as_bytes().eq_ignore_ascii_case(b"h2c")).then(|| protocol.clone())
}

/// The headers that `Connection` names. There may be several lines of it (RFC 9110 section 5.3).
fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = HeaderName> {
    let lines = headers.get_all(header::CONNECTION).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).filter_map(|name| name.trim().parse().ok())
}

/// Whether the body has a transfer coding other than `chunked`. The proxy does not decode those,
/// and the instance would take the body for plain data.
pub fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    headers.get_all(header::TRANSFER_ENCODING).iter().any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
}

/// Removes hop-by-hop headers, including those that `Connection` names. Clients cannot use this to
/// remove the headers that identify them, because those are added afterwards.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = connection_options(headers).collect();
    for name in named.into_iter().filter(|name| *name != header::HOST && *name != header::CONTENT_LENGTH) {
        headers.remove(name);
    }
    for name in [&header::CONNECTION, &KEEP_ALIVE, &PROXY_CONNECTION, &header::UPGRADE] {
        headers.remove(name);
    }
    // A request with both headers may be an attempt at request smuggling (RFC 9112 section 6.3).
    if headers.remove(header::TRANSFER_ENCODING).is_some() {
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// Joins all `Cookie` headers into one: HTTP/2 may split them, but HTTP/1.1 requires a single one
/// (RFC 9113 section 8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    let all: Vec<&[u8]> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    fn forwarded_header(peer: &Peer, before: &[(&'static str, &'static str)], name: &str) -> String {
        let mut headers = headers(before);
        remove_hop_by_hop(&mut headers);
        peer.add_forwarding_headers(&mut headers, &HeaderValue::from_static("a.example:8080"));
        headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
    }

    #[test]
    fn only_a_trusted_peers_forwarding_headers_are_kept() {
        let balancer = Peer::new([10, 0, 0, 1].into(), Trust::Everything, false);
        let untrusted = Peer::new("2001:db8::1".parse().unwrap(), Trust::Nothing, false);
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
        let mut lines = HeaderMap::new();
        for line in ["198.51.100.1", "192.0.2.1"] {
            lines.append(&X_FORWARDED_FOR, HeaderValue::from_static(line));
        }
        balancer.add_forwarding_headers(&mut lines, &HeaderValue::from_static("a.example"));
        assert_eq!(lines.get_all(&X_FORWARDED_FOR).iter().collect::<Vec<_>>(), ["198.51.100.1, 192.0.2.1, 10.0.0.1"]);
    }

    /// `Forwarded`, `X-Real-Ip`, and `X-Forwarded-Proto`, `-Host`, `-Port` and `-Prefix` behind a balancer.
    fn behind_balancer(trust: Trust, before: &[(&'static str, &'static str)]) -> [String; 6] {
        let mut headers = headers(before);
        Peer::new([10, 0, 0, 1].into(), trust, false)
            .add_forwarding_headers(&mut headers, &HeaderValue::from_static("a.example"));
        [&header::FORWARDED, &X_REAL_IP, &X_FORWARDED_PROTO, &X_FORWARDED_HOST, &X_FORWARDED_PORT, &X_FORWARDED_PREFIX]
            .map(|name| headers.get(name).map_or("", |value| value.to_str().unwrap()).to_owned())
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

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut found = headers(&[
            ("connection", "keep-alive"),
            ("connection", "Upgrade, x-private, host"),
            ("upgrade", "websocket"),
            ("x-private", "1"),
            ("host", "a"),
            ("transfer-encoding", "chunked"),
            ("content-length", "5"),
            ("accept", "*/*"),
        ]);
        assert_eq!(upgrade(&found), Some(HeaderValue::from_static("websocket")));
        remove_hop_by_hop(&mut found);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found.contains_key("host") && found.contains_key("accept"));
        assert_eq!(upgrade(&headers(&[("upgrade", "h2c")])), None);
    }
}
