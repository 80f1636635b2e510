//! The cluster's routes for a catalog with a few jobs.

use super::metrics::Measured;
use super::report::{self, Selection, Sources};
use acl::{Capability, Permission};
use catalog::Catalog;
use cluster_state::{CatalogImage, KvEntry};
use model::{
    AllocatedPort, Allocation, Check, CheckKind, CheckState, ConnectRules, ExecConfig, Health, Index, Job, Network,
    NetworkMode, PortRequest, Service, Task, TaskDriver, TaskGroup, TaskPhase, TaskState, Timestamp,
};
use nomad_api::routes::cluster::{ClusterRoutes, InstanceState, Route, RouteKind};
use server::state::fixtures::{alloc, job_record, node};
use std::sync::Arc;
use std::time::Duration;
use traffic::api::PeerKind;
use traffic::{Caller, Counters, Encryption, MeshRefusal, PathKey, Source, Total, Transport};

const NOT_FOUND: &str = "HTTP GET http://10.0.0.1:20001/nope: 404 Not Found";
const CRITICAL: &str = "1 instance is critical: check `alive` got 404 from /nope";

#[derive(Default)]
struct World {
    image: CatalogImage,
    measured: Measured,
    intentions: ConnectRules,
}

impl World {
    /// Adds a job with a service of the same name, and an instance for each health.
    fn run(&mut self, key: &str, tags: &[&str], instances: &[Health]) {
        let (namespace, name) = model::namespace::split(key);
        let second = Duration::from_secs(1);
        let service = Service {
            tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
            meta: [("vip_port", "80"), ("mesh.intentions", "enforce")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
            checks: vec![Check::named("alive", CheckKind::http("/nope"), second, second)],
            ..Service::named(name, Some("http"))
        };
        let tasks = vec![Task::named("app", TaskDriver::Exec(ExecConfig::default()))];
        let ports = vec![PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None }];
        let network = Some(Network { mode: NetworkMode::Host, ports, hostname: None, dns: None, cni: None });
        let groups = vec![TaskGroup { services: vec![service], tasks, network, ..TaskGroup::named(name) }];
        let id = api_core::request::identifiers::NamespaceName::parse(namespace).unwrap();
        let job = Arc::new(Job { id: id.job_id(&name.to_owned().try_into().unwrap()), groups, ..Job::named(name) });
        for health in instances {
            let number = self.image.allocs.len() as u16 + 1;
            let check = CheckState { health: *health, output: NOT_FOUND.to_owned(), changed_at: Timestamp::NEVER };
            self.image.allocs.push(Arc::new(Allocation {
                ports: vec![AllocatedPort { label: "http".to_owned(), host_port: number, to: number, address: None }],
                task_states: [("app".to_owned(), TaskState { phase: TaskPhase::Running, ..TaskState::default() })]
                    .into(),
                checks: [(format!("{name}/alive"), check)].into(),
                ..alloc(number.into(), &job, &node(1))
            }));
        }
        self.image.instances_modified = self.image.allocs.iter().map(|alloc| (alloc.id, Index(1))).collect();
        self.image.vips.push((key.to_owned(), [10, 43, 0, self.image.vips.len() as u8 + 1].into()));
        self.image.jobs.push(Arc::new(job_record(vec![job])));
    }

    fn overrides(&mut self, text: &str) {
        self.image.kv.push(Arc::new(KvEntry {
            key: "fabio/config".to_owned(),
            value: text.into(),
            flags: 0,
            session: None,
            lock_index: 0,
            created_at_index: Index(1),
            modified_at_index: Index(1),
        }));
    }

    /// Counts calls during ten seconds.
    fn call(&mut self, caller: Caller, service: &str, route: Option<&str>, counters: Counters) {
        let source = if caller == Caller::Ingress { Source::Ingress } else { Source::Kernel };
        let transport = if counters.calls() > counters.errors() { Transport::Plain } else { Transport::Unknown };
        let path =
            PathKey { source, caller, service: service.into(), route: route.map(Arc::from), transport, region: None };
        self.measured.add(path, &Total { stats: counters.into(), seconds: 10.0, transports: transport.into() });
    }

    fn report_for(&self, may: &dyn Fn(Permission<'_>) -> bool, selection: &Selection) -> ClusterRoutes {
        let catalog = &Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node(1))], ..self.image.clone() });
        let measured = &self.measured;
        let intentions = &self.intentions;
        let now = Timestamp::from_secs(1000);
        let sources = Sources { catalog, measured, intentions, may, now };
        report::build(&sources, &catalog.routing(), &catalog.route_overrides(|_| true), selection)
    }

    fn report(&self) -> ClusterRoutes {
        self.report_for(&|_| true, &Selection::default())
    }
}

fn world() -> World {
    World { intentions: ConnectRules::new([], true), ..World::default() }
}

fn route<'a>(report: &'a ClusterRoutes, name: &str) -> &'a Route {
    report.routes.iter().find(|route| route.name == name).unwrap_or_else(|| panic!("no {name} in {report:#?}"))
}

