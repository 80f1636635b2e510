//! The firewall rules as values, and their translation to nf_tables expressions.

use super::nftables::{DATA_VALUE, Expression};
use super::{NFPROTO_IPV4, NFPROTO_IPV6};
use crate::message::Attributes;
use ipnet::{Ipv4Net, Ipv6Net};
use std::net::{IpAddr, SocketAddrV4};
use std::ops::RangeInclusive;

/// A condition for packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// The name of the incoming interface has this prefix, or does not.
    From {
        prefix: String,
        equal: bool,
    },
    /// The name of the outgoing interface has this prefix, or does not.
    To {
        prefix: String,
        equal: bool,
    },
    /// The incoming interface has exactly this name.
    FromLink(String),
    /// The outgoing interface has exactly this name.
    ToLink(String),
    Mark(u32),
    /// The packet is a TCP segment without SYN.
    WithinTcpConnection,
    /// The packet asks for a new TCP connection.
    OpensTcpConnection,
    /// The packet's connection has one of these states.
    State(State),
    /// The packet is for this address and port, by UDP or by TCP.
    Destination {
        at: SocketAddrV4,
        is_udp: bool,
    },
    /// The packet is for this port of any address.
    Port {
        port: u16,
        is_udp: bool,
    },
    /// The packet is one of IPv4. A table for both families needs this before it compares addresses.
    Ipv4,
    /// The packet comes from this range of addresses.
    Source(Ipv4Net),
    /// The packet is one of IPv6, and comes from this prefix of whole bytes.
    Ipv6Source(Ipv6Net),
    /// As [`Self::Ipv6Source`], for its destination.
    Ipv6Destination(Ipv6Net),
    /// The packet is for this range of addresses.
    DestinationRange(Ipv4Net),
    /// The packet is for this address, and of its family.
    Address(IpAddr),
    /// The packet has this transport protocol.
    Protocol(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Belongs to an accepted connection, or is an error message about one.
    Established,
    /// Belongs to no connection that could be tracked.
    Invalid,
    /// Belongs to a connection whose destination was translated.
    Translated,
    /// Belongs to a connection of which either end was translated.
    TranslatedAtAll,
    /// Is not the first of its connection, so it is too late to translate that.
    Confirmed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    /// Answers a TCP segment with a reset.
    Reset,
    /// Answers with "port unreachable". Only for tables of both families.
    PortUnreachable,
    MarkAndAccept(u32),
    /// Replaces the source address by that of the outgoing interface, and the source port by one in this
    /// range, if there is one.
    Masquerade(Option<RangeInclusive<u16>>),
    /// Replaces the destination address and port.
    DestinationNat(SocketAddrV4),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
}

// linux/netfilter/nf_tables.h
const VERDICT_REGISTER: u32 = 0;
const REGISTER: u32 = 1;
const SECOND_REGISTER: u32 = 2;
const META_DESTINATION: u16 = 1;
const META_KEY: u16 = 2;
const META_SOURCE: u16 = 3;
const MARK: u32 = 3;
const IIFNAME: u32 = 6;
const OIFNAME: u32 = 7;
const NFPROTO: u32 = 15;
const L4PROTO: u32 = 16;
const PAYLOAD_DESTINATION: u16 = 1;
const PAYLOAD_BASE: u16 = 2;
const PAYLOAD_OFFSET: u16 = 3;
const PAYLOAD_LENGTH: u16 = 4;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const COMPARE_SOURCE: u16 = 1;
const COMPARE_OPERATION: u16 = 2;
const COMPARE_DATA: u16 = 3;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const DATA_VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const CT_DESTINATION: u16 = 1;
const CT_KEY: u16 = 2;
const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;
const BITWISE_SOURCE: u16 = 1;
const BITWISE_DESTINATION: u16 = 2;
const BITWISE_LENGTH: u16 = 3;
const BITWISE_MASK: u16 = 4;
const BITWISE_XOR: u16 = 5;
const IMMEDIATE_DESTINATION: u16 = 1;
const IMMEDIATE_DATA: u16 = 2;
const NAT_TYPE: u16 = 1;
const NAT_FAMILY: u16 = 2;
const NAT_ADDRESS: u16 = 3;
const NAT_PORT: u16 = 5;
/// `NFT_NAT_DNAT`
const DESTINATION_NAT: u32 = 1;
const MASQUERADE_FLAGS: u16 = 1;
const MASQUERADE_PORT_MIN: u16 = 2;
const MASQUERADE_PORT_MAX: u16 = 3;
/// `NF_NAT_RANGE_PROTO_SPECIFIED`
const WITH_PORTS: u32 = 2;
const REJECT_TYPE: u16 = 1;
const REJECT_ICMP_CODE: u16 = 2;
const REJECT_TCP_RST: u32 = 1;
const REJECT_ICMPX_UNREACH: u32 = 2;
const REJECT_ICMPX_PORT_UNREACH: u8 = 1;
const EXTENSION_NAME: u16 = 1;
const EXTENSION_REVISION: u16 = 2;
const EXTENSION_INFO: u16 = 3;
/// The size of `struct xt_tcp` and of `struct xt_udp`, with their padding.
const PORTS_INFO_LEN: usize = 16;
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;

