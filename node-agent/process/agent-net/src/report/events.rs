//! Delivers events of the kernel programs to their subscribers, translated into services.

use super::routes::kind_name;
use agent_core::datapath::NetError;
use bpf_loader::{EventSelector, FlowEvent, Reason};
use dataplane::{Compilation, MapImage, Proto};
use model::EVERY_PORT;
use nomad_api::routes::{EventQuery, RouteEvent};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use tokio::sync::mpsc;

/// Events that wait for a slow subscriber; beyond that it only gets a count of how many it missed.
const EVENTS_MAX: usize = 4_096;
const FORWARDED: &str = "led";
/// Omitted unless requested: these packets are normal and frequent.
const HIDDEN_BY_DEFAULT: [Reason; 4] =
    [Reason::DnsAnswered, Reason::DnsPassed, Reason::DnsXdpAnswered, Reason::DnsXdpPassed];

#[derive(Default)]
pub struct Subscribers {
    all: Vec<Subscriber>,
}

struct Subscriber {
    query: EventQuery,
    sender: mpsc::Sender<RouteEvent>,
    missed: u64,
}

impl Subscribers {
    /// Adds a subscriber; fails if the requested verdict does not exist.
    pub fn add(&mut self, query: EventQuery) -> Result<mpsc::Receiver<RouteEvent>, NetError> {
        if parse_verdict(query.verdict.as_deref()) == (false, BTreeSet::new()) {
            return Err(NetError::InvalidVerdict(query.verdict.unwrap_or_default()));
        }
        let (sender, received) = mpsc::channel(EVENTS_MAX);
        self.all.push(Subscriber { query, sender, missed: 0 });
        Ok(received)
    }

    /// Removes subscribers that are gone. Returns whether there were any.
    pub fn remove_closed(&mut self) -> bool {
        let before = self.all.len();
        self.all.retain(|subscriber| !subscriber.sender.is_closed());
        self.all.len() < before
    }

    /// The events that the kernel programs have to send so that each subscriber gets its own; `None`
    /// without subscribers.
    pub fn filter(&self) -> Option<EventSelector> {
        let query = || self.all.iter().map(|subscriber| &subscriber.query);
        let first = query().next()?;
        let same_client = query().all(|one| one.client == first.client);
        let same_port = query().all(|one| one.port == first.port);
        let verdicts = || query().map(|one| parse_verdict(one.verdict.as_deref()));
        Some(EventSelector {
            client: first.client.filter(|_| same_client),
            port: first.port.filter(|_| same_port),
            forwarded: verdicts().any(|(forwarded, _)| forwarded),
            sample_rate: query().map(|one| one.every).filter(|every| *every > 0).min().unwrap_or(0),
            reasons: verdicts().flat_map(|(_, reasons)| reasons).collect(),
        })
    }

    pub fn dispatch(&mut self, events: &[FlowEvent], at_ms: u64, image: &MapImage, compilation: Option<&Compilation>) {
        if events.is_empty() {
            return;
        }
        let names = service_names(compilation);
        for event in events.iter().map(|event| to_route_event(event, at_ms, image, &names)) {
            self.all
                .iter_mut()
                .filter(|subscriber| matches_query(&subscriber.query, &event))
                .for_each(|one| one.send(&event));
        }
    }
}

impl Subscriber {
    fn send(&mut self, event: &RouteEvent) {
        match self.sender.try_send(RouteEvent { missed: self.missed, ..event.clone() }) {
            Ok(()) => self.missed = 0,
            Err(_) => self.missed += 1,
        }
    }
}

/// Translates a verdict: whether it includes packets that reached a backend, and which drop reasons. An
/// unknown verdict includes neither.
fn parse_verdict(verdict: Option<&str>) -> (bool, BTreeSet<Reason>) {
    let reasons = Reason::ALL.iter().filter(|reason| includes(verdict, kind_name(reason.kind()), reason.name()));
    (includes(verdict, FORWARDED, FORWARDED), reasons.copied().collect())
}

fn includes(wanted: Option<&str>, verdict: &str, reason: &str) -> bool {
    match wanted {
        Some(wanted) => wanted == verdict || wanted == reason,
        None => HIDDEN_BY_DEFAULT.iter().all(|hidden| hidden.name() != reason),
    }
}

type ServiceNames<'a> = BTreeMap<(IpAddr, u16, u8), &'a str>;

fn service_names(compilation: Option<&Compilation>) -> ServiceNames<'_> {
    let Some(compilation) = compilation else { return ServiceNames::new() };
    let of = |service| compilation.frontends_of(service).map(|one| (one, &*service.name));
    let frontends = compilation.services.iter().flat_map(of);
    frontends.map(|(one, name)| ((one.address, one.port, one.proto.number()), name)).collect_map()
}

