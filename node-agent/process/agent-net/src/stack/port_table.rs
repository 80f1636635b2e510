//! The table of the node's ports for `meshctl route ports`: who has each, and whom it admits from outside the cluster.

use super::Stack;
use dataplane::{FrontendSource, KernelPort, Proto};
use ipnet::IpNet;
use model::InstanceNetwork;
use nomad_api::routes::{PortKind, RoutePort};
use port_access::Clients;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone)]
struct Owner {
    kind: PortKind,
    name: String,
    /// The clients that `mesh.allow` or intentions leave. Empty for all.
    allow: Vec<IpNet>,
    /// Where the port's instance listens, if the mesh guards it.
    instance: Option<SocketAddr>,
}

type Owners = BTreeMap<(KernelPort, IpAddr), Owner>;

impl Stack {
    pub(super) fn port_table(&self) -> Vec<RoutePort> {
        let mut owners = self.programs();
        owners.extend(self.frontends());
        owners.into_iter().map(|((port, address), owner)| self.row(address, port, owner)).collect()
    }

    fn row(&self, address: IpAddr, port: KernelPort, Owner { kind, name, allow, instance }: Owner) -> RoutePort {
        let is_of_data_path = matches!(kind, PortKind::KernelPort | PortKind::HostPort);
        let verdict = self.access.verdict(address, port);
        let by_firewall = if is_of_data_path {
            self.firewall_clients(address, port)
        } else {
            verdict.and_then(|verdict| verdict.admitted.as_deref()).filter(|_| kind != PortKind::Redirect)
        };
        let all = Clients::all_like(address);
        let mut clients = by_firewall.unwrap_or(&all).clone();
        let at_tasks = self.admitted_at_tasks(&name, address, port.proto).filter(|_| kind == PortKind::KernelPort);
        if let Some(admitted) = &at_tasks {
            clients = clients.intersection(admitted);
        }
        let is_strict = port.proto == Proto::Tcp
            && matches!(instance, Some(SocketAddr::V4(at)) if self.mesh.image().is_strict(*at.ip(), at.port()));
        if !allow.is_empty() || is_strict {
            clients = clients.intersection(&Clients::of(allow.iter().copied()));
        }
        let is_exempt = is_of_data_path && self.config.data_path.firewall_exempt_ports.contains(&port.port);
        let caveat = verdict.and_then(|verdict| verdict.caveat.as_ref()).filter(|_| is_of_data_path && !is_exempt);
        RoutePort {
            address,
            port: port.port,
            proto: port.proto.as_str().to_owned(),
            kind,
            owner: name,
            clients: clients.describe(&all),
            is_filtered: by_firewall.is_some() || at_tasks.is_some(),
            is_exempt,
            has_allowlist: !allow.is_empty(),
            is_strict,
            caveat: caveat.map(ToString::to_string).unwrap_or_default(),
        }
    }

    /// The clients that the firewall admits at a service's instances, if all of them are in this node's own network.
    fn admitted_at_tasks(&self, service: &str, address: IpAddr, proto: Proto) -> Option<Clients> {
        let instances = &self.routing.as_ref()?.services.get(service)?.instances;
        let mut admitted = None;
        for instance in instances {
            if instance.network != InstanceNetwork::Host || instance.node_id != self.config.node_id {
                return None;
            }
            let clients =
                self.access.verdict(address, KernelPort { port: instance.port, proto })?.admitted.as_deref()?;
            admitted = Some(clients.union(&admitted.unwrap_or_default()));
        }
        admitted
    }

    /// The ports that the node's own stack serves.
    fn programs(&self) -> Owners {
        let services = self.routing.iter().flat_map(|routing| routing.services.values());
        let local = services.flat_map(|service| &service.instances).filter(|one| one.node_id == self.config.node_id);
        let instances: BTreeMap<u16, &String> =
            local.filter(|one| one.network == InstanceNetwork::Host).map(|one| (one.port, &one.service)).collect();

        let at_first_ipv6 = self.first_ipv6().into_iter().flat_map(|address| self.ports.in_use_at(address));
        let mut owners = Owners::new();
        for (address, port) in self.ports.in_use().chain(at_first_ipv6) {
            let is_own = self.config.binds.iter().chain(&self.config.dns.bind).any(|bind| bind.port() == port.port);
            let (kind, name) = match instances.get(&port.port) {
                _ if self.access.verdict(address, port).is_some_and(|verdict| verdict.is_redirected) => {
                    (PortKind::Redirect, "the firewall")
                }
                _ if is_own => (PortKind::Program, "meshctl"),
                Some(service) => (PortKind::Program, service.as_str()),
                None => (PortKind::Program, "another program"),
            };
            let allow = self.access.allowlists.at(address, port.port).into_iter().flat_map(Clients::ranges);
            let service = self.routing.as_ref().and_then(|routing| routing.services.get(name));
            let allow =
                allow.filter(|range| service.is_none_or(|service| *range != IpNet::from(service.vip))).collect();
            let instance = service.map(|_| SocketAddr::new(self.config.address, port.port));
            owners.insert((port, address), Owner { kind, name: name.to_owned(), allow, instance });
        }
        owners
    }

    fn frontends(&self) -> Owners {
        let mut owners = Owners::new();
        let Some((compilation, routing)) = self.publisher.compilation().zip(self.routing.as_ref()) else {
            return owners;
        };
        for forwarded in compilation.forwarded_ports() {
            let alloc = self.allocs.all().find(|alloc| alloc.address == forwarded.to.ip()).and_then(|alloc| alloc.id);
            let name = alloc.map_or_else(|| forwarded.to.to_string(), |id| format!("allocation {}", id.short()));
            let port = KernelPort { port: forwarded.at.port(), proto: forwarded.proto };
            owners.insert(
                (port, forwarded.at.ip()),
                Owner { kind: PortKind::HostPort, name, allow: forwarded.allow, instance: Some(forwarded.to) },
            );
        }
        for service in &compilation.services {
            for frontend in service.frontends.iter().filter(|frontend| frontend.source == FrontendSource::KernelPort) {
                let allow =
                    routing.services.get(&service.name).map(|routed| routed.balancing().allow).unwrap_or_default();
                let port = KernelPort { port: frontend.port, proto: frontend.proto };
                owners.insert(
                    (port, frontend.address),
                    Owner { kind: PortKind::KernelPort, name: service.name.clone(), allow, instance: None },
                );
            }
        }

        // The node's first IPv6 address shares its frontends with the node's own address.
        let image = compilation.image();
        if let Some(address) = self.first_ipv6() {
            let shared = owners
                .iter()
                .filter(|((port, at), _)| *at == self.config.address && dataplane::serves(image, address, *port));
            let shared: Vec<_> = shared.map(|((port, _), owner)| ((*port, address), owner.clone())).collect();
            owners.extend(shared);
        }
        owners
    }
}
