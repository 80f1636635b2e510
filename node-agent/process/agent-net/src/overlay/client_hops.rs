//! Keeps the next hops of replies to clients in the kernel's neighbour table.
//!
//! The kernel does not notice when eBPF programs use a neighbour. If it has many, it forgets each one a minute after
//! its own last packet, and replies would be dropped again and again until the address is resolved. So a next hop that
//! a reply was dropped for is kept resolved.

use netlink::NextHop;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a next hop is kept. A client that is still active afterwards loses one reply, and its next
/// hop is kept again.
const TTL: Duration = Duration::from_secs(3_600);
/// Maximum number of kept next hops: half of the kernel's default table size
/// (`net.ipv4.neigh.default.gc_thresh3`).
const HOPS_MAX: usize = 512;

/// Next hops that the kernel keeps resolved, and since when.
#[derive(Debug, Default)]
pub struct ClientHops {
    managed: BTreeMap<NextHop, Instant>,
}

impl ClientHops {
    /// Marks a next hop to be kept. Returns `false` if there are too many.
    pub fn insert(&mut self, hop: NextHop, now: Instant) -> bool {
        let has_capacity = self.managed.len() < HOPS_MAX || self.managed.contains_key(&hop);
        if has_capacity {
            self.managed.insert(hop, now);
        }
        has_capacity
    }

    /// Removes and returns the next hops that need not be kept any longer.
    pub fn expired(&mut self, now: Instant) -> Vec<NextHop> {
        self.managed.extract_if(.., |_, since| now.duration_since(*since) > TTL).map(|(hop, _)| hop).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn hop(number: u32) -> NextHop {
        NextHop { ifindex: 2, address: Ipv4Addr::from(0x0a4d_0000 + number).into() }
    }

    #[test]
    fn a_hop_is_managed_for_an_hour_and_a_full_table_refuses_new_ones() {
        let mut clients = ClientHops::default();
        let start = Instant::now();
        for number in 0..HOPS_MAX as u32 {
            assert!(clients.insert(hop(number), start));
        }
        assert!(!clients.insert(hop(9_999), start), "the kernel's table has other users");
        assert!(clients.insert(hop(7), start + TTL), "it lost one again");
        assert!(clients.expired(start + TTL).is_empty());
        let expired = clients.expired(start + TTL + Duration::from_secs(1));
        assert_eq!((expired.len(), expired.contains(&hop(7))), (HOPS_MAX - 1, false));
        assert!(clients.insert(hop(9_999), start + TTL));
    }
}
