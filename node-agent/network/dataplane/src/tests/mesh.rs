//! Tests the service mesh's tables, as node 1 compiles them.

use super::*;
use crate::mesh::{IntentionVerdict, MeshImage, MeshInput, MeshTables, MeshWrite, PortPolicy, ServiceConfig};
use abi::mesh::{PORT_PUBLIC, RULE_PUBLISHED, RULE_RESTRICTED, RULE_SOURCE};
use model::{ConnectRules, MeshAlloc, MeshPort, MeshScope, MtlsStage, RoutedIntention};

/// Only the service `routed` has routing rules, and a terminating gateway names only `linked`.
struct Config;

impl ServiceConfig for Config {
    fn needs_proxy(&self, service: &str) -> bool {
        service == "routed"
    }

    fn is_http(&self, service: &str) -> bool {
        self.needs_proxy(service)
    }

    fn has_gateway(&self, service: &str) -> bool {
        service == "linked"
    }
}

#[derive(Default)]
struct Cluster {
    routing: RoutingSnapshot,
    default_allows: Option<bool>,
}

impl Cluster {
    fn new(stages: &[(MeshScope, MtlsStage)]) -> Self {
        let mut routing = snapshot(Vec::new()).routing;
        Arc::make_mut(&mut routing.mesh.policy).stages = stages.iter().cloned().collect();
        Self { routing, default_allows: Some(false) }
    }

    /// Adds the instance and its allocation, whose port 8080 has the host port 20000 + its last byte. Port 9000 is no
    /// service's, and has 21000 + that byte.
    fn run(&mut self, instance: Instance) {
        let IpAddr::V4(address) = instance.address else { return };
        let port = |base: u16, to, service| MeshPort {
            host_port: base + u16::from(address.octets()[3]),
            host_address: None,
            to,
            service,
        };
        let alloc = MeshAlloc {
            id: instance.alloc_id,
            node_id: instance.node_id,
            namespace: model::namespace::split(&instance.service).0.to_owned(),
            address: Some(instance.address),
            identities: vec![instance.service.clone()],
            ports: vec![port(20_000, 8080, Some(instance.service.clone())), port(21_000, 9000, None)],
        };
        if instance.network == InstanceNetwork::Bridge && !instance.is_registered() {
            self.routing.mesh.allocs.insert(alloc.id, Arc::new(alloc));
        }
        let name = instance.service.clone();
        let vip = instance.service.len() as u8;
        let known = self.routing.services.entry(name.clone()).or_insert_with(|| Arc::new(service(&name, vip, vec![])));
        Arc::make_mut(known).instances.push(Arc::new(instance));
    }

    fn stop(&mut self, id: AllocId) {
        self.routing.mesh.allocs.remove(&id);
        for name in self.routing.services.keys().cloned().collect::<Vec<_>>() {
            Arc::make_mut(&mut self.routing.services[&name]).instances.retain(|instance| instance.alloc_id != id);
        }
    }

    fn intend(&mut self, source: &str, destination: &str, allow: bool) {
        let source = source.to_owned();
        let destination = destination.to_owned();
        let sides = (source.clone(), destination.clone());
        let intention = RoutedIntention { source, destination, allow, permissions: String::new() };
        self.routing.mesh.intentions.insert(sides, Arc::new(intention));
    }

    fn update(&self, tables: &mut MeshTables) -> Vec<MeshWrite> {
        let rules = self.default_allows.map(|default| Arc::new(ConnectRules::new([], default)));
        let routing = &self.routing;
        let sites = &crate::sites::Sites::default();
        tables.update(&MeshInput {
            node_id: node(1).id,
            routing,
            sites,
            config: &Config,
            rules,
            node_ports: vec![22..=22],
        })
    }

    fn image(&self) -> MeshImage {
        let mut tables = MeshTables::default();
        self.update(&mut tables);
        tables.image().clone()
    }

