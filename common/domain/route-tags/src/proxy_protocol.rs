//! The PROXY protocol: one header before the first byte of a connection, in which a load balancer passes on its
//! client's address. Versions 1 and 2 are read; version 1 is written, as by fabio.
//! <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>

use std::net::{IpAddr, SocketAddr};
use thiserror::Error;

/// Bytes that are enough to read any header's addresses: the longest header of version 1.
pub const BYTES_MAX: usize = 107;

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Signature, version and command, family, and the length of the rest.
const FIXED: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Bytes before those of the client.
    pub length: usize,
    /// `None` for the load balancer's own connections, as in its health checks.
    pub endpoints: Option<Endpoints>,
}

/// The client's connection to the load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub client: SocketAddr,
    pub destination: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("invalid PROXY protocol header")]
pub struct Malformed;

impl Header {
    /// Parses the beginning of a connection. `None` if more bytes are needed, of which there are never more than
    /// [`BYTES_MAX`].
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>, Malformed> {
        let common = bytes.len().min(SIGNATURE.len());
        if bytes[..common] == SIGNATURE[..common] { Self::parse_binary(bytes) } else { Self::parse_text(bytes) }
    }

    fn parse_binary(bytes: &[u8]) -> Result<Option<Self>, Malformed> {
        let Some((fixed, rest)) = bytes.split_at_checked(FIXED) else { return Ok(None) };
        let rest_length = usize::from(u16::from_be_bytes([fixed[14], fixed[15]]));
        let whole = |ends| Ok(Some(Self { length: FIXED + rest_length, endpoints: ends }));
        let addresses = match (fixed[12], fixed[13]) {
            (0x20, _) | (0x21, 0) => return whole(None),
            (0x21, 0x11) => 12,
            (0x21, 0x21) => 36,
            _ => return Err(Malformed),
        };
        if rest_length < addresses {
            return Err(Malformed);
        }
        let Some(addresses) = rest.get(..addresses) else { return Ok(None) };
        whole(Some(Endpoints::parse_binary(addresses).ok_or(Malformed)?))
    }

    fn parse_text(bytes: &[u8]) -> Result<Option<Self>, Malformed> {
        let prefix = b"PROXY ";
        let common = bytes.len().min(prefix.len());
        let line = &bytes[..bytes.len().min(BYTES_MAX)];
        let end = line.windows(2).position(|pair| pair == b"\r\n");
        match end {
            _ if bytes[..common] != prefix[..common] => Err(Malformed),
            None if bytes.len() >= BYTES_MAX => Err(Malformed),
            None => Ok(None),
            Some(end) => {
                let text = std::str::from_utf8(&line[prefix.len()..end]).map_err(|_| Malformed)?;
                Ok(Some(Self { length: end + 2, endpoints: Endpoints::parse_text(text)? }))
            }
        }
    }
}

impl Endpoints {
    /// Two addresses of the same family, then two ports.
    fn parse_binary(bytes: &[u8]) -> Option<Self> {
        let (addresses, ports) = bytes.split_at_checked(bytes.len().checked_sub(4)?)?;
        let (client, destination) = addresses.split_at(addresses.len() / 2);
        let client = SocketAddr::new(binary_address(client)?, u16::from_be_bytes([ports[0], ports[1]]));
        let destination = SocketAddr::new(binary_address(destination)?, u16::from_be_bytes([ports[2], ports[3]]));
        Some(Self { client, destination })
    }

    fn parse_text(text: &str) -> Result<Option<Self>, Malformed> {
        let mut words = text.split(' ');
        let is_ipv6 = match words.next() {
            Some("TCP4") => false,
            Some("TCP6") => true,
            Some("UNKNOWN") => return Ok(None),
            _ => return Err(Malformed),
        };
        let words: Vec<&str> = words.collect();
        let [client, destination, client_port, destination_port] = words[..] else { return Err(Malformed) };
        let client = text_address(client, client_port, is_ipv6)?;
        let destination = text_address(destination, destination_port, is_ipv6)?;
        Ok(Some(Self { client, destination }))
    }

    /// The header of version 1, for an instance that expects it.
    pub fn header(&self) -> String {
        let client = self.client.ip().to_canonical();
        let destination = self.destination.ip().to_canonical();
        let family = match (client, destination) {
            (IpAddr::V4(_), IpAddr::V4(_)) => "TCP4",
            (IpAddr::V6(_), IpAddr::V6(_)) => "TCP6",
            _ => return "PROXY UNKNOWN\r\n".to_owned(),
        };
        format!("PROXY {family} {client} {destination} {} {}\r\n", self.client.port(), self.destination.port())
    }
}

