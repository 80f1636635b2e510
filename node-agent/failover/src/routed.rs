//! Decides whether a node without servers withdraws the addresses that it announces to routers.
//!
//! Its routes may be outdated, so it gives way to any node that has contact and announces the same address. If there is
//! none, as when the servers are away for all nodes, it goes on. Such nodes need not share a segment, so it asks them by
//! UDP. They send the question back as their answer, or stay silent.
//!
//! ```text
//! "mcr1" | 0 for a question, 1 for an answer | cluster (8) | address (16)
//! ```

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

/// "Do you announce this address, and have you contact with the servers?"
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    pub is_answer: bool,
    pub cluster: u64,
    pub address: IpAddr,
}

impl Message {
    pub fn encode(self) -> Vec<u8> {
        let address = match self.address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        [&MAGIC[..], &[self.is_answer.into()], &self.cluster.to_be_bytes(), &address.octets()].concat()
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (kind, rest) = datagram.strip_prefix(&MAGIC)?.split_first()?;
        let (cluster, address) = rest.split_first_chunk()?;
        let address = Ipv6Addr::from(*address.first_chunk::<16>()?).to_canonical();
        Some(Self { is_answer: *kind == 1, cluster: u64::from_be_bytes(*cluster), address })
    }
}

/// The nodes that can serve each address in this one's place.
#[derive(Debug, Default)]
pub struct Substitutes {
    answers: BTreeMap<IpAddr, Answers>,
    rounds: usize,
}

#[derive(Clone, Copy, Debug)]
struct Answers {
    node: IpAddr,
    first_at: Duration,
    last_at: Duration,
}

impl Substitutes {
    /// Call it once a second, before [`Self::to_ask`].
    pub fn begin_round(&mut self, now: Duration) {
        self.rounds += 1;
        self.answers.retain(|_, answers| now - answers.last_at < ANSWER_LIFETIME);
    }

    /// The node that has answered last, and others in turn.
    pub fn to_ask(&self, address: IpAddr, peers: &[IpAddr]) -> Vec<IpAddr> {
        let first = self.rounds * ASKED_MAX % peers.len().max(1);
        let in_turn = peers.iter().cycle().skip(first).take(ASKED_MAX.min(peers.len())).copied();
        let known = self.answers.get(&address).map(|answers| answers.node);
        known.into_iter().chain(in_turn.filter(|peer| Some(*peer) != known)).collect()
    }

    pub fn on_answer(&mut self, now: Duration, address: IpAddr, node: IpAddr) {
        let first_at = self.answers.get(&address).map_or(now, |answers| answers.first_at);
        self.answers.insert(address, Answers { node, first_at, last_at: now });
    }

    pub fn has_substitute(&self, address: IpAddr) -> bool {
        self.answers.get(&address).is_some_and(|answers| answers.last_at - answers.first_at >= SETTLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
                substitutes.on_answer(now, address, peers[5]);
            }
            withdrawn.extend(substitutes.has_substitute(address).then_some(second));
        }
        assert!((40..45).contains(&withdrawn[0]), "{withdrawn:?}");
        assert_eq!(withdrawn, Vec::from_iter(withdrawn[0]..63));
    }

    #[test]
    fn messages_are_read_back_and_truncated_ones_are_ignored() {
        let message = Message { is_answer: true, cluster: 7, address: [198, 51, 100, 7].into() };
        let datagram = message.encode();
        assert_eq!(Message::decode(&datagram), Some(message));
        assert!((0..datagram.len()).all(|length| Message::decode(&datagram[..length]).is_none()));
    }
}
