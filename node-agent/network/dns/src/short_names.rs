//! Names without a domain, as Docker's nameserver answers them. nginx, HAProxy and others use no search list.

use crate::answer::answer;
use crate::forward::question_of;
use crate::respond::{Transport, empty_response, encode, fill, size_max};
use crate::zone::Zone;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use model::namespace;
use std::net::IpAddr;

/// The instances of a service with this key in its meta may leave out their namespace's domain.
const META_KEY: &str = "meshctl_short_names";

/// `None` unless the request is for a service of the client's namespace, and the client may call it by one label.
pub fn respond_to_short_name(
    request: &[u8],
    zone: &Zone,
    client: IpAddr,
    transport: Transport,
    seed: u64,
) -> Option<Vec<u8>> {
    let (question, _) = question_of(request).filter(|(question, _)| question.name().iter().len() == 1)?;
    // Other types ask about a top-level domain.
    if ![RecordType::A, RecordType::AAAA].contains(&question.query_type()) {
        return None;
    }
    let namespace = namespace_of(zone, client)?;
    let label = std::str::from_utf8(question.name().iter().next()?).ok()?.to_ascii_lowercase().replace('_', "-");
    let domain = zone.domains().find(|domain| zone.is_consul_domain(domain)).unwrap_or(zone.domain());

    let mut found =
        [Some(label.as_str()), service_of_container(&label, namespace)].into_iter().flatten().find_map(|name| {
            let whole =
                Name::from_labels([name, namespace, "ns"].map(str::as_bytes)).ok()?.append_domain(domain).ok()?;
            let found = answer(&Query::query(whole, question.query_type()), zone, seed);
            (found.code == ResponseCode::NoError).then_some(found)
        })?;
    found.answers.retain(|record| record.record_type() == question.query_type());
    for record in &mut found.answers {
        record.name = question.name().clone();
    }
    found.authorities.clear();

    let request = Message::from_vec(request).ok()?;
    let mut response = empty_response(&request);
    response.metadata.recursion_available = true;
    fill(&mut response, found);
    encode(response, size_max(&request, transport))
}

fn namespace_of(zone: &Zone, client: IpAddr) -> Option<&str> {
    let has_short_names = |key: &&str| {
        let first = zone.routing.services.get(*key).and_then(|service| service.instances.first());
        first.is_some_and(|instance| instance.meta.contains_key(META_KEY))
    };
    zone.services_at(client).find(has_short_names).map(|key| namespace::split(key).0)
}

/// Docker Compose calls containers `PROJECT-SERVICE-NUMBER`.
fn service_of_container<'a>(name: &'a str, project: &str) -> Option<&'a str> {
    let (service, number) = name.strip_prefix(project)?.strip_prefix('-')?.rsplit_once('-')?;
    number.parse::<u16>().is_ok().then_some(service)
}
