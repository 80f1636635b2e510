//! Answers a single DNS question.

use crate::name::{self, Target};
use crate::zone::{NodeEntry, Zone, is_listed, lower};
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use model::{Families, Instance, InstanceNetwork, RoutedNode};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// TTL of instances, which come and go: their records are valid only for the current transaction, as in
/// Consul.
const INSTANCE_TTL: u32 = 0;
/// TTL of virtual addresses, which do not change while the service exists.
const VIP_TTL: u32 = 5;
pub(crate) const SOA_REFRESH: i32 = 3_600;
pub(crate) const SOA_RETRY: i32 = 600;
pub(crate) const SOA_EXPIRE: i32 = 86_400;
/// Also the TTL of negative answers, which must not be cached.
pub(crate) const SOA_MINIMUM: u32 = 0;

#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    pub code: ResponseCode,
    pub authoritative: bool,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

/// Answers a question from the zone. `seed` determines the order of instances.
pub fn answer(question: &Query, zone: &Zone, seed: u64) -> Answer {
    let transfer = matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR);
    if transfer || !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY) {
        return Answer::refused();
    }
    let Some(origin) = zone.origin_of(question.name()) else { return reverse_answer(question, zone) };
    // All names repeat the question's case (RFC 4343, section 4.1), so that one spelling is written and pointed to.
    let origin = &question.name().trim_to(usize::from(origin.num_labels()));
    let mut builder = AnswerBuilder { question, zone, origin, answer: Answer::found() };
    match builder.fill(name::parse(question.name(), origin, zone), seed) {
        Existence::Exists => builder.no_data_unless_filled(),
        Existence::Unknown => builder.nxdomain(),
    }
    builder.answer
}

/// Answers a reverse lookup. Refused if the address belongs neither to a node nor to the overlay.
fn reverse_answer(question: &Query, zone: &Zone) -> Answer {
    let Some(address) = zone.address_of(question.name()) else { return Answer::refused() };
    let names = zone.names_of(address);
    if names.is_empty() && !zone.is_in_overlay(address) {
        return Answer::refused();
    }
    let (is_known, origin) = (!names.is_empty(), question.name().base_name());
    let mut builder = AnswerBuilder { question, zone, origin: &origin, answer: Answer::found() };
    if builder.wants(RecordType::PTR) {
        let records = names.into_iter().map(|name| builder.record(RData::PTR(PTR(name)), INSTANCE_TTL));
        builder.answer.answers = records.collect();
    }
    if is_known {
        builder.no_data_unless_filled()
    } else {
        builder.nxdomain()
    }
    builder.answer
}

enum Existence {
    Exists,
    Unknown,
}

struct AnswerBuilder<'a> {
    question: &'a Query,
    zone: &'a Zone,
    origin: &'a Name,
    answer: Answer,
}