// Bits of a connection's state, in host byte order.
const INVALID: u32 = 1;
const ESTABLISHED: u32 = 2;
const RELATED: u32 = 4;
/// `IPS_DST_NAT`, a bit of a connection's status.
const DESTINATION_TRANSLATED: u32 = 1 << 5;
/// `IPS_CONFIRMED`
const CONFIRMED: u32 = 1 << 3;
/// `IPS_SRC_NAT`
pub(super) const SOURCE_TRANSLATED: u32 = 1 << 4;

// Offsets and lengths in the headers of IPv4, TCP and UDP.
const SOURCE: (u32, u32) = (12, 4);
const DESTINATION: (u32, u32) = (16, 4);
const DESTINATION_PORT: (u32, u32) = (2, 2);
const TCP_FLAGS: (u32, u32) = (13, 1);
const TCP_SYN: u8 = 2;
const TCP_ACK: u8 = 16;
const IPV6_SOURCE_AT: u32 = 8;
const IPV6_DESTINATION: (u32, u32) = (24, 16);
const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

/// `IFNAMSIZ`
const NAME_MAX: usize = 16;

impl Rule {
    /// Masquerades what matches. `nft` refuses to load a saved rule that has ports without a protocol, and with it the
    /// machine's whole ruleset. So TCP and UDP have a rule each, and a third takes the rest.
    pub fn masquerade(matches: &[Match], ports: &RangeInclusive<u16>) -> [Self; 3] {
        let with_ports = |protocol| Self {
            matches: [matches, &[Match::Protocol(protocol)]].concat(),
            action: Action::Masquerade(Some(ports.clone())),
        };
        [with_ports(TCP), with_ports(UDP), Self { matches: matches.to_vec(), action: Action::Masquerade(None) }]
    }

    pub fn expressions(&self) -> Vec<Expression> {
        let mut expressions: Vec<Expression> = self.matches.iter().flat_map(Match::expressions).collect();
        expressions.push(("counter", Attributes::default()));
        expressions.extend(self.action.expressions());
        expressions
    }

    /// The same for a table of iptables, whose older releases would misread a native comparison of ports. Also returns
    /// the protocol of such a comparison.
    pub fn iptables_expressions(&self) -> (Vec<Expression>, Option<u8>) {
        let Some((&Match::Port { port, is_udp }, others)) = self.matches.split_last() else {
            return (self.expressions(), None);
        };
        // The ranges of source and destination ports.
        let mut info = [0, u16::MAX, port, port].map(u16::to_ne_bytes).concat();
        info.resize(PORTS_INFO_LEN, 0);
        let extension = Attributes::default()
            .text(EXTENSION_NAME, if is_udp { "udp" } else { "tcp" })
            .number(EXTENSION_REVISION, 0)
            .bytes(EXTENSION_INFO, &info);
        let mut expressions: Vec<Expression> = others.iter().flat_map(Match::expressions).collect();
        expressions.extend(meta_equals(L4PROTO, protocol(is_udp)));
        expressions.extend([("match", extension), ("counter", Attributes::default())]);
        expressions.extend(self.action.expressions());
        (expressions, Some(protocol(is_udp)))
    }
}

