//! Answers a single DNS question.

use crate::name::{self, Labels, NonTerminal, ServiceLookup, Target};
use crate::nodes::{NodeAddress, NodeEntry, NodeKind, host_name};
use crate::random::shuffle;
use crate::zone::{Zone, is_listed, lower};
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use model::node::topology::is_remote_endpoint;
use model::{Families, Instance, InstanceNetwork, RoutedNode, RoutedService};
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
/// How many aliases inside the zone are followed. They may form a loop.
const ALIASES_MAX: usize = 3;

#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    pub code: ResponseCode,
    pub authoritative: bool,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

/// What an answer was derived from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Basis {
    /// Only the service with this lower-case key.
    Service(String),
    /// Only the node that the name refers to.
    Node,
    /// The name is a lookup that has found nothing, or no valid name.
    NotFound,
    Other,
}

/// Answers a question from the zone. `seed` determines the order of instances.
pub fn answer(question: &Query, zone: &Zone, seed: u64) -> Answer {
    resolve(question, zone, seed).0
}

pub(crate) fn resolve(question: &Query, zone: &Zone, seed: u64) -> (Answer, Basis) {
    let (mut answer, mut basis) = look_up(question, zone, seed);
    for _ in 0..ALIASES_MAX {
        let Some(RData::CNAME(target)) = answer.answers.last().map(|record| &record.data) else { break };
        let is_loop = answer.answers.iter().any(|record| record.name == target.0);
        if is_loop || !question.query_type().is_ip_addr() || zone.origin_of(target).is_none() {
            break;
        }
        let (found, _) = look_up(&Query::query(target.0.clone(), question.query_type()), zone, seed);
        answer.answers.extend(found.answers);
        // The answer now depends on the alias's target, too.
        basis = Basis::Other;
    }
    (answer, basis)
}

fn look_up(question: &Query, zone: &Zone, seed: u64) -> (Answer, Basis) {
    let transfer = matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR);
    if transfer || !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY) {
        return (Answer::refused(), Basis::Other);
    }
    let Some(origin) = zone.origin_of(question.name()) else { return (reverse_answer(question, zone), Basis::Other) };
    // All names repeat the question's case (RFC 4343, section 4.1), so that one spelling is written and pointed to.
    let origin = &question.name().trim_to(usize::from(origin.num_labels()));
    let mut builder = AnswerBuilder { question, zone, origin, answer: Answer::found() };
    let labels = Labels::new(question.name(), origin);
    let targets = labels.targets(zone);
    let found = targets.iter().position(|target| builder.fill(target, seed) == Existence::Exists);
    let non_terminal = if found.is_none() { labels.non_terminal(zone) } else { None };
    if found.is_some() || non_terminal.is_some() {
        builder.no_data_unless_filled();
    } else {
        builder.nxdomain();
    }
    let basis = match found {
        None if non_terminal == Some(NonTerminal::Suffix) => Basis::Other,
        None => Basis::NotFound,
        Some(at) => basis_of(&targets[..=at], zone),
    };
    (builder.answer, basis)
}

/// `tried` ends with the target that exists. If there are others, the answer also depends on their absence.
fn basis_of(tried: &[Target], zone: &Zone) -> Basis {
    match tried {
        [
            Target::Vip(name)
            | Target::Service(ServiceLookup { name, .. })
            | Target::Connect(ServiceLookup { name, .. }),
        ] if zone.service(name).is_some() => Basis::Service(name.clone()),
        [Target::Node { .. }] => Basis::Node,
        _ => Basis::Other,
    }
}

impl Zone {
    /// Whether the question is a lookup without a result, so that another server may know more.
    pub(crate) fn finds_nothing(&self, question: &Query) -> bool {
        look_up(question, self, 0).1 == Basis::NotFound
    }
}

