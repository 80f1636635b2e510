//! Which server to dial next, and when.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum number of redirections in a row, as the leader may change while the agent dials. More count as a failure.
const REDIRECTIONS_MAX: u32 = 4;
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Dialer {
    pub servers: Vec<SocketAddr>,
    next: usize,
    /// The server that was named as leader, or that last accepted this node.
    leader: Option<SocketAddr>,
    failures: u32,
    redirections: u32,
    pub was_welcomed: bool,
    configured: Vec<SocketAddr>,
    /// As the servers last advertised them, possibly to an earlier run of the agent.
    advertised: Vec<SocketAddr>,
}

impl Dialer {
    pub fn new(configured: Vec<SocketAddr>, stored: &[SocketAddr]) -> Self {
        let servers = merge_unique(&configured, stored);
        let advertised = stored.to_vec();
        Self {
            servers,
            next: 0,
            leader: None,
            failures: 0,
            redirections: 0,
            was_welcomed: false,
            configured,
            advertised,
        }
    }

    /// `None` if no address is known.
    pub fn next(&mut self) -> Option<SocketAddr> {
        if let Some(leader) = self.leader.take() {
            return Some(leader);
        }
        let count = self.servers.len().max(1);
        let server = self.servers.get(self.next % count).copied();
        self.next = (self.next + 1) % count;
        server
    }

    /// Adopts the addresses that the names in the configuration have now.
    pub fn on_resolved(&mut self, configured: Vec<SocketAddr>) {
        self.configured = configured;
        self.servers = if self.was_welcomed {
            merge_unique(&self.advertised, &self.configured)
        } else {
            merge_unique(&self.configured, &self.advertised)
        };
    }

    /// Adopts the list of servers that the server sent. Configured servers are kept as a last resort.
    pub fn on_welcome(&mut self, server: SocketAddr, advertised: &[SocketAddr]) {
        self.was_welcomed = true;
        self.failures = 0;
        self.redirections = 0;
        self.leader = Some(server);
        self.on_advertised(advertised);
    }

    /// Whether these are the servers that were last advertised, in any order.
    pub fn has_advertised(&self, servers: &[SocketAddr]) -> bool {
        servers.len() == self.advertised.len() && servers.iter().all(|server| self.advertised.contains(server))
    }

    pub fn on_advertised(&mut self, advertised: &[SocketAddr]) {
        self.advertised = advertised.to_vec();
        self.servers = merge_unique(advertised, &self.configured);
    }

    /// Forgets the leader after a broken connection; the other servers know the new one.
    pub fn on_broken(&mut self, server: SocketAddr) {
        self.leader = None;
        let position = self.servers.iter().position(|known| *known == server);
        self.next = position.map_or(self.next, |position| position + 1);
    }

    pub fn on_redirected(&mut self, leader: Option<SocketAddr>) {
        self.redirections += 1;
        if leader.is_none() || self.redirections > REDIRECTIONS_MAX {
            self.on_failure();
        } else {
            self.leader = leader;
        }
    }

    pub fn on_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.redirections = 0;
    }

    /// The delay before the next attempt. It doubles up to a second, and its upper half is random,
    /// so that nodes which lost a server together do not dial at the same moment.
    pub fn delay(&self, jitter: f64) -> Duration {
        if self.failures == 0 {
            return Duration::ZERO;
        }
        let full = BACKOFF_FIRST.saturating_mul(1 << (self.failures - 1).min(8)).min(BACKOFF_MAX);
        full.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
    }
}

/// Concatenates both lists in order, without duplicates.
pub fn merge_unique(first: &[SocketAddr], then: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut known = BTreeSet::new();
    first.iter().chain(then).copied().filter(|server| known.insert(*server)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::store::Store;

    fn server(number: u8) -> SocketAddr {
        ([10, 77, 0, number], 4647).into()
    }

    #[test]
    fn servers_are_tried_in_turn_and_a_named_leader_first() {
        let mut dialer = Dialer::new(vec![server(21), server(22)], &[]);
        assert_eq!([dialer.next(), dialer.next(), dialer.next()], [21, 22, 21].map(|last| Some(server(last))));
        dialer.on_redirected(Some(server(23)));
        assert_eq!((dialer.delay(1.0), dialer.next()), (Duration::ZERO, Some(server(23))));
        dialer.on_welcome(server(23), &[server(23), server(24)]);
        assert_eq!(dialer.servers, [server(23), server(24), server(21), server(22)]);
        assert_eq!(dialer.next(), Some(server(23)), "the one that ended the session is tried first");
        dialer.on_welcome(server(24), &[server(23), server(24)]);
        dialer.on_broken(server(24));
        assert_eq!(dialer.next(), Some(server(21)), "a server whose connection broke is tried last");
    }

    #[test]
    fn servers_that_took_the_place_of_the_configured_ones_are_found_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        Store::open(&path).unwrap().save_servers(&[server(22), server(23)]).unwrap();
        let stored = Store::open(&path).unwrap().servers().unwrap();
        let mut dialer = Dialer::new(vec![server(21), server(22)], &stored);
        assert_eq!([dialer.next(), dialer.next(), dialer.next()], [21, 22, 23].map(|last| Some(server(last))));
    }

    #[test]
    fn a_newly_resolved_address_is_tried() {
        let mut dialer = Dialer::new(Vec::new(), &[]);
        assert_eq!(dialer.next(), None);
        dialer.on_resolved(vec![server(21)]);
        assert_eq!(dialer.next(), Some(server(21)));
        dialer.on_welcome(server(21), &[server(21), server(22)]);
        dialer.on_resolved(vec![server(23)]);
        assert_eq!(dialer.servers, [server(21), server(22), server(23)]);
    }

    #[test]
    fn the_delay_grows_to_a_second_and_no_further() {
        let mut dialer = Dialer::new(vec![server(21)], &[]);
        let mut delays = Vec::new();
        for _ in 0..100 {
            dialer.on_failure();
            delays.push(dialer.delay(1.0).as_millis());
        }
        assert_eq!(delays[..5], [100, 200, 400, 800, 1000]);
        assert_eq!(delays[99], 1000);
        assert_eq!(dialer.delay(0.0), Duration::from_millis(500));
    }

    #[test]
    fn servers_that_point_at_each_other_are_a_failure() {
        let mut dialer = Dialer::new(vec![server(21), server(22)], &[]);
        for number in [22, 21, 22, 21] {
            dialer.on_redirected(Some(server(number)));
            assert_eq!(dialer.delay(1.0), Duration::ZERO);
            dialer.next();
        }
        dialer.on_redirected(Some(server(22)));
        assert!(dialer.delay(1.0) > Duration::ZERO);
    }
}