impl Match {
    fn expressions(&self) -> Vec<Expression> {
        match self {
            Self::From { prefix, equal } => name(IIFNAME, prefix.as_bytes(), *equal),
            Self::To { prefix, equal } => name(OIFNAME, prefix.as_bytes(), *equal),
            Self::FromLink(link) => whole_name(IIFNAME, link),
            Self::ToLink(link) => whole_name(OIFNAME, link),
            Self::Mark(mark) => {
                let load = Attributes::default().number(META_KEY, MARK).number(META_DESTINATION, REGISTER);
                vec![("meta", load), compare(EQUAL, &mark.to_ne_bytes())]
            }
            Self::WithinTcpConnection => {
                let flags = vec![header(TRANSPORT_HEADER, TCP_FLAGS), masked(&[TCP_SYN]), compare(EQUAL, &[0])];
                [meta_equals(L4PROTO, TCP), flags].concat()
            }
            Self::OpensTcpConnection => {
                let flags =
                    vec![header(TRANSPORT_HEADER, TCP_FLAGS), masked(&[TCP_SYN | TCP_ACK]), compare(EQUAL, &[TCP_SYN])];
                [meta_equals(L4PROTO, TCP), flags].concat()
            }
            Self::State(State::TranslatedAtAll) => connection(CT_STATUS, SOURCE_TRANSLATED | DESTINATION_TRANSLATED),
            Self::State(State::Established) => connection(CT_STATE, ESTABLISHED | RELATED),
            Self::State(State::Confirmed) => connection(CT_STATUS, CONFIRMED),
            Self::State(State::Invalid) => connection(CT_STATE, INVALID),
            Self::State(State::Translated) => connection(CT_STATUS, DESTINATION_TRANSLATED),
            Self::Destination { at, is_udp } => {
                let address = vec![header(NETWORK_HEADER, DESTINATION), compare(EQUAL, &at.ip().octets())];
                [address, Self::Port { port: at.port(), is_udp: *is_udp }.expressions()].concat()
            }
            Self::Port { port, is_udp } => {
                let port = vec![header(TRANSPORT_HEADER, DESTINATION_PORT), compare(EQUAL, &port.to_be_bytes())];
                [meta_equals(L4PROTO, protocol(*is_udp)), port].concat()
            }
            Self::Ipv4 => meta_equals(NFPROTO, NFPROTO_IPV4),
            Self::Source(range) => address_in(SOURCE, range),
            Self::Ipv6Source(range) => ipv6_in(IPV6_SOURCE_AT, range),
            Self::Ipv6Destination(range) => ipv6_in(IPV6_DESTINATION.0, range),
            Self::DestinationRange(range) => address_in(DESTINATION, range),
            Self::Address(address) => {
                let (family, field, octets) = match address {
                    IpAddr::V4(address) => (NFPROTO_IPV4, DESTINATION, address.octets().to_vec()),
                    IpAddr::V6(address) => (NFPROTO_IPV6, IPV6_DESTINATION, address.octets().to_vec()),
                };
                [meta_equals(NFPROTO, family), vec![header(NETWORK_HEADER, field), compare(EQUAL, &octets)]].concat()
            }
            Self::Protocol(number) => meta_equals(L4PROTO, *number),
        }
    }
}

impl Action {
    fn expressions(&self) -> Vec<Expression> {
        match self {
            Self::Accept => vec![verdict(NF_ACCEPT)],
            Self::Drop => vec![verdict(NF_DROP)],
            Self::Reset => vec![("reject", Attributes::default().number(REJECT_TYPE, REJECT_TCP_RST))],
            Self::PortUnreachable => {
                let by_icmp = Attributes::default().number(REJECT_TYPE, REJECT_ICMPX_UNREACH);
                vec![("reject", by_icmp.bytes(REJECT_ICMP_CODE, &[REJECT_ICMPX_PORT_UNREACH]))]
            }
            Self::MarkAndAccept(mark) => vec![
                immediate(REGISTER, value(&mark.to_ne_bytes())),
                ("meta", Attributes::default().number(META_KEY, MARK).number(META_SOURCE, REGISTER)),
                verdict(NF_ACCEPT),
            ],
            Self::Masquerade(None) => vec![("masq", Attributes::default())],
            Self::Masquerade(Some(ports)) => vec![
                immediate(REGISTER, value(&ports.start().to_be_bytes())),
                immediate(SECOND_REGISTER, value(&ports.end().to_be_bytes())),
                ("masq", masquerade()),
            ],
            Self::DestinationNat(to) => vec![
                immediate(REGISTER, value(&to.ip().octets())),
                immediate(SECOND_REGISTER, value(&to.port().to_be_bytes())),
                ("nat", destination_nat()),
            ],
        }
    }
}