fn shares(route: &Route) -> Vec<(u16, u8)> {
    route.targets.iter().map(|target| (target.address.port(), (target.share * 100.0).round() as u8)).collect()
}

fn from(service: &str) -> Caller {
    Caller::Service(service.into())
}

fn failing_edges(report: &ClusterRoutes) -> Vec<(&str, &str, &str)> {
    let edges = report.services.iter().flat_map(|service| service.callers.iter().map(move |edge| (service, edge)));
    edges.filter(|(_, edge)| edge.failing).map(|(to, edge)| (&*edge.caller.id, &*to.name, &*edge.cause)).collect()
}

#[test]
fn every_kind_of_route_lists_its_instances_also_those_that_are_out() {
    let mut world = world();
    let tags =
        ["urlprefix-shop.test/api strip=/api", "urlprefix-db.test/ proto=tcp", "urlprefix-[fd00::1]:53 proto=udp"];
    world.run("web", &tags, &[Health::Passing, Health::Warning, Health::Critical]);
    let report = world.report();
    let names: Vec<_> = report.routes.iter().map(|route| (route.kind, route.name.as_str())).collect();
    let expected = [
        (RouteKind::Passthrough, "tls://db.test/"),
        (RouteKind::Http, "shop.test/api"),
        (RouteKind::Port, "[fd00::1]:53/udp"),
        (RouteKind::Vip, "10.43.0.1:80/tcp"),
        (RouteKind::Vip, "10.43.0.1:80/udp"),
    ];
    assert_eq!(names, expected);
    for route in &report.routes {
        assert_eq!((shares(route), route.active, &*route.cause), (vec![(3, 0), (1, 50), (2, 50)], 2, ""));
        let out = &route.targets[0];
        assert_eq!((out.state, &*out.reason), (InstanceState::Critical, "check `alive` got 404 from /nope"));
    }
    assert_eq!(route(&report, "shop.test/api").targets[0].options, "strip=/api");
}

#[test]
fn overrides_show_in_the_shares_and_mark_what_they_changed() {
    let mut world = world();
    world.run("old", &["urlprefix-shop.test/"], &[Health::Passing]);
    world.run("new", &["urlprefix-shop.test/"], &[Health::Passing]);
    world
        .overrides("route weight new shop.test/ weight 0.1\nroute add legacy old.test/ http://192.0.2.1:99/\nnonsense");
    let report = world.report();
    let shop = route(&report, "shop.test/");
    assert_eq!(shares(shop), [(1, 90), (2, 10)]);
    assert_eq!(shop.targets.iter().map(|target| target.overridden).collect::<Vec<_>>(), [false, true]);
    assert_eq!(shop.overrides, ["route weight new shop.test/ weight 0.1"]);
    assert_eq!(route(&report, "old.test/").targets[0].state, InstanceState::Static);
    assert_eq!((report.overrides.len(), report.problems.len()), (2, 1));
    assert!(report.services.iter().all(|service| service.cause.is_empty()), "{report:#?}");
}

#[test]
fn contested_and_invalid_tags_are_problems_of_their_service() {
    let mut world = world();
    world.run("a@team", &["urlprefix-:80 proto=tcp", "urlprefix-shop.test/a"], &[Health::Passing]);
    world.run("b", &["urlprefix-:80 proto=tcp", "urlprefix-shop.test/b", "urlprefix-:0 proto=tcp"], &[Health::Passing]);
    let report = world.report();
    assert_eq!(route(&report, ":80/tcp").services, ["b"]);
    assert!(report.routes.iter().all(|route| route.name != "shop.test/a"));
    assert_eq!(report.services.iter().map(|service| service.problems.len()).collect::<Vec<_>>(), [2, 1]);
}

#[test]
fn a_broken_service_is_the_cause_of_its_edge_and_is_named_further_up() {
    let mut world = world();
    world.run("orders", &["urlprefix-/"], &[Health::Passing]);
    world.run("payments", &[], &[Health::Critical]);
    world.call(
        Caller::Ingress,
        "orders",
        Some("/"),
        Counters { requests: 200, status_5xx: 100, ..Counters::default() },
    );
    world.call(Caller::Node, "orders", None, Counters { requests: 100, status_5xx: 1, ..Counters::default() });
    let refused = Counters { connections: 100, connections_failed: 100, ..Counters::default() };
    world.call(from("orders"), "payments", None, refused);
    let report = world.report();
    let upstream = "instances answer with 5xx; their own calls to `payments` fail";
    assert_eq!(failing_edges(&report), [("ingress", "orders", upstream), ("service:orders", "payments", CRITICAL)]);
    assert_eq!(route(&report, "10.43.0.2:80/tcp").cause, CRITICAL);
    let rate = |name| route(&report, name).traffic.as_ref().map(|metrics| metrics.request_rate);
    assert_eq!([rate("/"), rate("10.43.0.1:80/tcp")], [Some(20.0), Some(10.0)]);
}

