//! A routing for tests: the services `api`, `db` and `web` with one instance each. `db` is in the service mesh, and
//! `web` on another node.

use model::{AllocId, Instance, JobId, NodeId, RoutedService, RoutingSnapshot};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub const API_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 1));
pub const API: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 64, 0, 2)), 8080);
pub const DB: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 64, 0, 3)), 5432);
pub const WEB: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 64, 0, 4)), 80);

pub fn here() -> NodeId {
    NodeId::from_random(1)
}

pub fn alloc_id(instance: SocketAddr) -> AllocId {
    AllocId::from_random(instance.port().into())
}

pub fn routing() -> RoutingSnapshot {
    let service = |(name, number, address)| RoutedService::new(name, [10, 43, 0, number], [instance(name, address)]);
    let services = RoutedService::by_name([("api", 1, API), ("db", 2, DB), ("web", 3, WEB)].map(service));
    RoutingSnapshot { services, ..RoutingSnapshot::default() }
}

fn instance(service: &str, address: SocketAddr) -> Instance {
    Instance {
        service: service.to_owned(),
        job_id: JobId::new("", service),
        alloc_id: alloc_id(address),
        node_id: if address == WEB { NodeId::from_random(2) } else { here() },
        node_name: String::new(),
        datacenter: String::new(),
        address: address.ip(),
        port: address.port(),
        connect_port: (address == DB).then_some(DB.port()),
        ..fixtures::instance()
    }
}
