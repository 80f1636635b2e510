//! Which service gets which address from a pool.

use super::fixtures::*;
use crate::Catalog;
use cluster_state::{Command, Namespace, NamespaceChange};
use model::{AddressPool, Job};

const ANY: &str = "urlprefix-:443 proto=tcp pool=lan";

fn pool(name: &str, ranges: &[&str]) -> AddressPool {
    let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
    AddressPool { name: name.to_owned(), ranges, ..AddressPool::default() }
}

fn cluster(pool: AddressPool) -> Log {
    let mut log = Log::ready();
    log.must(Command::ChangeNamespace(NamespaceChange::Set(Box::new(Namespace::named("dev")))));
    log.must(Command::SetAddressPool(pool));
    log
}

fn site(id: &str, tag: &str) -> Job {
    let mut site = Job { id: job_id(id), ..job("site", 1) };
    site.groups[0].services[0].name = site.id.name().to_owned();
    site.groups[0].services[0].tags = vec![tag.to_owned()];
    site
}

/// As the nodes get it.
fn assigned(log: &Log) -> Vec<String> {
    let addresses = log.state.routing().addresses;
    let line = |(address, services): (_, &std::collections::BTreeSet<String>)| {
        format!("{address} {}", Vec::from_iter(services.iter().cloned()).join(" "))
    };
    addresses.assigned.iter().map(line).collect()
}

fn refusal(log: &Log, job: &Job) -> String {
    log.state.admit_job(job).unwrap_err().to_string()
}

#[test]
fn a_service_keeps_its_addresses_until_it_drops_the_tag() {
    let mut log = cluster(pool("lan", &["198.51.100.0-198.51.100.2", "2001:db8::/64"]));
    log.register(site("web", ANY));
    log.register(site("api", ANY));
    let both = ["198.51.100.1 web", "198.51.100.2 api", "2001:db8::1 web", "2001:db8::2 api"];
    assert_eq!(assigned(&log), both);
    assert!(refusal(&log, &site("third", ANY)).contains("no free IPv4 address"));

    log.state = Catalog::from_image(log.state.image());
    log.register(Job { stopped: true, ..site("api", ANY) });
    log.register(site("web", "urlprefix-/"));
    assert_eq!(assigned(&log), ["198.51.100.2 api", "2001:db8::2 api"]);
    log.register(site("third", ANY));
    assert_eq!(assigned(&log)[..2], ["198.51.100.1 third", "198.51.100.2 api"]);
}

#[test]
fn only_services_of_one_namespace_share_an_address() {
    let ingress = [[198, 51, 100, 9].into()].into();
    let mut log = cluster(AddressPool { ingress, ..pool("lan", &["198.51.100.0/24"]) });
    log.register(site("web", "urlprefix-198.51.100.7:443 proto=tcp"));
    log.register(site("dns", "urlprefix-198.51.100.7:53 proto=udp"));
    assert_eq!(assigned(&log), ["198.51.100.7 dns web"]);

    log.must(Command::SetAddressPool(AddressPool {
        namespaces: vec!["prod-*".into()],
        ..pool("wan", &["203.0.113.0/24"])
    }));
    for (id, tag, reason) in [
        ("x@dev", "urlprefix-198.51.100.7:80 proto=tcp", "in use by namespace `default`"),
        ("x", "urlprefix-198.51.100.9:80 proto=tcp", "in use by the ingress"),
        ("x", "urlprefix-203.0.113.1:80 proto=tcp pool=lan", "is not in address pool `lan`"),
        ("x", "urlprefix-:80 proto=tcp pool=wan", "may not use address pool `wan`"),
        ("x", "urlprefix-:80 proto=tcp pool=typo", "`typo` not found"),
    ] {
        let refusal = refusal(&log, &site(id, tag));
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn a_pool_takes_no_address_that_has_another_use() {
    let mut log = cluster(pool("lan", &["198.51.100.0/28"]));
    let node = node(1, "n1");
    let of_node = node.address.to_string();
    log.must(Command::RegisterNode(Box::new(node)));
    log.register(site("web", ANY));
    for (wrong, reason) in [
        (pool("other", &["198.51.100.15-198.51.100.20"]), "overlaps pool `lan`"),
        (pool("other", &["203.0.113.0/28", "203.0.113.3"]), "another range of this pool"),
        (pool("other", &["10.43.0.0/24"]), "virtual addresses"),
        (pool("other", &["224.0.0.1"]), "cannot reach"),
        (pool("other", &[&of_node]), "in use by the machine"),
        (pool("other", &[]), "at least one range"),
        (pool("no name", &["203.0.113.1"]), "letters"),
        (pool("lan", &["198.51.100.8/29"]), "`web` would lose its address"),
        (AddressPool { namespaces: vec!["dev".into()], ..pool("lan", &["198.51.100.0/28"]) }, "would lose"),
    ] {
        let refusal = log.refused(Command::SetAddressPool(wrong)).to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert_eq!(assigned(&log), ["198.51.100.1 web"]);
}
