//! Nodes ask each other about the connections and the load of their instances: a JSON datagram each way, between their
//! overlay addresses.
//!
//! A question changes nothing, and only nodes are answered. An answer can at most cause connections to close between two
//! requests. A node that does not answer, such as one of an older release, is left out of the comparison.

use dataplane::connections::Peer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;
use tokio::net::UdpSocket;

pub const PORT: u16 = 6082;
pub const DATAGRAM_MAX: usize = 1500;
/// So that an answer is not fragmented.
pub const INSTANCES_PER_QUESTION_MAX: usize = 8;
const QUESTIONS_MAX: usize = 4096;
/// Questions that are under way at once, so that their answers fit into the socket's buffer.
const BATCH: usize = 64;
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
const ALL_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub struct Question {
    pub instances: Vec<SocketAddrV4>,
    /// Whether to count open connections, which takes a listing of sockets.
    pub count_open: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceStats {
    /// Requests in the last round. `None` unless the instance was to get its full share throughout.
    pub requests: Option<u64>,
    pub open: Option<u64>,
    pub moved: u64,
}

pub type Answer = BTreeMap<SocketAddrV4, InstanceStats>;

/// Asks the instances' nodes. The result has what was answered in time.
pub async fn ask(own: IpAddr, peers: Vec<Peer>, count_open: bool) -> Answer {
    let mut by_node: BTreeMap<IpAddr, Vec<SocketAddrV4>> = BTreeMap::new();
    for peer in peers {
        by_node.entry(peer.node).or_default().push(peer.address);
    }
    let questions: Vec<(SocketAddr, Question)> = by_node
        .into_iter()
        .flat_map(|(node, mut instances)| {
            instances.sort_unstable();
            instances.dedup();
            let question =
                |part: &[SocketAddrV4]| ((node, PORT).into(), Question { instances: part.into(), count_open });
            instances.chunks(INSTANCES_PER_QUESTION_MAX).map(question).collect::<Vec<_>>()
        })
        .take(QUESTIONS_MAX)
        .collect();
    let mut answers = Answer::new();
    let ask_all = async {
        for batch in questions.chunks(BATCH) {
            if let Ok(Err(error)) = tokio::time::timeout(ANSWER_WITHIN, exchange(own, batch, &mut answers)).await {
                tracing::debug!(%error, "failed to ask other nodes about their connections");
            }
        }
    };
    let _ = tokio::time::timeout(ALL_WITHIN, ask_all).await;
    answers
}

async fn exchange(own: IpAddr, questions: &[(SocketAddr, Question)], answers: &mut Answer) -> io::Result<()> {
    let (socket, mut pending) = (UdpSocket::bind((own, 0)).await?, 0);
    for (node, question) in questions {
        // A node without a route does not keep the others from being asked.
        pending += usize::from(socket.send_to(&serde_json::to_vec(question)?, node).await.is_ok());
    }
    let mut buffer = [0; DATAGRAM_MAX];
    while pending > 0 {
        let (len, from) = socket.recv_from(&mut buffer).await?;
        let Ok(answer) = serde_json::from_slice::<Answer>(&buffer[..len]) else { continue };
        let asked = || questions.iter().filter(|(node, _)| *node == from).map(|(_, question)| question);
        pending -= usize::from(asked().next().is_some());
        let was_asked = |instance: &SocketAddrV4| asked().any(|question| question.instances.contains(instance));
        answers.extend(answer.into_iter().filter(|(instance, _)| was_asked(instance)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_answer_fits_into_the_smallest_tunnel() {
        let stats = InstanceStats { requests: Some(u64::MAX), open: Some(u64::MAX), moved: u64::MAX };
        let instance = |number| (SocketAddrV4::new([255; 4].into(), u16::MAX - number as u16), stats);
        let answer: Answer = (0..INSTANCES_PER_QUESTION_MAX).map(instance).collect();
        let datagram = serde_json::to_vec(&answer).unwrap();
        assert!(datagram.len() <= 1180, "{}", datagram.len());
        assert_eq!(serde_json::from_slice::<Answer>(&datagram).unwrap(), answer);
    }
}
