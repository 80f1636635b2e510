//! Which namespace has a host or port that several ask for.

use super::fixtures::*;
use super::placement;
use super::store::{check, machine};
use crate::Catalog;
use crate::features;
use cluster_state::{AllowDenyList, Command, ExternalChange, ExternalCheck, Namespace, NamespaceChange};
use model::{CatalogEntry, ClientStatus, ExternalService, Health, Index, Job};

const SHOP: &str = "urlprefix-shop.test/";

fn cluster() -> Log {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    allow(&mut log, "dev", &[]);
    allow(&mut log, "prod", &[]);
    log
}

fn allow(log: &mut Log, namespace: &str, hosts: &[&str]) {
    let hosts = AllowDenyList { allowed: hosts.iter().map(|host| (*host).to_owned()).collect(), ..Default::default() };
    log.must(Command::ChangeNamespace(NamespaceChange::Set(Box::new(Namespace {
        hosts,
        ..Namespace::named(namespace)
    }))));
}

fn site(id: &str, tag: &str) -> Job {
    let mut site = Job { id: job_id(id), ..job("site", 1) };
    site.meta.insert("host".to_owned(), "shop.test".to_owned());
    site.groups[0].services[0].tags = vec![tag.to_owned()];
    site
}

/// Registers the job and runs allocation `number` of it.
fn run(log: &mut Log, id: &str, tag: &str, number: u128) {
    log.register(site(id, tag));
    let port =
        model::AllocatedPort { label: "http".to_owned(), host_port: 20_000 + number as u16, to: 80, address: None };
    let alloc = model::Allocation { ports: vec![port], ..placement(log, id, 0, number) };
    assert_eq!(log.apply_plan(id, vec![alloc], Vec::new()), []);
    let address = Some([10, 64, 0, 4 + number as u8].into());
    let update = model::AllocUpdate { address, ..log.update_of(alloc_id(number), ClientStatus::Running) };
    assert_eq!(log.update(1, vec![update]), []);
}

/// The services that have a route, which must be the same after a restart from a snapshot.
fn routed(log: &Log) -> Vec<String> {
    let of = |catalog: &Catalog| -> Vec<String> {
        let instances = catalog.services().instances();
        instances.filter(|one| one.tags[0].starts_with("urlprefix-")).map(|one| one.service.clone()).collect()
    };
    assert_eq!(of(&Catalog::from_image(log.state.image())), of(&log.state));
    of(&log.state)
}

#[test]
fn a_new_host_names_the_namespace_whose_routes_without_a_host_lose_it() {
    let mut log = cluster();
    run(&mut log, "site@prod", "urlprefix-/", 1);
    let losers = |log: &Log, id| -> Vec<String> {
        log.state.hosts_taken_by(&site(id, SHOP)).into_iter().map(|(_, loser)| loser.to_owned()).collect()
    };
    assert_eq!(losers(&log, "shop@dev"), ["prod"]);
    assert!(losers(&log, "shop@prod").is_empty());
    log.register(site("shop@dev", SHOP));
    assert!(losers(&log, "shop@dev").is_empty(), "it has the host already");
}

#[test]
fn the_first_namespace_keeps_a_host_or_port_until_its_job_has_stopped() {
    for tag in [SHOP, "urlprefix-${NOMAD_META_host}/", "urlprefix-/", "urlprefix-:5432 proto=tcp"] {
        let mut log = cluster();
        run(&mut log, "site@prod", tag, 1);
        run(&mut log, "site@dev", tag, 2);
        assert_eq!(routed(&log), ["site@prod"], "{tag}");
        let refusals = log.state.route_refusals(&site("site@dev", tag));
        assert!(refusals[0].to_string().ends_with("belongs to namespace `prod`"), "{refusals:?}");

        log.report(1, ClientStatus::Failed);
        assert_eq!(routed(&log), [""; 0], "a crash gives {tag} away");
        log.deregister("site@prod", false);
        assert_eq!(routed(&log), ["site@dev"], "{tag}");
    }
}

