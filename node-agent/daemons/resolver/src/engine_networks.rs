//! Recognizes the containers that Docker or Podman keeps behind NAT. Their queries come from the engine's own subnets.

use ipnet::Ipv4Net;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// An engine may add a network at any time, but strangers' queries must not make the resolver list the interfaces for each.
const LISTED_FOR: Duration = Duration::from_secs(1);

/// The subnets, and when they were listed.
#[derive(Default)]
pub struct EngineNetworks(Mutex<Option<(Instant, Vec<Ipv4Net>)>>);

impl EngineNetworks {
    pub fn contains(&self, client: IpAddr) -> bool {
        let IpAddr::V4(client) = client.to_canonical() else { return false };
        let mut listed = self.0.lock();
        listed.take_if(|(at, _)| at.elapsed() >= LISTED_FOR);
        let (_, subnets) = listed.get_or_insert_with(|| (Instant::now(), netlink::engine_subnets()));
        subnets.iter().any(|subnet| subnet.contains(&client))
    }
}
