//! Reads and rewrites the headers of a packet, or of the one that an ICMP error quotes. The kernel's
//! helpers do the access, because they also handle offloaded checksums.

use abi::masquerade::Address;
use abi::{PROTO_ICMP, PROTO_TCP, PROTO_UDP, barrier_memory};
use aya_ebpf::{
    bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM},
    helpers::{bpf_csum_diff, bpf_skb_load_bytes, bpf_skb_store_bytes},
    programs::TcContext,
};
use packet::{IPV4, TCP_ACK, TCP_SYN, ipv6::IPV6};

const PROTO_ICMPV6: u8 = 58;
const PROTO_SCTP: u8 = 132;
const IPV6_HOP_BY_HOP: u8 = 0;
const IPV6_FRAGMENT: u8 = 44;
const IPV6_OPTIONS: u8 = 60;
const EXTENSIONS_MAX: usize = 3;
/// An ICMP error quotes at least this much of the transport's header. It is also ICMP's own length.
const TRANSPORT_MIN: u32 = 8;
const IPV4_CHECKSUM_AT: u32 = 10;
const TCP_FLAGS_AT: u32 = 13;

/// Which of a header's addresses is on this node.
#[derive(Clone, Copy)]
pub enum End {
    Source = 0,
    Destination = 1,
}

#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// TCP or UDP.
    Ports,
    /// An echo request from this node, or its reply. Its identifier serves as the local port.
    Echo,
    /// Another protocol. Only its address can be changed.
    Fixed,
    Error,
    OtherIcmp,
    LaterFragment,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct Header {
    pub local: Address,
    pub remote: Address,
    pub local_port: u32,
    pub remote_port: u32,
    /// The id of a fragment's datagram.
    pub id: u32,
    pub proto: u8,
    /// The TCP flags, or zero.
    pub flags: u8,
    pub kind: Kind,
    pub is_fragment: bool,
    // Offsets in the frame.
    ip_at: u32,
    address_at: u32,
    transport_at: u32,
    port_at: u32,
    checksum_at: u32,
    /// The words that were loaded last.
    words: [u32; IPV6 / 4],
}

impl Header {
    /// Reads the headers of the packet at `at`. Returns `None` unless it is one of IP.
    #[inline(always)]
    pub fn read(&mut self, ctx: &TcContext, at: u32, local: End) -> Option<()> {
        self.ip_at = at;
        self.kind = Kind::Fixed;
        self.flags = 0;
        self.local_port = 0;
        self.remote_port = 0;
        if is_ipv4(ctx) {
            self.read_ipv4(ctx, local as usize)?;
        } else if ctx.skb.protocol() == 0x86dd_u16.to_be() as u32 {
            self.read_ipv6(ctx, local as usize)?;
        } else {
            return None;
        }
        barrier_memory();
        if self.kind != Kind::LaterFragment {
            match self.proto {
                PROTO_TCP | PROTO_UDP | PROTO_SCTP => self.read_ports(ctx, local as usize)?,
                PROTO_ICMP => self.read_icmp(ctx, local as usize)?,
                _ => {}
            }
        }
        barrier_memory();
        Some(())
    }

    #[inline(always)]
    fn read_ipv4(&mut self, ctx: &TcContext, local: usize) -> Option<()> {
        self.load(ctx, self.ip_at, IPV4 as u32)?;
        let mapped = |address| [0, 0, 0xffff_u32.to_be(), address];
        self.local = mapped(self.words[3 + local]);
        self.remote = mapped(self.words[4 - local]);
        self.address_at = self.ip_at + 12 + 4 * local as u32;
        self.transport_at = self.ip_at + 4 * (self.word(0) >> 24 & 0xf);
        self.proto = (self.word(2) >> 16) as u8;
        self.id = self.word(1) >> 16;
        // The bit for "more fragments", followed by the offset.
        self.is_fragment = self.word(1) & 0x3fff != 0;
        if self.word(1) & 0x1fff != 0 {
            self.kind = Kind::LaterFragment;
        }
        Some(())
    }

