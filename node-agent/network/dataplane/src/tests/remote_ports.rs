//! Tests calls at the address that the catalog shows: the node's, with the host port.

use super::*;
use model::Advertised;

const NODES: &str = "10.77.0.0/24";
const ALLOCATIONS: &str = "10.64.0.0/16";

/// Advertises the instance at a host port that depends on its address alone.
pub(super) fn advertise(instance: &mut Instance) {
    let IpAddr::V4(address) = instance.address else { return };
    let [_, _, number, host] = address.octets();
    instance.advertised_addr = Some(Advertised::Address((node(number).address, 23_000 + u16::from(host)).into()));
}

pub(super) fn enforce(instance: &mut Instance) {
    instance.meta.insert("mesh.intentions".to_owned(), "enforce".to_owned());
}

/// `web` with an instance on each node, at host port 23002.
fn guarded(guard: impl Fn(&mut Instance)) -> Snapshot {
    let mut snapshot = snapshot(web());
    snapshot.endpoints.insert(ip("10.64.1.2"), endpoint(1, 2, &[(23_002, 8080)]));
    for instance in web_of(&mut snapshot).instances.iter_mut().map(Arc::make_mut) {
        advertise(instance);
        guard(instance);
    }
    snapshot
}

fn allowing(range: &str) -> Snapshot {
    guarded(|instance| instance.balancing.allow = vec![range.parse().expect("a range")])
}

/// Whether a frontend of this node takes the client. `None` if there is no frontend.
fn admits(compilation: &Compilation, at: &str, client: &str) -> Option<bool> {
    let image = compilation.image();
    let vip = image.vips.get(&key(at, 23_002))?;
    let client = Ipv4Addr::from(addr(client)).to_ipv6_mapped();
    let contains = |(source, len): &(abi::Source, u8)| {
        let range = ipnet::Ipv6Net::new(source.addr.into(), *len).expect("a prefix length");
        source.frontend == u64::from(vip.ring) && range.contains(&client)
    };
    Some(vip.flags & abi::VIP_POLICY == 0 || image.sources.iter().any(contains))
}

#[test]
fn an_unguarded_host_port_of_another_node_costs_no_frontend() {
    assert_eq!(admits(&fresh(&guarded(|_| ())), "10.77.0.12", "10.64.1.9"), None);
}

#[test]
fn a_port_with_intentions_is_reached_through_the_overlay_whatever_its_health() {
    let mut snapshot = guarded(enforce);
    Arc::make_mut(&mut web_of(&mut snapshot).instances[1]).health = Health::Critical;
    let compilation = fresh(&snapshot);
    assert_eq!(behind(compilation.image(), key("10.77.0.12", 23_002)), addresses(["10.64.2.2"]));
    assert_eq!(behind(compilation.image(), key("10.77.0.13", 23_002)), addresses(["10.64.3.2"]));
    let flags = compilation.image().vips[&key("10.77.0.12", 23_002)].flags;
    assert_ne!(flags & abi::VIP_CLUSTER_IP, 0, "outside clients must not get there through this node");

    let adopted = Compilation::adopted(compilation.indices.clone(), &snapshot.routing);
    assert_eq!(adopted.services[0].vip, ip("10.43.0.1"));
}

#[test]
fn an_allowlist_gives_one_verdict_wherever_the_instance_runs() {
    let caller = "10.64.1.9";
    // Without a frontend, the other node judges this node's address.
    for (range, here, there) in
        [(NODES, true, None), (ALLOCATIONS, true, Some(true)), ("192.0.2.0/24", false, Some(false))]
    {
        let compilation = fresh(&allowing(range));
        assert_eq!(admits(&compilation, "10.77.0.11", caller), Some(here), "{range}");
        assert_eq!(admits(&compilation, "10.77.0.12", caller), there, "{range}");
    }
    assert_eq!(admits(&fresh(&allowing(ALLOCATIONS)), "10.77.0.12", "10.77.0.11"), Some(false), "the node itself");
}

#[test]
fn the_traffic_of_a_host_port_counts_for_its_instance() {
    let compilation = fresh(&guarded(|_| ()));
    let image = compilation.image();
    let at_host_port = image.rings[&image.vips[&key("10.77.0.11", 23_002)].ring].slots[0];
    let [local, remote, _] = &compilation.services[0].backends[..] else { panic!("three instances") };
    assert_eq!(compilation.counter_ids(local).collect::<Vec<_>>(), [local.id, at_host_port]);
    assert_eq!(compilation.counter_ids(remote).collect::<Vec<_>>(), [remote.id]);
}
