use super::feed::{Feed, Inputs, Takeover};
use super::members::Members;
use agent_core::datapath::AllocNetwork;
use agent_core::mesh::TaskCaller;
use connect::{Mode, TUNNEL_PORT, Update};
use mesh_config::{ConfigEntries, Entry};
use model::{
    AllocId, AllocatedPort, Allocation, Connect, EvalId, Health, Instance, InstanceNetwork, Job, JobId, MeshAlloc,
    MeshPolicy, MeshScope, MtlsStage, Network, NetworkMode, Node, NodeId, RoutedNode, RoutedService, RoutingSnapshot,
    Service, Task, TaskDriver, TaskGroup, Timestamp, node_identity,
};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// Node 1 of two, with one feed.
struct World {
    node: Node,
    members: Members,
    routing: Option<RoutingSnapshot>,
    entries: ConfigEntries,
    takeover: Takeover,
    feed: Feed,
}

fn routed_node(number: u8) -> Arc<RoutedNode> {
    Arc::new(RoutedNode {
        id: NodeId::from_random(number.into()),
        name: format!("n{number}"),
        address: [192, 0, 2, number].into(),
        blocks: vec![format!("10.64.{number}.0/24").parse().unwrap()],
        ..fixtures::routed_node()
    })
}

/// On node 2.
pub(super) fn instance(service: &str, host: u8) -> Instance {
    Instance {
        service: service.to_owned(),
        job_id: JobId::in_default(service),
        alloc_id: AllocId::from_random(host.into()),
        node_id: NodeId::from_random(2),
        node_name: "n2".to_owned(),
        address: [10, 64, 2, host].into(),
        port: 80,
        vip_port: Some(80),
        ..fixtures::instance()
    }
}