    /// How connections to each of these addresses are treated.
    fn ways<const N: usize>(&self, addresses: [&str; N]) -> [&'static str; N] {
        let image = self.image();
        addresses.map(|text| {
            let at: std::net::SocketAddrV4 = text.parse().expect("an address");
            match image.port(*at.ip(), at.port()) {
                None => "plain",
                Some(PortPolicy { needs_proxy: true, .. }) => "routed",
                Some(PortPolicy { is_local: true, is_strict, .. }) => ["local", "local strict"][usize::from(is_strict)],
                Some(PortPolicy { is_strict, .. }) => ["tunnel", "tunnel strict"][usize::from(is_strict)],
            }
        })
    }

    /// The verdicts for these allocations of node 1 at port 8080 of its allocation 2.
    fn verdicts<const N: usize>(&self, clients: [u8; N]) -> [IntentionVerdict; N] {
        let image = self.image();
        clients.map(|client| image.verdict([10, 64, 1, client].into(), [10, 64, 1, 2].into(), 8080))
    }
}

fn of_service(name: &str, stage: MtlsStage) -> (MeshScope, MtlsStage) {
    (MeshScope::Service(name.to_owned()), stage)
}

fn in_host_network(name: &str, number: u8, port: u16) -> Instance {
    Instance { address: node(number).address, port, network: InstanceNetwork::Host, ..instance(name, number, 60) }
}

#[test]
fn nothing_is_written_until_a_service_is_encrypted() {
    for stage in [MtlsStage::Off, MtlsStage::Accepting] {
        let mut cluster = Cluster::new(&[(MeshScope::Cluster, stage)]);
        cluster.run(instance("web", 1, 2));
        cluster.run(instance("web", 2, 2));
        assert_eq!(cluster.image(), MeshImage::default());
    }
}

#[test]
fn a_service_is_redirected_at_its_own_port_and_its_host_port_only() {
    let mut cluster = Cluster::new(&[of_service("web", MtlsStage::Strict)]);
    [instance("web", 1, 2), instance("web", 2, 2), instance("other", 2, 3)]
        .into_iter()
        .for_each(|one| cluster.run(one));
    assert_eq!(cluster.ways(["10.64.2.2:8080", "10.77.0.12:20002"]), ["tunnel strict"; 2]);
    assert_eq!(cluster.ways(["10.64.1.2:8080"]), ["local strict"]);
    assert_eq!(cluster.ways(["10.64.2.2:9000", "10.77.0.12:21002", "10.64.2.3:8080"]), ["plain"; 3]);
    let image = cluster.image();
    assert!(image.has_strict_port_at([10, 64, 1, 2].into()) && !image.has_strict_port_at([10, 64, 1, 3].into()));
}

#[test]
fn only_permissive_leaves_out_a_node_without_tunnels() {
    for (stage, way) in [(MtlsStage::Permissive, "plain"), (MtlsStage::Strict, "tunnel strict")] {
        let mut cluster = Cluster::new(&[(MeshScope::Cluster, stage)]);
        Arc::make_mut(&mut cluster.routing.mesh.policy).plain_nodes.insert(node(2).id);
        cluster.run(instance("web", 2, 2));
        assert_eq!(cluster.ways(["10.64.2.2:8080", "10.77.0.12:20002", "10.64.2.9:1"]), [way; 3]);
    }
}

#[test]
fn the_clusters_mode_covers_all_ports_but_those_that_opt_out_or_have_their_own_tls() {
    let namespace = (MeshScope::Namespace("old".to_owned()), MtlsStage::Off);
    let mut cluster =
        Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict), of_service("off", MtlsStage::Off), namespace]);
    cluster.run(Instance { connect_port: Some(21_000), ..instance("web", 2, 2) });
    cluster.run(instance("off", 2, 3));
    cluster.run(instance("legacy@old", 2, 4));
    let covered = ["10.64.2.2:9000", "10.77.0.12:21002", "10.64.2.3:9000", "10.64.3.40:1"];
    assert_eq!(cluster.ways(covered), ["tunnel strict"; 4]);
    assert_eq!(cluster.ways(["10.64.2.3:8080", "10.77.0.12:20003", "10.64.2.4:8080", "10.64.2.4:9000"]), ["plain"; 4]);
    assert_eq!(cluster.ways(["10.64.2.2:21000", "10.64.2.1:15008", "10.64.1.1:53", "10.77.0.12:22"]), ["plain"; 4]);
}

