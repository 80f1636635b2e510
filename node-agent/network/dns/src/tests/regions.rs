//! Names of other regions' services.

use super::{addresses, prepared, request, send, zone};
use crate::{Transport, Zone};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use model::federation::{Import, InstanceGroup, RoutedRegion, ServiceExport};
use model::{Failover, Health, Index, MappedIpv6Prefix, PreparedQuery};
use std::net::IpAddr;
use std::sync::Arc;

/// The region `eu` does not answer, and also claims the local `dc2`. Its `web` has the addresses 10.43.200.1 (all), .2
/// (east), .3 (west), .4 (east, `primary`) and .5 (east, `replica`).
fn linked() -> Zone {
    let group = |datacenter: &str, tag: &str, health| InstanceGroup {
        datacenter: datacenter.to_owned(),
        port: 80,
        has_every_port: false,
        tags: vec![tag.to_owned()],
        meta: [].into(),
        health,
        count: 2,
        weight: 2,
    };
    let east = ["primary", "replica"].map(|tag| group("east", tag, Health::Passing));
    let web = [&east[..], &[group("west", "replica", Health::Critical)]].concat();
    let mut zone = zone();
    let mut routing = zone.routing.clone();
    for (service, groups, block) in [("web", web, 200), ("Api@blue", east[..1].to_vec(), 201)] {
        let export = ServiceExport { service: service.to_owned(), groups };
        let vips =
            export.scopes().into_iter().zip(1..).map(|(scope, last)| (scope, IpAddr::from([10, 43, block, last])));
        let ServiceExport { service, groups } = export;
        let import =
            Import { region: "eu".to_owned(), service, groups, vips: vips.collect(), modified_at_index: Index(1) };
        routing.federation.imports.insert(import.key(), Arc::new(import));
    }
    let datacenters = ["dc2", "east", "west"].map(str::to_owned).into();
    let region = RoutedRegion { name: "eu".to_owned(), datacenters, ..RoutedRegion::default() };
    routing.federation.regions.insert(region.name.clone(), Arc::new(region));
    let query = |number, name, tag: &str, nearest, datacenters: &[&str]| {
        let failover = Failover { nearest, datacenters: datacenters.iter().map(|name| (*name).to_owned()).collect() };
        PreparedQuery { tags: vec![tag.to_owned()], failover, ..prepared(number, name, "web") }
    };
    let queries = [
        query(1, "named", "primary", 0, &["west", "east"]),
        query(2, "nearest", "replica", 3, &[]),
        query(3, "local", "v2", 0, &["eu"]),
    ];
    routing.queries = queries.into_iter().map(|query| (query.id, Arc::new(query))).collect();
    routing.ipv6_prefix = Some(MappedIpv6Prefix::of_cluster(b"cluster"));
    zone.update(&routing);
    zone
}

fn found(zone: &Zone, name: &str) -> String {
    let response = send(zone, &request(name, RecordType::A), Transport::Udp);
    if response.metadata.response_code == ResponseCode::NXDomain {
        return "no such name".to_owned();
    }
    Vec::from_iter(addresses(&response.answers)).join(" ")
}

#[test]
fn imports_answer_with_local_addresses_and_nothing_else_does() {
    let zone = linked();
    for (name, expected) in [
        ("web.service.east.cluster.", "10.43.200.2"),
        ("web.service.East.dc.consul.", "10.43.200.2"),
        ("web.service.eu.peer.consul.", "10.43.200.2"),
        ("web.service.eu.cluster.", "10.43.200.2"),
        ("web.virtual.eu.peer.cluster.", "10.43.200.1"),
        ("primary.web.service.east.cluster.", "10.43.200.4"),
        ("_web._replica.service.eu.peer.cluster.", "10.43.200.5"),
        ("api.service.blue.ns.east.cluster.", "10.43.201.2"),
        ("api.service.blue.east.consul.", "10.43.201.2"),
        ("named.query.cluster.", "10.43.200.4"),
        ("nearest.query.consul.", "10.43.200.5"),
        ("local.query.cluster.", "10.64.2.2"),
        ("web.service.dc2.cluster.", "10.64.3.2"),
        ("web.cluster.", "10.43.0.1"),
        ("service.eu.peer.cluster.", ""),
        ("web.service.west.cluster.", "no such name"),
        ("host.service.east.cluster.", "no such name"),
        ("web.service.east.peer.cluster.", "no such name"),
        ("web.connect.eu.peer.cluster.", "no such name"),
        ("n1.node.eu.peer.cluster.", "no such name"),
    ] {
        assert_eq!(found(&zone, name), expected, "{name}");
    }
    assert_eq!(found(&zone.with_vips(false), "web.service.east.cluster."), "no such name");
}

#[test]
fn imports_have_srv_and_ipv6_records() {
    let zone = linked();
    let name = "web.service.east.cluster.";
    let response = send(&zone, &request(name, RecordType::SRV), Transport::Udp);
    let [RData::SRV(srv)] = response.answers.iter().map(|record| &record.data).collect::<Vec<_>>()[..] else {
        panic!("{response:?}")
    };
    assert_eq!((srv.port, found(&zone, &srv.target.to_string()).as_str()), (80, "10.43.200.2"));
    let mapped = zone.ipv6_prefix().unwrap().map([10, 43, 200, 2].into()).to_string();
    assert_eq!(addresses(&send(&zone, &request(name, RecordType::AAAA), Transport::Udp).answers), [mapped].into());
}