#[test]
fn a_check_does_not_give_an_external_service_the_host_of_another_namespace() {
    // Servers of one cluster must agree, so the level before keeps the wrong result.
    for (level, is_refused) in
        [(features::CHECKS_KEEP_REFUSED_TAGS - 1, false), (features::CHECKS_KEEP_REFUSED_TAGS, true)]
    {
        let mut log = cluster();
        run(&mut log, "site@prod", SHOP, 1);
        log.state.feature_level = level;
        let entry = CatalogEntry {
            node: "legacy".to_owned(),
            id: "db".to_owned(),
            meta: Default::default(),
            tagged_addresses: Default::default(),
            verbatim: None,
        };
        let service =
            ExternalService { tags: vec![SHOP.to_owned()], catalog_entry: Some(entry), ..fixtures::external_service() };
        log.must(Command::ChangeExternal(ExternalChange::SetNode(machine("legacy"))));
        log.must(Command::ChangeExternal(ExternalChange::Register(service)));
        assert_eq!(routed(&log), ["site@prod"]);

        log.must(Command::ChangeExternal(ExternalChange::SetCheck(ExternalCheck {
            node: "legacy".to_owned(),
            service_id: "db".to_owned(),
            check: check("up", Health::Passing),
            definition: String::new(),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        })));
        let instance = log.state.services().instances_of("db").next().expect("an instance");
        assert_eq!(instance.tags[0] != SHOP, is_refused, "level {level}");
    }
}

#[test]
fn jobs_of_one_namespace_share_a_host() {
    let mut log = cluster();
    run(&mut log, "site@prod", SHOP, 1);
    run(&mut log, "blog@prod", "urlprefix-shop.test/blog", 2);
    run(&mut log, "site", SHOP, 3);
    log.deregister("site@prod", false);
    log.report(1, ClientStatus::Complete);
    assert_eq!(routed(&log), ["site@prod"]);
    assert!(!log.state.route_refusals(&site("site", SHOP)).is_empty());
}

#[test]
fn a_wildcard_covers_its_hosts_except_those_given_to_another_namespace() {
    let mut log = cluster();
    run(&mut log, "site@prod", "urlprefix-*.shop.test/", 1);
    run(&mut log, "site@dev", "urlprefix-api.shop.test/", 2);
    assert_eq!(routed(&log), ["site@prod"]);
    allow(&mut log, "dev", &["api.shop.test"]);
    assert_eq!(routed(&log), ["site@prod", "site@dev"]);
}

#[test]
fn a_list_takes_a_host_back_and_limits_its_namespace() {
    let mut log = cluster();
    run(&mut log, "site@dev", SHOP, 1);
    run(&mut log, "site@prod", SHOP, 2);
    allow(&mut log, "prod", &["shop.test"]);
    assert_eq!(routed(&log), ["site@prod"]);

    let job = Box::new(site("blog@prod", "urlprefix-blog.test/"));
    let eval = log.new_eval("blog@prod");
    let refusal = log.refused(Command::RegisterJob { job, eval, enforce_index: None }).to_string();
    assert!(refusal.contains("host `blog.test` is not allowed in namespace `prod`"), "{refusal}");
}

#[test]
fn an_upgrade_keeps_the_owners_that_nodes_had_chosen() {
    let mut log = cluster();
    log.state.feature_level = features::ROUTE_OWNERS - 1;
    run(&mut log, "site@prod", SHOP, 1);
    run(&mut log, "site@dev", SHOP, 2);
    log.must(Command::SetFeatureLevel { level: features::ROUTE_OWNERS });
    run(&mut log, "site", SHOP, 3);
    assert_eq!(routed(&log), ["site@dev"]);
}

const PORT: &str = "urlprefix-:80 proto=tcp";

/// Registers a job whose service has its name.
fn register_named(log: &mut Log, name: &str, tag: &str) {
    let mut named = site(name, tag);
    name.clone_into(&mut named.groups[0].services[0].name);
    log.register(named);
}

fn report_health(log: &mut Log, number: u128, health: Health) {
    let mut update = log.update_of(alloc_id(number), ClientStatus::Running);
    update.address = Some([10, 64, 0, 4 + number as u8].into());
    let alloc = log.state.allocs().get(alloc_id(number)).unwrap();
    let service = &alloc.task_group().unwrap().services[0];
    let state = model::CheckState { health, output: String::new(), changed_at: model::Timestamp(1) };
    update.checks = service.checks.iter().map(|check| (check.id(&service.name), state.clone())).collect();
    log.update(1, vec![update]);
}

