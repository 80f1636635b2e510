//! Explains the decision about a packet, reading an image in the same way as the programs read their
//! maps.

use crate::compile::Compilation;
use crate::image::{MAPPED_LEN, MapImage};
use crate::intentions;
use crate::routes::{BackendRoute, FrontendRoute, ServiceRoutes};
use crate::tags::Proto;
use abi::{Be16, Be32, Policy, VipKey, VipValue};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A packet, and what the kernel knew about its flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub src: IpAddr,
    pub dst: SocketAddr,
    pub proto: Proto,
    /// Whether it is a SYN packet.
    pub is_syn: bool,
    /// Hash of the flow, which selects the ring's slot.
    pub hash: u32,
    /// Hash of the client, which selects the slot if the frontend has affinity.
    pub client_hash: u32,
    /// Backend of the client's previous flow, if the frontend has affinity.
    pub affinity_backend: Option<u32>,
    /// Backend id that the flow table contains for this flow.
    pub flow_backend: Option<u32>,
}

/// Explains the decision as steps, each with what was looked up and what was found.
pub fn explain(
    observed: &Observed,
    image: &MapImage,
    compilation: Option<&Compilation>,
) -> Vec<(&'static str, String)> {
    let explainer = Explainer { observed, image, compilation };
    let key = explainer.key();
    let mut steps = vec![("frontend", explainer.frontend(&key))];
    if is_of_other_family(observed, image) {
        let family = if observed.dst.is_ipv6() { "IPv6" } else { "IPv4" };
        let text = format!("no instance listens on {family}, so this address does not lead to the service");
        steps.push(("family", text));
        return steps;
    }

    if let Some(vip) = image.vips.get(&key) {
        if vip.flags & abi::VIP_CLUSTER_IP != 0 {
            steps.push(("clients", explainer.clients_of_vips()));
        }
        if vip.flags & abi::VIP_NO_SOCKET_LB != 0 {
            let text = "socket load balancing is off for allocations: each packet is translated";
            steps.push(("sockets", text.to_owned()));
        }
        steps.push(("memory", explainer.flow_entry()));

        // IPv6 flows may have an entry and a ring of their own.
        let vip = explainer.balancer(&key).unwrap_or(vip);
        if let Some(policy) = image.policies.get(&vip.ring).filter(|_| vip.flags & abi::VIP_POLICY != 0) {
            steps.push(("policy", explainer.policy(vip.ring, policy)));
        }
        steps.push(("ring", explainer.ring(vip.ring)));
        if let Some(id) = explainer.chosen(vip.ring) {
            steps.push(("backend", explainer.backend(id)));
        }
    }

    // Intentions also apply to a destination that is no frontend, such as an instance's own address.
    if let Some((text, _)) = explainer.intention(&key) {
        steps.push(("intentions", text));
    }
    steps
}

/// Whether the packet is for a frontend whose instances listen only on the other address family.
pub fn is_of_other_family(observed: &Observed, image: &MapImage) -> bool {
    let key = Explainer { observed, image, compilation: None }.key();
    image.vips.contains_key(&key) && image.frontend_for(&key, observed.dst.is_ipv6()).is_none()
}

/// Whether intentions deny the connection.
pub fn is_refused(observed: &Observed, image: &MapImage) -> bool {
    let explainer = Explainer { observed, image, compilation: None };
    explainer.intention(&explainer.key()).is_some_and(|(_, allowed)| !allowed)
}

/// The backend that the packet is sent to; `None` if it is for no frontend, or that has no backend.
pub fn backend(observed: &Observed, image: &MapImage) -> Option<SocketAddr> {
    let explainer = Explainer { observed, image, compilation: None };
    let vip = explainer.balancer(&explainer.key())?;
    let id = explainer.chosen(vip.ring)?;
    let backend = image.backends.get(&id)?;
    let external = image.external_ipv6.get(&backend.addr).map(|address| IpAddr::from(Ipv6Addr::from(*address)));
    let address = external.unwrap_or(Ipv4Addr::from(backend.addr).into());
    Some(SocketAddr::new(address, backend.port_for(Be16::new(observed.dst.port())).get()))
}

