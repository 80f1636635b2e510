//! Assigns ports to an allocation: the static ones its group asks for, and free ones for the rest.

use crate::random::Random;
use model::alloc::resources::HostPort;
use model::{AllocatedPort, PortRequest, TaskGroup};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The ports that a group asks for. Which address a port is at depends on the node, if it belongs to a host
/// network.
pub(crate) struct PortDemand<'a> {
    group: &'a TaskGroup,
    requests: &'a [PortRequest],
    /// The networks of dynamic ports.
    dynamic: BTreeSet<Option<&'a str>>,
}

/// The ports of a node, including changes by the current plan.
pub(crate) trait Ports {
    /// The address of a host network; `None` is the node's own.
    fn address_of(&self, network: Option<&str>) -> Option<IpAddr>;
    fn is_taken(&self, port: HostPort) -> bool;
    /// The range of dynamic ports, which is the same at all addresses.
    fn dynamic(&self) -> RangeInclusive<u16>;
    /// How many ports of the dynamic range are in use at an address.
    fn dynamic_taken(&self, address: Option<IpAddr>) -> usize;
}

impl<'a> PortDemand<'a> {
    pub(crate) fn of(group: &'a TaskGroup) -> Self {
        let requested = group.ports();
        let dynamic = requested.iter().filter(|port| port.static_port.is_none());
        Self { group, requests: requested, dynamic: dynamic.map(|port| port.host_network.as_deref()).collect() }
    }

    pub(crate) fn statics(&self, ports: &impl Ports) -> impl Iterator<Item = HostPort> {
        self.requests.iter().filter_map(|port| Some((address_of(port, ports), port.static_port?)))
    }

    pub(crate) fn duplicate_static_port(&self, ports: &impl Ports) -> Option<u16> {
        let mut seen = BTreeSet::new();
        self.statics(ports).find(|port| !seen.insert(*port)).map(|(_, port)| port)
    }

    /// Whether the dynamic range has too few free ports at any of the addresses.
    pub(crate) fn exceeds_dynamic(&self, ports: &impl Ports) -> bool {
        let range = ports.dynamic();
        let exceeds = |address: Option<IpAddr>| {
            let here = self.requests.iter().filter(|port| address_of(port, ports) == address);
            // A static port within the dynamic range uses up one of its ports, too.
            let wanted = here.filter(|port| port.static_port.is_none_or(|port| range.contains(&port))).count();
            ports.dynamic_taken(address) + wanted > range.len()
        };
        self.dynamic.iter().any(|network| exceeds(ports.address_of(*network)))
    }

    pub(crate) fn choose(&self, ports: &impl Ports, random: &mut Random) -> Vec<AllocatedPort> {
        // Set the static ports aside first, so that no dynamic port takes one that comes later in the list.
        let mut own: BTreeSet<HostPort> = self.statics(ports).collect();
        let mut chosen: Vec<AllocatedPort> = Vec::with_capacity(self.requests.len());
        for requested in self.requests {
            let address = address_of(requested, ports);
            let taken = |port: u16| ports.is_taken((address, port)) || own.contains(&(address, port));
            let Some(host_port) = requested.static_port.or_else(|| free_port(ports.dynamic(), taken, random)) else {
                continue;
            };
            own.insert((address, host_port));
            chosen.push(self.allocated(requested, (address, host_port)));
        }
        chosen
    }

    fn allocated(&self, requested: &PortRequest, (address, host_port): HostPort) -> AllocatedPort {
        let own = requested.to.filter(|_| self.group.maps_port(&requested.label));
        AllocatedPort { label: requested.label.clone(), host_port, to: own.unwrap_or(host_port), address }
    }
}

fn address_of(port: &PortRequest, ports: &impl Ports) -> Option<IpAddr> {
    ports.address_of(port.host_network.as_deref())
}

