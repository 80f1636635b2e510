//! Exports, intentions and plans that name other regions.

use super::{ALL_HTTP, assert_contains, entry, hcl, set};
use crate::{ConfigEntries, Entry};
use model::federation::{DeclaredPolicy, Destination, Import, InstanceGroup, RoutedRegion};
use model::service::region_policy::RegionPolicy;
use model::{ConnectRules, Health, Index, RoutingSnapshot};
use std::sync::Arc;

/// The region `home`, which imports `web` from `eu` (datacenter `eu1`) and from `us` (`us1`).
fn routing(meta: &[(&str, &str)]) -> RoutingSnapshot {
    let mut routing = RoutingSnapshot::default();
    let federation = &mut routing.federation;
    federation.local_region = "home".to_owned();
    for name in ["eu", "us"].map(str::to_owned) {
        let group = InstanceGroup {
            datacenter: format!("{name}1"),
            port: 80,
            has_every_port: false,
            tags: Vec::new(),
            meta: [].into(),
            health: Health::Passing,
            count: 1,
            weight: 1,
        };
        let datacenters = [group.datacenter.clone()].into();
        let region = RoutedRegion { name: name.clone(), datacenters, is_reachable: true, ..RoutedRegion::default() };
        let service = "web".to_owned();
        let groups = vec![group];
        let import = Import { region: name.clone(), service, groups, vips: [].into(), modified_at_index: Index(1) };
        federation.regions.insert(name, Arc::new(region));
        federation.imports.insert(import.key(), Arc::new(import));
    }
    let meta = meta.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    if let Some(policy) = RegionPolicy::parse(&meta).unwrap() {
        let declared = DeclaredPolicy { service: "web".to_owned(), policy, tags: Vec::new(), allow: Vec::new() };
        federation.policies.insert("web".to_owned(), Arc::new(declared));
    }
    routing
}

fn resolved(entries: &ConfigEntries, routing: &RoutingSnapshot, has_healthy_local: bool) -> String {
    let Some(plan) = entries.region_plans(routing, "dc1").remove("web") else { return "no plan".to_owned() };
    let shares = plan.resolve(has_healthy_local, &routing.federation).into_iter().map(|share| match share {
        (Destination::Local, weight) => format!("local={weight}"),
        (Destination::Remote(to), weight) => format!("{}={weight}", to.scope.datacenter.unwrap_or(to.region)),
    });
    shares.collect::<Vec<_>>().join(" ")
}

#[test]
fn failover_follows_health_and_uses_silent_regions_last() {
    let none = ConfigEntries::default();
    let mut routing = routing(&[("mesh.failover", "home, asia, eu, us1")]);
    assert_eq!([true, false].map(|local| resolved(&none, &routing, local)), ["local=10000", "eu=10000"]);
    Arc::make_mut(&mut routing.federation.regions["eu"]).is_reachable = false;
    assert_eq!(resolved(&none, &routing, false), "us1=10000");
    routing.federation.imports.remove(&("us".to_owned(), "web".to_owned()));
    assert_eq!(resolved(&none, &routing, false), "eu=10000");
    routing.federation.imports.clear();
    assert_eq!(resolved(&none, &routing, false), "");
}

#[test]
fn a_share_without_instances_falls_back() {
    let none = ConfigEntries::default();
    let mut routing = routing(&[("mesh.regions", "local=80, eu=15, us=5")]);
    assert_eq!([true, false].map(|local| resolved(&none, &routing, local)), ["local=80 eu=15 us=5", "eu=15 us=5"]);
    routing.federation.imports.remove(&("eu".to_owned(), "web".to_owned()));
    assert_eq!(resolved(&none, &routing, true), "local=95 us=5");
}

#[test]
fn entries_lead_to_peers_and_their_datacenters() {
    let resolver = |name, fields| hcl("service-resolver", name, fields);
    let routing = routing(&[("mesh.failover", "us")]);
    let with = |fields| resolved(&set(&[&resolver("web", fields)]), &routing, false);
    assert_eq!(with(r#"Failover { "*" { Targets = [{ Peer = "asia" }, { Peer = "eu" }] } }"#), "eu=10000");
    assert_eq!(with(r#"Failover { "*" { Datacenters = ["dc2", "eu1"] } }"#), "eu1=10000");
    assert_eq!(with(r#"Redirect { Peer = "eu" }"#), "eu=10000");
    assert_eq!(with(r#"ConnectTimeout = "1s""#), "us=10000", "the meta applies");
    let splitter = hcl("service-splitter", "web", r#"Splits = [{ Weight = 90 }, { Weight = 10, Service = "web-eu" }]"#);
    let entries = set(&[ALL_HTTP, &resolver("web-eu", r#"Redirect { Service = "web" Peer = "eu" }"#), &splitter]);
    assert_eq!(resolved(&entries, &routing, true), "local=9000 eu=1000");
    assert_eq!(resolved(&entries, &RoutingSnapshot::default(), true), "no plan");
    let both = resolver("web", r#"Redirect { Peer = "eu" Datacenter = "eu1" }"#);
    assert_contains(Entry::parse(&both, None).unwrap_err(), "Redirect.Peer: cannot be set together");
}

#[test]
fn a_service_is_exported_only_to_its_consumers() {
    let services = r#"Services = [{ Name = "web", Consumers = [{ Peer = "eu" }] },
        { Name = "*", Namespace = "blue", Consumers = [{ Peer = "*" }] }]"#;
    let entries = set(&[&hcl("exported-services", "default", services)]);
    let asked = [("web", "eu"), ("web", "us"), ("db", "eu"), ("db@blue", "us"), ("web@red", "eu")];
    assert_eq!(asked.map(|(service, region)| entries.is_exported(service, region)), [true, false, false, true, false]);
    let alone = hcl("exported-services", "default", r#"Services = [{ Name = "web" }]"#);
    assert_contains(Entry::parse(&alone, None).unwrap_err(), "Services[0].Consumers: at least one");
}

#[test]
fn intentions_name_the_callers_region() {
    let sources = r#"Sources = [{ Name = "web", Action = "allow" }, { Name = "web", Peer = "eu", Action = "deny" },
        { Name = "*", Peer = "eu", Action = "allow" }]"#;
    let intentions = entry(&hcl("service-intentions", "db", sources)).intentions();
    assert_eq!(intentions.iter().map(|one| one.source.as_str()).collect::<Vec<_>>(), ["web", "eu/web", "eu/*"]);
    let read_back = Entry::from_intentions("db", None, intentions.clone()).unwrap();
    assert_eq!(entry(read_back.stored()).intentions(), intentions);
    let verdicts = |by_default: bool, any_to_db: bool| {
        let own = intentions.iter().map(|one| (one.source.as_str(), "db", one.allow));
        let all = own.chain([("*", "*", by_default), ("*", "db", any_to_db)]);
        let rules = ConnectRules::of(all.map(|(from, to, allow)| ((from.to_owned(), to.to_owned()), allow)));
        ["web", "eu/web", "eu/api", "us/web"].map(|source| rules.allow(source, "db"))
    };
    assert_eq!(verdicts(true, true), [true, false, true, true]);
    assert_eq!(verdicts(true, false), [true, false, true, false]);
    assert_eq!(verdicts(false, true), [true, false, true, false], "a local `*` grants another region nothing");
}
