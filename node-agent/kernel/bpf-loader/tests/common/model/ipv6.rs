//! The model for IPv6.

use abi::{
    Backend, Be16, Be32, Ip6, NODE_SELF, POLICY_DSR, POLICY_SOURCES, PROTO_ICMP, Reason, SOURCE_OF_VIPS,
    VIP_CLUSTER_IP, VIP_HOST_LISTENER, VIP_NODE_ADDR, VIP_ONLY_IPV4, VipKey, VipValue, block_of,
};
use bpf_loader::TraceAction;
use packet::{
    ENCAP, FlowHash, Kind, L3, Skip, Target, Transport,
    icmp::ECHO_PORT,
    ipv6::{
        self, Digest, Error, FIRST_HALF, Ipv6,
        icmp::{self, FragmentHeader, Icmp, Quoted},
    },
    set_macs, swap_macs,
};

use super::{Entry, Model, PASS, Step, reset_for};

impl Model<'_> {
    pub(super) fn v6(&mut self) -> Step {
        let uplink = self.image.uplink;
        if uplink.ipv6_prefix.is_zero() {
            return PASS;
        }
        let header = Ipv6::parse(&self.frame[..], L3).map_err(|_| Reason::Truncated)?;
        let external_addrs = |surrogate| self.image.external_addrs.get(&surrogate).copied();
        let Some(original_dst) = uplink.to_ipv4_key(header.dst, external_addrs) else { return PASS };
        match header.parse_transport(&self.frame[..], L3) {
            Ok((ip, l4)) => self.client_v6(&ip, &l4, original_dst),
            Err(Skip::Fragment) => self.fragment_v6(&header, original_dst),
            Err(Skip::Transport) if header.proto == Ipv6::PROTO_ICMP => self.icmp_v6(&header, original_dst),
            Err(Skip::Options) => Err(Reason::Ipv6Extensions),
            Err(Skip::Truncated) => Err(Reason::Truncated),
            Err(_) => PASS,
        }
    }

    fn client_v6(&mut self, ip: &Ipv6, l4: &Transport, original_dst: Be32) -> Step {
        let uplink = self.image.uplink;
        let Some(vip) = self.frontend(original_dst, l4.dst_port, l4.proto) else { return PASS };
        if vip.flags & VIP_HOST_LISTENER != 0 {
            return self.leave_open();
        }
        let is_let_in = ip.src.has_same_prefix(uplink.ipv6_prefix) || self.is_among(SOURCE_OF_VIPS, ip.src);
        if vip.flags & VIP_CLUSTER_IP != 0 && !is_let_in {
            return Err(Reason::SourceDenied);
        }
        if vip.flags & VIP_NODE_ADDR != 0 && self.ring_v6(&vip, original_dst, l4.dst_port, l4.proto).is_none() {
            return PASS;
        }
        let backend = match self.choose_v6(&vip, ip, l4, original_dst, ip.src) {
            Ok(backend) => backend,
            Err(Reason::SourceDenied) => return Err(Reason::SourceDenied),
            Err(reason) => return self.refuse_v6(ip, l4, reason, None),
        };
        if ip.hop_limit <= 1 {
            return self.icmp_error_v6(ip, Error::HopLimit, Reason::IcmpTtlExpiredSent);
        }
        if backend.node == NODE_SELF {
            return self.deliver_v6(ip, l4, (backend.addr, backend.port), None);
        }
        if ip.total_len as usize + ENCAP > uplink.mtu as usize {
            let len_max = uplink.mtu as u32 - ENCAP as u32;
            return self.icmp_error_v6(ip, Error::TooBig(len_max), Reason::IcmpTooBigSent);
        }
        let is_inside = ip.dst.has_same_prefix(uplink.ipv6_prefix);
        let direct = self.policy(&vip) & POLICY_DSR != 0;
        let kind = if direct && is_inside { Kind::ForwardDsr } else { Kind::Forward };
        let sent = self.send_v6(ip, l4, original_dst, &vip, &backend, kind)?;
        if direct && !is_inside {
            ipv6::put_dsr_half(&mut self.frame[..], ip.dst, FIRST_HALF).ok_or(Reason::AdjustRoomFailed)?;
        }
        Ok(sent)
    }

    /// The backend of a new flow. `client` is what policies know the client by.
    fn choose_v6(
        &self,
        vip: &VipValue,
        ip: &Ipv6,
        l4: &Transport,
        original_dst: Be32,
        client: Ip6,
    ) -> Result<Backend, Reason> {
        let own = self.ring_v6(vip, original_dst, l4.dst_port, l4.proto).ok_or(Reason::NoBackend)?;
        if self.policy(&own) & POLICY_SOURCES != 0 && !self.is_among(own.frontend.into(), client) {
            return Err(Reason::SourceDenied);
        }
        self.by_ring(&own, ipv6::flow_hash(ip.src, l4.src_port, original_dst, l4.dst_port), l4.dst_port)
    }

    /// The frontend whose ring IPv6 flows follow.
    fn ring_v6(&self, vip: &VipValue, addr: Be32, port: Be16, proto: u8) -> Option<VipValue> {
        let other = VipKey { addr, port, proto, pad: 0 }.for_ipv6();
        if vip.flags & VIP_ONLY_IPV4 == 0 { Some(*vip) } else { self.frontend(other.addr, other.port, other.proto) }
    }

    /// Processes a fragment. Later ones are of no known packet.
    fn fragment_v6(&mut self, header: &Ipv6, original_dst: Be32) -> Step {
        FragmentHeader::parse(&self.frame[..], L3, header).filter(|frag| frag.first).ok_or(Reason::Fragment)?;
        let (ip, l4) = header.parse_first_transport(&self.frame[..], L3).map_err(|_| Reason::Fragment)?;
        self.client_v6(&ip, &l4, original_dst)
    }

    fn icmp_v6(&mut self, ip: &Ipv6, original_dst: Be32) -> Step {
        let answers =
            self.frontend(original_dst, ECHO_PORT, PROTO_ICMP).is_some_and(|vip| vip.flags & VIP_ONLY_IPV4 == 0);
        match Icmp::parse(&self.frame[..], L3, ip) {
            Icmp::Echo if answers => {
                icmp::make_echo_reply(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
                swap_macs(&mut self.frame[..]).ok_or(Reason::Truncated)?;
                Ok((TraceAction::Transmitted, None))
            }
            Icmp::Error(quoted) if quoted.src == ip.dst => self.error_v6(ip, &quoted, original_dst),
            _ => PASS,
        }
    }

    /// Processes an error about a reply.
    fn error_v6(&mut self, ip: &Ipv6, quoted: &Quoted, original_dst: Be32) -> Step {
        let uplink = self.image.uplink;
        let Some(vip) = self.frontend(original_dst, quoted.src_port, quoted.proto) else { return PASS };
        if ip.hop_limit <= 1 {
            return Err(Reason::TtlExpired);
        }
        let ring = self.ring_v6(&vip, original_dst, quoted.src_port, quoted.proto).unwrap_or(vip);
        let hash = ipv6::flow_hash(quoted.dst, quoted.dst_port, original_dst, quoted.src_port);
        let backend = self.by_ring(&ring, hash, quoted.src_port)?;
        if backend.node == NODE_SELF {
            return Err(Reason::StrayIcmpError); // belongs to no known flow
        }
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            let inside = uplink.ipv6_prefix.map_ipv4(original_dst);
            let sent = Quoted { src: inside, ..*quoted };
            icmp::rewrite_error(&mut self.frame[..], L3, ip, quoted, [ip.src, inside], &sent)
                .ok_or(Reason::Truncated)?;
        }
        let way = Digest::of(quoted.dst, uplink.seed).cache_key(quoted.dst_port, vip.frontend);
        self.pass_to_node_v6(ip, &backend, quoted.proto, Digest::cache_hash(way), Kind::Forward)
    }

    fn send_v6(
        &mut self,
        ip: &Ipv6,
        l4: &Transport,
        original_dst: Be32,
        vip: &VipValue,
        backend: &Backend,
        kind: Kind,
    ) -> Step {
        let uplink = self.image.uplink;
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            let inside = uplink.ipv6_prefix.map_ipv4(original_dst);
            let ports = [l4.src_port, l4.dst_port];
            ipv6::dnat(&mut self.frame[..], L3, ip, l4, inside, ports).ok_or(Reason::Truncated)?;
        }
        let way = Digest::of(ip.src, uplink.seed).cache_key(l4.src_port, vip.frontend);
        self.pass_to_node_v6(ip, backend, l4.proto, Digest::cache_hash(way), kind)
    }

    fn pass_to_node_v6(&mut self, ip: &Ipv6, backend: &Backend, proto: u8, hash: FlowHash, kind: Kind) -> Step {
        let node = self.image.nodes.get(&backend.node).filter(|node| node.dmac != [0; 6]);
        let node = *node.ok_or(Reason::NodeUnresolved)?;
        ipv6::decrement_hop_limit(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
        let target = Target { addr: backend.addr, port: backend.port, proto };
        self.wrap(node.dmac, node.addr, hash, ip.total_len as u16, kind, target)
    }

    /// Processes a packet that an allocation sends to a service.
    pub(super) fn v6_at_veth(&mut self) -> Step {
        let uplink = self.image.uplink;
        let Ok(header) = Ipv6::parse(&self.frame[..], L3) else { return PASS };
        if uplink.ipv6_prefix.is_zero() {
            return PASS;
        }
        if !header.src.has_same_prefix(uplink.ipv6_prefix) {
            return if header.dst.has_same_prefix(uplink.ipv6_prefix) { self.leave_open() } else { PASS };
        }
        let external_addrs = |surrogate| self.image.external_addrs.get(&surrogate).copied();
        let Ok((ip, l4)) = header.parse_first_transport(&self.frame[..], L3) else { return self.leave_open() };
        let original_dst = uplink.to_ipv4_key(ip.dst, external_addrs);
        let found = original_dst
            .and_then(|original_dst| Some((original_dst, self.frontend(original_dst, l4.dst_port, l4.proto)?)));
        let Some((original_dst, vip)) = found else { return self.in_overlay(&header) };
        if vip.flags & (VIP_HOST_LISTENER | VIP_NODE_ADDR) != 0 {
            return self.leave_open();
        }
        let backend = match self.choose_v6(&vip, &ip, &l4, original_dst, Ip6::MAPPED.map_ipv4(ip.src.embedded_ipv4())) {
            Ok(backend) => backend,
            Err(reason) => return self.refuse_v6(&ip, &l4, reason, None),
        };
        if ip.hop_limit <= 1 {
            return Err(Reason::TtlExpired);
        }
        if backend.node == NODE_SELF {
            let macs = *self.frame.first_chunk::<12>().ok_or(Reason::Truncated)?;
            let done = self.deliver_v6(&ip, &l4, (backend.addr, backend.port), None)?;
            if backend.addr == uplink.addr {
                self.frame[..12].copy_from_slice(&macs); // it goes up the stack from where it is
            }
            return Ok(done);
        }
        if ip.total_len as usize + ENCAP > uplink.mtu as usize {
            return self.leave_open(); // answered; `tests/lab/mtu.rs` covers that
        }
        set_macs(&mut self.frame[..], [0; 6], uplink.mac).ok_or(Reason::Truncated)?;
        self.send_v6(&ip, &l4, original_dst, &vip, &backend, Kind::Forward)
    }

    /// Processes a packet that an allocation sends to no service.
    fn in_overlay(&mut self, ip: &Ipv6) -> Step {
        let image = self.image;
        let to = ip.dst.embedded_ipv4();
        if !ip.dst.has_same_prefix(image.uplink.ipv6_prefix)
            || to == image.uplink.overlay_addr
            || to == image.uplink.addr
        {
            return PASS;
        }
        if ip.hop_limit <= 1 {
            return Err(Reason::TtlExpired);
        }
        if image.endpoints.contains_key(&to) {
            ipv6::decrement_hop_limit(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
            return self.arrive(to, true);
        }
        let node = image.blocks.get(&block_of(to)).or_else(|| image.node_by_addr.get(&to));
        if node.is_some_and(|node| *node != NODE_SELF) { self.leave_open() } else { Err(Reason::NoRoute) }
    }

    /// Processes a packet from a tunnel.
    pub(super) fn v6_from_node(&mut self, kind: Kind, target: Target, entry: (Be32, [u8; 6])) -> Step {
        let overlay_prefix = self.image.uplink.ipv6_prefix;
        let header = Ipv6::parse(&self.frame[..], L3).ok().filter(|_| !overlay_prefix.is_zero());
        let header = header.ok_or(Reason::TunnelMalformed)?;
        if header.hop_limit <= 1 {
            return Err(Reason::TtlExpired);
        }
        match kind {
            Kind::Forward | Kind::ForwardDsr => {}
            Kind::Reply => return self.leave_open(),
            Kind::Plain | Kind::Probe => return self.between_mapped(&header),
        }
        match header.parse_first_transport(&self.frame[..], L3) {
            Ok((ip, l4)) if l4.proto == target.proto && ip.dst.has_same_prefix(overlay_prefix) => {
                self.deliver_v6(&ip, &l4, (target.addr, target.port), Some(entry))
            }
            Err(Skip::Transport | Skip::Fragment) => self.icmp_or_fragment_v6(&header, target),
            _ => Err(Reason::TunnelMalformed),
        }
    }

    /// Processes a later fragment, or an error about a flow that is not known.
    fn icmp_or_fragment_v6(&mut self, ip: &Ipv6, target: Target) -> Step {
        let overlay_prefix = self.image.uplink.ipv6_prefix;
        if let Icmp::Error(quoted) = Icmp::parse(&self.frame[..], L3, ip) {
            let fits = quoted.proto == target.proto && quoted.src.has_same_prefix(overlay_prefix);
            return Err(if fits { Reason::StrayIcmpError } else { Reason::TunnelMalformed });
        }
        let frag = FragmentHeader::parse(&self.frame[..], L3, ip);
        frag.filter(|frag| !frag.first).ok_or(Reason::TunnelMalformed)?;
        icmp::put_destination(&mut self.frame[..], L3, overlay_prefix.map_ipv4(target.addr))
            .ok_or(Reason::Truncated)?;
        ipv6::decrement_hop_limit(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
        self.arrive(target.addr, true)
    }

    fn between_mapped(&mut self, ip: &Ipv6) -> Step {
        let uplink = self.image.uplink;
        let to = ip.dst.embedded_ipv4();
        if !ip.dst.has_same_prefix(uplink.ipv6_prefix) {
            return Err(Reason::NotOurEndpoint);
        }
        if self.image.endpoints.contains_key(&to) {
            ipv6::decrement_hop_limit(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
            return self.arrive(to, true);
        }
        if to == uplink.overlay_addr || to == uplink.addr {
            self.arrive(uplink.addr, true)
        } else {
            Err(Reason::NotOurEndpoint)
        }
    }

    fn deliver_v6(&mut self, ip: &Ipv6, l4: &Transport, (addr, port): (Be32, Be16), entry: Entry) -> Step {
        let uplink = self.image.uplink;
        if addr != uplink.addr && !self.image.endpoints.contains_key(&addr) {
            return self.refuse_v6(ip, l4, Reason::NotOurEndpoint, entry);
        }
        let dst = uplink.ipv6_prefix.map_ipv4(addr);
        let ports = [l4.src_port, port];
        ipv6::dnat(&mut self.frame[..], L3, ip, l4, dst, ports).ok_or(Reason::Truncated)?;
        ipv6::decrement_hop_limit(&mut self.frame[..], L3, ip).ok_or(Reason::Truncated)?;
        self.arrive(addr, entry.is_some())
    }

    fn refuse_v6(&mut self, ip: &Ipv6, l4: &Transport, reason: Reason, entry: Entry) -> Step {
        let reported = reset_for(l4, reason)?;
        ipv6::reset(&mut self.frame[..], L3, ip, l4).ok_or(Reason::Truncated)?;
        self.frame.truncate(ipv6::RESET_LEN);
        match entry {
            None => swap_macs(&mut self.frame[..]).ok_or(Reason::Truncated)?,
            Some((node, mac)) => {
                let hash = ipv6::flow_hash(ip.src, l4.src_port, ip.dst.embedded_ipv4(), l4.dst_port);
                let len = (ipv6::RESET_LEN - L3) as u16;
                self.wrap(mac, node, hash, len, Kind::Reply, Target::default())?;
            }
        }
        Ok((TraceAction::Transmitted, Some(reported)))
    }

    fn icmp_error_v6(&mut self, ip: &Ipv6, error: Error, reported: Reason) -> Step {
        self.frame.splice(..0, [0; ipv6::ERROR_HEADROOM]);
        ipv6::make_error(&mut self.frame[..], ip, error).ok_or(Reason::AdjustRoomFailed)?;
        self.frame.truncate(ipv6::ERROR_LEN);
        Ok((TraceAction::Transmitted, Some(reported)))
    }
}
