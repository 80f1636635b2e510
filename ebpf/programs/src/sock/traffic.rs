//! Counts the traffic of [edges] at their sockets: connections, bytes, HTTP requests, and how
//! connections end.
//!
//! ```text
//! connect, sendmsg   a socket addresses a service: it is counted here, at the caller's node
//! socket_stats       an instance accepts a flow of the flow table: it is counted here, at the instance's node;
//!                    connections are established and end
//! traffic_ingress,   every packet of the machine's sockets; those without an edge get one lookup
//! traffic_egress
//! ```
//!
//! Bytes towards the instance are added up in the socket's storage, and counted with the instance's
//! next segment. So a request and its response take one lookup of the edge. Retransmitted bytes
//! count again. Without the two programs for packets, bytes are taken from the kernel's statistics
//! when a connection ends.

use crate::{
    shared::{
        flow_table, lookup,
        maps::{SOCKET_TRAFFIC, UPLINK},
        telemetry::edges::{self, Edge, add},
    },
    sock::tuple::SocketTuple,
};
use abi::{
    Be16, Be32, Ip6, PROTO_TCP, PROTO_UDP, SocketTraffic, TrafficKey, barrier_var_u64, is_surrogate,
    traffic::{CALLER_ADDRESS, CALLER_CGROUP, CALLER_NETNS, ROLE_CLIENT, ROLE_NONE, ROLE_SERVER},
};
use aya_ebpf::{
    EbpfContext,
    bindings::{BPF_SK_STORAGE_GET_F_CREATE, BPF_TCP_ESTABLISHED, BPF_TCP_SYN_SENT, bpf_sock, bpf_sock_ops},
    helpers::{
        bpf_get_current_cgroup_id, bpf_get_netns_cookie, bpf_ktime_get_ns, bpf_skb_load_bytes,
        generated::bpf_sk_storage_get,
    },
    macros::cgroup_skb,
    programs::{SkBuffContext, SockAddrContext},
};
use core::ptr::null_mut;
use packet::{
    IPV4, TCP, TCP_RST, UDP,
    exchange::{Phase, STATUS_LINE},
    ipv6::IPV6,
};

/// The only verdict of these programs, which just watch.
const PASS: i32 = 1;

/// Adds the calling process to the key of an edge. `source` is the address of its network
/// namespace.
#[inline(always)]
pub fn from_process(ctx: &SockAddrContext, source: Be32, target: TrafficKey) -> TrafficKey {
    // Processes on the host share an address and differ by cgroup. Containers in an engine's
    // network share another address and differ by namespace.
    let (caller_kind, caller) = match UPLINK.get(0) {
        // SAFETY: the helper has no preconditions.
        Some(uplink) if source == uplink.addr => (CALLER_CGROUP, unsafe { bpf_get_current_cgroup_id() }),
        // SAFETY: the helper takes this program type's context.
        Some(uplink) if source == uplink.overlay_addr => (CALLER_NETNS, unsafe { bpf_get_netns_cookie(ctx.as_ptr()) }),
        _ => (CALLER_ADDRESS, source.get() as u64),
    };
    TrafficKey { caller, caller_kind, ..target }
}

/// Makes the packets of a client's socket count for this edge. `is_new` says whether the socket
/// addresses this backend for the first time.
#[inline(always)]
pub fn attach_edge(ctx: &SockAddrContext, key: &TrafficKey, is_new: bool) {
    // SAFETY: this program type may read these bytes of its context.
    let Some(socket) = storage(unsafe { (*ctx.sock_addr).__bindgen_anon_1.sk }, Create::Yes) else { return };
    socket.key = *key;
    socket.role = ROLE_CLIENT;
    if is_new && key.proto == PROTO_UDP {
        // Resolvers connect UDP sockets only to learn their source address, so a flow counts with
        // its first packet.
        if edges::sees_packets() {
            socket.is_opening = 1;
        } else if let Some(edge) = Edge::of(key) {
            add!(edge, connections, 1);
        }
    }
}