fn to_route_event(event: &FlowEvent, at_ms: u64, image: &MapImage, names: &ServiceNames<'_>) -> RouteEvent {
    let client = SocketAddr::new(Ipv6Addr::from(event.src).to_canonical(), event.src_port.get());
    let original_dst = SocketAddr::new(Ipv6Addr::from(event.dst).to_canonical(), event.dst_port.get());
    let reason = event.reason.checked_sub(1).and_then(|index| Reason::ALL.iter().find(|one| **one as u32 == index));
    let backend = image.backends.get(&event.backend).filter(|_| event.reason == 0);
    let service =
        [original_dst.port(), EVERY_PORT].iter().find_map(|port| names.get(&(original_dst.ip(), *port, event.proto)));
    RouteEvent {
        at_ms,
        proto: [Proto::Tcp, Proto::Udp]
            .iter()
            .find(|proto| proto.number() == event.proto)
            .map_or("", |p| p.as_str())
            .into(),
        client,
        original_dst,
        service: service.copied().unwrap_or_default().to_owned(),
        verdict: reason.map_or(FORWARDED, |reason| kind_name(reason.kind())).to_owned(),
        reason: reason.map_or("", |reason| reason.name()).to_owned(),
        backend: backend
            .map(|backend| SocketAddr::new(IpAddr::V4(backend.addr.into()), backend.port_for(event.dst_port).get())),
        opens: event.opens != 0,
        missed: 0,
    }
}

/// Whether a subscriber asked for this event. The programs send what any of the subscribers wants.
fn matches_query(query: &EventQuery, event: &RouteEvent) -> bool {
    includes(query.verdict.as_deref(), &event.verdict, &event.reason)
        && query.client.is_none_or(|client| client == event.client.ip())
        && query.original_dst.is_none_or(|original_dst| original_dst == event.original_dst.ip())
        && query.port.is_none_or(|port| port == event.original_dst.port())
        && query.service.as_ref().is_none_or(|service| *service == event.service)
        && (query.every > 0 || event.opens || !event.reason.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use abi::{Be16, Be32, Ip6};

    fn event(client: [u8; 4], reason: u32) -> FlowEvent {
        let mapped = |address| Ip6::MAPPED.map_ipv4(Be32::from_bytes(address));
        let src = mapped(client);
        let dst = mapped([10, 43, 0, 1]);
        FlowEvent { src, dst, dst_port: Be16::new(80), proto: 6, opens: 1, reason, ..FlowEvent::default() }
    }

    #[test]
    fn each_subscriber_gets_its_events_and_the_kernel_filter_is_their_union() {
        let mut subscribers = Subscribers::default();
        assert_eq!(subscribers.filter(), None);
        let client = "192.0.2.1".parse().ok();
        let with_verdict = |verdict: &str| EventQuery { verdict: Some(verdict.to_owned()), ..EventQuery::default() };
        let drops = EventQuery { client, ..with_verdict("dropped") };
        let mut dropped = subscribers.add(drops).expect("a verdict");
        let alone = subscribers.filter().expect("there is a subscriber");
        assert_eq!((alone.client, alone.forwarded, alone.reasons.contains(&Reason::Vlan)), (client, false, false));
        assert!(alone.reasons.contains(&Reason::NoBackend));
        let mut all = subscribers.add(EventQuery::default()).expect("everything");
        assert!(subscribers.filter().is_some_and(|both| both.client.is_none() && both.forwarded));

        let mut names = subscribers.add(with_verdict("dns_answered")).expect("a reason");

        let answered = event([192, 0, 2, 1], Reason::DnsAnswered as u32 + 1);
        let events = [event([192, 0, 2, 1], 1), event([192, 0, 2, 1], 0), event([192, 0, 2, 2], 1), answered];
        subscribers.dispatch(&events, 7, &MapImage::default(), None);
        let received = dropped.try_recv().expect("an event");
        assert_eq!((received.reason.as_str(), received.proto.as_str()), ("no_backend", "tcp"));
        assert!(dropped.try_recv().is_err(), "neither forwarded packets nor another client's");
        assert_eq!(std::iter::from_fn(|| all.try_recv().ok()).count(), 3, "all but DNS queries");
        assert_eq!(std::iter::from_fn(|| names.try_recv().ok()).count(), 1);
        drop(dropped);
        assert!(subscribers.remove_closed() && !subscribers.remove_closed());
        assert!(subscribers.add(with_verdict("lost")).is_err());
    }

    #[test]
    fn a_slow_subscriber_gets_a_count_of_missed_events() {
        let mut subscribers = Subscribers::default();
        let mut received = subscribers.add(EventQuery::default()).expect("everything");
        let events = vec![event([192, 0, 2, 1], 0); EVENTS_MAX + 5];
        subscribers.dispatch(&events, 0, &MapImage::default(), None);
        while received.try_recv().is_ok() {}
        subscribers.dispatch(&events[..1], 0, &MapImage::default(), None);
        assert_eq!(received.try_recv().map(|event| event.missed), Ok(5));
    }
}