    #[inline(always)]
    fn read_ipv6(&mut self, ctx: &TcContext, local: usize) -> Option<()> {
        self.load(ctx, self.ip_at, IPV6 as u32)?;
        self.local = core::array::from_fn(|word| self.words[2 + 4 * local + word]);
        self.remote = core::array::from_fn(|word| self.words[6 - 4 * local + word]);
        // Such an address would find the flows of an IPv4 peer.
        if self.remote[0] | self.remote[1] == 0 {
            return None;
        }
        self.address_at = self.ip_at + 8 + 16 * local as u32;
        self.transport_at = self.ip_at + IPV6 as u32;
        self.proto = (self.word(1) >> 8) as u8;
        self.is_fragment = false;

        for _ in 0..EXTENSIONS_MAX {
            barrier_memory();
            let extension = self.proto;
            if self.is_fragment || !matches!(extension, IPV6_HOP_BY_HOP | IPV6_OPTIONS | IPV6_FRAGMENT) {
                break;
            }
            self.load(ctx, self.transport_at, 8)?;
            self.proto = (self.word(0) >> 24) as u8;
            self.transport_at += 8;
            if extension == IPV6_FRAGMENT {
                self.is_fragment = true;
                self.id = self.word(1);
                if self.word(0) & 0xfff8 != 0 {
                    self.kind = Kind::LaterFragment;
                }
            } else {
                self.transport_at += 8 * (self.word(0) >> 16 & 0xff);
            }
        }
        if self.proto == PROTO_ICMPV6 {
            self.proto = PROTO_ICMP;
        }
        Some(())
    }

    #[inline(always)]
    fn read_ports(&mut self, ctx: &TcContext, local: usize) -> Option<()> {
        self.load(ctx, self.transport_at, TRANSPORT_MIN)?;
        let ports = [self.word(0) >> 16, self.word(0) & 0xffff];
        self.local_port = ports[local];
        self.remote_port = ports[1 - local];
        self.port_at = self.transport_at + 2 * local as u32;
        if self.proto == PROTO_UDP {
            self.kind = Kind::Ports;
            self.checksum_at = self.transport_at + 6;
        } else if self.proto == PROTO_TCP {
            self.kind = Kind::Ports;
            self.checksum_at = self.transport_at + 16;
            // An ICMP error may quote less.
            if self.load(ctx, self.transport_at + TCP_FLAGS_AT, 1).is_some() {
                self.flags = (self.word(0) >> 24) as u8;
            }
        }
        Some(())
    }

    #[inline(always)]
    fn read_icmp(&mut self, ctx: &TcContext, local: usize) -> Option<()> {
        self.load(ctx, self.transport_at, TRANSPORT_MIN)?;
        self.checksum_at = self.transport_at + 2;
        self.port_at = self.transport_at + 4;
        self.local_port = self.word(1) >> 16;
        // RFC 792, and RFC 4443, section 2.1.
        let icmp_type = self.word(0) >> 24;
        let is_error = if is_ipv4(ctx) { matches!(icmp_type, 3 | 11 | 12) } else { icmp_type < 128 };
        let echo_type = if is_ipv4(ctx) { [8, 0][local] } else { [128, 129][local] };
        self.kind = if is_error {
            Kind::Error
        } else if icmp_type == echo_type {
            Kind::Echo
        } else {
            Kind::OtherIcmp
        };
        Some(())
    }

    #[inline(always)]
    pub fn is_syn(&self) -> bool {
        self.flags & (TCP_SYN | TCP_ACK) == TCP_SYN
    }

    /// Where the packet that this error quotes begins.
    #[inline(always)]
    pub fn quote_at(&self) -> u32 {
        self.transport_at + TRANSPORT_MIN
    }

