//! DNS queries that the kernel answers itself. Whatever it answers, the resolver's process would have answered the
//! same.

mod outside;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    net::{IpAddr, UdpSocket},
    sync::Arc,
};

use crate::common::{NODE, Rig, Segment, count, finish_header, image, sum};
use abi::{PROTO_UDP, Reason};
use bpf_loader::Datapath;
use dataplane::{MapImage, diff};
use dns::{Transport, Zone};
use hickory_proto::{
    op::{Edns, Message, Query},
    rr::{Name, RecordType},
};
use model::{
    AllocId, Balancing, Families, Generation, Health, Instance, JobId, MappedIpv6Prefix, RoutedNode, RoutedService,
    RoutingSnapshot,
};
use nix::sched::{CloneFlags, unshare};
use proptest::{collection::vec, prelude::*, test_runner::TestRunner};

/// What the kernel answers. `none`: the name has no such address; `-`: it leaves the query to the resolver.
const TABLE: &str = "
    web.cluster                  A      10.43.0.1
    wEb.ClusteR                  A      10.43.0.1
    web.cluster                  AAAA   fd01:203:405::a2b:1
    web.service.cluster          A      10.64.0.2 10.64.0.66
    web.service.cluster          AAAA   fd01:203:405::a40:2 fd01:203:405::a40:42
    web.consul                   A      10.43.0.1
    web.service.consul           A      10.64.0.2 10.64.0.66
    web.service.consul           AAAA   none
    db.service.dev.ns.cluster    A      10.64.0.3
    db.service.cluster           A      -
    six.service.cluster          A      none
    siX.serVice.cLuster          A      none
    six.service.cluster          AAAA   fd01:203:405::a40:4
    n1.node.cluster              A      10.77.0.11
    n1.node.consul               AAAA   none
    full.service.cluster         A      16
    full.service.cluster         AAAA   16
    crowd.service.cluster        A      -
    failing.service.cluster      A      -
    v1.web.service.cluster       A      -
    web.service.dc1.cluster      A      -
    web.service.cluster          SRV    -
    web.service.cluster          ANY    -
    cluster                      A      -
    example.org                  A      -
";

const ALLOC: [u8; 4] = [10, 64, 0, 9];
const OVERLAY_ADDR: [u8; 4] = [10, 64, 0, 1];
const TC_REDIRECT: u32 = 7;

fn instance(service: &str, address: [u8; 4], families: Families) -> Instance {
    Instance {
        service: service.to_owned(),
        job_id: JobId::in_default(service),
        alloc_id: AllocId::from_random(u128::from(u32::from_be_bytes(address))),
        address: address.into(),
        vip_port: Some(80),
        tags: vec!["v1".to_owned()],
        health: if service == "failing" { Health::Critical } else { Health::Passing },
        balancing: Balancing { families, ..Default::default() },
        ..fixtures::instance()
    }
}

fn routing() -> RoutingSnapshot {
    let both = Families::Both;
    let service = |name: &str, vip, addresses: &[u8], families| {
        let instances = addresses.iter().map(|last| instance(name, [10, 64, 0, *last], families));
        RoutedService::new(name, [10, 43, 0, vip], instances.collect::<Vec<_>>())
    };
    let many: Vec<u8> = (100..117).collect();
    let services = RoutedService::by_name([
        service("web", 1, &[2, 66], both),
        service("db@dev", 2, &[3], both),
        service("db", 7, &[6], both),
        service("six", 3, &[4], Families::Ipv6),
        service("full", 4, &many[..16], both),
        service("crowd", 5, &many, both),
        service("failing", 6, &[5], both),
    ]);
    let node = RoutedNode { address: IpAddr::from(NODE), ..fixtures::routed_node() };
    let overlay_prefix = Some(MappedIpv6Prefix::from_bytes([0xfd, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0, 0]));
    let generation = Generation(0x0102_0304_0506);
    let nodes = [Arc::new(node)].into();
    RoutingSnapshot { generation, nodes, services, ipv6_prefix: overlay_prefix, ..RoutingSnapshot::default() }
}

fn zone() -> Zone {
    Zone::from_routing(&routing(), "cluster", "dc1").and_then(|zone| zone.with_consul_domain("consul")).unwrap()
}

