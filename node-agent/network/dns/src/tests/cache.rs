//! Stores responses of other servers, and asks for them again.

use super::*;
use crate::ResponseCache;
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::{CNAME, SOA};

const NAME: &str = "www.example.org.";

fn name(text: &str) -> Name {
    Name::from_ascii(text).expect("a name")
}

fn address(owner: &str, ttl: u32, host: u8) -> Record {
    Record::from_rdata(name(owner), ttl, RData::A(Ipv4Addr::new(192, 0, 2, host).into()))
}

fn alias(ttl: u32, target: &str) -> Record {
    Record::from_rdata(name(NAME), ttl, RData::CNAME(CNAME(name(target))))
}

fn soa(zone: &str, ttl: u32, minimum: u32) -> Record {
    Record::from_rdata(name(zone), ttl, RData::SOA(SOA::new(name(zone), name(zone), 1, 1, 1, 1, minimum)))
}

fn forwarded(request: &Message) -> ForwardedQuery {
    let zone = Zone::from_routing(&RoutingSnapshot::default(), "cluster", "dc1").expect("a zone");
    ForwardedQuery::external(&request.to_vec().expect("encodes"), &zone).expect("is forwarded")
}

fn with_edns(mut request: Message, option: Option<u16>) -> Message {
    let edns = request.edns.insert(Edns::new()).set_max_payload(1_232);
    if let Some(code) = option {
        edns.options_mut().insert(EdnsOption::Unknown(code, vec![0, 1, 32, 0, 10, 0, 0, 1]));
    }
    request
}

/// A cache that got a response to the request at time zero.
fn filled(request: &Message, respond: impl FnOnce(&mut Message)) -> ResponseCache {
    let mut cache = ResponseCache::default();
    let mut response = request.clone().into_response();
    respond(&mut response);
    cache.insert(&forwarded(request), &response.to_vec().expect("encodes"), Duration::ZERO);
    cache
}

fn get(cache: &mut ResponseCache, request: &Message, seconds: u64) -> Option<Message> {
    let response = cache.get(&forwarded(request), Transport::Udp, Duration::from_secs(seconds))?;
    Some(Message::from_vec(&response).expect("decodes"))
}

#[test]
fn ttls_count_down_until_the_first_one_ends() {
    let mut cache = filled(&with_edns(request(NAME, RecordType::A), Some(10)), |response| {
        response.metadata.authoritative = true;
        response.answers =
            vec![alias(90_000, "cdn.example."), address("cdn.example.", 60, 1), address("cdn.example.", 60, 2)];
    });
    let again = request("WWW.example.ORG.", RecordType::A);
    let response = get(&mut cache, &again, 45).expect("is cached");
    assert_eq!(Vec::from_iter(response.answers.iter().map(|record| record.ttl)), [3_555, 15, 15]);
    assert_eq!((response.metadata.id, response.metadata.authoritative), (again.metadata.id, false));
    assert_eq!((response.queries[0].name().to_ascii(), &response.edns), ("WWW.example.ORG.".to_owned(), &None));

    let next = get(&mut cache, &with_edns(again.clone(), Some(10)), 59).expect("is cached");
    assert_eq!([&next.answers[2].data, &next.answers[1].data], [&response.answers[1].data, &response.answers[2].data]);
    assert_eq!(next.edns, with_edns(again.clone(), None).edns, "nobody gets another client's cookie");
    assert_eq!((get(&mut cache, &again, 60), cache.count(), cache.bytes()), (None, 0, 0));
}

