//! Decides whether an impaired node withdraws the addresses that it announces to routers.
//!
//! It gives way to any node with a higher [`Fitness`]. If there is none, as when the servers are away for all nodes, it goes
//! on. Such nodes need not share a segment, so it asks them by UDP. Those with another fitness than its own answer.
//!
//! ```text
//! "mcr1" | 0 for a question, 1 for an answer | cluster (8) | address (16) | the sender's fitness (1)
//! ```

use crate::Fitness;
use crate::advert::{FITNESSES, code};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

pub const PORT: u16 = 6083;
const MAGIC: [u8; 4] = *b"mcr1";
/// Nodes lose and regain the servers at slightly different times, so others must have answered for this long.
const SETTLE: Duration = Duration::from_secs(10);
const ANSWER_LIFETIME: Duration = Duration::from_secs(4);
/// How many nodes are asked in one round while none answers.
const ASKED_MAX: usize = 2;

/// "How well can you serve this address?"
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    pub is_answer: bool,
    pub cluster: u64,
    pub address: IpAddr,
    pub fitness: Fitness,
}

impl Message {
    pub fn encode(self) -> Vec<u8> {
        let address = match self.address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        [
            &MAGIC[..],
            &[self.is_answer.into()],
            &self.cluster.to_be_bytes(),
            &address.octets(),
            &[code(&FITNESSES, self.fitness)],
        ]
        .concat()
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (kind, rest) = datagram.strip_prefix(&MAGIC)?.split_first()?;
        let (cluster, address) = rest.split_first_chunk()?;
        let fitness = *FITNESSES.get(usize::from(*address.get(16)?))?;
        let address = Ipv6Addr::from(*address.first_chunk::<16>()?).to_canonical();
        Some(Self { is_answer: *kind == 1, cluster: u64::from_be_bytes(*cluster), address, fitness })
    }
}

/// The nodes that can serve each address in this one's place.
#[derive(Debug, Default)]
pub struct Substitutes {
    answers: BTreeMap<IpAddr, Answers>,
    rounds: usize,
}

/// Those of the fittest node.
#[derive(Clone, Copy, Debug)]
struct Answers {
    node: Option<IpAddr>,
    fitness: Fitness,
    /// Set while it is fitter than this node.
    yield_at: Option<Duration>,
    last_at: Duration,
}

impl Substitutes {
    /// Call it once a second, before [`Self::to_ask`].
    pub fn begin_round(&mut self, now: Duration) {
        self.rounds += 1;
        self.answers.retain(|_, answers| now - answers.last_at < ANSWER_LIFETIME);
    }

    /// The fittest node that has answered, and others in turn.
    pub fn to_ask(&self, address: IpAddr, peers: &[IpAddr]) -> Vec<IpAddr> {
        let first = self.rounds * ASKED_MAX % peers.len().max(1);
        let in_turn = peers.iter().cycle().skip(first).take(ASKED_MAX.min(peers.len())).copied();
        let known = self.answers.get(&address).and_then(|answers| answers.node);
        known.into_iter().chain(in_turn.filter(|peer| Some(*peer) != known)).collect()
    }

    /// Keeps a route withdrawn after an agent's restart, until the other nodes have had time to answer.
    pub fn resume_withdrawal(&mut self, now: Duration, address: IpAddr) {
        self.answers
            .insert(address, Answers { node: None, fitness: Fitness::Unable, yield_at: Some(now), last_at: now });
    }

    /// `own` is this node's fitness for the address.
    pub fn on_answer(&mut self, now: Duration, node: IpAddr, answer: Message, own: Fitness) {
        let Message { address, fitness, .. } = answer;
        let known = self.answers.get(&address);
        if known.is_some_and(|known| known.node != Some(node) && known.fitness > fitness) {
            return;
        }
        let yield_at = (fitness > own).then(|| known.and_then(|known| known.yield_at).unwrap_or(now + SETTLE));
        self.answers.insert(address, Answers { node: Some(node), fitness, yield_at, last_at: now });
    }

    pub fn should_withdraw(&self, address: IpAddr, own: Fitness) -> bool {
        let best = self.answers.get(&address);
        match own {
            Fitness::Ready => false,
            // A drain does not depend on answers. Only worse nodes make it keep the route.
            Fitness::Leaving => best.is_none_or(|best| best.yield_at.is_some()),
            _ => best.is_some_and(|best| best.yield_at.is_some_and(|at| at <= best.last_at)),
        }
    }

    pub fn hears_ready_node(&self) -> bool {
        self.answers.values().any(|answers| answers.fitness == Fitness::Ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(fitness: Fitness) -> Message {
        Message { is_answer: true, cluster: 7, address: [198, 51, 100, 7].into(), fitness }
    }

    #[test]
    fn a_drained_node_keeps_its_route_only_among_worse_nodes() {
        use Fitness::{Leaving, Ready, Stranded};
        for (others, withdraws) in [(&[][..], true), (&[Stranded], false), (&[Stranded, Ready, Stranded], true)] {
            let mut substitutes = Substitutes::default();
            for (last, fitness) in (1..).zip(others) {
                substitutes.on_answer(Duration::ZERO, [192, 0, 2, last].into(), answer(*fitness), Leaving);
            }
            assert_eq!(substitutes.should_withdraw(answer(Ready).address, Leaving), withdraws, "{others:?}");
        }
    }

    #[test]
    fn a_withdrawal_outlasts_a_restart_while_another_node_answers() {
        let answer = answer(Fitness::Ready);
        let mut substitutes = Substitutes::default();
        substitutes.resume_withdrawal(Duration::ZERO, answer.address);
        substitutes.on_answer(Duration::from_secs(1), [192, 0, 2, 1].into(), answer, Fitness::Stranded);
        assert!(substitutes.should_withdraw(answer.address, Fitness::Stranded));
        substitutes.begin_round(SETTLE);
        assert!(!substitutes.should_withdraw(answer.address, Fitness::Stranded));
    }

    #[test]
    fn a_node_gives_way_only_while_another_one_keeps_answering() {
        let address = IpAddr::from([198, 51, 100, 7]);
        let peers: Vec<IpAddr> = (1..=9).map(|last| IpAddr::from([192, 0, 2, last])).collect();
        let mut substitutes = Substitutes::default();
        let mut withdrawn = Vec::new();
        for second in 0..90 {
            let now = Duration::from_secs(second);
            substitutes.begin_round(now);
            if (30..60).contains(&second) && substitutes.to_ask(address, &peers).contains(&peers[5]) {
                substitutes.on_answer(now, peers[5], answer(Fitness::Ready), Fitness::CutOff);
            }
            withdrawn.extend(substitutes.should_withdraw(address, Fitness::CutOff).then_some(second));
        }
        assert!((40..45).contains(&withdrawn[0]), "{withdrawn:?}");
        assert_eq!(withdrawn, Vec::from_iter(withdrawn[0]..63));
    }

    #[test]
    fn messages_are_read_back_and_truncated_ones_are_ignored() {
        let message = answer(Fitness::Outdated);
        let datagram = message.encode();
        assert_eq!(Message::decode(&datagram), Some(message));
        assert!((0..datagram.len()).all(|length| Message::decode(&datagram[..length]).is_none()));
    }
}