/// Counts a connection that an instance has accepted from this node. `rtt_us` is that of its
/// handshake.
#[inline(always)]
pub fn on_established(socket: *mut bpf_sock, rtt_us: u32) {
    let Some(socket) = storage(socket, Create::No).filter(|socket| socket.role == ROLE_CLIENT) else { return };
    let Some(edge) = Edge::of(&socket.key) else { return };
    add!(edge, connections, 1);
    add!(edge, connect_us, rtt_us as u64);
    add!(edge, connects_timed, 1);
}

/// Whether the socket has an edge.
#[inline(always)]
pub fn is_counted(socket: *mut bpf_sock) -> bool {
    storage(socket, Create::No).is_some()
}

/// Makes the packets of an accepted connection count, if its client came by the packet path.
/// Returns whether it did.
#[inline(always)]
pub fn on_accepted(ops: *const bpf_sock_ops) -> bool {
    let Some(key) = SocketTuple::of_connection(ops).edge(PROTO_TCP) else { return false };
    // SAFETY: this program type may read these bytes of its context.
    let Some(socket) = storage(unsafe { (*ops).__bindgen_anon_2.sk }, Create::Yes) else { return false };
    socket.key = key;
    socket.role = ROLE_SERVER;
    true
}

/// Counts how a connection has ended. `before` is its last state, and `payload` what it has sent
/// and received.
#[inline(always)]
pub fn on_closed(socket: *mut bpf_sock, before: u32, payload: [u64; 2]) {
    let Some(socket) = storage(socket, Create::No).filter(|socket| socket.role != ROLE_NONE) else { return };
    let is_client = socket.role == ROLE_CLIENT;
    let phase = Phase(socket.phase);
    let [sent, received] = payload;

    // An established connection closes at once only if it is aborted. If the peer has not reset it,
    // this end has.
    let is_by_instance = is_client == (socket.is_reset_by_peer != 0) || !edges::sees_packets();
    let is_reset = before == BPF_TCP_ESTABLISHED && is_by_instance;
    // Take the bytes from the kernel's statistics only if no program has counted the socket's
    // packets. An earlier agent's programs may have, which the phase shows.
    let (bytes_in, bytes_out) = if edges::sees_packets() || phase != Phase::NEW {
        (take_bytes_in(socket), 0)
    } else if is_client {
        (sent, received)
    } else {
        (received, sent)
    };
    if (before == BPF_TCP_SYN_SENT || phase == Phase::WAITING || is_reset || bytes_in | bytes_out != 0)
        && let Some(edge) = Edge::of(&socket.key)
    {
        add!(edge, bytes_in, bytes_in);
        add!(edge, bytes_out, bytes_out);
        // A failure counts only once, under the first of these that applies.
        if before == BPF_TCP_SYN_SENT {
            add!(edge, connect_failures, 1);
        } else if phase == Phase::WAITING {
            add!(edge, unanswered, 1);
        } else if is_reset {
            add!(edge, resets, 1);
        }
    }
    // The socket may connect again, to something else.
    socket.role = ROLE_NONE;
    socket.phase = Phase::NEW.0;
    socket.is_reset_by_peer = 0;
}

/// Counts a packet that a socket receives.
#[cgroup_skb(ingress)]
pub fn traffic_ingress(ctx: SkBuffContext) -> i32 {
    let _ = try_traffic_ingress(&Skb(&ctx));
    PASS
}

/// Counts a packet that a socket sends.
#[cgroup_skb(egress)]
pub fn traffic_egress(ctx: SkBuffContext) -> i32 {
    let _ = try_traffic_egress(&Skb(&ctx));
    PASS
}

