//! Elections on a segment that loses and delays frames, whose links fail in one direction or both and heal in any order.
//! Each node's switch also has a client, with an ARP cache that never expires.

use crate::advert::{self, Sender};
use crate::neighbour::Frame;
use crate::{Election, NodeAddress, Now, TICK};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100));
const SEEDS: u64 = 500;
/// All clients have to be at the one holder this long after the last fault.
const CONVERGENCE: Duration = Duration::from_secs(2);

enum Packet {
    Advert(Vec<u8>),
    Announcement,
    Probe,
    ProbeAnswer,
}

struct Simulation {
    random: u64,
    now: Duration,
    nodes: Vec<Election>,
    /// The node whose MAC address each client has cached.
    caches: Vec<Option<usize>>,
    /// Nothing passes from the first node's switch to the second's.
    cut: BTreeSet<(usize, usize)>,
    loss_percent: u64,
    delay_ticks_max: u64,
    /// For each link, with their times of arrival. Switches do not reorder.
    in_flight: BTreeMap<(usize, usize), Vec<(Duration, Packet)>>,
}

fn sender(index: usize) -> Sender {
    let node = NodeAddress::new(192, 0, 2, index as u8);
    Sender { cluster: 7, node, name: format!("n{index}"), mac: [2, 0, 0, 0, 0, index as u8] }
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let count = 2 + seed as usize % 3;
        let node = |index| {
            let mut election = Election::new(sender(index).node);
            election.set_addresses(Duration::ZERO, &[(ADDRESS, seed.is_multiple_of(2))].into());
            election
        };
        Self {
            random: seed,
            now: Duration::ZERO,
            nodes: (0..count).map(node).collect(),
            caches: vec![None; count],
            cut: BTreeSet::new(),
            loss_percent: 0,
            delay_ticks_max: 0,
            in_flight: BTreeMap::new(),
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        if self.cut.contains(&(from, to)) || self.below(100) < self.loss_percent {
            return;
        }
        let delay = TICK * self.below(self.delay_ticks_max + 1) as u32;
        self.in_flight.entry((from, to)).or_default().push((self.now + delay, packet));
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.now += TICK;
            for index in 0..self.nodes.len() {
                self.tick(index);
                self.deliver();
            }
        }
    }

    fn tick(&mut self, from: usize) {
        let output = self.nodes[from].tick(Now { monotonic: self.now, unix: self.now.as_secs() });
        let announces = output.frames.contains(&(ADDRESS, Frame::Announcement));
        for to in 0..self.nodes.len() {
            for frame in advert::encode(&sender(from), &output.claims) {
                self.send(from, to, Packet::Advert(frame));
            }
            if announces {
                self.send(from, to, Packet::Announcement);
            }
        }
        for probed in output.probes {
            self.send(from, probed.octets()[3].into(), Packet::Probe);
        }
    }

    fn deliver(&mut self) {
        let mut arrived = Vec::new();
        for (link, queue) in &mut self.in_flight {
            let due = queue.iter().take_while(|(at, _)| *at <= self.now).count();
            arrived.extend(queue.drain(..due).map(|(_, packet)| (*link, packet)));
        }
        for ((from, to), packet) in arrived {
            match packet {
                Packet::Advert(frame) => {
                    let (sender, claims) = advert::decode(&frame).unwrap();
                    self.nodes[to].on_advert(self.now, sender, &claims);
                }
                Packet::Announcement => self.caches[to] = Some(from),
                Packet::Probe => self.send(to, from, Packet::ProbeAnswer),
                Packet::ProbeAnswer => self.nodes[to].on_probe_answer(sender(from).node),
            }
        }
    }

    /// Cuts some links, and heals them one after the other.
    fn partition(&mut self) {
        let count = self.nodes.len();
        let mut links: Vec<(usize, usize)> = (0..count).flat_map(|from| (0..count).map(move |to| (from, to))).collect();
        let isolated = self.below(count as u64 * 2) as usize;
        links.retain(|&(from, to)| {
            from != to && if isolated < count { from == isolated || to == isolated } else { self.below(2) == 0 }
        });
        self.cut.extend(&links);
        let ticks = self.below(80);
        self.run(TICK * ticks as u32);
        while !links.is_empty() {
            let pause = [0, 1, 4, 45][self.below(4) as usize];
            self.run(TICK * pause);
            let healed = self.below(links.len() as u64) as usize;
            self.cut.remove(&links.swap_remove(healed));
        }
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].held().contains_key(&ADDRESS)).collect()
    }

    fn has_converged(&self) -> bool {
        matches!(self.holders()[..], [holder] if self.caches.iter().all(|cached| *cached == Some(holder)))
    }
}

#[test]
fn all_clients_end_at_one_holder_soon_after_the_last_fault() {
    let mut failed = Vec::new();
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        simulation.run(Duration::from_secs(6));
        assert!(simulation.has_converged(), "seed {seed}");

        simulation.loss_percent = [0, 0, 10, 40][simulation.below(4) as usize];
        simulation.delay_ticks_max = simulation.below(4);
        for _ in 0..=simulation.below(3) {
            simulation.partition();
        }
        simulation.loss_percent = 0;
        simulation.delay_ticks_max = 0;
        simulation.run(CONVERGENCE);

        // An address may be moving back just then, and has two holders for a tick.
        if simulation.holders().len() == 2 {
            simulation.run(TICK);
        }
        if !simulation.has_converged() {
            failed.push((seed, simulation.holders(), simulation.caches));
        }
    }
    assert!(
        failed.is_empty(),
        "{} failed, as (seed, holders, caches): {:?}",
        failed.len(),
        &failed[..failed.len().min(5)]
    );
}
