//! Finds the clients for whose first packet an operand lies in a range.

use crate::clients::{Clients, number};
use crate::marks::{Mark, Marks, reads_marks};
use crate::ruleset::{Byte, Element, Field, Operand};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

/// Clients are judged as if they sent from this port, which every system may choose.
const CLIENT_PORT: u16 = 50_000;
const TCP_FLAGS_AT: u32 = 13;
const TCP_SYN: u8 = 2;
// linux/netfilter.h
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;

/// Where packets arrive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: IpAddr,
    /// TCP or UDP.
    pub protocol: u8,
    pub interface: String,
    pub ifindex: u32,
}

/// The first packet of a connection from any client.
pub(crate) struct Packet<'a> {
    pub to: &'a Destination,
    pub port: u16,
    /// All comparisons so far have the same result for the ports from `port` to this one.
    pub last_equal_port: u16,
    pub connection_state: u32,
    /// Those of the clients that are being looked at.
    pub marks: Marks,
}

/// The clients that pass a test.
#[derive(Clone, Default)]
pub(crate) struct Matched {
    pub clients: Clients,
    /// If this is set, they only may pass, and it names what could not be evaluated.
    pub doubt: Option<&'static str>,
}

/// What the bytes of an operand are for a packet.
#[derive(Clone, Copy)]
enum Value {
    Known(u8),
    /// This byte of the destination port.
    Port(u32, u8),
    /// This byte of the client's address, under a mask.
    Client(u32, u8),
    Unknown(&'static str),
}

/// Bytes of an operand that are compared as one number.
enum Part {
    Known(Vec<u8>),
    Port,
    /// The beginning of the client's address, under these masks.
    Client(Vec<u8>),
    Unknown(&'static str),
}

impl Packet<'_> {
    pub fn matches<'e>(&mut self, operand: &[Byte], elements: impl IntoIterator<Item = &'e Element>) -> Matched {
        let parts = self.parts(operand);
        let mut bounds = Vec::new();
        let mut doubt = None;
        for element in elements {
            if let Some((clients, unknown)) = self.matches_element(&parts, element) {
                bounds.push(clients);
                doubt = doubt.or(unknown);
            }
        }
        Matched { clients: Clients::of_bounds(bounds), doubt }
    }

    /// Whether the result for this operand is the same for all ports, whatever rules have done to the packet.
    pub fn is_fixed(operand: &[Byte]) -> bool {
        !reads_marks(operand)
            && !operand.iter().any(|byte| matches!(byte.field, Field::TransportHeader | Field::ConnectionState))
    }

    /// The exclusive or of these operands. `None` if it is not known, or differs between clients or ports.
    pub fn mark(&mut self, operands: &[Operand]) -> Mark {
        let mut mark = [0; 4];
        for operand in operands {
            for (place, byte) in mark.iter_mut().zip(operand) {
                let Value::Known(value) = self.value(*byte) else { return None };
                *place ^= value;
            }
        }
        Some(mark)
    }

