//! The tunnel between nodes: Geneve (RFC 8926) with one option that says what the inner frame is for.

use abi::{Be16, Be32, Node, PROOF_NONCE, Tunnel, UPLINK_READY, Uplink};

use crate::{
    Bytes, ETHERNET, IPV4, Ipv4, Skip, Transport, UDP,
    bytes::{part, set},
    checksum, swap_macs,
};

/// The UDP port registered for Geneve.
pub const GENEVE_PORT: Be16 = Be16::new(6081);
/// Length of everything in front of the inner frame.
pub const OUTER: usize = ETHERNET + IPV4 + UDP + GENEVE + OPTION;
/// How much longer an IP packet gets in the tunnel, as the link's MTU counts it: all outer headers but
/// Ethernet, plus the inner Ethernet header.
pub const ENCAP: usize = OUTER;

const GENEVE: usize = 8;
const OPTION: usize = 12;
const GENEVE_AT: usize = ETHERNET + IPV4 + UDP;
const OPTION_AT: usize = GENEVE_AT + GENEVE;

/// Option class from the experimental range (RFC 8926, section 7: 0xFF00..0xFFFF).
const CLASS: u16 = 0xff4d;
/// The "critical" bit, in the option's type and in the Geneve header: receivers that do not know the option
/// drop the packet.
const CRITICAL: u8 = 0x80;
const HEADER_CRITICAL: u8 = 0x40;
/// Protocol type for inner Ethernet frames (transparent Ethernet bridging).
const INNER_ETHERNET: u16 = 0x6558;

/// What a tunnelled frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A client's packet for the backend that the entry node chose. Its destination is still the original destination.
    Forward = 1,
    /// A reply to a client. Only the MAC addresses of the last hop are missing.
    Reply = 2,
    /// A packet between allocations, addressed to the receiver.
    Plain = 3,
    /// A probe that checks whether the other node's program runs. The option carries a number; the answer has
    /// type 5.
    Probe = 4,
    /// As [`Self::Forward`], for a flow with direct server return (DSR).
    ForwardDsr = 6,
}

impl Kind {
    #[inline(always)]
    const fn option_type(self) -> u8 {
        match self {
            Self::Forward | Self::ForwardDsr => CRITICAL | self as u8,
            Self::Reply | Self::Plain | Self::Probe => self as u8,
        }
    }

    #[inline(always)]
    const fn header_flags(self) -> u8 {
        match self {
            Self::Forward | Self::ForwardDsr => HEADER_CRITICAL,
            Self::Reply | Self::Plain | Self::Probe => 0,
        }
    }

    #[inline(always)]
    const fn from_option_type(value: u8) -> Option<Self> {
        match value {
            0x81 => Some(Self::Forward),
            0x86 => Some(Self::ForwardDsr),
            2 => Some(Self::Reply),
            3 => Some(Self::Plain),
            4 => Some(Self::Probe),
            _ => None,
        }
    }
}

/// The backend that the entry node chose, or that a reply is from. Given by address, as each agent assigns its own ids.
/// Zero for other kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(8))]
pub struct Target {
    pub addr: Be32,
    pub port: Be16,
    pub proto: u8,
}

/// The outer headers of a tunnelled frame.
#[derive(Clone, Copy, Debug)]
pub struct Outer {
    pub src_mac: [u8; 6],
    pub dst_mac: [u8; 6],
    pub src: Be32,
    pub dst: Be32,
    pub src_port: Be16,
    /// Total length of the inner IP packet.
    pub inner_len: u16,
    pub kind: Kind,
    pub target: Target,
}

impl Outer {
    /// The headers as bytes. The UDP checksum is zero, which RFC 8926, section 3.3, allows over IPv4: computing
    /// it would mean summing the whole frame.
    #[inline(always)]
    pub fn bytes(&self) -> [u8; OUTER] {
        let tunnel = build_tunnel([self.src_mac, self.dst_mac], [self.src, self.dst], 0);
        encap_headers(&tunnel, self.src_port, self.inner_len, self.kind, self.target)
    }
}

/// The outer headers that all frames to `node` share. All zero while the node cannot be reached.
pub fn tunnel_to(uplink: &Uplink, node: &Node) -> Tunnel {
    if uplink.flags & UPLINK_READY == 0 || node.addr.is_zero() || node.dmac == [0; 6] {
        return Tunnel::default();
    }
    let len_max = node.mtu(uplink).saturating_sub(ENCAP as u16) as u32;
    build_tunnel([uplink.mac, node.dmac], [uplink.addr, node.addr], len_max)
}

#[inline(always)]
fn build_tunnel([src_mac, dst_mac]: [[u8; 6]; 2], [src, dst]: [Be32; 2], len_max: u32) -> Tunnel {
    /// The Ethernet type of IPv4, and the first two bytes of the IPv4 header.
    const KIND: u64 = 0x0045_0008;
    /// Checksum of the header words that never change.
    const FIXED: u32 = 0x45 + 0x40 + (64 + ((Ipv4::PROTO_UDP as u32) << 8));
    let src_mac = mac(src_mac);
    let dst_mac = mac(dst_mac);
    let ends = word4(src) | word4(dst) << 32;
    Tunnel {
        start: [dst_mac | src_mac << 48, src_mac >> 16 | KIND << 32],
        ends,
        sum: checksum::folded(FIXED + checksum::words(ends)) as u32,
        len_max,
    }
}

