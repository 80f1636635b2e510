//! Compares prebuilt answers with those of the general path.

use super::consul_names::{names, rich_zone};
use super::*;
use crate::{ConsulFallback, PrebuiltAnswers};
use hickory_proto::rr::rdata::opt::EdnsOption;

fn prebuilt(answers: &mut PrebuiltAnswers, request: &[u8], zone: &Arc<Zone>) -> Option<Vec<u8>> {
    // Offsets in a response do not count what is in the buffer already.
    let mut out = vec![0xff; 7];
    let is_written = answers.respond(request, zone, ConsulFallback::Off, &mut out);
    assert_eq!(is_written, out.len() > 7);
    is_written.then(|| out.split_off(7))
}

/// Each section in any order, with the spelling of names.
fn sections(message: &Message) -> [Vec<String>; 3] {
    [&message.answers, &message.authorities, &message.additionals].map(|section| {
        let mut records: Vec<String> = section.iter().map(|record| format!("{record:?}")).collect();
        records.sort();
        records
    })
}

/// Checks a prebuilt response, if there is one. Returns whether there is.
fn check_agreement(answers: &mut PrebuiltAnswers, request: &[u8], zone: &Arc<Zone>) -> bool {
    let Some(bytes) = prebuilt(answers, request, zone) else { return false };
    let general = |transport| Message::from_vec(&respond(request, zone, transport, 1).expect("is answered"));
    let complete = general(Transport::Tcp).expect("decodes");
    let general = general(Transport::Udp).expect("decodes");
    let mut fast = Message::from_vec(&bytes).expect("decodes");
    assert!(bytes.len() <= usize::from(general.max_payload()));
    assert_eq!((format!("{:?}", fast.queries), &fast.edns), (format!("{:?}", general.queries), &general.edns));
    if sections(&general) == sections(&complete) {
        assert_eq!((fast.metadata, sections(&fast)), (general.metadata, sections(&general)));
        return true;
    }
    // Both had to leave out records. The general path compresses only so many names, and may leave out more.
    let [found, _, glue] = sections(&fast);
    let [all, _, all_glue] = sections(&complete);
    assert!(found.iter().all(|record| all.contains(record)) && found.windows(2).all(|pair| pair[0] != pair[1]));
    assert!(found.len() + 1 >= general.answers.len() && (glue.is_empty() || glue == all_glue));
    assert_eq!(std::mem::take(&mut fast.metadata.truncation), found.len() < all.len());
    assert_eq!(fast.metadata, complete.metadata);
    true
}

fn requests(names: impl Strategy<Value = Name>) -> impl Strategy<Value = Vec<u8>> {
    use RecordType::{A, AAAA, ANY, AXFR, HTTPS, NS, SOA, SRV, TXT};
    let kind = prop::sample::select(vec![A, A, A, AAAA, SRV, SRV, TXT, ANY, SOA, NS, HTTPS, AXFR]);
    let edns =
        prop::option::of((0..5_000_u16, any::<bool>(), prop::option::of(prop::sample::select(vec![10, 12, 77]))));
    (names, any::<u64>(), kind, edns, any::<[bool; 3]>()).prop_map(|(name, case, kind, edns, flags)| {
        let spell =
            |(at, letter): (usize, char)| if case >> (at % 64) & 1 == 1 { letter.to_ascii_uppercase() } else { letter };
        let mut message = request(&name.to_ascii().chars().enumerate().map(spell).collect::<String>(), kind);
        let metadata = &mut message.metadata;
        [metadata.recursion_desired, metadata.checking_disabled, metadata.authentic_data] = flags;
        message.edns = edns.map(|(size, is_dnssec_ok, option)| {
            let mut edns = Edns::new();
            edns.set_max_payload(size).set_dnssec_ok(is_dnssec_ok);
            if let Some(code) = option {
                edns.options_mut().insert(EdnsOption::Unknown(code, vec![1; 8]));
            }
            edns
        });
        message.to_vec().expect("encodes")
    })
}