impl AnswerBuilder<'_> {
    fn fill(&mut self, target: Target, seed: u64) -> Existence {
        match target {
            Target::Apex => self.fill_apex(),
            Target::Branch => Existence::Exists,
            Target::Server => self.fill_server(),
            Target::Vip(service) => self.fill_vip(&service, seed),
            Target::Service { name, tag, datacenter } => self.fill_service(&name, tag, datacenter, seed),
            Target::Query { name, datacenter } => self.fill_query(&name, datacenter.as_deref(), seed),
            Target::Node { name, datacenter } => self.fill_node(&name, datacenter),
            Target::Address(address) => self.fill_address(address),
            Target::Unknown => Existence::Unknown,
        }
    }

    fn fill_apex(&mut self) -> Existence {
        if self.wants(RecordType::SOA) {
            self.answer.answers.push(self.soa());
        }
        if self.wants(RecordType::NS) {
            let server = self.in_zone(&["ns"]);
            self.answer.answers.push(self.record(RData::NS(NS(server.clone())), INSTANCE_TTL));
            self.answer
                .additionals
                .extend(self.zone.server.map(|address| address_record(server, address, INSTANCE_TTL)));
        }
        Existence::Exists
    }

    fn fill_server(&mut self) -> Existence {
        let Some(address) = self.zone.server else { return Existence::Unknown };
        self.push_address(address, Families::Ipv4, INSTANCE_TTL);
        Existence::Exists
    }

    /// Adds the service's virtual address. If no instance has a port there, as with dynamic ports, nothing
    /// listens on it, and the instances' addresses are returned instead.
    fn fill_vip(&mut self, name: &str, seed: u64) -> Existence {
        let Some(service) = self.zone.service(name) else { return Existence::Unknown };
        if !service.instances.iter().any(|instance| instance.vip_port.is_some()) {
            self.fill_service(name, None, None, seed);
            return Existence::Exists;
        }
        let families = service.instances.iter().map(|instance| self.served_families(instance.steering.families));
        let families = families.reduce(Families::merge).unwrap_or(self.served_families(Families::Both));
        self.push_address(service.vip, families, VIP_TTL);
        Existence::Exists
    }

    fn fill_service(&mut self, name: &str, tag: Option<String>, datacenter: Option<String>, seed: u64) -> Existence {
        let Some(service) = self.zone.service(name) else { return self.fill_ingress(name, tag, datacenter) };
        let has_tag = |instance: &Instance, tag: &String| instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        let matches = |instance: &&Instance| {
            is_listed(instance)
                && tag.as_ref().is_none_or(|tag| has_tag(instance, tag))
                && datacenter.as_ref().is_none_or(|datacenter| instance.datacenter.eq_ignore_ascii_case(datacenter))
        };
        let mut instances: Vec<&Instance> = service.instances.iter().map(AsRef::as_ref).filter(matches).collect();
        if instances.is_empty() {
            return Existence::Unknown;
        }
        shuffle(&mut instances, seed);
        self.push_instances(&instances, INSTANCE_TTL);
        Existence::Exists
    }

    /// Adds the address of the node's own ingress, if a service has registered this alias.
    fn fill_ingress(&mut self, name: &str, tag: Option<String>, datacenter: Option<String>) -> Existence {
        let is_here = |node: &&RoutedNode| datacenter.is_none_or(|datacenter| lower(&node.datacenter) == datacenter);
        match self.zone.ingress_named(name).filter(is_here) {
            Some(node) if tag.is_none() => {
                self.push_address(node.address, Families::Ipv4, INSTANCE_TTL);
                Existence::Exists
            }
            _ => Existence::Unknown,
        }
    }

    fn fill_query(&mut self, name: &str, datacenter: Option<&str>, seed: u64) -> Existence {
        let Some(query) = self.zone.query(name) else { return Existence::Unknown };
        let instances = self.zone.instances_for(&query, datacenter, seed);
        if instances.is_empty() {
            return Existence::Unknown;
        }
        self.push_instances(&instances, u32::try_from(query.ttl.as_secs()).unwrap_or(u32::MAX));
        Existence::Exists
    }

    fn push_instances(&mut self, instances: &[&Instance], ttl: u32) {
        match self.question.query_type() {
            RecordType::SRV => self.push_services(instances, ttl),
            _ => self.push_addresses(instances, ttl),
        }
    }

    fn fill_node(&mut self, name: &str, datacenter: Option<String>) -> Existence {
        let here = |node: &&NodeEntry| datacenter.as_ref().is_none_or(|datacenter| node.datacenter == *datacenter);
        let Some(node) = self.zone.node(name).filter(here) else { return Existence::Unknown };
        self.push_address(node.address, self.served_families(Families::Both), INSTANCE_TTL);
        if self.wants(RecordType::TXT) {
            let texts = self.zone.meta_of(node).map(|(key, value)| RData::TXT(text(key, value)));
            let records: Vec<Record> = texts.map(|data| self.record(data, INSTANCE_TTL)).collect();
            self.answer.answers.extend(records);
        }
        Existence::Exists
    }

    fn fill_address(&mut self, address: IpAddr) -> Existence {
        self.push_address(address, self.served_families(Families::Both), INSTANCE_TTL);
        if self.answer.answers.is_empty() {
            self.answer.additionals.push(address_record(self.question.name().clone(), address, INSTANCE_TTL));
        }
        Existence::Exists
    }

    fn push_addresses(&mut self, instances: &[&Instance], ttl: u32) {
        let mut seen = BTreeSet::new();
        for instance in instances.iter().filter(|instance| seen.insert(instance.advertised_addr().ip())) {
            self.push_address(instance.advertised_addr().ip(), self.served_families(instance.steering.families), ttl);
        }
    }

    fn push_services(&mut self, instances: &[&Instance], ttl: u32) {
        let mut seen = BTreeSet::new();
        for instance in instances.iter().filter(|instance| seen.insert(instance.advertised_addr())) {
            let (target, address) = self.srv_target(instance);
            let data = SRV::new(1, instance.weight, instance.advertised_addr().port(), target.clone());
            self.answer.answers.push(self.record(RData::SRV(data), ttl));
            let glue = address_record(target, address, ttl);
            if !self.answer.additionals.contains(&glue) {
                self.answer.additionals.push(glue);
            }
        }
    }

    /// The target of an instance's SRV record, and its address. The target is the node's name if the instance uses the
    /// node's address. Otherwise, or if it listens only on the mapped IPv6 address, the name is derived from the
    /// address.
    fn srv_target(&self, instance: &Instance) -> (Name, IpAddr) {
        let (node_name, datacenter) = (lower(&instance.node_name), lower(&instance.datacenter));
        let address = instance.advertised_addr().ip();
        let by_address = |address| self.in_zone(&[&name::hex(address), "addr", &datacenter]);
        match instance.network {
            _ if !instance.steering.families.has_ipv4() => {
                let mapped = self.mapped_ipv6(address).unwrap_or(address);
                (by_address(mapped), mapped)
            }
            InstanceNetwork::Bridge | InstanceNetwork::External if instance.advertised_addr.is_none() => {
                (by_address(address), address)
            }
            _ => {
                let labels: Vec<&str> = node_name.split('.').chain(["node", &datacenter]).collect();
                (self.in_zone(&labels), address)
            }
        }
    }

    /// The address families to return. In Consul's domain, IPv6 addresses are returned only for services that listen
    /// on IPv6 alone: clients try IPv6 first, or nothing else, while most programs written for Consul listen on IPv4.
    fn served_families(&self, families: Families) -> Families {
        match families {
            Families::Both if self.zone.is_consul_domain(self.origin) => Families::Ipv4,
            families => families,
        }
    }

    fn mapped_ipv6(&self, address: IpAddr) -> Option<IpAddr> {
        self.zone.routing.ipv6_prefix.and_then(|prefix| prefix.map_ip(address)).map(IpAddr::V6)
    }

    /// Adds the address and its mapped IPv6 address, each only if the service accepts that family. An external instance
    /// may have an IPv6 address of its own instead.
    fn push_address(&mut self, address: IpAddr, families: Families, ttl: u32) {
        let own = Some(address).filter(|address| families.has_ipv4() || address.is_ipv6());
        let mapped = self.mapped_ipv6(address).filter(|_| families.has_ipv6());
        for data in own.into_iter().chain(mapped).map(address_data) {
            if self.wants(data.record_type()) {
                self.answer.answers.push(self.record(data, ttl));
            }
        }
    }

    fn wants(&self, kind: RecordType) -> bool {
        let builder = self.question.query_type();
        builder == kind || builder == RecordType::ANY
    }

    fn no_data_unless_filled(&mut self) {
        if self.answer.answers.is_empty() {
            self.answer.authorities.push(self.soa());
        }
    }

    fn nxdomain(&mut self) {
        self.answer.code = ResponseCode::NXDomain;
        self.answer.authorities.push(self.soa());
    }

    /// Creates a record with the name exactly as it was asked.
    fn record(&self, data: RData, ttl: u32) -> Record {
        Record::from_rdata(self.question.name().clone(), ttl, data)
    }

    fn soa(&self) -> Record {
        let (server, mailbox) = (self.in_zone(&["ns"]), self.in_zone(&["hostmaster"]));
        let data = SOA::new(
            server,
            mailbox,
            self.zone.routing.generation.0 as u32,
            SOA_REFRESH,
            SOA_RETRY,
            SOA_EXPIRE,
            SOA_MINIMUM,
        );
        Record::from_rdata(self.origin.clone(), SOA_MINIMUM, RData::SOA(data))
    }

    /// A name below the requested domain, or the domain itself if a label is invalid, such as a node name
    /// of 64 letters.
    fn in_zone(&self, labels: &[&str]) -> Name {
        let relative = Name::from_labels(labels.iter().map(|label| label.as_bytes()));
        relative.and_then(|name| name.append_domain(self.origin)).unwrap_or_else(|_| self.origin.clone())
    }
}

