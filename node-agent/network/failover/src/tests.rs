//! Elections among simulated nodes, which exchange the real frames.

use crate::advert::{self, Sender};
use crate::neighbour::Frame;
use crate::pacing::FRAMES_PER_SECOND_MAX;
use crate::{AGENT_TIMEOUT, Cause, Claim, Election, Fitness, Mac, Move, NodeAddress, Now, Standing, TICK, neighbour};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100));
const FOREIGN: Mac = [2, 0, 0, 0, 0, 0xff];

struct Node {
    election: Election,
    has_agent: bool,
    /// Nodes hear each other if this is equal. `None` without power.
    side: Option<u8>,
}

struct Segment {
    nodes: Vec<Node>,
    now: Duration,
    has_foreign: bool,
    /// The node to which a router would send packets for [`ADDRESS`].
    announced: Option<usize>,
    sent: Vec<(Duration, usize, IpAddr, Frame)>,
}

fn sender(index: usize) -> Sender {
    let node = NodeAddress::new(192, 0, 2, index as u8 + 1);
    Sender { cluster: 7, node, name: format!("n{index}"), mac: [2, 0, 0, 0, 0, index as u8] }
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl Segment {
    fn new(count: usize, addresses: &BTreeMap<IpAddr, bool>) -> Self {
        let node = |index| {
            let mut election = Election::new(sender(index).node);
            election.set_addresses(Duration::ZERO, addresses);
            Node { election, has_agent: true, side: Some(0) }
        };
        Self {
            nodes: (0..count).map(node).collect(),
            now: Duration::ZERO,
            has_foreign: false,
            announced: None,
            sent: Vec::new(),
        }
    }

    /// Three nodes, one of which holds [`ADDRESS`].
    fn settled(is_sticky: bool) -> (Self, usize) {
        let mut segment = Self::new(3, &[(ADDRESS, is_sticky)].into());
        segment.run(secs(3));
        let holder = segment.holder();
        (segment, holder)
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.now += TICK;
            (0..self.nodes.len()).for_each(|index| self.tick(index));
        }
    }

    fn tick(&mut self, index: usize) {
        let Node { has_agent: true, side: side @ Some(_), .. } = self.nodes[index] else { return };
        let now = self.now;
        let output = self.nodes[index].election.tick(Now { monotonic: now, unix: now.as_secs() });
        for frame in advert::encode(&sender(index), &output.claims) {
            for other in self.nodes.iter_mut().filter(|other| other.has_agent && other.side == side) {
                let (from, claims) = advert::decode(&frame).unwrap();
                other.election.on_advert(now, from, &claims);
            }
        }
        for probed in output.probes {
            if self.nodes[usize::from(probed.octets()[3]) - 1].side == side {
                self.nodes[index].election.on_probe_answer(probed);
            }
        }
        if self.has_foreign && output.frames.contains(&(ADDRESS, Frame::Query)) {
            self.nodes[index].election.on_neighbour(now, ADDRESS, FOREIGN);
        }
        if output.frames.contains(&(ADDRESS, Frame::Announcement)) {
            self.announced = Some(index);
        }
        self.sent.extend(output.frames.into_iter().map(|(address, frame)| (now, index, address, frame)));
    }

    fn holders(&self, address: IpAddr) -> Vec<usize> {
        let holds = |node: &Node| node.side.is_some() && node.election.held().contains_key(&address);
        (0..self.nodes.len()).filter(|index| holds(&self.nodes[*index])).collect()
    }

    #[track_caller]
    fn holder(&self) -> usize {
        assert_eq!(self.holders(ADDRESS), Vec::from_iter(self.announced));
        self.announced.unwrap()
    }

    fn cause(&self) -> Cause {
        self.nodes[self.announced.unwrap()].election.held()[&ADDRESS].cause
    }

    fn standing(&self, index: usize) -> Standing {
        self.nodes[index].election.standing(Now { monotonic: self.now, unix: 0 }, ADDRESS)
    }

    fn foreign(&self, index: usize) -> Option<Mac> {
        self.standing(index).foreign
    }
}

#[test]
fn every_address_gets_one_holder_and_they_spread() {
    let addresses = (0..60).map(|last| (IpAddr::from([198, 51, 100, last]), false)).collect();
    let mut segment = Segment::new(3, &addresses);
    segment.run(secs(25));
    assert!(addresses.keys().all(|address| segment.holders(*address).len() == 1));
    assert!(segment.nodes.iter().all(|node| node.election.held().len() >= 10));
}