/// Changes one thing in the zone.
fn change(zone: &Zone, kind: u8, count: u8) -> Zone {
    let mut routing = zone.routing.clone();
    routing.generation.0 += 1;
    let on_host =
        |port: u8| Instance { network: InstanceNetwork::Host, port: port.into(), ..instance(1 + port % 2, 0, &[]) };
    let mut replace = |service: RoutedService| drop(routing.services.insert(service.name.clone(), Arc::new(service)));
    match kind {
        0 => replace(service("web", count, (0..count).map(|host| instance(1, host, &["v1"])).collect())),
        1 => replace(service("host", 2, (0..count).map(on_host).collect())),
        2 => replace(service("nobody", 2, vec![instance(2, count, &[])])),
        3 => routing.services = routing.services.without("web").without("db"),
        4 => routing.ipv6_prefix = None,
        5 => {
            (routing.nodes, routing.external_nodes) =
                (routing.nodes.iter().skip(1).cloned().collect(), Default::default())
        }
        _ => {}
    }
    let mut zone = zone.clone();
    zone.update(&routing);
    zone
}

#[test]
fn both_paths_agree_while_the_zone_changes() {
    let first = Arc::new(rich_zone());
    let common = prop::sample::select(vec!["web.service.cluster.", "host.service.consul.", "web.virtual.dc8.cluster."]);
    let names = prop_oneof![names(), common.prop_map(|name| Name::from_ascii(name).expect("a name"))];
    let changes = prop::collection::vec((0..7_u8, prop_oneof![4 => 0..30_u8, 1 => any::<u8>()]), 0..4);
    proptest!(ProptestConfig::with_cases(100), |(requests in prop::collection::vec(requests(names), 8), changes in changes)| {
        let mut answers = PrebuiltAnswers::new(1);
        let mut zone = Arc::clone(&first);
        for (kind, count) in changes.into_iter().chain([(6, 0)]) {
            for request in &requests {
                check_agreement(&mut answers, request, &zone);
            }
            zone = Arc::new(change(&zone, kind, count));
        }
    });
}

#[test]
fn both_paths_agree_on_damaged_requests() {
    let zone = Arc::new(rich_zone());
    proptest!(|(mut request in requests(names()), at: prop::sample::Index, value: u8, cut in 0..3_usize)| {
        let mut answers = PrebuiltAnswers::new(1);
        prebuilt(&mut answers, &request, &zone);
        *at.get_mut(&mut request) = value;
        check_agreement(&mut answers, &request[..request.len() - cut / 2], &zone);
    });
}

#[test]
fn the_usual_queries_take_the_fast_path_and_others_do_not() {
    let zone = Arc::new(rich_zone());
    let mut answers = PrebuiltAnswers::new(1);
    for (name, kind, expect) in [
        ("WEB.service.Cluster.", RecordType::A, true),
        ("web.service.Consul.", RecordType::AAAA, true),
        ("_web._tcp.service.Cluster.", RecordType::SRV, true),
        ("example.org.cluster.", RecordType::A, true),
        ("near.by.query.cluster.", RecordType::A, false),
        ("search.node.cluster.", RecordType::A, false),
        ("example.org.", RecordType::A, false),
    ] {
        let request = request(name, kind).to_vec().expect("encodes");
        assert_eq!(check_agreement(&mut answers, &request, &zone), expect, "{name}");
    }
    for (name, expect) in
        [("nobody.consul.", false), ("n4.node.consul.", false), ("web.consul.", true), ("x.cluster.", true)]
    {
        let request = request(name, RecordType::A).to_vec().expect("encodes");
        assert_eq!(answers.respond(&request, &zone, ConsulFallback::On, &mut Vec::new()), expect, "{name}");
    }
}

#[test]
fn all_instances_come_first_equally_often_even_if_only_some_fit() {
    let request = request("web.service.cluster.", RecordType::A).to_vec().expect("encodes");
    for count in [3, 40] {
        let zone = Arc::new(large_zone(count));
        let mut answers = PrebuiltAnswers::new(1);
        let mut firsts = vec![0; count.into()];
        for _ in 0..200 * usize::from(count) {
            let response = prebuilt(&mut answers, &request, &zone).expect("is prebuilt");
            // The last byte of the first address.
            firsts[usize::from(response[request.len() + 15])] += 1;
        }
        assert!(firsts.iter().all(|times| (140..260).contains(times)), "{firsts:?}");
    }
}