fn binary_address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?)),
        _ => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?)),
    }
}

fn text_address(address: &str, port: &str, is_ipv6: bool) -> Result<SocketAddr, Malformed> {
    match (address.parse::<IpAddr>(), port.parse()) {
        (Ok(address), Ok(port)) if address.is_ipv6() == is_ipv6 => Ok(SocketAddr::new(address, port)),
        _ => Err(Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ends(client: &str, destination: &str) -> Endpoints {
        Endpoints { client: client.parse().unwrap(), destination: destination.parse().unwrap() }
    }

    fn binary(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        [SIGNATURE, &[command, family][..], &(rest.len() as u16).to_be_bytes(), rest].concat()
    }

    #[test]
    fn both_versions_name_the_client() {
        let ipv4 = ends("192.0.2.1:4711", "10.0.0.9:443");
        let ipv6 = ends("[2001:db8::1]:4711", "[2001:db8::9]:443");
        let extra = b"\x03\x00\x04abcd";
        let addresses = [192, 0, 2, 1, 10, 0, 0, 9, 0x12, 0x67, 0x01, 0xbb];
        let long = ipv6.client.ip();
        let IpAddr::V6(long) = long else { panic!("an IPv6 address") };
        let long = [&long.octets()[..], &long.octets(), &[0, 1, 0, 2]].concat();
        for (header, expect) in [
            (b"PROXY TCP4 192.0.2.1 10.0.0.9 4711 443\r\n".to_vec(), Some(ipv4)),
            (b"PROXY TCP6 2001:db8::1 2001:db8::9 4711 443\r\n".to_vec(), Some(ipv6)),
            (b"PROXY UNKNOWN whatever\r\n".to_vec(), None),
            (binary(0x21, 0x11, &[&addresses[..], extra].concat()), Some(ipv4)),
            (binary(0x21, 0x21, &long), Some(ends("[2001:db8::1]:1", "[2001:db8::1]:2"))),
            (binary(0x20, 0x00, &[]), None),
            (binary(0x21, 0x00, extra), None),
        ] {
            let whole = [&header[..], b"GET /"].concat();
            assert_eq!(
                Header::parse(&whole),
                Ok(Some(Header { length: header.len(), endpoints: expect })),
                "{header:?}"
            );
            assert!((0..header.len().min(FIXED)).all(|length| Header::parse(&header[..length]) == Ok(None)));
        }
    }

    #[test]
    fn anything_else_is_refused() {
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"PROXY TCP4 192.0.2.1 10.0.0.9 4711\r\n",
            b"PROXY TCP4 2001:db8::1 2001:db8::9 4711 443\r\n",
            b"PROXY TCP4 192.0.2.1 10.0.0.9 4711 99999\r\n",
            b"PROXY UDP4 192.0.2.1 10.0.0.9 4711 443\r\n",
            &[b"PROXY ", &[b'x'; 200][..]].concat(),
            &binary(0x21, 0x11, &[0; 8]),
            &binary(0x31, 0x11, &[0; 12]),
            &binary(0x21, 0x12, &[0; 12]),
        ] {
            assert_eq!(Header::parse(bytes), Err(Malformed), "{bytes:?}");
        }
    }

    #[test]
    fn written_headers_are_version_1() {
        for (client, destination, expect) in [
            ("192.0.2.1:1", "10.0.0.9:2", "PROXY TCP4 192.0.2.1 10.0.0.9 1 2\r\n"),
            ("[::ffff:192.0.2.1]:1", "[::ffff:10.0.0.9]:2", "PROXY TCP4 192.0.2.1 10.0.0.9 1 2\r\n"),
            ("[2001:db8::1]:1", "[2001:db8::2]:2", "PROXY TCP6 2001:db8::1 2001:db8::2 1 2\r\n"),
            ("192.0.2.1:1", "[2001:db8::2]:2", "PROXY UNKNOWN\r\n"),
        ] {
            assert_eq!(ends(client, destination).header(), expect);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic_and_are_decided_within_the_limit(junk in proptest::collection::vec(any::<u8>(), 0..200), cut in 0_usize..60) {
            let _ = Header::parse(&junk);
            let signed = [&SIGNATURE[..cut.min(12)], &junk].concat();
            prop_assert!(signed.len() < BYTES_MAX || Header::parse(&signed) != Ok(None));
            let _ = Header::parse(&[&b"PROXY TCP4 "[..], &junk, b"\r\n"].concat());
        }
    }
}