fn ipv6_in(offset: u32, range: &Ipv6Net) -> Vec<Expression> {
    let prefix = &range.network().octets()[..usize::from(range.prefix_len() / 8)];
    let address = vec![header(NETWORK_HEADER, (offset, prefix.len() as u32)), compare(EQUAL, prefix)];
    [meta_equals(NFPROTO, NFPROTO_IPV6), address].concat()
}

/// Whether an address field of the IP header is in the range.
fn address_in(field: (u32, u32), range: &Ipv4Net) -> Vec<Expression> {
    vec![header(NETWORK_HEADER, field), masked(&range.netmask().octets()), compare(EQUAL, &range.network().octets())]
}

fn protocol(is_udp: bool) -> u8 {
    if is_udp { UDP } else { TCP }
}

/// Compares one byte of the packet's metadata.
fn meta_equals(key: u32, value: u8) -> Vec<Expression> {
    let load = Attributes::default().number(META_KEY, key).number(META_DESTINATION, REGISTER);
    vec![("meta", load), compare(EQUAL, &[value])]
}

fn whole_name(key: u32, link: &str) -> Vec<Expression> {
    let mut whole = link.as_bytes().to_vec();
    whole.resize(NAME_MAX, 0);
    name(key, &whole, true)
}

/// Compares the beginning of an interface name.
fn name(key: u32, start: &[u8], equal: bool) -> Vec<Expression> {
    let load = Attributes::default().number(META_KEY, key).number(META_DESTINATION, REGISTER);
    vec![("meta", load), compare(if equal { EQUAL } else { NOT_EQUAL }, start)]
}

/// Whether the packet's connection has any of these bits.
fn connection(key: u32, bits: u32) -> Vec<Expression> {
    let load = Attributes::default().number(CT_KEY, key).number(CT_DESTINATION, REGISTER);
    vec![("ct", load), masked(&bits.to_ne_bytes()), compare(NOT_EQUAL, &[0; 4])]
}

/// Loads a field of a header.
fn header(base: u32, (offset, length): (u32, u32)) -> Expression {
    let parameters = Attributes::default()
        .number(PAYLOAD_DESTINATION, REGISTER)
        .number(PAYLOAD_BASE, base)
        .number(PAYLOAD_OFFSET, offset)
        .number(PAYLOAD_LENGTH, length);
    ("payload", parameters)
}

fn masked(mask: &[u8]) -> Expression {
    let parameters = Attributes::default()
        .number(BITWISE_SOURCE, REGISTER)
        .number(BITWISE_DESTINATION, REGISTER)
        .number(BITWISE_LENGTH, mask.len() as u32)
        .nested(BITWISE_MASK, value(mask))
        .nested(BITWISE_XOR, value(&vec![0; mask.len()]));
    ("bitwise", parameters)
}

fn compare(operation: u32, with: &[u8]) -> Expression {
    let parameters = Attributes::default()
        .number(COMPARE_SOURCE, REGISTER)
        .number(COMPARE_OPERATION, operation)
        .nested(COMPARE_DATA, value(with));
    ("cmp", parameters)
}

fn verdict(code: u32) -> Expression {
    let code = Attributes::default().number(VERDICT_CODE, code);
    immediate(VERDICT_REGISTER, Attributes::default().nested(DATA_VERDICT, code))
}

fn immediate(register: u32, data: Attributes) -> Expression {
    ("immediate", Attributes::default().number(IMMEDIATE_DESTINATION, register).nested(IMMEDIATE_DATA, data))
}

fn value(bytes: &[u8]) -> Attributes {
    Attributes::default().bytes(DATA_VALUE, bytes)
}

fn destination_nat() -> Attributes {
    Attributes::default()
        .number(NAT_TYPE, DESTINATION_NAT)
        .number(NAT_FAMILY, u32::from(NFPROTO_IPV4))
        .number(NAT_ADDRESS, REGISTER)
        .number(NAT_PORT, SECOND_REGISTER)
}

fn masquerade() -> Attributes {
    Attributes::default()
        .number(MASQUERADE_FLAGS, WITH_PORTS)
        .number(MASQUERADE_PORT_MIN, REGISTER)
        .number(MASQUERADE_PORT_MAX, SECOND_REGISTER)
}