/// Answers a reverse lookup. Refused if the zone has no name at or below it, and the address is outside the overlay.
fn reverse_answer(question: &Query, zone: &Zone) -> Answer {
    let address = zone.address_of(question.name());
    let is_known = zone.knows_reverse_name(question.name());
    if !is_known && !address.is_some_and(|address| zone.is_in_overlay(address)) {
        return Answer::refused();
    }
    let names = address.map(|address| zone.names_of(address)).unwrap_or_default();
    let origin = question.name().base_name();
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

#[derive(PartialEq, Eq)]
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
    /// Adds the target's records. Changes nothing if it does not exist.
    fn fill(&mut self, target: &Target, seed: u64) -> Existence {
        let zone = self.zone;
        match target {
            Target::Apex => self.fill_apex(),
            Target::Server => self.fill_server(),
            Target::Vip(service) => self.fill_vip(service, seed),
            Target::Service(lookup) => match zone.service(&lookup.name) {
                Some(service) if service.standby().is_some() => {
                    self.fill_instances(zone.standby_instances(service, lookup).iter().collect(), seed)
                }
                Some(service) => self.fill_instances(matching(self.zone, service, lookup).collect(), seed),
                None => self.fill_ingress(zone.ingress_named(&lookup.name), lookup),
            },
            Target::Connect(lookup) => self.fill_connect(lookup, seed),
            Target::Ingress(lookup) => self.fill_ingress(zone.ingress_of(&lookup.name), lookup),
            Target::Query { name, datacenter } => self.fill_query(name, datacenter.as_deref(), seed),
            Target::Node { name, datacenter } => self.fill_node(name, datacenter.as_deref()),
            Target::Address(address) => self.fill_address(*address),
            Target::Import(lookup, remote) => {
                self.fill_instances(zone.imported_matching(lookup, remote).iter().collect(), seed)
            }
            Target::ImportVip(service, remote) => {
                let Some(vip) = zone.imported_vip(service, remote) else { return Existence::Unknown };
                self.push_address(vip, self.served_families(Families::Both), VIP_TTL);
                Existence::Exists
            }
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
    /// listens on it, and the instances' addresses are returned instead. Without instances, the job's ports decide:
    /// callers of a crashed service are refused there and counted, and cache no negative answer.
    fn fill_vip(&mut self, name: &str, seed: u64) -> Existence {
        let Some(service) = self.zone.service(name) else { return Existence::Unknown };
        let has_port = service.deciding_instances().any(|instance| instance.vip_port.is_some())
            || service.instances.is_empty()
                && (!service.ports.is_empty() || self.zone.redirected.contains(&service.name));
        if !self.zone.has_vips || !has_port {
            self.fill_instances(
                service.instances.iter().map(AsRef::as_ref).filter(|one| is_listed(one)).collect(),
                seed,
            );
            return Existence::Exists;
        }
        // An instance that is still starting may not listen yet, so it counts as having both families.
        let has_listed = service.instances.iter().any(|one| is_listed(one));
        let instances = service.instances.iter().filter(|one| !has_listed || is_listed(one));
        let families = instances.map(|instance| self.served_families(instance.balancing.families));
        let families = families.reduce(Families::merge).unwrap_or(self.served_families(Families::Both));
        self.push_address(service.vip, families, VIP_TTL);
        Existence::Exists
    }

    fn fill_connect(&mut self, lookup: &ServiceLookup, seed: u64) -> Existence {
        let Some(service) = self.zone.service(&lookup.name) else { return Existence::Unknown };
        let proxy = |instance: &Instance| {
            Some(Instance { port: instance.mesh_port()?, advertised_addr: None, ..instance.clone() })
        };
        let proxies: Vec<Instance> = matching(self.zone, service, lookup).filter_map(proxy).collect();
        self.fill_instances(proxies.iter().collect(), seed)
    }

    fn fill_instances(&mut self, mut instances: Vec<&Instance>, seed: u64) -> Existence {
        if instances.is_empty() {
            return Existence::Unknown;
        }
        // Instances in other networks are only for when no nearer one is left.
        if !instances.iter().all(|instance| is_remote_endpoint(instance)) {
            instances.retain(|instance| !is_remote_endpoint(instance));
        }
        shuffle(&mut instances, seed);
        self.push_instances(&instances, self.zone.ttls.of_service(instances[0].service_name()));
        Existence::Exists
    }

    /// Adds the address of the node with an ingress.
    fn fill_ingress(&mut self, node: Option<&RoutedNode>, lookup: &ServiceLookup) -> Existence {
        let is_here = |node: &&RoutedNode| {
            lookup.datacenter.as_ref().is_none_or(|name| NodeEntry::of(node).datacenters.contains(name))
        };
        match node.filter(is_here) {
            Some(node) if lookup.tag.is_none() => {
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
        let instances: Vec<&Instance> = instances.iter().map(AsRef::as_ref).collect();
        self.push_instances(&instances, u32::try_from(query.ttl.as_secs()).unwrap_or(u32::MAX));
        Existence::Exists
    }

    fn push_instances(&mut self, instances: &[&Instance], ttl: u32) {
        match self.question.query_type() {
            RecordType::SRV => self.push_services(instances, ttl),
            _ => self.push_addresses(instances, ttl),
        }
    }

    fn fill_node(&mut self, name: &str, datacenter: Option<&str>) -> Existence {
        let here = |node: &NodeEntry| datacenter.is_none_or(|wanted| node.datacenters.iter().any(|own| own == wanted));
        let Some(node) = self.zone.node(name).filter(here) else { return Existence::Unknown };
        let ttl = self.zone.ttls.node;
        match (&node.address, &node.kind) {
            (Some(NodeAddress::Ip(address)), NodeKind::Agent(_)) => {
                self.push_address(*address, self.served_families(Families::Both), ttl);
            }
            (Some(NodeAddress::Ip(address)), NodeKind::External(_)) => {
                self.push_address(*address, Families::Ipv4, ttl);
            }
            (Some(NodeAddress::Host(host)), _) if self.question.query_type() != RecordType::TXT => {
                self.answer.answers.push(self.record(RData::CNAME(CNAME(Name::clone(host))), ttl));
            }
            _ => {}
        }
        if self.wants(RecordType::TXT) {
            let texts = self.zone.meta_of(&node).filter_map(|(key, value)| text(key, value)).map(RData::TXT);
            let records: Vec<Record> = texts.map(|data| self.record(data, ttl)).collect();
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

    /// An alias must be the only record of its name, so a host name is answered only if no instance has an address.
    fn push_addresses(&mut self, instances: &[&Instance], ttl: u32) {
        let mut seen = BTreeSet::new();
        let with_address = instances.iter().filter(|instance| instance.advertised_host().is_none());
        for instance in with_address.filter(|instance| seen.insert(instance.advertised_addr().ip())) {
            self.push_address(
                instance.advertised_addr().ip(),
                self.served_families(instance.advertised_families()),
                ttl,
            );
        }
        if seen.is_empty() && self.question.query_type() != RecordType::TXT {
            let host = instances.iter().find_map(|instance| host_name(instance.advertised_host()?));
            let alias = host.map(|host| self.record(RData::CNAME(CNAME(host)), ttl));
            self.answer.answers.extend(alias);
        }
    }

    fn push_services(&mut self, instances: &[&Instance], ttl: u32) {
        let mut seen = BTreeSet::new();
        let mut seen_glue = BTreeSet::new();
        for instance in instances.iter().filter(|one| seen.insert((one.advertised_addr(), one.advertised_host()))) {
            let (target, address) = match instance.advertised_host().map(host_name) {
                Some(Some(host)) => (host, None),
                Some(None) => continue,
                None => {
                    let (target, address) = self.srv_target(instance);
                    (target, Some(address))
                }
            };
            let data = SRV::new(1, instance.weight, instance.advertised_addr().port(), target.clone());
            self.answer.answers.push(self.record(RData::SRV(data), ttl));
            if let Some(address) = address.filter(|address| seen_glue.insert((*address, name::wire(&target)))) {
                self.answer.additionals.push(address_record(target, address, ttl));
            }
        }
    }

    /// The target of an instance's SRV record, and its address. The target is the node's name if the instance uses the
    /// node's address. Otherwise, or if it listens only on the mapped IPv6 address, the name is derived from the
    /// address.
    fn srv_target(&self, instance: &Instance) -> (Name, IpAddr) {
        let node_name = lower(&instance.node_name);
        let datacenter = lower(self.zone.consul_datacenter(instance));
        let address = instance.advertised_addr().ip();
        let by_address = |address| self.in_zone(&[&name::hex(address), "addr", &datacenter]);
        match instance.network {
            _ if !instance.balancing.families.has_ipv4() => {
                let mapped = self.mapped_ipv6(address).unwrap_or(address);
                (by_address(mapped), mapped)
            }
            _ if instance.address.is_unspecified() => (by_address(address), address),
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
        let server = self.in_zone(&["ns"]);
        let mailbox = self.in_zone(&["hostmaster"]);
        let data = SOA::new(server, mailbox, self.zone.serial(), SOA_REFRESH, SOA_RETRY, SOA_EXPIRE, SOA_MINIMUM);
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
        let answers = Vec::new();
        let authorities = Vec::new();
        let additionals = Vec::new();
        Self { code: ResponseCode::NoError, authoritative: true, answers, authorities, additionals }
    }

    pub(crate) fn refused() -> Self {
        Self { code: ResponseCode::Refused, authoritative: false, ..Self::found() }
    }
}

/// The listed instances that have the lookup's tag and datacenter.
fn matching<'a>(
    zone: &'a Zone,
    service: &'a RoutedService,
    lookup: &ServiceLookup,
) -> impl Iterator<Item = &'a Instance> {
    let ServiceLookup { tag, datacenter, .. } = lookup;
    service.instances.iter().map(AsRef::as_ref).filter(move |instance| {
        is_listed(instance)
            && tag.as_ref().is_none_or(|tag| instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)))
            && datacenter.as_ref().is_none_or(|datacenter| zone.is_in_datacenter(instance, datacenter))
    })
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
/// Consul. `None` if it exceeds the 64 KB that a record can hold.
fn text(key: &str, value: &str) -> Option<TXT> {
    /// Longest string within a record.
    const PART_MAX: usize = 255;
    let is_plain = key.get(..8).is_some_and(|begin| begin.eq_ignore_ascii_case("rfc1035-"));
    let text =
        if is_plain { value.to_owned() } else { format!("{}={value}", key.replace('`', "``").replace('=', "`=")) };
    if text.is_empty() { TXT::try_from(text).ok() } else { TXT::try_new(text.as_bytes().chunks(PART_MAX)).ok() }
}
