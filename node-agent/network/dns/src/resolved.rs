//! Reads which addresses a response gives for which names, so that egress policies can allow them.

use crate::zone::Zone;
use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData, Record};
use std::net::{IpAddr, Ipv6Addr};

/// Resolvers give up on longer chains of aliases.
const ALIASES_MAX: usize = 16;
const ADDRESSES_MAX: usize = 256;
/// The instance metadata service of EC2. Those of other clouds, and its IPv4 address, are link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Resolved {
    /// The queried name and the aliases that it leads through, in lower case and without the final dot.
    pub names: Vec<String>,
    /// Those of the last name, each with its TTL.
    pub addresses: Vec<(IpAddr, u32)>,
}

impl Resolved {
    /// Leaves out records that the question does not lead to. Also leaves out addresses of the overlay and of the node's
    /// link: whoever owns a listed name must not be able to open those.
    pub fn of(response: &[u8], zone: &Zone) -> Option<Self> {
        let message = Message::from_vec(response).ok()?;
        let alias_of = |name: &Name| {
            message.answers.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == *name => Some(&target.0),
                _ => None,
            })
        };
        let question = message.queries.first()?.name();
        let chain: Vec<&Name> =
            std::iter::successors(Some(question), |name| alias_of(name)).take(ALIASES_MAX).collect();
        let last = *chain.last()?;
        let addresses = message.answers.iter().filter(|record| record.name == *last).filter_map(address_of);
        Some(Self {
            addresses: addresses.filter(|(address, _)| is_outside(*address, zone)).take(ADDRESSES_MAX).collect(),
            names: chain.into_iter().filter_map(text_of).collect(),
        })
    }
}

fn address_of(record: &Record) -> Option<(IpAddr, u32)> {
    Some((record.data.ip_addr()?, record.ttl))
}

/// `None` if a label contains a dot, and so would read as two.
fn text_of(name: &Name) -> Option<String> {
    let labels = name.iter().map(|label| str::from_utf8(label).ok().filter(|label| !label.contains('.')));
    Some(labels.collect::<Option<Vec<_>>>()?.join(".").to_ascii_lowercase())
}

fn is_outside(address: IpAddr, zone: &Zone) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => {
            let is_mapped = zone.routing.ipv6_prefix.is_some_and(|prefix| prefix.network().contains(&address));
            is_mapped || address.is_unicast_link_local() || address == EC2_METADATA
        }
    };
    let is_local = address.is_loopback() || address.is_unspecified() || address.is_multicast();
    !(is_special || is_local || zone.is_in_overlay(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::Query;
    use hickory_proto::rr::RecordType;
    use hickory_proto::rr::rdata::CNAME;
    use model::{RoutedService, RoutingSnapshot};

    /// The data of a record is an address, or else an alias.
    fn resolved(question: &str, records: &[(&str, &str)]) -> Resolved {
        let name = |text: &str| Name::from_ascii(text).expect("a name");
        let mut message = Message::query();
        message.add_query(Query::query(name(question), RecordType::A));
        for (owner, data) in records {
            let data = data.parse::<IpAddr>().map_or_else(|_| RData::CNAME(CNAME(name(data))), RData::from);
            message.answers.push(Record::from_rdata(name(owner), 30, data));
        }
        let services = RoutedService::by_name([RoutedService::new("db", [10, 43, 0, 1], [])]);
        let zone = Zone::from_routing(&RoutingSnapshot { services, ..RoutingSnapshot::default() }, "cluster", "dc1");
        Resolved::of(&message.to_vec().expect("encodes"), &zone.expect("a zone")).expect("a response")
    }

    #[test]
    fn only_addresses_that_the_question_leads_to_count() {
        let records = [("cdn.net.", "192.0.2.1"), ("api.example.com.", "CDN.net."), ("other.org.", "192.0.2.2")];
        let found = resolved("API.example.com.", &records);
        assert_eq!(found.names, ["api.example.com", "cdn.net"]);
        assert_eq!(found.addresses, [(IpAddr::from([192, 0, 2, 1]), 30)]);
        assert_eq!(resolved("a.org.", &[("a.org.", "b.org."), ("b.org.", "a.org.")]).addresses, []);
    }

    #[test]
    fn a_name_cannot_open_the_overlay_or_the_link() {
        let addresses = ["10.43.0.1", "169.254.0.7", "127.0.0.1", "0.0.0.0", "224.0.0.1", "fe80::1", "2001:db8::1"];
        let found = resolved("a.org.", &addresses.map(|address| ("a.org.", address)));
        assert_eq!(found.addresses, [("2001:db8::1".parse().expect("an address"), 30)]);
    }
}