impl Answer {
    fn found() -> Self {
        let (answers, authorities, additionals) = (Vec::new(), Vec::new(), Vec::new());
        Self { code: ResponseCode::NoError, authoritative: true, answers, authorities, additionals }
    }

    pub(crate) fn refused() -> Self {
        Self { code: ResponseCode::Refused, authoritative: false, ..Self::found() }
    }
}

fn address_record(name: Name, address: IpAddr, ttl: u32) -> Record {
    Record::from_rdata(name, ttl, address_data(address))
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

/// A value of a node's metadata: `key=value` (RFC 1464), or the value alone if the key begins with `rfc1035-`, as in
/// Consul.
fn text(key: &str, value: &str) -> TXT {
    /// Longest string within a record.
    const PART_MAX: usize = 255;
    let is_plain = key.get(..8).is_some_and(|begin| begin.eq_ignore_ascii_case("rfc1035-"));
    let text =
        if is_plain { value.to_owned() } else { format!("{}={value}", key.replace('`', "``").replace('=', "`=")) };
    if text.is_empty() {
        TXT::from_bytes(vec![&[]])
    } else {
        TXT::from_bytes(text.as_bytes().chunks(PART_MAX).collect())
    }
}

/// Fisher-Yates shuffle with a SplitMix64 sequence.
pub(crate) fn shuffle<T>(items: &mut [T], seed: u64) {
    let mut state = seed;
    for end in (1..items.len()).rev() {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        items.swap(end, ((mixed ^ (mixed >> 31)) % (end as u64 + 1)) as usize);
    }
}