/// Returns the first free port after a random start. Ports are thus rarely reused soon, which
/// protects clients with stale connections.
fn free_port(range: RangeInclusive<u16>, taken: impl Fn(u16) -> bool, random: &mut Random) -> Option<u16> {
    let start = (random.next() % range.len().max(1) as u64) as usize;
    let from_start = range.clone().skip(start).chain(range.take(start));
    from_start.into_iter().find(|port| !taken(*port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::node::inventory::DYNAMIC_PORTS;
    use model::{ConfigValue, Network, NetworkMode, Plugin, PluginConfig, Task, TaskDriver};

    const FREE: [u16; 3] = [20_000, 25_000, 32_000];

    /// A node whose only free ports are [`FREE`], at every address.
    struct Crowded;

    impl Ports for Crowded {
        fn address_of(&self, network: Option<&str>) -> Option<IpAddr> {
            network.map(|_| IpAddr::from([192, 0, 2, 1]))
        }

        fn is_taken(&self, (_, port): HostPort) -> bool {
            DYNAMIC_PORTS.contains(&port) && !FREE.contains(&port)
        }

        fn dynamic(&self) -> RangeInclusive<u16> {
            DYNAMIC_PORTS
        }

        fn dynamic_taken(&self, _: Option<IpAddr>) -> usize {
            DYNAMIC_PORTS.len() - FREE.len()
        }
    }

    fn request(static_port: Option<u16>) -> PortRequest {
        PortRequest { label: String::new(), static_port, to: None, host_network: None }
    }

    fn group(requested: &[Option<u16>]) -> TaskGroup {
        let network = Network::of(NetworkMode::Host, requested.iter().copied().map(request).collect());
        TaskGroup { network: Some(network), ..TaskGroup::named("api") }
    }

    fn choose(requested: &[Option<u16>], seed: u64) -> Vec<u16> {
        let group = group(requested);
        let chosen = PortDemand::of(&group).choose(&Crowded, &mut Random::new(seed, &[]));
        chosen.iter().map(|port| port.host_port).collect()
    }

    #[test]
    fn the_last_free_ports_are_found_and_none_is_given_twice() {
        for seed in 0..50 {
            let all = choose(&[None, None, None], seed);
            assert_eq!(all.into_iter().collect::<BTreeSet<_>>(), FREE.into());
            let with_static = choose(&[None, Some(25_000), None], seed);
            assert_eq!(with_static.into_iter().collect::<BTreeSet<_>>(), FREE.into());
        }
    }

    #[test]
    fn more_dynamic_ports_than_are_free_do_not_fit() {
        let exceeds = |requested: &[Option<u16>]| PortDemand::of(&group(requested)).exceeds_dynamic(&Crowded);
        assert!(exceeds(&[None, None, None, None]) && exceeds(&[None, None, None, Some(20_000)]));
        assert!(!exceeds(&[None, None, Some(20_000)]) && !exceeds(&[Some(20_001)]));
    }

    #[test]
    fn each_address_has_ports_of_its_own() {
        let of_network = |static_port| PortRequest { host_network: Some("public".to_owned()), ..request(static_port) };
        let dynamic = [None; 3].map(request).into_iter().chain([None; 3].map(of_network));
        let statics = [Some(443)].map(request).into_iter().chain([Some(443)].map(of_network));
        let network = Network::of(NetworkMode::Host, dynamic.chain(statics).collect());
        let mut group = TaskGroup { network: Some(network), ..TaskGroup::named("api") };
        let demand = PortDemand::of(&group);
        assert!(!demand.exceeds_dynamic(&Crowded) && demand.duplicate_static_port(&Crowded).is_none());
        let chosen = demand.choose(&Crowded, &mut Random::new(1, &[]));
        assert_eq!(chosen.iter().map(AllocatedPort::as_host_port).collect::<BTreeSet<_>>().len(), 8);
        group.network.as_mut().expect("it has one").ports.push(of_network(Some(443)));
        assert_eq!(PortDemand::of(&group).duplicate_static_port(&Crowded), Some(443));
        group.network.as_mut().expect("it has one").ports.push(of_network(None));
        assert!(PortDemand::of(&group).exceeds_dynamic(&Crowded));
    }

    /// For a group that asks for port 80: the port at which its task listens, and the node's port.
    fn listens(mode: NetworkMode, config: &[(&str, ConfigValue)]) -> (u16, u16) {
        let config = config.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
        let driver = TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config });
        let port = PortRequest { label: "http".to_owned(), to: Some(80), ..request(Some(20_000)) };
        let network = Some(Network::of(mode, vec![port]));
        let group = TaskGroup { network, tasks: vec![Task::named("web", driver)], ..TaskGroup::named("api") };
        let port = PortDemand::of(&group).choose(&Crowded, &mut Random::new(1, &[])).remove(0);
        (port.to, port.host_port)
    }

    #[test]
    fn a_container_that_publishes_a_port_listens_where_the_job_says() {
        let ports = ("ports", ConfigValue::List(vec![ConfigValue::Text("http".to_owned())]));
        let network = |mode: &str| ("network_mode", ConfigValue::Text(mode.to_owned()));
        assert_eq!(listens(NetworkMode::Host, std::slice::from_ref(&ports)), (80, 20_000));
        assert_eq!(listens(NetworkMode::Host, &[ports.clone(), network("backend")]), (80, 20_000));
        assert_eq!(listens(NetworkMode::Bridge, &[]), (80, 20_000));
        assert_eq!(listens(NetworkMode::Host, &[ports, network("host")]), (20_000, 20_000), "nothing leads to 80");
        assert_eq!(listens(NetworkMode::Host, &[]), (20_000, 20_000));
    }
}
