//! A simple reference model of the data path: computes results directly from a map image, without maps,
//! programs or flow tables, using the host build of `packet`. Fixed and random packets are compared
//! with it.

use abi::{
    BACKEND_DOWN, Backend, Be16, Be32, Ip6, NODE_SELF, POLICY_SOURCES, PROTO_ICMP, PROTO_UDP, Reason, SOURCE_OF_VIPS,
    VIP_CLUSTER_IP, VIP_ONLY_IPV6, VIP_WILDCARD_PORT, VipKey, VipValue, block_of,
};
use bpf_loader::{Datapath, TraceAction};
use dataplane::MapImage;
use packet::{
    ENCAP, FlowHash, GENEVE_PORT, IPV4, Inner, Ipv4, Kind, L3, OUTER, Outer, RESET_LEN, Rewrite, Skip, TAG, TCP,
    TCP_RST, Target, Transport, Untagged, clamp_mss, decrement_ttl, ether_type,
    icmp::{self, ECHO_PORT, ERROR_HEADROOM, ERROR_LEN, Icmp, IcmpError, Quoted},
    parse_tunnel, put_tag, rewrite, rewrite_addrs, set_macs, swap_macs, without_options, without_tags,
};
use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, TestRunner},
};
use std::cell::RefCell;

mod ipv6;

/// What happens to a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameOutcome {
    pub action: TraceAction,
    /// Empty if the frame is dropped.
    pub frame: Vec<u8>,
    /// The counted reason, except merely informational ones.
    pub counted: Option<Reason>,
}

/// The verdict and the counted reason, or why the frame is dropped or passed on unchanged.
type Step = Result<(TraceAction, Option<Reason>), Reason>;

const PASS: Step = Ok((TraceAction::ToStack, None));

/// What the loaded programs do with a frame.
pub fn observe(
    datapath: &mut Datapath,
    frame: &[u8],
    run: impl FnOnce(&mut Datapath) -> (TraceAction, Vec<u8>),
) -> FrameOutcome {
    let before = datapath.drop_counters().unwrap();
    let (action, left) = run(datapath);
    let after = datapath.drop_counters().unwrap();
    let counted = |reason: &Reason| reason.kind() != abi::Kind::Noted && before[reason] != after[reason];
    let counted: Vec<Reason> = after.keys().copied().filter(counted).collect();
    assert!(counted.len() <= 1, "{counted:?} of {frame:02x?}");
    let dropped = action == TraceAction::Dropped;
    assert!(!dropped || counted.len() == 1, "a drop without a reason: {frame:02x?}");
    let frame = if dropped { Vec::new() } else { left };
    FrameOutcome { action, frame, counted: counted.first().copied() }
}

/// Like [`observe`], for the uplink's program.
pub fn observe_uplink(datapath: &mut Datapath, frame: &[u8]) -> FrameOutcome {
    observe(datapath, frame, |datapath| {
        let trace = datapath.trace(frame).unwrap();
        (trace.action, trace.frame)
    })
}

/// Like [`observe`], for the program on an allocation's veth.
pub fn observe_veth(datapath: &mut Datapath, frame: &[u8]) -> FrameOutcome {
    observe(datapath, frame, |datapath| match datapath.trace_reply(frame).unwrap() {
        (2, frame) => (TraceAction::Dropped, frame),
        (7, frame) => (TraceAction::Redirected, frame),
        (verdict, left) => {
            assert_eq!(verdict, u32::MAX, "{frame:02x?}");
            (TraceAction::ToStack, left)
        }
    })
}

/// Whether the frame is long enough for the kernel to run a TC program on it.
fn can_be_sent(frame: &[u8]) -> bool {
    frame.len() >= if ether_type(frame) == Err(Skip::Ipv6) { 74 } else { 54 }
}