#[test]
fn an_instance_in_a_nodes_network_is_covered_at_both_addresses_but_never_takes_the_node() {
    let mut cluster = Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict)]);
    cluster.run(Instance { vip_port: Some(model::EVERY_PORT), ..in_host_network("web", 2, 5000) });
    cluster.run(in_host_network("ssh2", 1, 22));
    assert_eq!(cluster.ways(["10.77.0.12:5000", "10.64.2.1:5000", "10.43.0.3:1"]), ["tunnel strict"; 3]);
    assert_eq!(cluster.ways(["10.77.0.12:4647", "10.77.0.11:22"]), ["plain", "local"]);
}

#[test]
fn a_service_with_its_own_tls_cannot_take_anothers_port_out_of_the_mesh() {
    let mut cluster = Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict)]);
    cluster.run(Instance { connect_port: Some(5000), ..in_host_network("other", 2, 5000) });
    assert_eq!(cluster.ways(["10.77.0.12:5000"]), ["plain"]);
    cluster.run(in_host_network("web", 2, 5000));
    assert_eq!(cluster.ways(["10.77.0.12:5000"]), ["tunnel strict"]);
}

#[test]
fn a_routed_service_is_redirected_on_one_node_and_without_instances() {
    let mut cluster = Cluster::new(&[of_service("other", MtlsStage::Accepting)]);
    cluster.run(instance("routed", 1, 2));
    assert_eq!(cluster.ways(["10.64.1.2:8080", "10.43.0.6:80"]), ["routed"; 2]);
    cluster.stop(instance("", 1, 2).alloc_id);
    assert_eq!(cluster.ways(["10.64.1.2:8080", "10.43.0.6:80"]), ["plain", "routed"]);
}

#[test]
fn a_terminating_gateway_leaves_a_service_in_the_cluster_alone() {
    let mut cluster = Cluster::new(&[of_service("other", MtlsStage::Accepting)]);
    cluster.intend("*", "*", false);
    cluster.run(Instance { network: InstanceNetwork::External, ..instance("linked", 2, 9) });
    assert_eq!(cluster.ways(["10.43.0.6:80"]), ["routed"]);
    cluster.run(instance("linked", 1, 2));
    assert_eq!(cluster.image(), MeshImage::default());
}

#[test]
fn a_service_that_is_registered_at_a_jobs_port_does_not_open_it() {
    let mut cluster = Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict)]);
    let job_id = JobId::in_default("");
    let alloc_id = AllocId::from_random(77);
    cluster.run(Instance { job_id, alloc_id, ..instance("registered", 1, 2) });
    cluster.run(instance("web", 1, 3));
    cluster.intend("web", "registered", false);
    assert_eq!(cluster.verdicts([3]), [IntentionVerdict::Deny], "alone at the port, it has its own intentions");
    cluster.run(instance("db", 1, 2));
    cluster.intend("web", "registered", true);
    cluster.intend("web", "db", false);
    assert_eq!(cluster.verdicts([3]), [IntentionVerdict::Deny]);
}

#[test]
fn a_strict_port_is_open_only_to_what_its_service_publishes_or_lists() {
    let mut cluster = Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict)]);
    let balancing = model::Balancing { allow: vec!["192.0.2.0/24".parse().expect("a range")], ..Default::default() };
    let tags = vec![KERNEL_PORT_TAG.to_owned(), "urlprefix-/web".to_owned()];
    cluster.run(Instance { tags, balancing, ..instance("web", 1, 2) });
    let image = cluster.image();
    let rules: Vec<_> = image.rules.keys().map(|(key, len)| (key.port.get(), key.kind, *len - 64)).collect();
    assert_eq!(rules, [(8080, RULE_PUBLISHED, 32), (8080, RULE_SOURCE, 120)]);
    let public = image.ports.iter().filter(|(_, port)| port.flags & PORT_PUBLIC != 0);
    assert!(public.clone().count() > 0 && public.into_iter().all(|((_, len), _)| *len == 26), "only the blocks");
}