#[test]
fn a_denied_caller_is_told_apart_from_a_broken_service() {
    let mut world = World { intentions: ConnectRules::new([], false), ..world() };
    world.run("db", &[], &[Health::Passing]);
    world.call(from("web"), "db", None, Counters { connections: 9, connections_failed: 9, ..Counters::default() });
    assert!(failing_edges(&world.report())[0].2.starts_with("no intention allows"));

    world.call(from("web"), "db", None, Counters { denied: 9, ..Counters::default() });
    world.intentions = ConnectRules::new([], true);
    assert_eq!(failing_edges(&world.report())[0].2, "connections were denied earlier, and are allowed now");
}

#[test]
fn routes_and_callers_are_marked_and_a_refused_certificate_is_a_cause() {
    let mut world = world();
    world.run("db", &[], &[Health::Passing]);
    world.call(from("web"), "db", None, Counters { connections: 1, ..Counters::default() });
    world.call(from("old"), "db", None, Counters { connections: 9, connections_failed: 9, ..Counters::default() });
    world.call(from("old"), "db", None, MeshRefusal::ExpiredCertificate.counters(9));
    let report = world.report();
    let service = &report.services[0];
    let [old, web] = &service.callers[..] else { panic!("{service:?}") };
    assert_eq!((old.traffic.encryption, &*old.cause), (None, MeshRefusal::ExpiredCertificate.explanation()));
    assert_eq!((web.traffic.encryption, &*service.mesh_mode), (Some(Encryption::Plain), "off"));
    assert!(web.plain_cause.contains("mode is off"));
    assert_eq!(route(&report, "10.43.0.1:80/tcp").traffic.as_ref().unwrap().encryption, Some(Encryption::Plain));
}

#[test]
fn a_service_without_instances_keeps_its_job() {
    let mut world = world();
    world.run("web", &[], &[]);
    let service = world.report().services.remove(0);
    assert_eq!(service.jobs, ["web"]);
    assert!(service.cause.starts_with("no instance is registered"), "{service:?}");
}

#[test]
fn a_token_sees_neither_other_namespaces_nor_jobs_and_keys_that_it_may_not_read() {
    let mut world = world();
    world.run("web@team", &["urlprefix-team.test/"], &[Health::Critical]);
    world.run("secret", &["urlprefix-secret.test/"], &[Health::Critical]);
    world.overrides("route weight web@team team.test/ weight 0.5\nsecret nonsense");
    let failed = Counters { requests: 10, status_5xx: 10, ..Counters::default() };
    world.call(from("secret"), "web@team", None, failed);
    world.call(from("web@team"), "secret", None, failed);
    let reads_service =
        |permission: Permission<'_>| matches!(permission, Permission::Service { namespace: "team", .. });
    let report = world.report_for(&reads_service, &Selection::default());
    let json = serde_json::to_string(&report).unwrap();
    assert!(!json.contains("secret") && !json.contains("route weight"), "{json}");
    assert_eq!(report.services[0].callers[0].caller.kind, PeerKind::Hidden);
    let target = &route(&report, "team.test/").targets[0];
    assert_eq!((&*target.alloc_id, &*target.job_id, &*report.services[0].cause), ("", "", CRITICAL));

    let reads_jobs = |permission: Permission<'_>| {
        reads_service(permission)
            || permission == Permission::Namespace { namespace: "team", capability: Capability::ReadJob }
    };
    assert_eq!(route(&world.report_for(&reads_jobs, &Selection::default()), "team.test/").targets[0].job_id, "web");
}

#[test]
fn a_selection_keeps_one_namespace_service_or_route() {
    let mut world = world();
    world.run("web", &["urlprefix-a.test/"], &[Health::Passing]);
    world.run("web@team", &["urlprefix-b.test/"], &[Health::Passing]);
    world.run("db", &[], &[Health::Passing]);
    let counts = |selection| {
        let report = world.report_for(&|_| true, &selection);
        (report.services.len(), report.routes.len(), report.routes.iter().flat_map(|route| &route.targets).count())
    };
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(counts(Selection { service: text("WEB"), ..Selection::default() }), (2, 4, 4));
    assert_eq!(counts(Selection { namespace: text("team"), targets_max: Some(0), ..Selection::default() }), (1, 2, 0));
    assert_eq!(counts(Selection { route: text("a.test/"), ..Selection::default() }), (1, 1, 1));
}

#[test]
fn a_service_that_listens_on_ipv6_only_is_listed_at_its_ipv6_address() {
    let mut world = world();
    world.run("web", &[], &[Health::Passing]);
    let catalog = &Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node(1))], ..world.image.clone() });
    let mut routing = catalog.routing();
    routing.ipv6_prefix = Some(model::MappedIpv6Prefix::from_bytes([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]));
    let web = Arc::make_mut(routing.services.get_mut("web").unwrap());
    Arc::make_mut(&mut web.instances[0]).balancing.families = model::Families::Ipv6;

    let sources = Sources {
        catalog,
        measured: &world.measured,
        intentions: &world.intentions,
        may: &|_| true,
        now: Timestamp::from_secs(1000),
    };
    let report = report::build(&sources, &routing, &catalog.route_overrides(|_| true), &Selection::default());
    assert_eq!(report.routes.iter().map(|route| route.name.as_str()).collect::<Vec<_>>(), ["[fd00::a2b:1]:80/tcp"]);
}