/// Compares the programs with the model for variations of these frames, with some bytes changed and
/// their ends truncated. Each frame has a unique source, so that earlier flows do not matter.
pub fn hold_against(datapath: &mut Datapath, image: &MapImage, seeds: Vec<Vec<u8>>, cases: u32) {
    let edits = vec((any::<prop::sample::Index>(), any::<u8>()), 0..5);
    let strategy = (prop::sample::select(seeds), edits, any::<prop::sample::Index>(), any::<bool>());
    let rig = RefCell::new((datapath, 0_u32));
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let outcome = TestRunner::new(config).run(&strategy, |(mut frame, edits, end, whole)| {
        for (at, byte) in edits {
            let at = at.index(frame.len());
            frame[at] = byte;
        }
        let (datapath, n) = &mut *rig.borrow_mut();
        *n += 1;
        let [_, a, b, c] = n.to_be_bytes();
        let in_tunnel = frame.get(36..38) == Some(&[0x17, 0xc1]) && frame[23] == PROTO_UDP;
        let header = if in_tunnel { OUTER } else { 0 };
        // An IPv4 address, or the end of an IPv6 one.
        let at = header + if frame.get(header + 12..header + L3) == Some(&[0x86, 0xdd]) { 34 } else { 26 };
        if frame.len() > at + 4 {
            frame[at..at + 4].copy_from_slice(&[11 + a, b, c, 7]);
        }
        if !whole {
            frame.truncate(L3 + end.index(frame.len() - L3));
        }
        if let Some(expected) = uplink(image, &frame) {
            prop_assert_eq!(observe_uplink(datapath, &frame), expected, "{:02x?}", frame);
        }
        if can_be_sent(&frame)
            && let Some(expected) = veth(image, &frame)
        {
            prop_assert_eq!(observe_veth(datapath, &frame), expected, "from an allocation: {:02x?}", frame);
        }
        Ok(())
    });
    outcome.unwrap();
}

/// What happens to a frame of an unknown flow. `None` if that depends on the node's routes, or is not
/// part of the model.
pub fn uplink(image: &MapImage, frame: &[u8]) -> Option<FrameOutcome> {
    let mut model = Model { image, frame: frame.to_vec(), open: false };
    let step = model.decide();
    if model.open {
        return None;
    }
    Some(match step {
        Ok((action, counted)) => FrameOutcome { action, frame: model.frame, counted },
        Err(reason) if reason.kind() == abi::Kind::Passed => {
            FrameOutcome { action: TraceAction::ToStack, frame: frame.to_vec(), counted: Some(reason) }
        }
        Err(reason) => FrameOutcome { action: TraceAction::Dropped, frame: Vec::new(), counted: Some(reason) },
    })
}

/// What happens to a packet that an allocation sends without the socket programs. Everything that is not passed to
/// the kernel's stack counts as redirected. `None` if the packet is not part of the model.
pub fn veth(image: &MapImage, frame: &[u8]) -> Option<FrameOutcome> {
    let mut model = Model { image, frame: frame.to_vec(), open: false };
    let step = model.at_veth();
    if model.open {
        return None;
    }
    Some(match step {
        Ok((TraceAction::Transmitted, counted)) => {
            FrameOutcome { action: TraceAction::Redirected, frame: model.frame, counted }
        }
        Ok((action, counted)) => FrameOutcome { action, frame: model.frame, counted },
        Err(reason) => FrameOutcome { action: TraceAction::Dropped, frame: Vec::new(), counted: Some(reason) },
    })
}

struct Model<'a> {
    image: &'a MapImage,
    frame: Vec<u8>,
    /// The model makes no statement about the frame.
    open: bool,
}

/// The node through which a packet entered, and its MAC address at that time.
type Entry = Option<(Be32, [u8; 6])>;