#[inline(always)]
fn try_traffic_ingress(skb: &Skb<'_>) -> Option<()> {
    let (proto, at) = skb.transport()?;
    if proto == PROTO_UDP {
        return on_datagram_received(skb, at);
    }
    let socket = storage(skb.socket(), Create::No)?;
    let segment = Segment::parse(skb, at)?;
    // `on_closed` needs to know which end has reset the connection.
    if segment.flags & TCP_RST != 0 {
        socket.is_reset_by_peer = 1;
    }
    match socket.role {
        ROLE_CLIENT => from_instance(skb, socket, &segment),
        ROLE_SERVER => to_instance(skb, socket, &segment),
        _ => None,
    }
}

#[inline(always)]
fn try_traffic_egress(skb: &Skb<'_>) -> Option<()> {
    let socket = storage(skb.socket(), Create::No)?;
    let (proto, at) = skb.transport()?;
    if proto == PROTO_UDP {
        return on_datagram_sent(skb, at, socket);
    }
    let segment = Segment::parse(skb, at)?;
    match socket.role {
        ROLE_CLIENT => to_instance(skb, socket, &segment),
        ROLE_SERVER => from_instance(skb, socket, &segment),
        _ => None,
    }
}

/// Handles a segment on its way to the instance. It only updates the socket's storage, and notes
/// when an HTTP request begins.
#[inline(always)]
fn to_instance(skb: &Skb<'_>, socket: &mut SocketTraffic, segment: &Segment) -> Option<()> {
    if segment.len == 0 {
        return None;
    }
    socket.bytes_in = socket.bytes_in.wrapping_add(segment.len);
    let phase = Phase(socket.phase);
    if phase.expects_request() {
        let phase = phase.after_request(skb.start_of::<4>(segment));
        if phase == Phase::WAITING {
            socket.started_ns = now_ns();
        }
        socket.phase = phase.0;
    }
    Some(())
}

/// Handles a segment from the instance, and adds the bytes of both directions to the edge.
#[inline(always)]
fn from_instance(skb: &Skb<'_>, socket: &mut SocketTraffic, segment: &Segment) -> Option<()> {
    let bytes_in = take_bytes_in(socket);
    if bytes_in == 0 && segment.len == 0 {
        return None;
    }
    let edge = Edge::of(&socket.key)?;
    if bytes_in != 0 {
        add!(edge, bytes_in, bytes_in);
    }
    if segment.len != 0 {
        add!(edge, bytes_out, segment.len as u64);
        count_response(skb, socket, segment, edge);
    }
    Some(())
}

/// Counts an HTTP response by its status class, if the segment begins one, and the time since its
/// request.
#[inline(always)]
fn count_response(skb: &Skb<'_>, socket: &mut SocketTraffic, segment: &Segment, edge: Edge) {
    let before = Phase(socket.phase);
    if !before.expects_response() {
        return;
    }
    let (phase, class) = before.after_response(skb.start_of::<STATUS_LINE>(segment));
    socket.phase = phase.0;
    let Some(class) = class else { return };
    // The compiler knows that the class is in range and would drop the check, but the verifier must
    // see it.
    let class = barrier_var_u64(class as u64) as usize;
    if class < 5 {
        add!(edge, responses[class], 1);
    }
    if before == Phase::WAITING {
        edge.add_response_time(now_ns().wrapping_sub(socket.started_ns) / 1_000);
    }
}

/// The bytes towards the instance that have not been counted. The two directions may run on
/// different CPUs, so each writes only its own word.
#[inline(always)]
fn take_bytes_in(socket: &mut SocketTraffic) -> u64 {
    // SAFETY: the pointer comes from a reference.
    let total = unsafe { core::ptr::read_volatile(&socket.bytes_in) };
    let pending = total.wrapping_sub(socket.bytes_in_counted) as i32;
    if pending <= 0 {
        return 0;
    }
    socket.bytes_in_counted = total;
    pending as u64
}