fn alloc(mode: NetworkMode, services: Vec<Service>) -> (Allocation, AllocNetwork) {
    let tasks = vec![Task::named("main", TaskDriver::Exec(Default::default()))];
    let group = TaskGroup { network: Some(Network::of(mode, Vec::new())), services, tasks, ..TaskGroup::named("main") };
    let job = Arc::new(Job { groups: vec![group], ..Job::named("shop") });
    let ports = vec![AllocatedPort { label: "http".to_owned(), host_port: 20_001, to: 8080, address: None }];
    let id = AllocId::from_random(100);
    let eval = EvalId::from_random(1);
    let node = NodeId::from_random(1);
    let bridge = AllocNetwork { netns: Some("/ns".into()), address: Some([10, 64, 1, 5].into()), ..Default::default() };
    let network = if mode == NetworkMode::Bridge { bridge } else { AllocNetwork::default() };
    (Allocation { ports, ..Allocation::pending(id, eval, node, job, "main", Timestamp::NEVER) }, network)
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

impl World {
    fn new(stages: &[(MeshScope, MtlsStage)]) -> Self {
        let mut routing = RoutingSnapshot { nodes: [1, 2].map(routed_node).into(), ..RoutingSnapshot::default() };
        routing.mesh.policy = Arc::new(MeshPolicy { stages: stages.iter().cloned().collect(), ..Default::default() });
        let node = Node { address: [192, 0, 2, 1].into(), ..agent_core::fixtures::node() };
        let (members, entries, feed) = Default::default();
        Self { node, members, routing: Some(routing), entries, takeover: Takeover::Fresh, feed }
    }

    fn strict() -> Self {
        Self::new(&[(MeshScope::Cluster, MtlsStage::Strict)])
    }

    fn set_service(&mut self, name: &str, instances: Vec<Instance>) {
        let routing = self.routing.as_mut().unwrap();
        for own in instances.iter().filter(|own| own.network == InstanceNetwork::Bridge && !own.is_registered()) {
            let id = own.alloc_id;
            let node_id = own.node_id;
            let namespace = String::new();
            let identities = Vec::new();
            let alloc = MeshAlloc { id, node_id, namespace, address: Some(own.address), identities, ports: Vec::new() };
            routing.mesh.allocs.insert(id, Arc::new(alloc));
        }
        routing.services.insert(name.to_owned(), Arc::new(RoutedService::new(name, [10, 43, 0, 1], instances)));
    }

    fn write_entry(&mut self, json: &str) {
        self.entries = self.entries.with(Entry::parse(json, None).unwrap()).unwrap();
    }

    fn next(&mut self) -> (Update, bool) {
        self.feed.next(&Inputs {
            node: &self.node,
            members: &self.members,
            routing: self.routing.as_ref(),
            sites: &Default::default(),
            entries: &self.entries,
            rules: Some(&vec![("*".to_owned(), "*".to_owned(), false)]),
            allocs_dir: Path::new("/allocs"),
            pin_dir: Path::new("/pins"),
            ingress_cgroups: &[],
            takeover: self.takeover,
        })
    }

    /// The addresses that get the service's new connections, and its mode, if the next update changes the service.
    fn next_backends(&mut self, name: &str) -> Option<(Vec<SocketAddr>, Mode)> {
        let service = self.next().0.services.entries.remove(name)??;
        let weighted = service.instances.iter().filter(|instance| instance.weight > 0);
        Some((weighted.map(|instance| instance.address).collect(), service.mode))
    }
}

#[test]
fn nothing_is_redirected_in_a_cluster_that_has_not_opted_in() {
    let mut world = World::new(&[]);
    let (alloc, network) = alloc(NetworkMode::Bridge, vec![Service::named("web", Some("http"))]);
    world.members.set(&alloc, &network);
    world.set_service("db", vec![instance("db", 2)]);
    let (update, _) = world.next();
    assert!(update.allocs.is_empty() && update.services.entries.is_empty() && !world.members.have_connect_blocks());
    assert_eq!(update.host, Some(Default::default()));
}

#[test]
fn a_node_takes_tunnels_before_its_callers_use_them() {
    let mut world = World::new(&[(MeshScope::Service("db".to_owned()), MtlsStage::Accepting)]);
    let sidecar = Service { connect: Some(Connect::default()), ..Service::named("web", Some("http")) };
    let (alloc, network) = alloc(NetworkMode::Bridge, vec![sidecar, Service::named("admin", Some("http"))]);
    world.members.set(&alloc, &network);
    world.set_service("db", vec![instance("db", 2)]);
    world.set_service("other", vec![instance("other", 3)]);
    let (update, _) = world.next();
    let listeners = update.allocs[&alloc.id.to_string()].clone().unwrap();
    let targets: Vec<_> = listeners.targets.iter().map(|one| (one.service.as_str(), one.to, one.enforce)).collect();
    assert_eq!(targets, [("web", address("127.0.0.1:8080"), true), ("admin", address("10.64.1.5:8080"), false)]);
    assert!(listeners.redirected && listeners.identities == ["web", "admin"]);
    assert_eq!(update.host.unwrap().tunnel, Some(([10, 64, 1, 1], TUNNEL_PORT).into()));
    assert_eq!(update.services.entries["db"].as_ref().unwrap().mode, Mode::Off);
    assert!(!update.services.entries.contains_key("other"));
}

#[test]
fn an_update_has_only_what_has_changed() {
    let mut world = World::strict();
    let (alloc, network) = alloc(NetworkMode::Bridge, Vec::new());
    world.members.set(&alloc, &network);
    world.set_service("db", vec![instance("db", 2)]);
    world.set_service("cache", vec![instance("cache", 3)]);
    let (first, _) = world.next();
    assert_eq!(first.allocs[&alloc.id.to_string()].as_ref().unwrap().identities, ["_job.shop"]);
    assert!(first.services.replace && first.nodes.entries.len() == 2 && !world.next().1);
    world.set_service("db", vec![instance("db", 4)]);
    world.routing.as_mut().unwrap().services.remove("cache");
    let (update, _) = world.next();
    let services: Vec<_> = update.services.entries.iter().map(|(name, one)| (name.as_str(), one.is_some())).collect();
    assert_eq!(services, [("cache", false), ("db", true)]);
    let unchanged = [(alloc.id.to_string(), None)].into();
    assert_eq!(Update { services: Default::default(), ..update }, Update { allocs: unchanged, ..Update::default() });
}

#[test]
fn a_restarted_agent_replaces_nothing_that_it_does_not_know_yet() {
    let mut world = World::strict();
    let (alloc, network) = alloc(NetworkMode::Host, vec![Service::named("web", Some("http"))]);
    let routing = world.routing.take();
    world.takeover = Takeover::ExaminingTasks;
    world.members.adopt([&alloc]);
    world.members.set(&alloc, &network);
    let as_before = [(alloc.id.to_string(), None), (format!("{}/main", alloc.id), None)].into();
    assert_eq!(world.next().0, Update { allocs: as_before, ..Update::default() });
    world.routing = routing;
    let (update, _) = world.next();
    assert_eq!(update.allocs[&alloc.id.to_string()].as_ref().unwrap().targets[0].address, address("192.0.2.1:20001"));
    assert_eq!(update.host, None, "its task would lose its identity");
    world.members.set_task(alloc.id, "main".to_owned(), Some(TaskCaller::Cgroup(Some(7))));
    assert_eq!(world.next().0.host.unwrap().callers, [(7, vec!["web".to_owned()])].into());
}

#[test]
fn a_container_that_restarts_before_the_routing_is_known_gets_listeners() {
    let mut world = World::strict();
    let (alloc, network) = alloc(NetworkMode::Host, vec![Service::named("web", Some("http"))]);
    world.routing = None;
    world.takeover = Takeover::Adopted;
    world.members.adopt([&alloc]);
    world.members.set(&alloc, &network);
    let key = format!("{}/main", alloc.id);
    let container =
        AllocNetwork { netns: Some("/ns".into()), address: Some([10, 64, 1, 5].into()), ..Default::default() };
    world.members.set_task(alloc.id, "main".to_owned(), Some(TaskCaller::Attached(container.clone())));
    assert_eq!(world.next().0.allocs[&key], None);

    world.members.set_task(alloc.id, "main".to_owned(), None);
    world.members.add_container(alloc.id, "main", &container);
    assert_eq!(world.next().0.allocs[&key].as_ref().unwrap().address, container.address);
}

#[test]
fn a_resolver_fails_over_when_the_last_instance_is_critical() {
    let mut world = World::new(&[(MeshScope::Service("standby".to_owned()), MtlsStage::Strict)]);
    world.write_entry(r#"{"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Service": "standby"}}}"#);
    world.set_service("db", vec![instance("db", 2)]);
    world.set_service("standby", vec![instance("standby", 3)]);
    assert_eq!(world.next_backends("db"), Some((vec![address("10.64.2.2:80")], Mode::Off)));
    world.set_service("db", vec![Instance { health: Health::Critical, ..instance("db", 2) }]);
    assert_eq!(world.next_backends("db"), Some((vec![address("10.64.2.3:80")], Mode::Strict)));
    world.set_service("standby", vec![instance("standby", 4)]);
    assert_eq!(world.next_backends("db"), Some((vec![address("10.64.2.4:80")], Mode::Strict)));
}

#[test]
fn an_external_service_is_reached_through_its_terminating_gateway() {
    let mut world = World::new(&[]);
    world.write_entry(r#"{"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "billing"}]}"#);
    world.set_service("billing", vec![Instance { network: InstanceNetwork::External, ..instance("billing", 9) }]);
    assert_eq!(world.next_backends("billing").unwrap().0, [], "not past the gateway");
    world.set_service("out", vec![Instance { port: 0, connect_port: Some(23_000), ..instance("out", 2) }]);
    assert_eq!(world.next_backends("billing"), Some((vec![address("10.64.2.2:23000")], Mode::Strict)));
}

#[test]
fn a_service_that_is_registered_at_an_agent_answers_as_its_node() {
    let mut world = World::strict();
    let node_id = NodeId::from_random(1);
    let own =
        Instance { node_id, network: InstanceNetwork::Host, address: world.node.address, ..instance("legacy", 9) };
    world.set_service("legacy", vec![own]);
    let (update, _) = world.next();
    assert_eq!(update.services.entries["legacy"].as_ref().unwrap().instances[0].service, Some(node_identity(node_id)));
    assert_eq!(update.host.unwrap().targets[0].address, address("192.0.2.1:80"));
}

#[test]
fn a_service_that_is_registered_with_an_allocations_address_answers_as_its_node() {
    let mut world = World::strict();
    let node_id = NodeId::from_random(1);
    let own = Instance { node_id, address: [10, 64, 1, 5].into(), ..instance("legacy", 9) };
    world.set_service("legacy", vec![Instance { job_id: JobId::in_default(""), ..own }]);
    let (update, _) = world.next();
    assert_eq!(update.services.entries["legacy"].as_ref().unwrap().instances[0].service, Some(node_identity(node_id)));
    assert_eq!(update.host.unwrap().targets[0].address, address("10.64.1.5:80"));
}

#[test]
fn an_intention_by_path_takes_callers_off_their_plain_connections_in_mode_off() {
    let mut world = World::new(&[]);
    world.set_service("api", vec![instance("api", 2)]);
    world.write_entry(r#"{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}"#);
    let pools = world.next().0.http.mesh_policy.unwrap();
    world.write_entry(r#"{"Kind": "service-resolver", "Name": "api"}"#);
    let (update, _) = world.next();
    assert_eq!(update.services.entries["api"].as_ref().unwrap().mode, Mode::Off);
    assert_eq!(update.http.mesh_policy, Some(pools));
    world.write_entry(
        r#"{"Kind": "service-intentions", "Name": "api", "Sources": [
            {"Name": "web", "Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]}]}"#,
    );
    let (update, _) = world.next();
    assert_eq!(update.services.entries["api"].as_ref().unwrap().mode, Mode::Permissive);
    assert!(update.http.mesh_policy.is_some_and(|now| now != pools));
}