#[test]
fn arp_stays_within_its_budget_and_ends() {
    let addresses = (0..40).map(|last| (IpAddr::from([198, 51, 100, last]), false)).collect();
    let mut segment = Segment::new(2, &addresses);
    segment.run(secs(90));
    let moved = segment.nodes[0].election.held();
    segment.nodes[0].side = None;
    let lost_at = segment.now;
    segment.run(secs(90));

    for (from, node, ..) in &segment.sent {
        let in_second = segment.sent.iter().filter(|(at, by, ..)| by == node && (*from..=*from + secs(1)).contains(at));
        assert!(in_second.count() <= FRAMES_PER_SECOND_MAX);
    }
    let delay = |address: &IpAddr, kind| {
        let mut of_move =
            segment.sent.iter().filter(|(at, _, about, frame)| *at > lost_at && about == address && *frame == kind);
        of_move.next().unwrap().0 - lost_at
    };
    let mut delays: Vec<Duration> = moved.keys().map(|address| delay(address, Frame::Announcement)).collect();
    delays.sort();
    for (position, delay) in delays.into_iter().enumerate() {
        assert!(delay <= secs(1) + Duration::from_millis(1100) * (position / 10) as u32, "{position}: {delay:?}");
    }
    assert!(moved.keys().all(|address| delay(address, Frame::Reply) < secs(10)));
    assert!(segment.sent.iter().all(|(at, ..)| *at < lost_at + secs(60)));
}

#[test]
fn a_lost_holder_is_replaced_within_a_second() {
    let (mut segment, first) = Segment::settled(false);
    segment.nodes[first].side = None;
    segment.run(secs(1));
    assert_ne!(segment.holder(), first);
    assert_eq!(segment.cause(), Cause::HolderLost);
}

#[test]
fn the_last_node_takes_over_if_the_successor_is_lost_too() {
    for survivor in 0..3 {
        let (mut segment, _) = Segment::settled(false);
        (0..3).filter(|index| *index != survivor).for_each(|index| segment.nodes[index].side = None);
        segment.run(Duration::from_millis(1300));
        assert_eq!(segment.holder(), survivor);
    }
}

#[test]
fn a_holder_keeps_its_address_for_a_minute_without_its_agent() {
    let (mut segment, first) = Segment::settled(false);
    segment.nodes[first].has_agent = false;
    segment.run(AGENT_TIMEOUT - secs(1));
    assert_eq!(segment.holder(), first);
    segment.run(secs(2));
    assert_eq!((segment.holders(ADDRESS).len(), segment.cause()), (2, Cause::AgentStopped));
}

#[test]
fn an_agent_that_was_frozen_does_not_take_the_ingress_back() {
    let (mut segment, first) = Segment::settled(true);
    segment.nodes[first].has_agent = false;
    segment.run(AGENT_TIMEOUT + secs(10));
    let successor = segment.announced.unwrap();
    segment.nodes[first].has_agent = true;
    segment.run(secs(20));
    assert_ne!(successor, first);
    assert_eq!(segment.holder(), successor);
}

#[test]
fn a_holder_announces_its_new_mac_address() {
    let (mut segment, holder) = Segment::settled(true);
    segment.run(secs(20));
    segment.announced = None;
    segment.nodes[holder].election.on_mac_changed(segment.now);
    segment.run(TICK);
    assert_eq!(segment.holder(), holder);
}

#[test]
fn a_node_expects_a_successor_until_it_has_listened_for_others() {
    let mut segment = Segment::new(1, &[(ADDRESS, false)].into());
    segment.run(TICK);
    assert!(segment.standing(0).may_be_taken() && segment.standing(0).may_be_handed_over());
    segment.run(secs(3));
    assert!(!segment.standing(0).may_be_taken() && !segment.standing(0).may_be_handed_over());
}

#[test]
fn a_leaving_node_may_take_an_address_but_is_not_waited_for() {
    for (others, expected) in [
        (Fitness::Ready, (true, true)),
        (Fitness::CutOff, (true, true)),
        (Fitness::Leaving, (true, false)),
        (Fitness::Unable, (false, false)),
    ] {
        let (mut segment, holder) = Segment::settled(false);
        (0..3).filter(|index| *index != holder).for_each(|index| segment.nodes[index].election.set_fitness(others));
        segment.run(secs(1));
        let standing = segment.standing(holder);
        assert_eq!((standing.may_be_taken(), standing.may_be_handed_over()), expected, "{others:?}");
    }
}

#[test]
fn a_drain_hands_over_without_a_gap_and_only_kernel_ports_move_back() {
    for is_sticky in [false, true] {
        let (mut segment, first) = Segment::settled(is_sticky);
        segment.nodes[first].election.set_fitness(Fitness::Leaving);
        for _ in 0..4 {
            segment.run(TICK);
            assert!(!segment.holders(ADDRESS).is_empty());
        }
        assert_ne!(segment.holder(), first);
        assert_eq!(segment.cause(), Cause::HolderLeaving);

        segment.nodes[first].election.set_fitness(Fitness::Ready);
        segment.run(secs(9));
        assert_ne!(segment.holder(), first);
        segment.run(secs(3));
        assert_eq!(segment.holder() == first, !is_sticky);
    }
}