/// Counts a received datagram: a reply to this socket, or a request of a flow in the flow table.
#[inline(always)]
fn on_datagram_received(skb: &Skb<'_>, at: usize) -> Option<()> {
    let tuple = SocketTuple::of_packet(skb, at)?.reversed();
    let len = skb.datagram_len(at);
    if let Some(socket) = storage(skb.socket(), Create::No)
        && tuple.leads_to_instance_of(socket)
    {
        add!(Edge::of(&socket.key)?, bytes_out, len);
        return None;
    }
    add!(Edge::of(&tuple.edge(PROTO_UDP)?)?, bytes_in, len);
    // From now on, the datagrams that the socket sends are looked up too.
    storage(skb.socket(), Create::Yes)?.serves_flows = 1;
    Some(())
}

/// Counts a sent datagram: a request of this socket, or a reply of a flow in the flow table.
#[inline(always)]
fn on_datagram_sent(skb: &Skb<'_>, at: usize, socket: &mut SocketTraffic) -> Option<()> {
    let tuple = SocketTuple::of_packet(skb, at)?;
    let len = skb.datagram_len(at);
    if tuple.leads_to_instance_of(socket) {
        let edge = Edge::of(&socket.key)?;
        add!(edge, bytes_in, len);
        if socket.is_opening != 0 {
            socket.is_opening = 0;
            add!(edge, connections, 1);
        }
    } else if socket.serves_flows != 0 {
        add!(Edge::of(&tuple.edge(PROTO_UDP)?)?, bytes_out, len);
    }
    Some(())
}

impl SocketTuple {
    /// The tuple of the sender of a packet whose transport header is at `at`.
    #[inline(always)]
    fn of_packet(skb: &Skb<'_>, at: usize) -> Option<Self> {
        let ipv4 = |at| Some(Ip6::MAPPED.map_ipv4(Be32::from_raw(u32::from_ne_bytes(skb.get(at)?))));
        let ipv6 = |at| Some(Ip6 { high: u64::from_ne_bytes(skb.get(at)?), low: u64::from_ne_bytes(skb.get(at + 8)?) });
        // The numbers are the offsets of the source and destination addresses in each IP header.
        let (local, remote, ports) =
            if at == IPV4 { (ipv4(12)?, ipv4(16)?, skb.get(IPV4)?) } else { (ipv6(8)?, ipv6(24)?, skb.get(IPV6)?) };
        let ports = u32::from_ne_bytes(ports);
        Some(Self {
            local,
            remote,
            local_port: Be16::from_raw(ports as u16),
            remote_port: Be16::from_raw((ports >> 16) as u16),
        })
    }

    /// Whether the remote end is the instance that a UDP socket has addressed last.
    #[inline(always)]
    fn leads_to_instance_of(&self, socket: &SocketTraffic) -> bool {
        let TrafficKey { backend, backend_port, .. } = socket.key;
        let remote = if is_surrogate(backend) { self.remote.surrogate() } else { self.remote.embedded_ipv4() };
        socket.role == ROLE_CLIENT && remote == backend && (backend_port.is_zero() || backend_port == self.remote_port)
    }

    /// The edge, if the flow table has a flow from the remote end to the local one.
    #[inline(always)]
    fn edge(&self, proto: u8) -> Option<TrafficKey> {
        let uplink = lookup::uplink()?;
        let backend = self.local.embedded_ipv4();
        let backend_port = self.local_port;
        // This rules out most sockets before the flow table is searched.
        if backend != uplink.addr && lookup::endpoint(backend).is_none() {
            return None;
        }
        let key = self.flow_key(proto, uplink);
        let flow = flow_table::lookup(&key).ok()??;
        flow.with_key(&key, backend_port).edge()
    }
}

/// What the counters need of a TCP segment.
struct Segment {
    flags: u8,
    payload_at: u32,
    /// Length of the payload.
    len: u32,
}