    /// Replaces the local address.
    #[inline(always)]
    pub fn set_address(&self, ctx: &TcContext, address: &Address) -> Option<()> {
        let difference = self.store_address(ctx, address, BPF_F_RECOMPUTE_CSUM)?;
        let has_pseudo_header = match self.kind {
            Kind::Ports => true,
            Kind::Echo | Kind::Error | Kind::OtherIcmp => !is_ipv4(ctx),
            Kind::Fixed | Kind::LaterFragment => false,
        };
        if has_pseudo_header { self.update_checksum(ctx, 0, difference, BPF_F_PSEUDO_HDR) } else { Some(()) }
    }

    /// Replaces the local address of a quoted packet. Receivers do not check the checksum of its
    /// transport, of which they usually get only a part.
    #[inline(always)]
    pub fn set_quoted_address(&self, ctx: &TcContext, address: &Address, error: &Self) -> Option<()> {
        let difference = self.store_address(ctx, address, 0)?;
        // In IPv4, the change of the quoted header's checksum cancels that of the address.
        if is_ipv4(ctx) { Some(()) } else { error.update_checksum(ctx, 0, difference, 0) }
    }

    /// Replaces the local port. `packet` has the checksum that covers it.
    #[inline(always)]
    pub fn set_port(&self, ctx: &TcContext, port: u16, packet: &Self) -> Option<()> {
        store(ctx, self.port_at, &port.to_be(), 0)?;
        let before = (self.local_port as u16).to_be();
        packet.update_checksum(ctx, before as u64, port.to_be() as u64, size_of::<u16>() as u32)
    }

    /// Returns the difference that the new address makes to a checksum.
    #[inline(always)]
    fn store_address(&self, ctx: &TcContext, address: &Address, ipv6_flags: u32) -> Option<u64> {
        let len = size_of::<Address>() as u32;
        // SAFETY: the helper only reads both addresses.
        let difference =
            unsafe { bpf_csum_diff(self.local.as_ptr().cast_mut(), len, address.as_ptr().cast_mut(), len, 0) };
        if is_ipv4(ctx) {
            store(ctx, self.address_at, &address[3], 0)?;
            ctx.l3_csum_replace((self.ip_at + IPV4_CHECKSUM_AT) as usize, 0, difference as u64, 0).ok()?;
        } else {
            store(ctx, self.address_at, address, ipv6_flags)?;
        }
        Some(difference as u64)
    }

    #[inline(always)]
    fn update_checksum(&self, ctx: &TcContext, from: u64, to: u64, flags: u32) -> Option<()> {
        // In UDP, zero means that there is no checksum.
        let flags = if self.proto == PROTO_UDP { flags | BPF_F_MARK_MANGLED_0 } else { flags };
        ctx.l4_csum_replace(self.checksum_at as usize, from, to, flags as u64).ok()
    }

    #[inline(always)]
    fn load(&mut self, ctx: &TcContext, at: u32, len: u32) -> Option<()> {
        // SAFETY: the context is the one the program was called with, and the verifier checks the
        // length.
        (unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), at, self.words.as_mut_ptr().cast(), len) } == 0).then_some(())
    }

    #[inline(always)]
    fn word(&self, index: usize) -> u32 {
        u32::from_be(self.words[index])
    }
}

#[inline(always)]
pub fn is_ipv4(ctx: &TcContext) -> bool {
    ctx.skb.protocol() == 0x0800_u16.to_be() as u32
}

/// Compares two addresses word by word. Comparing the arrays would call `memcmp`.
#[inline(always)]
pub fn is_same(a: &Address, b: &Address) -> bool {
    let differs = |index: usize| abi::barrier_var(a[index] ^ b[index]);
    differs(0) | differs(1) | differs(2) | differs(3) == 0
}

#[inline(always)]
fn store<T>(ctx: &TcContext, at: u32, value: &T, flags: u32) -> Option<()> {
    let bytes = core::ptr::from_ref(value).cast();
    // SAFETY: the context is the one the program was called with, and the length is the value's.
    (unsafe { bpf_skb_store_bytes(ctx.skb.skb, at, bytes, size_of::<T>() as u32, flags as u64) } == 0).then_some(())
}