#[test]
fn a_node_that_alone_has_lost_the_servers_gives_way() {
    let (mut segment, first) = Segment::settled(true);
    segment.nodes.iter_mut().for_each(|node| node.election.set_fitness(Fitness::CutOff));
    segment.run(secs(20));
    assert_eq!(segment.holder(), first);
    segment.nodes[(first + 1) % 3].election.set_fitness(Fitness::Ready);
    segment.run(secs(11));
    assert_eq!((segment.holder(), segment.cause()), ((first + 1) % 3, Cause::HolderCutOff));
}

#[test]
fn a_holder_that_cannot_reach_the_instances_gives_way() {
    let (mut segment, first) = Segment::settled(true);
    segment.nodes[first].election.set_stranded([ADDRESS].into());
    segment.run(secs(11));
    assert_ne!(segment.holder(), first);
}

#[test]
fn each_side_of_a_partition_has_a_holder_until_it_heals() {
    let (mut segment, first) = Segment::settled(false);
    segment.nodes[first].side = Some(1);
    segment.run(secs(5));
    assert_eq!(segment.holders(ADDRESS).len(), 2);
    segment.nodes[first].side = Some(0);
    segment.run(Duration::from_millis(500));
    assert_eq!(segment.holder(), first, "the remaining holder announces the address again");
}

#[test]
fn a_node_that_leaves_the_pool_is_replaced_at_once() {
    let (mut segment, first) = Segment::settled(false);
    segment.nodes[first].election.set_addresses(segment.now, &BTreeMap::new());
    segment.run(2 * TICK);
    assert_ne!(segment.holder(), first);
    assert_eq!(segment.cause(), Cause::HolderUnable);
}

#[test]
fn an_address_in_use_is_not_announced_and_a_later_intruder_is_reported() {
    let mut segment = Segment::new(2, &[(ADDRESS, false)].into());
    segment.has_foreign = true;
    segment.run(secs(20));
    assert_eq!((segment.announced, segment.foreign(0)), (None, Some(FOREIGN)));

    segment.has_foreign = false;
    segment.run(secs(20));
    let holder = segment.holder();
    assert_eq!(segment.foreign(holder), None);
    segment.has_foreign = true;
    segment.nodes[holder].election.on_asked(ADDRESS);
    segment.run(secs(6));
    assert_eq!((segment.holder(), segment.foreign(holder)), (holder, Some(FOREIGN)));
}

#[test]
fn frames_are_read_back_and_truncated_ones_are_ignored() {
    let held = Some(Move { cause: Cause::Spread, from: Some(sender(1).node), at: 9 });
    let claim =
        |last| Claim { address: [0x2001, 0xdb8, 0, 0, 0, 0, 0, last].into(), fitness: Fitness::CutOff, held, view: 0 };
    let claims: Vec<Claim> = (0..100).map(claim).collect();
    let frames = advert::encode(&Sender { name: "n".repeat(200), ..sender(0) }, &claims);
    assert!(frames.iter().all(|frame| frame.len() <= 1280));
    assert_eq!(frames.iter().flat_map(|frame| advert::decode(frame).unwrap().1).collect::<Vec<_>>(), claims);
    let truncated: BTreeSet<bool> =
        (0..frames[0].len()).map(|len| advert::decode(&frames[0][..len]).is_some()).collect();
    assert_eq!(truncated, [false].into());

    assert_eq!(neighbour::arp_sender(&neighbour::announcement(FOREIGN, ADDRESS)), Some((ADDRESS, FOREIGN)));
    assert_eq!(neighbour::arp_sender(&Frame::Reply.encode(FOREIGN, ADDRESS)), Some((ADDRESS, FOREIGN)));
    let request = neighbour::request([0xff; 6], FOREIGN, sender(0).node, Ipv4Addr::new(192, 0, 2, 100));
    assert_eq!(neighbour::arp_target(&request), Some(ADDRESS));
    for own in [Frame::Announcement, Frame::Query, Frame::Reply] {
        assert_eq!(neighbour::arp_target(&own.encode(FOREIGN, ADDRESS)), None);
    }
    let frame = neighbour::announcement(FOREIGN, claims[1].address);
    assert_eq!(neighbour::advertised(&frame[54..]), Some((claims[1].address, FOREIGN)));
}

#[test]
fn the_fitter_of_two_impaired_nodes_ends_with_the_address() {
    let ascending = [Fitness::Stranded, Fitness::Outdated, Fitness::Leaving, Fitness::CutOff];
    for pair in ascending.windows(2) {
        for fitter in 0..2 {
            let mut segment = Segment::new(2, &[(ADDRESS, true)].into());
            segment.run(secs(3));
            segment.nodes[1 - fitter].election.set_fitness(pair[0]);
            segment.nodes[fitter].election.set_fitness(pair[1]);
            segment.run(secs(15));
            assert_eq!(segment.holder(), fitter, "{pair:?}");
        }
    }
}
