//! Nodes query each other for the connections and the load of their instances: a JSON datagram each way, between their
//! overlay addresses.
//!
//! A request changes nothing, and only nodes get a response. A response can at most cause connections to close between
//! two HTTP requests. A node that does not respond is left out of the comparison.

use dataplane::connections::Peer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;
use tokio::net::UdpSocket;

pub const PORT: u16 = 6082;
pub const DATAGRAM_MAX: usize = 1500;
/// Keeps a response from being fragmented.
pub const INSTANCES_PER_REQUEST_MAX: usize = 8;
const REQUESTS_MAX: usize = 4096;
/// Maximum number of requests in flight, so that their responses fit into the socket's buffer.
const BATCH: usize = 64;
const BATCH_TIMEOUT: Duration = Duration::from_millis(500);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub struct StatsRequest {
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

pub type StatsResponse = BTreeMap<SocketAddrV4, InstanceStats>;

/// Queries the instances' nodes. The result has the responses that arrived in time.
pub async fn query_peers(own: IpAddr, peers: Vec<Peer>, count_open: bool) -> StatsResponse {
    let mut by_node: BTreeMap<IpAddr, Vec<SocketAddrV4>> = BTreeMap::new();
    for peer in peers {
        by_node.entry(peer.node).or_default().push(peer.address);
    }
    let requests: Vec<(SocketAddr, StatsRequest)> = by_node
        .into_iter()
        .flat_map(|(node, mut instances)| {
            instances.sort_unstable();
            instances.dedup();
            let request =
                |part: &[SocketAddrV4]| ((node, PORT).into(), StatsRequest { instances: part.into(), count_open });
            instances.chunks(INSTANCES_PER_REQUEST_MAX).map(request).collect::<Vec<_>>()
        })
        .take(REQUESTS_MAX)
        .collect();
    let mut responses = StatsResponse::new();
    let query_all = async {
        for batch in requests.chunks(BATCH) {
            if let Ok(Err(error)) = tokio::time::timeout(BATCH_TIMEOUT, exchange(own, batch, &mut responses)).await {
                tracing::debug!(%error, "failed to query other nodes for connection stats");
            }
        }
    };
    let _ = tokio::time::timeout(TOTAL_TIMEOUT, query_all).await;
    responses
}

async fn exchange(
    own: IpAddr,
    requests: &[(SocketAddr, StatsRequest)],
    responses: &mut StatsResponse,
) -> io::Result<()> {
    let socket = UdpSocket::bind((own, 0)).await?;
    let mut pending = 0;
    for (node, request) in requests {
        // A node without a route does not keep the others from being queried.
        pending += usize::from(socket.send_to(&serde_json::to_vec(request)?, node).await.is_ok());
    }
    let mut buffer = [0; DATAGRAM_MAX];
    while pending > 0 {
        let (len, from) = socket.recv_from(&mut buffer).await?;
        let Ok(response) = serde_json::from_slice::<StatsResponse>(&buffer[..len]) else { continue };
        let sent = || requests.iter().filter(|(node, _)| *node == from).map(|(_, request)| request);
        pending -= usize::from(sent().next().is_some());
        let was_requested = |instance: &SocketAddrV4| sent().any(|request| request.instances.contains(instance));
        responses.extend(response.into_iter().filter(|(instance, _)| was_requested(instance)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_response_fits_the_smallest_tunnel_mtu() {
        let stats = InstanceStats { requests: Some(u64::MAX), open: Some(u64::MAX), moved: u64::MAX };
        let instance = |number| (SocketAddrV4::new([255; 4].into(), u16::MAX - number as u16), stats);
        let response: StatsResponse = (0..INSTANCES_PER_REQUEST_MAX).map(instance).collect();
        let datagram = serde_json::to_vec(&response).unwrap();
        assert!(datagram.len() <= 1180, "{}", datagram.len());
        assert_eq!(serde_json::from_slice::<StatsResponse>(&datagram).unwrap(), response);
    }
}