#[test]
fn encryption_alone_denies_nothing_and_audit_counts_a_default_deny() {
    use IntentionVerdict::{Allow, Audit, Deny};
    let mut cluster = Cluster::new(&[of_service("db", MtlsStage::Permissive)]);
    [instance("db", 1, 2), instance("web", 1, 3), instance("batch", 1, 4)].into_iter().for_each(|one| cluster.run(one));
    assert_eq!(cluster.image().rules, BTreeMap::new());
    cluster.intend("batch", "db", false);
    assert_eq!(cluster.verdicts([2, 3, 4, 9]), [Allow, Allow, Deny, Allow]);
    assert!(cluster.image().rules.keys().any(|(key, _)| key.kind == RULE_RESTRICTED));
    cluster.intend("web", "db", true);
    Arc::make_mut(&mut cluster.routing.mesh.policy).audit.set(MeshScope::Cluster, Some(true));
    assert_eq!(cluster.verdicts([2, 3, 4, 9]), [Allow, Allow, Audit, Audit]);
}

#[test]
fn a_connect_service_has_the_clusters_default_and_keeps_its_rules_until_that_is_known() {
    let mut cluster = Cluster::new(&[of_service("db", MtlsStage::Strict)]);
    cluster.run(Instance { connect_port: Some(21_000), ..instance("db", 1, 2) });
    cluster.run(instance("web", 1, 3));
    assert_eq!(cluster.verdicts([3]), [IntentionVerdict::Deny]);
    let mut restarted = MeshTables::adopt(cluster.image());
    cluster.default_allows = None;
    assert_eq!(cluster.update(&mut restarted), []);
    cluster.default_allows = Some(true);
    assert!(!cluster.update(&mut restarted).is_empty());
    assert_eq!(restarted.image().rules, BTreeMap::new());
}

#[test]
fn exceptions_are_written_before_their_block_and_removed_after_it() {
    let mut cluster = Cluster::new(&[(MeshScope::Cluster, MtlsStage::Strict)]);
    let mut tables = MeshTables::default();
    let lengths = |writes: Vec<MeshWrite>| -> Vec<u8> {
        let length = |write| match write {
            MeshWrite::SetPort((_, len), _) | MeshWrite::RemovePort((_, len)) => len,
            MeshWrite::SetRule(..) | MeshWrite::RemoveRule(_) => 0,
        };
        writes.into_iter().map(length).collect()
    };
    assert_eq!(lengths(cluster.update(&mut tables)), [32, 32, 32, 26, 26, 26]);
    cluster.routing.mesh = Default::default();
    assert_eq!(lengths(cluster.update(&mut tables)), [26, 26, 26, 32, 32, 32]);
}

proptest! {
    #[test]
    fn updates_write_what_a_fresh_compilation_has(
        steps in prop::collection::vec((0..9_u8, 1..=2_u8, 2..5_u8, prop::sample::select(vec!["a", "bb", "routed"])), 1..24),
    ) {
        let mut cluster = Cluster::new(&[of_service("a", MtlsStage::Strict)]);
        let mut tables = MeshTables::default();
        let mut kernel = MeshImage::default();
        for (step, number, host, name) in steps {
            let one = instance(name, number, host);
            match step {
                0 | 1 => cluster.run(one),
                2 => cluster.run(in_host_network(name, number, 20_000 + u16::from(host))),
                3 => cluster.stop(one.alloc_id),
                4 => cluster.intend(name, "a", number == 1),
                5 => cluster.routing.nodes.remove(node(host).id),
                6 | 7 => {
                    let moved = RoutedNode { id: node(host).id, ..node(host + number - 1) };
                    cluster.routing.nodes.insert(Arc::new(moved));
                }
                _ => {
                    let stage = [MtlsStage::Off, MtlsStage::Permissive, MtlsStage::Strict][usize::from(host) - 2];
                    Arc::make_mut(&mut cluster.routing.mesh.policy).stages.set(MeshScope::Cluster, Some(stage));
                }
            }
            for write in cluster.update(&mut tables) {
                match write {
                    MeshWrite::SetPort(at, port) => _ = kernel.ports.insert(at, port),
                    MeshWrite::RemovePort(at) => _ = kernel.ports.remove(&at),
                    MeshWrite::SetRule(at, rule) => _ = kernel.rules.insert(at, rule),
                    MeshWrite::RemoveRule(at) => _ = kernel.rules.remove(&at),
                }
            }
            prop_assert_eq!(&kernel, &cluster.image());
        }
    }
}