/// A data path that answers for the zone, in a network without other programs.
fn filled(zone: &Zone) -> (Rig, Datapath) {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let rig = Rig::new(None);
    let mut datapath = rig.attach();
    datapath.publish(&diff(&MapImage::default(), &image())).unwrap();
    let names = datapath.dns_table();
    names.set_zone(zone.ipv6_prefix().map(MappedIpv6Prefix::bytes), &zone.soa()).unwrap();
    assert_eq!(names.set(&zone.addresses(zone.names())).unwrap(), 0);
    (rig, datapath)
}

fn query(name: &str, kind: RecordType, edns: Option<u16>) -> Vec<u8> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query.edns = edns.map(|size| {
        let mut edns = Edns::new();
        edns.set_max_payload(size);
        edns
    });
    query.to_vec().unwrap()
}

/// A datagram from an allocation to its node's resolver.
fn frame(message: &[u8]) -> Vec<u8> {
    datagram(ALLOC, (OVERLAY_ADDR, 53), message)
}

fn datagram(client: [u8; 4], to: ([u8; 4], u16), message: &[u8]) -> Vec<u8> {
    let mut frame = Segment::new((client, 40_000), to, 0).frame()[..42].to_vec();
    frame.extend_from_slice(message);
    let len = 8 + message.len() as u16;
    frame[16..18].copy_from_slice(&(20 + len).to_be_bytes());
    frame[23] = PROTO_UDP;
    frame[38..40].copy_from_slice(&len.to_be_bytes());
    frame[40..42].fill(0);
    // A checksum of zero is sent as all ones, because zero means that there is none (RFC 768).
    let sum = match !udp_sum(&frame) {
        0 => 0xffff,
        sum => sum,
    };
    frame[40..42].copy_from_slice(&sum.to_be_bytes());
    finish_header(&mut frame);
    frame
}

fn udp_sum(frame: &[u8]) -> u16 {
    sum(&frame[34..], u32::from(PROTO_UDP) + frame.len() as u32 - 34 + u32::from(sum(&frame[26..34], 0)))
}

/// The kernel's answer, after a comparison with the resolver's. `None` if it left the query alone.
fn ask(datapath: &mut Datapath, zone: &Zone, message: &[u8]) -> Option<Message> {
    let request = frame(message);
    let (verdict, answer) = datapath.trace_reply(&request).unwrap();
    if verdict != TC_REDIRECT {
        assert_eq!(answer, request, "a query that was passed on is changed");
        return None;
    }
    Some(checked(zone, &request, &answer))
}

/// The message in the frame `answer`, which must say what the resolver's response to `request` does.
fn checked(zone: &Zone, request: &[u8], answer: &[u8]) -> Message {
    let message = &request[42..];
    assert_eq!((&answer[..6], &answer[6..12]), (&request[6..12], &request[..6]));
    assert_eq!((&answer[26..30], &answer[30..34]), (&request[30..34], &request[26..30]));
    assert_eq!((&answer[34..36], &answer[36..38]), (&request[36..38], &request[34..36]));
    assert_eq!(usize::from(u16::from_be_bytes([answer[16], answer[17]])), answer.len() - 14);
    assert_eq!((sum(&answer[14..34], 0), udp_sum(answer)), (0xffff, 0xffff), "checksums of {answer:02x?}");
    assert!(answer.len() <= 42 + 512);
    let resolvers = dns::respond(message, zone, Transport::Udp, 7).unwrap();
    let question = 12..message.len() - if message[11] == 1 { 11 } else { 0 };
    assert_eq!(answer[42..][question.clone()], message[question], "the question is repeated as it was asked");
    let own = Message::from_vec(&answer[42..]).unwrap();
    let resolvers = Message::from_vec(&resolvers).unwrap();
    assert_eq!(content(&own), content(&resolvers));
    own
}

/// Everything but the order of records.
fn content(message: &Message) -> (String, BTreeSet<String>) {
    let sections = [&message.answers, &message.authorities, &message.additionals];
    let records =
        sections.iter().enumerate().flat_map(|(n, section)| section.iter().map(move |one| format!("{n} {one:?}")));
    let count = sections.map(Vec::len);
    (format!("{:?} {:?} {:?} {count:?}", message.metadata, message.queries, message.edns), records.collect())
}