struct Explainer<'a> {
    observed: &'a Observed,
    image: &'a MapImage,
    compilation: Option<&'a Compilation>,
}

impl Explainer<'_> {
    fn key(&self) -> VipKey {
        let dst = self.observed.dst;
        let proto = self.observed.proto.number();
        let key = VipKey { addr: self.map_key(dst.ip()), port: Be16::new(dst.port()), proto, pad: 0 };
        if self.image.vips.contains_key(&key) { key } else { key.with_wildcard_port() }
    }

    /// The frontend whose ring decides about the client's new flows.
    fn balancer(&self, key: &VipKey) -> Option<&VipValue> {
        self.image.frontend_for(key, self.observed.dst.is_ipv6())
    }

    fn map_key(&self, address: IpAddr) -> Be32 {
        self.image.map_key(address).unwrap_or_default()
    }

    /// Describes the verdict of intentions on a new connection, and whether they allow it. `None` if they do not apply.
    fn intention(&self, frontend_key: &VipKey) -> Option<(String, bool)> {
        let Observed { src, dst, is_syn, proto, .. } = *self.observed;

        // Intentions protect the instance's port, so a frontend is resolved to its backend first.
        let (addr, port) = match self.balancer(frontend_key) {
            Some(vip) => {
                let id = self.chosen(vip.ring)?;
                let backend = self.image.backends.get(&id)?;
                (backend.addr, backend.port_for(Be16::new(dst.port())).get())
            }
            None => (self.map_key(dst.ip()), dst.port()),
        };
        let maps = (&self.image.workloads, &self.image.intentions);
        let is_new = is_syn || proto == Proto::Udp;
        let (identity, allowed) = intentions::verdict(maps, self.map_key(src), addr, port, proto).filter(|_| is_new)?;

        let services = self.compilation.map(|compilation| compilation.indices.intentions.services_of(identity));
        let client = match services {
            Some(services) if !services.is_empty() => services.join(", "),
            _ => "an allocation without services".to_owned(),
        };
        let text = if allowed { "may connect" } else { "may not connect: denied at its socket and at the instance" };
        Some((format!("{client} {text}"), allowed))
    }

    fn frontend(&self, key: &VipKey) -> String {
        let destination = self.observed.dst;
        let address = self.observed.dst.ip();
        let port = key.port.get();
        if !self.image.vips.contains_key(key) {
            return format!("{destination} is not a frontend of this node: the packet goes to the kernel's stack");
        }

        let named = |service: &ServiceRoutes| {
            let same = |frontend: &&FrontendRoute| {
                (frontend.address, frontend.port, frontend.proto.number()) == (address, port, key.proto)
            };
            let found = self.compilation?.frontends_of(service).find(same)?;
            Some(format!("{} ({})", service.name, found.source.as_str()))
        };
        let services: Vec<String> = self.services().iter().filter_map(named).collect();
        let has_key = |service: &&ServiceRoutes| service.vip_keys.iter().any(|(own, _)| own == key);
        if services.is_empty()
            && self.image.node_by_addr.contains_key(&key.addr)
            && let Some(service) = self.services().iter().find(has_key)
        {
            format!("{destination} belongs to {} (port of another node, reached through the overlay)", service.name)
        } else if services.is_empty() {
            format!("{destination} is a frontend of an unknown service")
        } else {
            format!("{destination} belongs to {}", services.join(", "))
        }
    }

    /// Describes which clients may reach virtual addresses.
    fn clients_of_vips(&self) -> String {
        let allowed = self.ranges(abi::SOURCE_OF_VIPS);
        let allowed = if allowed.is_empty() { String::new() } else { format!(", {allowed}") };
        format!("allocations and nodes{allowed}; allow others with `client.vip_clients`")
    }

    /// Client ranges in a frontend's table.
    fn ranges(&self, frontend: u64) -> String {
        let of = |(source, len): &(abi::Source, u8)| (source.frontend == frontend).then(|| range(*source, *len));
        self.image.sources.iter().filter_map(of).collect::<Vec<_>>().join(", ")
    }

    fn flow_entry(&self) -> String {
        match (self.observed.flow_backend, self.observed.is_syn) {
            (None, _) => "no entry in the flow table".to_owned(),
            (Some(id), true) => {
                format!("the flow table has backend {id}; a SYN starts a new connection and ignores it")
            }
            (Some(id), false) => format!("the flow table has backend {id}"),
        }
    }

    fn policy(&self, frontend: u32, policy: &Policy) -> String {
        let mut parts = Vec::new();
        if policy.flags & abi::POLICY_SOURCES != 0 {
            parts.push(format!("allows only {}", self.ranges(frontend.into())));
        }
        if policy.affinity > 0 {
            let last =
                self.observed.affinity_backend.map_or(String::new(), |id| format!("; its last flow went to {id}"));
            parts.push(format!("client affinity for {} s{last}", policy.affinity));
        }
        if policy.flags & abi::POLICY_DSR != 0 {
            parts.push("replies go directly to the client".to_owned());
        }
        parts.join("; ")
    }

    /// The hash that selects the slot: the client's if the frontend has affinity, else the flow's.
    fn hash(&self, ring: u32) -> u32 {
        let stays = self.image.policies.get(&ring).is_some_and(|policy| policy.affinity > 0);
        if stays { self.observed.client_hash } else { self.observed.hash }
    }

    fn ring(&self, index: u32) -> String {
        let Some(ring) = self.image.rings.get(&index).filter(|ring| ring.head.size() > 0) else {
            return format!("ring {index} is empty: no backend takes new flows");
        };
        let hash = self.hash(index);
        let slot = ring.head.slot(hash).wrapping_sub(ring.head.base());
        let size = ring.head.size();
        let generation = ring.head.generation();
        format!("ring {index}, generation {generation}: hash {hash:08x}, slot {slot} of {size}")
    }

    fn chosen(&self, ring: u32) -> Option<u32> {
        // A SYN starts a new connection, and ignores the flow table.
        if !self.observed.is_syn
            && let Some(id) = self.observed.flow_backend
        {
            return Some(id);
        }
        let hash = self.hash(ring);
        let ring = self.image.rings.get(&ring).filter(|ring| ring.head.size() > 0)?;
        let slot = ring.head.slot(hash).wrapping_sub(ring.head.base());
        ring.slots.get(slot as usize).copied()
    }

    fn backend(&self, id: u32) -> String {
        let Some(backend) = self.image.backends.get(&id) else { return format!("{id} was removed") };
        let of = |service: &ServiceRoutes| service.backends.iter().find(|route| route.id == id).cloned();
        let route: Option<BackendRoute> = self.services().iter().find_map(of);
        let location = match (backend.node == abi::NODE_SELF, backend.flags & abi::BACKEND_HOST != 0) {
            (true, true) => "in this node's host network",
            (true, false) => "on this node",
            (false, _) if backend.flags & abi::BACKEND_EXTERNAL != 0 => "external: it sees this node as its client",
            (false, _) => "on another node",
        };
        // A backend may have several of these flags, and the first one decides.
        let state = [
            (abi::BACKEND_DOWN, ", removed"),
            (abi::BACKEND_CRITICAL, ", critical"),
            (abi::BACKEND_DRAINING, ", draining"),
        ];
        let state = state.iter().find(|(flag, _)| backend.flags & flag != 0).map_or("", |(_, text)| text);
        let alloc =
            route.map_or(String::new(), |route| format!(" (allocation {}, {})", route.alloc_id.short(), route.node));
        let address = match self.image.external_ipv6.get(&backend.addr) {
            Some(address) => format!("[{}]", Ipv6Addr::from(*address)),
            None => Ipv4Addr::from(backend.addr).to_string(),
        };
        format!("{id}: {address}:{}{alloc}, {location}{state}", backend.port.get())
    }

    fn services(&self) -> &[ServiceRoutes] {
        self.compilation.map(|compilation| compilation.services.as_slice()).unwrap_or_default()
    }
}

/// Formats a client range in CIDR notation.
fn range(source: abi::Source, len: u8) -> String {
    let address = Ipv6Addr::from(source.addr);
    match address.to_ipv4_mapped() {
        Some(address) if len >= MAPPED_LEN => format!("{address}/{}", len - MAPPED_LEN),
        _ => format!("{address}/{len}"),
    }
}