#[test]
fn a_response_lives_as_long_as_its_records_and_soa_allow() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    let cases = [
        (NXDomain, vec![], vec![soa("org.", 900, 30)], 30),
        (NoError, vec![], vec![soa("example.org.", 20, 30)], 20),
        (NXDomain, vec![], vec![soa("org.", 900, 900)], 300),
        (NoError, vec![alias(60, "cdn.example.")], vec![soa("example.", 900, 10)], 10),
        (NoError, vec![alias(60, "cdn.example.")], vec![], 0),
        (NXDomain, vec![], vec![], 0),
        (NXDomain, vec![], vec![soa("com.", 900, 30)], 0),
        (NoError, vec![address(NAME, 0, 1)], vec![], 0),
        (NoError, vec![address(NAME, 1 << 31, 1)], vec![], 0),
        (NoError, vec![address("bank.example.", 60, 1)], vec![], 0),
        (NoError, vec![address(NAME, 60, 1), address("bank.example.", 60, 1)], vec![], 0),
        (ServFail, vec![address(NAME, 60, 1)], vec![], 0),
        (Refused, vec![], vec![soa("org.", 900, 30)], 0),
    ];
    let request = request(NAME, RecordType::A);
    for (number, (code, answers, authorities, lifetime)) in cases.into_iter().enumerate() {
        let mut cache = filled(&request, |response| {
            (response.metadata.response_code, response.answers, response.authorities) = (code, answers, authorities);
        });
        let fresh =
            get(&mut cache, &request, 0).map(|response| (response.metadata.response_code, response.authorities[0].ttl));
        assert_eq!(fresh, (lifetime > 0).then_some((code, lifetime)), "case {number}");
        assert_eq!(get(&mut cache, &request, lifetime.into()), None, "case {number}");
    }
    let truncated = filled(&request, |response| {
        (response.metadata.truncation, response.answers) = (true, vec![address(NAME, 60, 1)]);
    });
    assert_eq!(truncated.count(), 0);
}

#[test]
fn a_response_answers_only_the_same_question_with_the_same_flags() {
    let original = with_edns(request(NAME, RecordType::HTTPS), None);
    let mut cache = filled(&original, |response| response.authorities = vec![soa("org.", 60, 60)]);
    let changes: [fn(&mut Message); 8] = [
        |other| _ = other.queries[0].set_name(name("ww.example.org.")),
        // HTTPS is 65, the letter `A`.
        |other| _ = other.queries[0].set_query_type(RecordType::from(u16::from(b'a'))),
        |other| _ = other.queries[0].set_query_class(DNSClass::CH),
        |other| _ = other.edns.get_or_insert_default().set_dnssec_ok(true),
        |other| other.metadata.checking_disabled = true,
        |other| other.metadata.authentic_data = true,
        |other| other.metadata.recursion_desired = false,
        // A client subnet.
        |other| *other = with_edns(other.clone(), Some(8)),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut other = original.clone();
        change(&mut other);
        assert_eq!(get(&mut cache, &other, 0), None, "change {number}");
        let response = other.into_response().to_vec().expect("encodes");
        assert_eq!(forwarded(&original).accept_response(original.metadata.id, &response).is_some(), number > 2);
    }
    assert!(get(&mut cache, &original, 0).is_some());
}

#[test]
fn a_large_response_is_served_only_to_clients_with_room_for_it() {
    let plain = request(NAME, RecordType::A);
    let mut cache = filled(&plain, |response| response.answers = (0..50).map(|host| address(NAME, 60, host)).collect());
    assert_eq!(get(&mut cache, &plain, 0), None);
    assert!(cache.get(&forwarded(&plain), Transport::Tcp, Duration::ZERO).is_some());
    assert_eq!(get(&mut cache, &with_edns(plain, None), 0).map(|response| response.answers.len()), Some(50));
}

proptest! {
    #[test]
    fn damaged_responses_never_panic(damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)) {
        let request = with_edns(request(NAME, RecordType::A), None);
        let query = forwarded(&request);
        let mut response = request.clone().into_response();
        response.answers = vec![alias(60, "cdn.example."), address("cdn.example.", 60, 1), address("cdn.example.", 60, 2)];
        response.authorities = vec![soa("example.", 60, 60)];
        let mut bytes = response.to_vec().expect("encodes");
        for (at, value) in damage {
            *at.get_mut(&mut bytes) = value;
        }
        if let Some(accepted) = query.accept_response(request.metadata.id, &bytes) {
            let mut cache = ResponseCache::default();
            cache.insert(&query, &accepted, Duration::ZERO);
            cache.get(&query, Transport::Udp, Duration::from_secs(1));
        }
    }
}