/// The outer headers for a frame whose IP packet is `inner_len` bytes long.
///
/// Built from whole words, because this runs for most packets. Lengths may wrap for a frame that is segmented
/// later: segmentation writes them again.
#[inline(always)]
pub fn encap_headers(tunnel: &Tunnel, src_port: Be16, inner_len: u16, kind: Kind, target: Target) -> [u8; OUTER] {
    let udp_len = inner_len.wrapping_add((UDP + GENEVE + OPTION + ETHERNET) as u16);
    let total_len = low(udp_len.wrapping_add(IPV4 as u16));
    // Both summands have 16 bits, so one end-around carry is enough.
    let sum = tunnel.sum + total_len as u32;
    let geneve = (OPTION / 4) as u64 | (kind.header_flags() as u64) << 8 | low(INNER_ETHERNET) << 16;
    let option = low(CLASS) as u32 | (kind.option_type() as u32) << 16 | 2 << 24;
    let mut out = [0; OUTER];
    set(&mut out, 0, tunnel.start[0].to_le_bytes());
    set(&mut out, 8, tunnel.start[1].to_le_bytes());
    set(&mut out, 16, (total_len | 0x40 << 32 | (64 | (Ipv4::PROTO_UDP as u64) << 8) << 48).to_le_bytes());
    set(&mut out, 24, (!(sum + (sum >> 16)) as u16).to_le_bytes());
    set(&mut out, 26, tunnel.ends.to_le_bytes());
    set(&mut out, 34, (word2(src_port) | word2(GENEVE_PORT) << 16 | low(udp_len) << 32).to_le_bytes());
    set(&mut out, GENEVE_AT, geneve.to_le_bytes());
    set(&mut out, OPTION_AT, option.to_le_bytes());
    set(&mut out, OPTION_AT + 4, target.addr.to_bytes());
    set(&mut out, OPTION_AT + 8, target.port.to_bytes());
    set(&mut out, OPTION_AT + 10, [target.proto, 0]);
    out
}

// A 16-bit field in network order, as part of a little-endian word.
#[inline(always)]
const fn low(number: u16) -> u64 {
    u16::from_le_bytes(number.to_be_bytes()) as u64
}

#[inline(always)]
const fn word2(port: Be16) -> u64 {
    u16::from_le_bytes(port.to_bytes()) as u64
}

#[inline(always)]
const fn word4(address: Be32) -> u64 {
    u32::from_le_bytes(address.to_bytes()) as u64
}

#[inline(always)]
fn mac(mac: [u8; 6]) -> u64 {
    u32::from_le_bytes(part(&mac, 0)) as u64 | (u16::from_le_bytes(part(&mac, 4)) as u64) << 32
}

/// What a tunnelled frame carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inner {
    pub kind: Kind,
    pub target: Target,
}

/// Why a frame to the tunnel port is not from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelError {
    Truncated,
    /// Another Geneve version, inner protocol, network or set of options than nodes use.
    Foreign,
}

impl From<Skip> for TunnelError {
    fn from(_: Skip) -> Self {
        Self::Truncated
    }
}

/// Reads the tunnel headers of a frame that is UDP to the tunnel port over IPv4, without options and not
/// fragmented.
#[inline(always)]
pub fn parse_tunnel<B: Bytes + ?Sized>(frame: &B) -> Result<Inner, TunnelError> {
    let g = frame.get::<{ GENEVE + OPTION }>(GENEVE_AT).ok_or(TunnelError::Truncated)?;
    let known = g[0] == (OPTION / 4) as u8
        && g[2..4] == INNER_ETHERNET.to_be_bytes()
        && g[4] | g[5] | g[6] == 0
        && g[8..10] == CLASS.to_be_bytes()
        && g[11] & 0x1f == 2;
    if !known {
        return Err(TunnelError::Foreign);
    }
    let kind = Kind::from_option_type(g[10]).ok_or(TunnelError::Foreign)?;
    let target = Target { addr: Be32::from_bytes(part(&g, 12)), port: Be16::from_bytes(part(&g, 16)), proto: g[18] };
    Ok(Inner { kind, target })
}

/// The option type of an answer to [`Kind::Probe`].
const PROBE_REPLY: u8 = 5;

/// Whether the packet is the reply to a probe whose number is [`PROOF_NONCE`].
#[inline(always)]
pub fn is_proof_request<B: Bytes + ?Sized>(frame: &B, l4: &Transport) -> bool {
    !l4.is_tcp()
        && l4.src_port == GENEVE_PORT
        && frame.get::<8>(OPTION_AT + 4).is_some_and(|nonce| u64::from_be_bytes(nonce) == PROOF_NONCE)
}

/// Turns a probe into its reply, addressed to the sender.
#[inline(always)]
pub fn make_probe_reply<B: Bytes + ?Sized>(frame: &mut B) -> Option<()> {
    swap_macs(frame)?;
    let src = frame.get::<4>(ETHERNET + 12)?;
    let dst = frame.get::<4>(ETHERNET + 16)?;
    frame.put(ETHERNET + 12, dst)?;
    frame.put(ETHERNET + 16, src)?;
    let src_port = frame.get::<2>(ETHERNET + IPV4)?;
    let dst_port = frame.get::<2>(ETHERNET + IPV4 + 2)?;
    frame.put(ETHERNET + IPV4, dst_port)?;
    frame.put(ETHERNET + IPV4 + 2, src_port)?;
    frame.put(ETHERNET + IPV4 + 6, [0, 0])?; // no checksum
    frame.put(OPTION_AT + 2, [PROBE_REPLY])
}