impl Segment {
    #[inline(always)]
    fn parse(skb: &Skb<'_>, at: usize) -> Option<Self> {
        // Bytes 12 and 13 of a TCP header hold its length in words and its flags. Each branch reads
        // at a constant offset.
        let header = if at == IPV4 { skb.get::<2>(IPV4 + 12) } else { skb.get::<2>(IPV6 + 12) };
        let [words, flags] = header?;
        let payload_at = at as u32 + ((words >> 4) as u32 * 4).max(TCP as u32);
        Some(Self { flags, payload_at, len: skb.0.len().checked_sub(payload_at)? })
    }
}

/// A packet of a socket. It begins with its IP header, and the headers are in linear memory.
struct Skb<'a>(&'a SkBuffContext);

impl Skb<'_> {
    #[inline(always)]
    fn socket(&self) -> *mut bpf_sock {
        // SAFETY: the context is the one the program was called with.
        unsafe { (&raw const (*self.0.skb.skb).__bindgen_anon_2.sk).read_volatile() }
    }

    /// The protocol and the offset of its header. `None` for others than TCP and UDP, and behind
    /// IPv4 options or IPv6 extension headers.
    #[inline(always)]
    fn transport(&self) -> Option<(u8, usize)> {
        let header = self.get::<10>(0)?;
        let (proto, at) = match header[0] {
            // The first byte has the IP version and, for IPv4, the header's length.
            0x45 => (header[9], IPV4),
            0x60..=0x6f => (header[6], IPV6),
            _ => return None,
        };
        (proto == PROTO_TCP || proto == PROTO_UDP).then_some((proto, at))
    }

    /// The payload length of a datagram whose UDP header is at `at`.
    #[inline(always)]
    fn datagram_len(&self, at: usize) -> u64 {
        self.0.len().saturating_sub((at + UDP) as u32) as u64
    }

    /// The first bytes of the payload; zeroes if it is shorter.
    #[inline(always)]
    fn start_of<const N: usize>(&self, segment: &Segment) -> [u8; N] {
        const { assert!(N <= 16) };
        // The payload may be outside linear memory, so a helper copies it.
        let mut words = [barrier_var_u64(0), barrier_var_u64(0)];
        // SAFETY: the context is the one the program was called with, and the buffer has room for N
        // bytes.
        unsafe {
            bpf_skb_load_bytes(self.0.skb.skb.cast(), segment.payload_at, words.as_mut_ptr().cast(), N as u32);
            *words.as_ptr().cast()
        }
    }

    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        // Both fields are pointers, whatever their type says. The barriers keep the compiler from
        // narrowing or rewriting their comparison, which the verifier would no longer recognize as
        // a bounds check.
        // SAFETY: the field is readable for this program type.
        let start = unsafe { (*self.0.skb.skb).data as u64 };
        // SAFETY: as above.
        let end = unsafe { (*self.0.skb.skb).data_end as u64 };
        let start = barrier_var_u64(start) + offset as u64;
        let end = barrier_var_u64(end);
        // SAFETY: the N bytes lie inside the linear part; byte arrays need no alignment.
        (barrier_var_u64(start + N as u64) <= end).then(|| unsafe { *(start as *const [u8; N]) })
    }
}

/// Whether [`storage`] creates a socket's storage if it is missing.
#[derive(Clone, Copy)]
enum Create {
    No = 0,
    Yes = BPF_SK_STORAGE_GET_F_CREATE as isize,
}

/// The socket's storage. A new one is all zeroes.
#[inline(always)]
fn storage(socket: *mut bpf_sock, create: Create) -> Option<&'static mut SocketTraffic> {
    if socket.is_null() {
        return None;
    }
    let map = (&raw const SOCKET_TRAFFIC).cast_mut().cast();
    // SAFETY: the socket lives as long as the call, and the storage is its own. See `take_bytes_in`
    // for other CPUs.
    unsafe { bpf_sk_storage_get(map, socket.cast(), null_mut(), create as u64).cast::<SocketTraffic>().as_mut() }
}

#[inline(always)]
fn now_ns() -> u64 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_ktime_get_ns() }
}