    fn matches_element(
        &mut self,
        parts: &[(Range<usize>, Part)],
        element: &Element,
    ) -> Option<((u128, u128), Option<&'static str>)> {
        let mut clients = (0, u128::MAX);
        let mut doubt = None;
        for (at, part) in parts {
            let low = element.low.get(at.clone())?;
            let high = element.high.get(at.clone())?;
            match part {
                Part::Known(value) if (low..=high).contains(&value.as_slice()) => {}
                Part::Known(_) => return None,
                Part::Port => {
                    let [low, high] = [low, high].map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]));
                    if self.port <= high {
                        let last = if self.port < low { low - 1 } else { high };
                        self.last_equal_port = self.last_equal_port.min(last);
                    }
                    if !(low..=high).contains(&self.port) {
                        return None;
                    }
                }
                Part::Client(mask) => {
                    let (first, last) = self.client_range(mask, low, high)?;
                    clients = (clients.0.max(first), clients.1.min(last));
                }
                Part::Unknown(name) => doubt = Some(*name),
            }
        }
        (clients.0 <= clients.1).then_some((clients, doubt))
    }

    /// The clients whose masked address lies between two values.
    fn client_range(&self, mask: &[u8], low: &[u8], high: &[u8]) -> Option<(u128, u128)> {
        let mut first = [0; 16];
        let mut last = [u8::MAX; 16];
        for (at, mask) in mask.iter().enumerate() {
            if low == high && low[at] & !mask != 0 {
                return None;
            }
            first[at] = low[at];
            last[at] = high[at] | !mask;
        }
        let address = |bytes: [u8; 16]| match self.to.address {
            IpAddr::V4(_) => number(Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]).into()),
            IpAddr::V6(_) => number(Ipv6Addr::from(bytes).into()),
        };
        Some((address(first), address(last)))
    }

    fn parts(&mut self, operand: &[Byte]) -> Vec<(Range<usize>, Part)> {
        let values: Vec<(Field, Value)> = operand.iter().map(|byte| (byte.field, self.value(*byte))).collect();
        let belong_together = |one: &(Field, Value), next: &(Field, Value)| {
            one.0 == next.0 && std::mem::discriminant(&one.1) == std::mem::discriminant(&next.1)
        };
        let mut parts = Vec::new();
        let mut at = 0;
        for run in values.chunk_by(belong_together) {
            let run: Vec<Value> = run.iter().map(|(_, value)| *value).collect();
            parts.push((at..at + run.len(), self.part(&run)));
            at += run.len();
        }
        parts
    }

    fn part(&mut self, run: &[Value]) -> Part {
        let mut bytes = Vec::new();
        for (index, value) in (0..).zip(run) {
            match *value {
                Value::Known(byte) | Value::Port(_, byte) => bytes.push(byte),
                Value::Client(offset, mask) if offset == index => bytes.push(mask),
                Value::Client(..) => return Part::Unknown("a part of the source address"),
                Value::Unknown(name) => return Part::Unknown(name),
            }
        }
        match run {
            [Value::Port(0, _), Value::Port(1, _)] => Part::Port,
            [Value::Port(..), ..] => {
                self.last_equal_port = self.port;
                Part::Known(bytes)
            }
            [Value::Client(..), ..] if is_prefix(&bytes) => Part::Client(bytes),
            [Value::Client(..), ..] => Part::Unknown("a non-contiguous mask"),
            _ => Part::Known(bytes),
        }
    }

    fn value(&mut self, Byte { field, offset, mask, xor }: Byte) -> Value {
        match self.read(field, offset) {
            Value::Known(byte) => Value::Known(byte & mask ^ xor),
            Value::Client(offset, _) if xor == 0 => Value::Client(offset, mask),
            _ if mask == 0 => Value::Known(xor),
            Value::Port(offset, byte) if (mask, xor) == (u8::MAX, 0) => Value::Port(offset, byte),
            Value::Port(_, byte) => Value::Port(u32::MAX, byte & mask ^ xor),
            Value::Client(..) => Value::Unknown("a changed source address"),
            unknown @ Value::Unknown(_) => unknown,
        }
    }

    fn read(&self, field: Field, offset: u32) -> Value {
        let of = |bytes: &[u8]| Value::Known(bytes.get(offset as usize).copied().unwrap_or_default());
        let is_ipv4 = self.to.address.is_ipv4();
        match field {
            Field::NetworkHeader => self.read_network_header(offset),
            Field::TransportHeader => match offset {
                0 | 1 => of(&CLIENT_PORT.to_be_bytes()),
                2 | 3 => Value::Port(offset - 2, self.port.to_be_bytes()[offset as usize - 2]),
                TCP_FLAGS_AT if self.to.protocol == abi::PROTO_TCP => Value::Known(TCP_SYN),
                _ => Value::Unknown("a field of the transport header"),
            },
            Field::Family => of(&[if is_ipv4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 }]),
            Field::EtherType => of(if is_ipv4 { &[0x08, 0x00] } else { &[0x86, 0xdd] }),
            Field::Protocol => of(&[self.to.protocol]),
            Field::InterfaceName => of(self.to.interface.as_bytes()),
            Field::InterfaceIndex => of(&self.to.ifindex.to_ne_bytes()),
            Field::Mark => self.marks.packet.map_or(Value::Unknown("a computed mark"), |mark| of(&mark)),
            Field::ConnectionMark => self.marks.connection.map_or(Value::Unknown("a computed mark"), |mark| of(&mark)),
            Field::ConnectionState => of(&self.connection_state.to_ne_bytes()),
            Field::Zero => Value::Known(0),
            Field::Unknown(name) => Value::Unknown(name),
        }
    }

    /// The packet has no options, and is no fragment.
    fn read_network_header(&self, offset: u32) -> Value {
        match (self.to.address, offset) {
            (IpAddr::V4(_), 0) => Value::Known(0x45),
            (IpAddr::V4(_), 6 | 7) => Value::Known(0),
            (IpAddr::V4(_), 9) | (IpAddr::V6(_), 6) => Value::Known(self.to.protocol),
            (IpAddr::V4(_), 12..16) => Value::Client(offset - 12, u8::MAX),
            (IpAddr::V4(own), 16..20) => Value::Known(own.octets()[offset as usize - 16]),
            (IpAddr::V6(_), 8..24) => Value::Client(offset - 8, u8::MAX),
            (IpAddr::V6(own), 24..40) => Value::Known(own.octets()[offset as usize - 24]),
            _ => Value::Unknown("a field of the IP header"),
        }
    }
}

fn is_prefix(mask: &[u8]) -> bool {
    let mut bytes = [0; 16];
    bytes[..mask.len()].copy_from_slice(mask);
    let mask = u128::from_be_bytes(bytes);
    mask.leading_ones() == mask.count_ones()
}