impl Model<'_> {
    fn decide(&mut self) -> Step {
        match ether_type(&self.frame[..]) {
            Ok(()) => {}
            Err(Skip::Vlan) => return self.tagged(),
            Err(Skip::Ipv6) => return self.v6(),
            Err(Skip::Truncated) => return Err(Reason::Truncated),
            Err(_) => return PASS,
        }
        match Ipv4::parse(&self.frame[..], L3) {
            Ok(ip) => self.whole(ip),
            Err(Skip::Options) => self.plain(),
            Err(Skip::Fragment) => self.frag(),
            Err(Skip::Truncated) => Err(Reason::Truncated),
            Err(_) => PASS,
        }
    }

    fn leave_open(&mut self) -> Step {
        self.open = true;
        PASS
    }

    /// Processes a frame without its VLAN tag, and restores the tag if it stays in the VLAN.
    fn tagged(&mut self) -> Step {
        let Untagged { tag, removed_len: shorter, header } = without_tags(&self.frame[..]).ok_or(Reason::Vlan)?;
        self.frame.drain(..shorter as usize);
        self.frame[..header.len()].copy_from_slice(&header);
        let (action, counted) = self.decide()?;
        let is_own = Ipv4::parse(&self.frame[..], L3).is_ok_and(|ip| ip.src == self.image.uplink.addr);
        let to_node = is_own && parse_tunnel(&self.frame[..]).is_ok();
        if tag != 0 && (action == TraceAction::ToStack || action == TraceAction::Transmitted && !to_node) {
            self.frame.splice(..0, [0; TAG]);
            put_tag(&mut self.frame[..], tag).ok_or(Reason::AdjustRoomFailed)?;
        }
        Ok((action, counted))
    }

    fn whole(&mut self, ip: Ipv4) -> Step {
        let l4 = match Transport::parse(&self.frame[..], L3, &ip) {
            Ok(l4) => l4,
            Err(Skip::Truncated) => return Err(Reason::Truncated),
            Err(_) if ip.proto == PROTO_ICMP => return self.icmp(&ip),
            Err(_) => return PASS,
        };
        let tunnelled = l4.proto == PROTO_UDP && l4.dst_port == GENEVE_PORT;
        if !tunnelled {
            self.client(&ip, &l4)
        } else if ip.dst == self.image.uplink.addr {
            self.tunnel(&ip)
        } else {
            PASS
        }
    }

    fn plain(&mut self) -> Step {
        if self.drop_options()? { self.decide() } else { PASS }
    }

    /// Removes the IPv4 options of a packet to a service; false if it is for none.
    fn drop_options(&mut self) -> Result<bool, Reason> {
        let ip = Ipv4::parse_any(&self.frame[..], L3).map_err(|_| Reason::Truncated)?;
        let (plain, l4) = match without_options(&self.frame[..]) {
            Ok(found) => found,
            Err(Skip::Transport) => return Ok(false),
            Err(Skip::Truncated) => return Err(Reason::Truncated),
            Err(_) => return Err(Reason::Ipv4Options),
        };
        if self.frontend(ip.dst, l4.dst_port, l4.proto).is_none() {
            return Ok(false);
        }
        self.frame.drain(..plain.removed_len);
        self.frame[..plain.headers.len()].copy_from_slice(&plain.headers);
        Ok(true)
    }

    fn frag(&mut self) -> Step {
        let ip = Ipv4::parse_first(&self.frame[..], L3).map_err(|_| Reason::Fragment)?;
        let l4 = Transport::parse(&self.frame[..], L3, &ip).map_err(|_| Reason::Fragment)?;
        self.client(&ip, &l4)
    }

    fn frontend(&self, addr: Be32, port: Be16, proto: u8) -> Option<VipValue> {
        let key = VipKey { addr, port, proto, pad: 0 };
        let every = || self.image.vips.get(&key.with_wildcard_port()).filter(|vip| vip.flags & VIP_WILDCARD_PORT != 0);
        self.image.vips.get(&key).or_else(every).copied()
    }

    fn client(&mut self, ip: &Ipv4, l4: &Transport) -> Step {
        let Some(vip) = self.frontend(ip.dst, l4.dst_port, l4.proto) else { return PASS };
        if vip.flags & VIP_CLUSTER_IP != 0 && !self.is_let_in(ip.src) {
            return Err(Reason::SourceDenied);
        }
        let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
        let backend = match self.choose(&vip, ip.src, hash, l4.dst_port) {
            Ok(backend) => backend,
            Err(Reason::SourceDenied) => return Err(Reason::SourceDenied),
            Err(reason) => return self.refuse(ip, l4, reason, None),
        };
        if ip.ttl <= 1 {
            return self.icmp_error(ip, IcmpError::TTL_EXPIRED, Reason::IcmpTtlExpiredSent);
        }
        if backend.node == NODE_SELF {
            return self.deliver(ip, l4, backend.addr, backend.port, None);
        }
        let mtu = self.image.uplink.mtu;
        if ip.total_len as usize + ENCAP > mtu as usize {
            return self.icmp_error(ip, IcmpError::too_big(mtu - ENCAP as u16), Reason::IcmpTooBigSent);
        }
        let direct = self.policy(&vip) & abi::POLICY_DSR != 0;
        let kind = if direct { Kind::ForwardDsr } else { Kind::Forward };
        self.send(ip, &backend, l4.proto, hash, kind)
    }

    fn at_veth(&mut self) -> Step {
        match ether_type(&self.frame[..]) {
            Ok(()) => {}
            Err(Skip::Vlan) => return Err(Reason::SourceSpoofed),
            Err(Skip::Ipv6) => return self.v6_at_veth(),
            Err(_) => return PASS,
        }
        let Ok(ip) = Ipv4::parse_any(&self.frame[..], L3) else { return PASS };
        // A fragment loses the bytes behind its IP length: the fragmenting program keeps the rest of a datagram there.
        if Ipv4::parse(&self.frame[..], L3) == Err(Skip::Fragment) && packet::has_more_fragments(&self.frame[..], L3) {
            self.frame.truncate(L3 + ip.total_len as usize);
        }
        if Ipv4::parse(&self.frame[..], L3) == Err(Skip::Options) {
            match self.drop_options() {
                Ok(true) => return self.at_veth(),
                Err(Reason::Ipv4Options) if self.image.blocks.contains_key(&block_of(ip.dst)) => {
                    return self.leave_open();
                }
                Err(Reason::Ipv4Options) => return Ok((TraceAction::ToStack, Some(Reason::Ipv4Options))),
                _ => {}
            }
        }
        let found = Ipv4::parse_first(&self.frame[..], L3)
            .and_then(|ip| Ok((ip, Transport::parse(&self.frame[..], L3, &ip)?)))
            .ok()
            .and_then(|(ip, l4)| Some((ip, l4, self.frontend(ip.dst, l4.dst_port, l4.proto)?)));
        let Some((ip, l4, vip)) = found else {
            let between = self.image.blocks.contains_key(&block_of(ip.dst));
            let to_node = ip.dst == self.image.uplink.overlay_addr || self.image.node_by_addr.contains_key(&ip.dst);
            return if between || to_node || ip.proto == PROTO_ICMP { self.leave_open() } else { PASS };
        };
        let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
        let backend = match self.choose(&vip, ip.src, hash, l4.dst_port) {
            Ok(backend) => backend,
            Err(reason) => return self.refuse(&ip, &l4, reason, None),
        };
        if ip.ttl <= 1 {
            return Err(Reason::TtlExpired);
        }
        let uplink = self.image.uplink;
        if backend.node != NODE_SELF {
            // Fragmented or answered; `tests/lab/mtu.rs` covers both.
            if ip.total_len as usize + ENCAP > uplink.mtu as usize {
                return self.leave_open();
            }
            set_macs(&mut self.frame[..], [0; 6], uplink.mac).ok_or(Reason::Truncated)?;
            return self.send(&ip, &backend, l4.proto, hash, Kind::Forward);
        }
        if backend.addr != uplink.addr && !self.image.endpoints.contains_key(&backend.addr) {
            return self.refuse(&ip, &l4, Reason::NotOurEndpoint, None);
        }
        let src = if backend.addr == ip.src { ip.dst } else { ip.src };
        let ends = Rewrite { src, dst: backend.addr, src_port: l4.src_port, dst_port: backend.port };
        rewrite(&mut self.frame[..], L3, &ip, &l4, &ends).ok_or(Reason::Truncated)?;
        self.arrive(backend.addr, false)
    }

    /// Whether the client may reach virtual addresses.
    fn is_let_in(&self, client: Be32) -> bool {
        let inside = self.image.blocks.contains_key(&block_of(client)) || self.image.node_by_addr.contains_key(&client);
        inside || self.is_among(SOURCE_OF_VIPS, Ip6::MAPPED.map_ipv4(client))
    }

    fn is_among(&self, frontend: u64, client: Ip6) -> bool {
        self.image.sources.iter().any(|(source, len)| {
            let [range, client] = [source.addr, client].map(|a| u128::from_be_bytes(a.to_bytes()));
            let differ = (range ^ client).checked_shr(128 - u32::from(*len)).unwrap_or(0);
            source.frontend == frontend && differ == 0
        })
    }

    fn policy(&self, vip: &VipValue) -> u32 {
        self.image.policies.get(&u32::from(vip.frontend)).map_or(0, |policy| policy.flags)
    }

    fn choose(&self, vip: &VipValue, client: Be32, hash: FlowHash, original_dst: Be16) -> Result<Backend, Reason> {
        if vip.flags & VIP_ONLY_IPV6 != 0 {
            return Err(Reason::NoBackend);
        }
        if self.policy(vip) & POLICY_SOURCES != 0 && !self.is_among(vip.frontend.into(), Ip6::MAPPED.map_ipv4(client)) {
            return Err(Reason::SourceDenied);
        }
        self.by_ring(vip, hash, original_dst)
    }

    fn by_ring(&self, vip: &VipValue, hash: FlowHash, original_dst: Be16) -> Result<Backend, Reason> {
        let ring = self.image.rings.get(&vip.ring).filter(|ring| ring.head.size() > 0).ok_or(Reason::NoBackend)?;
        let slot = ring.head.slot(hash.slot()) - ring.head.base();
        let backend = self.image.backends.get(&ring.slots[slot as usize]).ok_or(Reason::RingCorrupt)?;
        let backend = Backend { port: backend.port_for(original_dst), ..*backend };
        if backend.flags & BACKEND_DOWN != 0 { Err(Reason::BackendDown) } else { Ok(backend) }
    }

    fn send(&mut self, ip: &Ipv4, backend: &Backend, proto: u8, hash: FlowHash, kind: Kind) -> Step {
        let node = self.image.nodes.get(&backend.node).ok_or(Reason::NodeUnresolved)?;
        if node.dmac == [0; 6] {
            return Err(Reason::NodeUnresolved);
        }
        decrement_ttl(&mut self.frame[..], L3).ok_or(Reason::Truncated)?;
        let target = Target { addr: backend.addr, port: backend.port, proto };
        self.wrap(node.dmac, node.addr, hash, ip.total_len, kind, target)
    }

    fn wrap(
        &mut self,
        dst_mac: [u8; 6],
        dst: Be32,
        hash: FlowHash,
        inner_len: u16,
        kind: Kind,
        target: Target,
    ) -> Step {
        let uplink = &self.image.uplink;
        let src_mac = uplink.mac;
        let src = uplink.addr;
        let src_port = hash.tunnel_port();
        let outer = Outer { src_mac, dst_mac, src, dst, src_port, inner_len, kind, target };
        self.frame.splice(..0, outer.bytes());
        Ok((TraceAction::Transmitted, None))
    }

    fn deliver(&mut self, ip: &Ipv4, l4: &Transport, addr: Be32, port: Be16, entry: Entry) -> Step {
        let uplink = self.image.uplink;
        let endpoint = self.image.endpoints.get(&addr).copied();
        if addr != uplink.addr && endpoint.is_none() {
            return self.refuse(ip, l4, Reason::NotOurEndpoint, entry);
        }
        if addr == uplink.addr && entry.is_some() && l4.is_syn() {
            clamp_mss(&mut self.frame[..], L3 + IPV4, uplink.mtu - (ENCAP + IPV4 + TCP) as u16)
                .ok_or(Reason::Truncated)?;
        }
        let ends = Rewrite { src: ip.src, dst: addr, src_port: l4.src_port, dst_port: port };
        rewrite(&mut self.frame[..], L3, ip, l4, &ends).ok_or(Reason::Truncated)?;
        self.arrive(addr, entry.is_some())
    }

    fn arrive(&mut self, addr: Be32, tunnelled: bool) -> Step {
        let uplink = self.image.uplink;
        if addr == uplink.addr {
            if tunnelled {
                set_macs(&mut self.frame[..], uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
            }
            return PASS;
        }
        let endpoint = self.image.endpoints.get(&addr).ok_or(Reason::NotOurEndpoint)?;
        set_macs(&mut self.frame[..], endpoint.mac, endpoint.host_mac).ok_or(Reason::Truncated)?;
        Ok((TraceAction::Redirected, None))
    }

    fn refuse(&mut self, ip: &Ipv4, l4: &Transport, reason: Reason, entry: Entry) -> Step {
        let reported = reset_for(l4, reason)?;
        packet::reset(&mut self.frame[..], L3, ip, l4).ok_or(Reason::Truncated)?;
        self.frame.truncate(RESET_LEN);
        match entry {
            None => {
                swap_macs(&mut self.frame[..]).ok_or(Reason::Truncated)?;
            }
            Some((node, mac)) => {
                let hash = FlowHash::of(ip.src, l4.src_port, ip.dst, l4.dst_port);
                self.wrap(mac, node, hash, (RESET_LEN - L3) as u16, Kind::Reply, Target::default())?;
            }
        }
        Ok((TraceAction::Transmitted, Some(reported)))
    }

    fn icmp_error(&mut self, ip: &Ipv4, error: IcmpError, reported: Reason) -> Step {
        self.frame.splice(..0, [0; ERROR_HEADROOM]);
        icmp::make_error(&mut self.frame[..], ip, error).ok_or(Reason::AdjustRoomFailed)?;
        self.frame.truncate(ERROR_LEN);
        let uplink = self.image.uplink;
        if self.image.endpoints.contains_key(&ip.src) || ip.src == uplink.addr || ip.src == uplink.overlay_addr {
            let to = if ip.src == uplink.overlay_addr { uplink.addr } else { ip.src };
            return self.arrive(to, true).map(|(action, _)| (action, Some(reported)));
        }
        Ok((TraceAction::Transmitted, Some(reported)))
    }

    fn icmp(&mut self, ip: &Ipv4) -> Step {
        match Icmp::parse(&self.frame[..], L3, ip) {
            Ok(Icmp::Echo) if self.frontend(ip.dst, ECHO_PORT, PROTO_ICMP).is_some() => {
                icmp::make_echo_reply(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
                swap_macs(&mut self.frame[..]).ok_or(Reason::Truncated)?;
                Ok((TraceAction::Transmitted, None))
            }
            Ok(Icmp::Error(quoted)) if quoted.src == ip.dst => self.error(ip, &quoted),
            _ => PASS,
        }
    }

    fn error(&mut self, ip: &Ipv4, quoted: &Quoted) -> Step {
        if quoted.dst_port == GENEVE_PORT && quoted.proto == PROTO_UDP && ip.dst == self.image.uplink.addr {
            return self.tunnel_error();
        }
        let Some(vip) = self.frontend(quoted.src, quoted.src_port, quoted.proto) else { return PASS };
        if ip.ttl <= 1 {
            return Err(Reason::TtlExpired);
        }
        let hash = FlowHash::of(quoted.dst, quoted.dst_port, quoted.src, quoted.src_port);
        let plain = VipValue { flags: 0, frontend: u16::MAX, ..vip };
        let backend = self.choose(&plain, quoted.dst, hash, quoted.src_port)?;
        if backend.node == NODE_SELF {
            return Err(Reason::StrayIcmpError); // belongs to no known flow
        }
        self.send(ip, &backend, quoted.proto, hash, Kind::Forward)
    }

    fn tunnel_error(&mut self) -> Step {
        let peer = Ipv4::read(&self.frame[..], L3 + ERROR_HEADROOM).map_err(|_| Reason::StrayIcmpError)?.dst;
        self.image.node_by_addr.get(&peer).ok_or(Reason::StrayIcmpError)?;
        let Some(mtu) = icmp::mtu_of(&self.frame[..], L3) else { return PASS };
        let quoted = self.frame.split_off(ERROR_HEADROOM);
        let Inner { kind, .. } = parse_tunnel(&quoted[..]).map_err(|_| Reason::StrayIcmpError)?;
        let rest = quoted.get(OUTER..).filter(|rest| rest.len() >= L3);
        self.frame = rest.ok_or(Reason::AdjustRoomFailed)?.to_vec();
        if let Kind::Reply | Kind::Probe = kind {
            return Err(Reason::StrayIcmpError); // belongs to no known flow
        }
        // The quoted packet is truncated, so only its header is read.
        let ip = Ipv4::read(&self.frame[..], L3).map_err(|_| Reason::Truncated)?;
        if ip.proto == PROTO_ICMP {
            return Err(Reason::TooBig);
        }
        self.icmp_error(&ip, IcmpError::too_big(mtu.saturating_sub(ENCAP as u16).max(576)), Reason::IcmpTooBigSent)
    }

    fn tunnel(&mut self, outer: &Ipv4) -> Step {
        let Ok(Inner { kind, target }) = parse_tunnel(&self.frame[..]) else { return PASS };
        self.image.node_by_addr.get(&outer.src).ok_or(Reason::TunnelPeerUnknown)?;
        if kind == Kind::Probe {
            packet::make_probe_reply(&mut self.frame[..]).ok_or(Reason::Truncated)?;
            return Ok((TraceAction::Transmitted, None));
        }
        let mac = *self.frame[6..].first_chunk().ok_or(Reason::Truncated)?;
        if self.frame.len() < OUTER + L3 {
            return Err(Reason::AdjustRoomFailed); // the kernel requires a complete Ethernet header
        }
        self.frame.drain(..OUTER);
        match ether_type(&self.frame[..]) {
            Ok(()) => {}
            Err(Skip::Ipv6) => return self.v6_from_node(kind, target, (outer.src, mac)),
            Err(_) => return Err(Reason::TunnelMalformed),
        }
        match kind {
            Kind::Forward | Kind::ForwardDsr => self.forwarded(target, (outer.src, mac)),
            Kind::Reply => self.leave_open(),
            Kind::Plain | Kind::Probe => self.between_allocations(),
        }
    }

    fn forwarded(&mut self, target: Target, entry: (Be32, [u8; 6])) -> Step {
        let ip = match Ipv4::parse_first(&self.frame[..], L3) {
            Ok(ip) if ip.proto != PROTO_ICMP => ip,
            Ok(_) | Err(Skip::Fragment) => return self.icmp_or_fragment(target),
            Err(_) => return Err(Reason::TunnelMalformed),
        };
        let l4 = Transport::parse(&self.frame[..], L3, &ip).map_err(|_| Reason::TunnelMalformed)?;
        match (l4.proto == target.proto, ip.ttl > 1) {
            (false, _) => Err(Reason::TunnelMalformed),
            (_, false) => Err(Reason::TtlExpired),
            _ => self.deliver(&ip, &l4, target.addr, target.port, Some(entry)),
        }
    }

    fn icmp_or_fragment(&mut self, target: Target) -> Step {
        let ip = Ipv4::parse_any(&self.frame[..], L3).map_err(|_| Reason::TunnelMalformed)?;
        if ip.ttl <= 1 {
            return Err(Reason::TtlExpired);
        }
        match Ipv4::parse(&self.frame[..], L3) {
            Ok(ip) => match Icmp::parse(&self.frame[..], L3, &ip) {
                Ok(Icmp::Error(quoted)) if quoted.proto == target.proto => Err(Reason::StrayIcmpError),
                _ => Err(Reason::TunnelMalformed),
            },
            Err(_) => {
                rewrite_addrs(&mut self.frame[..], L3, &ip, ip.src, target.addr).ok_or(Reason::Truncated)?;
                self.arrive(target.addr, true)
            }
        }
    }

    fn between_allocations(&mut self) -> Step {
        let ip = Ipv4::parse_any(&self.frame[..], L3).map_err(|_| Reason::TunnelMalformed)?;
        if ip.ttl <= 1 {
            return Err(Reason::TtlExpired);
        }
        if self.image.endpoints.contains_key(&ip.dst) {
            decrement_ttl(&mut self.frame[..], L3).ok_or(Reason::Truncated)?;
            return self.arrive(ip.dst, true);
        }
        let uplink = self.image.uplink;
        if ip.dst == uplink.overlay_addr || ip.dst == uplink.addr {
            set_macs(&mut self.frame[..], uplink.mac, uplink.mac).ok_or(Reason::Truncated)?;
            return PASS;
        }
        Err(Reason::NotOurEndpoint)
    }
}

/// The reason for a TCP reset that tells the client about a missing backend, or the reason to drop the
/// packet instead.
fn reset_for(l4: &Transport, reason: Reason) -> Result<Reason, Reason> {
    match reason {
        _ if !l4.is_tcp() || l4.flags & TCP_RST != 0 => Err(reason),
        Reason::NoBackend => Ok(Reason::ResetNoBackend),
        Reason::BackendDown if !l4.is_syn() => Ok(Reason::ResetBackendGone),
        Reason::NotOurEndpoint if !l4.is_syn() => Ok(Reason::ResetNotOurEndpoint),
        _ => Err(reason),
    }
}