#[test]
#[ignore = "needs ebpf, ip"]
fn the_kernel_answers_for_addresses_of_names_as_the_resolver_does() {
    let zone = zone();
    let (_rig, mut datapath) = filled(&zone);
    for row in TABLE.lines().filter(|row| !row.trim().is_empty()) {
        let mut words = row.split_whitespace();
        let name = words.next().unwrap();
        let kind = words.next().unwrap();
        let wanted: Vec<&str> = words.collect();
        for edns in [None, Some(1_232), Some(100)] {
            let answer = ask(&mut datapath, &zone, &query(name, kind.parse().unwrap(), edns));
            let found = answer.map(|answer| {
                let found = answer.answers.iter().filter_map(|one| Some(one.data.ip_addr()?.to_string()));
                found.collect::<BTreeSet<String>>()
            });
            match (&wanted[..], found) {
                (["-"], None) => {}
                (["none"], Some(found)) if found.is_empty() => {}
                (["16"], Some(found)) if found.len() == 16 => {}
                (_, Some(found)) => assert_eq!(found, wanted.iter().map(|one| (*one).to_owned()).collect(), "{row}"),
                (_, None) => panic!("{row}: left to the resolver"),
            }
        }
    }
    assert!(count(&datapath, Reason::DnsAnswered) > 0 && count(&datapath, Reason::DnsPassed) > 0);
    ask_damaged(&mut datapath, &zone);

    let answered = count(&datapath, Reason::DnsAnswered);
    let _other = UdpSocket::bind("0.0.0.0:53").unwrap();
    datapath.trace_reply(&frame(&query("web.cluster", RecordType::A, None))).unwrap();
    assert_eq!(count(&datapath, Reason::DnsAnswered), answered, "another program has the port");
}

/// Sends queries with changed, missing and additional bytes.
fn ask_damaged(datapath: &mut Datapath, zone: &Zone) {
    let kinds = [RecordType::A, RecordType::AAAA];
    let names = ["web.cluster", "web.service.consul", "full.service.cluster", "n1.node.cluster", "six.service.cluster"];
    let queries = names.iter().flat_map(|name| kinds.map(|kind| query(name, kind, None)));
    let queries: Vec<_> = queries.chain(kinds.map(|kind| query("web.service.cluster", kind, Some(1_232)))).collect();
    let edits = vec((any::<prop::sample::Index>(), any::<u8>()), 0..3);
    let strategy = (prop::sample::select(queries), edits, vec(any::<u8>(), 0..2), 0..20_usize);
    let datapath = RefCell::new(datapath);
    let config = ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() };
    let outcome = TestRunner::new(config).run(&strategy, |(mut query, edits, more, less)| {
        for (at, byte) in edits {
            let at = at.index(query.len());
            query[at] = byte;
        }
        query.truncate(query.len() - less.saturating_sub(15));
        query.extend(more);
        ask(&mut datapath.borrow_mut(), zone, &query);
        Ok(())
    });
    outcome.unwrap();
}

#[test]
#[ignore = "needs ebpf, ip"]
fn names_follow_their_instances_and_outlive_the_agent() {
    let zone = zone();
    let (rig, datapath) = filled(&zone);
    drop(datapath);
    let mut datapath = rig.attach();
    let web = query("web.service.cluster", RecordType::A, None);
    let found = |answer: Option<Message>| answer.map(|answer| answer.answers.len());
    assert_eq!(found(ask(&mut datapath, &zone, &web)), Some(2), "answers outlive the agent");

    let mut routing = routing();
    let mut service = (*routing.services["web"]).clone();
    service.instances = vec![instance("web", [10, 64, 0, 66], Families::Both).into()];
    routing.services.insert("web".to_owned(), service.into());
    routing.services.remove("full");
    let mut next = zone.clone();
    next.update(&routing);
    let changed = next.addresses(next.names_since(&zone).unwrap());
    assert_eq!(changed.len(), 8, "two services, each with two names in two domains");
    datapath.dns_table().set(&changed).unwrap();
    assert_eq!(found(ask(&mut datapath, &next, &web)), Some(1));
    let gone = query("full.service.cluster", RecordType::A, None);
    assert_eq!(found(ask(&mut datapath, &next, &gone)), None);

    let held = datapath.dns_table_usage().0;
    assert_eq!(held as usize, next.addresses(next.names()).values().flatten().count() - 2, "all but the crowd's");
    datapath.dns_table().clear().unwrap();
    assert_eq!(datapath.dns_table_usage().0, 0);
    assert_eq!(found(ask(&mut datapath, &next, &web)), None);
}