fn run_named(log: &mut Log, name: &str, tag: &str, number: u128, health: Health) {
    register_named(log, name, tag);
    let port =
        model::AllocatedPort { label: "http".to_owned(), host_port: 20_000 + number as u16, to: 80, address: None };
    let alloc = model::Allocation { ports: vec![port], ..placement(log, name, 0, number) };
    assert_eq!(log.apply_plan(name, vec![alloc], Vec::new()), []);
    report_health(log, number, health);
}

#[test]
fn a_kernel_port_passes_only_when_its_owner_has_let_go_and_the_other_can_serve() {
    for tag in [PORT, "urlprefix-10.0.0.1:80 proto=tcp"] {
        let mut log = cluster();
        run_named(&mut log, "shop", PORT, 1, Health::Critical);
        run_named(&mut log, "admin", tag, 2, Health::Passing);
        assert_eq!(routed(&log), ["shop"]);
        let refusals = log.state.route_refusals(log.state.jobs().get(&job_id("admin")).unwrap());
        assert_eq!(refusals[0].to_string(), "port 80/tcp belongs to service `shop`");

        // The owner's job still asks for the port.
        let ended = log.update_of(alloc_id(1), ClientStatus::Failed);
        log.update(1, vec![ended]);
        assert!(routed(&log).is_empty());

        report_health(&mut log, 2, Health::Critical);
        register_named(&mut log, "shop", SHOP);
        assert!(routed(&log).is_empty());
        report_health(&mut log, 2, Health::Passing);
        assert_eq!(routed(&log), ["admin"]);
    }
}

#[test]
fn an_upgrade_changes_the_owner_of_no_kernel_port() {
    for level in [features::ROUTE_OWNERS - 1, features::PORT_OWNERS - 1] {
        let mut log = cluster();
        log.state.feature_level = level;
        register_named(&mut log, "absent", PORT);
        run_named(&mut log, "shop", PORT, 1, Health::Passing);
        run_named(&mut log, "blog", PORT, 2, Health::Passing);
        log.must(cluster_state::Command::SetFeatureLevel { level: features::PORT_OWNERS });
        run_named(&mut log, "admin", PORT, 3, Health::Passing);
        assert_eq!(routed(&log), ["blog"]);
    }
}

#[test]
fn a_kernel_port_does_not_take_a_dynamic_port() {
    let mut log = cluster();
    run(&mut log, "api", "plain", 1);
    run_named(&mut log, "shop", "urlprefix-:20001 proto=tcp", 2, Health::Passing);
    assert!(routed(&log).is_empty());
    let refusals = log.state.route_refusals(log.state.jobs().get(&job_id("shop")).unwrap());
    assert!(refusals[0].to_string().starts_with("port 20001/tcp is a dynamic port of job `api`"));
}

#[test]
fn a_static_port_and_a_kernel_port_do_not_take_each_other_in_silence() {
    let mut log = cluster();
    let mut mapped = site("mapped", "plain");
    mapped.groups[0].network.as_mut().unwrap().ports[0].static_port = Some(80);
    log.register(mapped.clone());
    run_named(&mut log, "shop", PORT, 1, Health::Passing);
    assert!(routed(&log).is_empty());
    let refusals = log.state.route_refusals(log.state.jobs().get(&job_id("shop")).unwrap());
    assert_eq!(refusals[0].to_string(), "port 80/tcp is a static port of job `mapped`");

    let udp = site("dns", "urlprefix-:80 proto=udp");
    assert_eq!(log.state.route_refusals(&udp)[0].to_string(), "port 80/udp is a static port of job `mapped`");

    let at_node = site("private", &format!("urlprefix-{}:80 proto=tcp", node(1, "n1").address));
    assert!(log.state.route_refusals(&at_node)[0].to_string().ends_with("is a static port of job `mapped`"));

    log.register(site("mapped", "plain"));
    assert_eq!(routed(&log), ["shop"]);
    let mut on_host = mapped.clone();
    let network = on_host.groups[0].network.as_mut().unwrap();
    network.mode = model::NetworkMode::Host;
    network.ports[0].to = None;
    for job in [mapped, on_host] {
        assert_eq!(log.state.route_refusals(&job)[0].to_string(), "port 80/tcp belongs to service `shop`");
    }
}
