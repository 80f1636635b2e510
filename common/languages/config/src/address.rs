//! Addresses of servers: a host with an optional port, or a cloud auto-join query.

use crate::cloud_query::{CloudQuery, CloudQueryError};
use document::{Reader, Section};
use std::net::Ipv6Addr;

/// A host name or IP address, with an optional port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub host: String,
    pub port: Option<u16>,
}

/// Where to find servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinAddress {
    Host(HostPort),
    Cloud(CloudQuery),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("invalid address `{0}`: expected HOST[:PORT], such as \"10.0.0.1\" or \"server1.example:4647\"")]
    Host(String),
    #[error(transparent)]
    Cloud(#[from] CloudQueryError),
}

impl JoinAddress {
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        if CloudQuery::is_query(text) {
            Ok(Self::Cloud(CloudQuery::parse(text)?))
        } else {
            HostPort::parse(text).map(Self::Host)
        }
    }
}

impl HostPort {
    /// Parses `host`, `host:port`, `[v6]:port` or an IPv6 address with or without brackets.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if unbracketed.parse::<Ipv6Addr>().is_ok() {
            return Ok(Self { host: unbracketed.to_owned(), port: None });
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => {
                let Ok(port) = port.parse() else { return Err(AddressError::Host(text.to_owned())) };
                (host, Some(port))
            }
            None => (text, None),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_plain = host.chars().all(|letter| letter.is_ascii_alphanumeric() || ".-_:".contains(letter));
        if host.is_empty() || !is_plain {
            return Err(AddressError::Host(text.to_owned()));
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

pub(crate) fn host_ports(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<Vec<HostPort>> {
    reader.parsed_list(section, key, HostPort::parse)
}

pub(crate) fn join_addresses(
    reader: &mut Reader<'_>,
    section: &mut Section,
    key: &'static str,
) -> Option<Vec<JoinAddress>> {
    reader.parsed_list(section, key, JoinAddress::parse)
}

pub(crate) fn host_port(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<HostPort> {
    let hint = Some("for example \"10.0.0.1\" or \"server1.example:4647\"".to_owned());
    reader.parsed(section, key, "a host name or IP address", hint, |text| HostPort::parse(text).ok())
}

pub(crate) fn is_interface_name(name: &str) -> bool {
    /// The kernel's `IFNAMSIZ`, without the final zero.
    const NAME_BYTES_MAX: usize = 15;
    let is_address = name.parse::<std::net::Ipv4Addr>().is_ok();
    !is_address && (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains([' ', '/', ':', ',', '*'])
}
