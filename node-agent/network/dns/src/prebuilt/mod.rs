//! The fast path for datagrams: answers that are kept in wire format, so that a query costs a hash lookup and a few
//! copies, and allocates nothing.
//!
//! An answer is built when it is first asked for, from what the general path answers. So there is one set of rules, and
//! whatever a [`Template`] cannot express is left to that path. The answers about a service last until that service
//! changes; all others until the zone does.

mod template;

use crate::answer::{Basis, resolve};
use crate::bounded_map::BoundedMap;
use crate::name::{Labels, Target};
use crate::plain_query::{PlainQuery, QUESTION_MAX};
use crate::random::SplitMix;
use crate::zone::Zone;
use hickory_proto::op::Query;
use hickory_proto::serialize::binary::BinDecodable;
use model::RoutedService;
use std::sync::{Arc, Weak};
use template::Template;

/// Enough for some thousands of names.
const BYTES_MAX: usize = 2 << 20;

/// The prebuilt answers of one thread. They keep no zone alive.
pub struct PrebuiltAnswers {
    /// By canonical question.
    entries: BoundedMap<Entry>,
    zone: Weak<Zone>,
    /// The [`Zone::layout`] of all entries.
    layout: Arc<()>,
    /// Counts the zones seen.
    epoch: u64,
    random: SplitMix,
}

struct Entry {
    /// `None`: the general path answers.
    template: Option<Template>,
    /// When the entry was last known to be valid.
    epoch: u64,
    /// The only service that the answer depends on, and its name in the query.
    service: Option<(String, Weak<RoutedService>)>,
    /// The name is in Consul's domain, and a Consul may know more about it.
    is_left_to_consul: bool,
}

/// Whether a Consul is asked for the names in its domain that the zone does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsulFallback {
    On,
    Off,
}

impl PrebuiltAnswers {
    /// `seed` determines the order of instances.
    pub fn new(seed: u64) -> Self {
        let entries = BoundedMap::new(BYTES_MAX);
        let random = SplitMix::new(seed);
        Self { entries, zone: Weak::new(), layout: Arc::default(), epoch: 0, random }
    }

    /// Appends the response to a datagram to `out`. Returns false and appends nothing if the request has to take the
    /// general path.
    pub fn respond(&mut self, request: &[u8], zone: &Arc<Zone>, fallback: ConsulFallback, out: &mut Vec<u8>) -> bool {
        let Some(query) = PlainQuery::parse(request) else { return false };
        self.follow(zone);
        let mut buffer = [0; QUESTION_MAX];
        let key = query.canonical_question(&mut buffer);
        if let Some(entry) = self.entries.get_mut(key)
            && entry.revalidate(zone, self.epoch)
        {
            return entry.write(&query, zone, fallback, &mut self.random, out);
        }
        let Some(mut entry) = Entry::build(key, zone, self.epoch) else { return false };
        let is_written = entry.write(&query, zone, fallback, &mut self.random, out);
        let heap_bytes = entry.heap_bytes();
        self.entries.insert(key, entry, heap_bytes);
        is_written
    }

    fn follow(&mut self, zone: &Arc<Zone>) {
        if self.zone.as_ptr() == Arc::as_ptr(zone) {
            return;
        }
        (self.zone, self.epoch) = (Arc::downgrade(zone), self.epoch + 1);
        if !Arc::ptr_eq(&self.layout, &zone.layout) {
            self.layout = Arc::clone(&zone.layout);
            self.entries.clear();
        }
    }
}

impl Entry {
    /// `None` for names outside the zone, which would only displace others.
    fn build(question: &[u8], zone: &Zone, epoch: u64) -> Option<Self> {
        let question = Query::from_bytes(question).ok()?;
        let origin = zone.origin_of(question.name())?;
        let (answer, basis) = resolve(&question, zone, 0);
        let service = match &basis {
            Basis::Service(name) => zone.service(name).map(|service| (name.clone(), Arc::downgrade(service))),
            _ => None,
        };
        // The order of a prepared query's instances has a meaning, and one without any may fail over to other regions.
        let targets = || Labels::new(question.name(), origin).targets(zone);
        let is_query =
            !zone.routing.queries.is_empty() && targets().iter().any(|target| matches!(target, Target::Query { .. }));
        let template = if is_query { None } else { Template::new(&question, origin, &answer) };
        let is_left_to_consul = basis == Basis::NotFound && zone.is_consul_domain(origin);
        Some(Self { template, epoch, service, is_left_to_consul })
    }

    /// Whether the entry is valid for this zone.
    fn revalidate(&mut self, zone: &Zone, epoch: u64) -> bool {
        let is_unchanged = |(name, known): &(String, Weak<RoutedService>)| {
            zone.service(name).is_some_and(|service| Arc::as_ptr(service) == known.as_ptr())
        };
        if self.epoch != epoch && self.service.as_ref().is_some_and(is_unchanged) {
            self.epoch = epoch;
        }
        self.epoch == epoch
    }

    fn write(
        &mut self,
        query: &PlainQuery<'_>,
        zone: &Zone,
        fallback: ConsulFallback,
        random: &mut SplitMix,
        out: &mut Vec<u8>,
    ) -> bool {
        let is_final = !self.is_left_to_consul || fallback == ConsulFallback::Off;
        let Some(template) = self.template.as_mut().filter(|_| is_final) else { return false };
        template.write(query, zone.serial(), random, out);
        true
    }

    fn heap_bytes(&self) -> usize {
        let service = self.service.as_ref().map_or(0, |(name, _)| name.len() + size_of::<RoutedService>());
        service + self.template.as_ref().map_or(0, Template::heap_bytes)
    }
}
