//! Lets an allocation with an egress policy reach the addresses of its listed names, before it has the answer.

use bpf_loader::{EgressGrants, KernelError};
use dns::{Resolved, Zone};
use model::service::egress::name_matches;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use usertext::one_line;

const TTL_S_MAX: u32 = 3_600;
/// Programs use an answer beyond its TTL: the JVM, for one, keeps each for 30 s.
const GRACE_S: u32 = 60;

/// The names in one allocation's policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedNames {
    /// The pin of the allocation's map of grants.
    pub grants: PathBuf,
    /// Patterns with their ports.
    pub names: BTreeSet<(String, u16)>,
}

/// Sees the response to one query of such an allocation.
pub struct Granter {
    pub client: Ipv4Addr,
    pub listed: Arc<ListedNames>,
    pub zone: Arc<Zone>,
}

impl Granter {
    /// If this fails, the client gets its answer nevertheless, and the kernel denies its connections.
    pub fn on_response(&self, response: &[u8]) {
        let Some(resolved) = Resolved::of(response, &self.zone) else { return };
        if let Err(error) = self.write(&self.listed.grants_for(&resolved)) {
            daemon::log_warning!("dns: failed to allow resolved addresses for {}: {}", self.client, one_line(&error));
        }
    }

    fn write(&self, grants: &[(SocketAddr, u32)]) -> Result<(), KernelError> {
        if grants.is_empty() {
            return Ok(());
        }
        let mut map = EgressGrants::open(&self.listed.grants, self.client)?;
        grants.iter().try_for_each(|(to, seconds)| map.grant(*to, *seconds))
    }
}

impl ListedNames {
    /// Destinations, each with the seconds for which it is allowed.
    fn grants_for(&self, resolved: &Resolved) -> Vec<(SocketAddr, u32)> {
        let is_resolved = |pattern: &str| resolved.names.iter().any(|name| name_matches(pattern, name));
        let listed = self.names.iter().filter(|(pattern, _)| is_resolved(pattern));
        let ports: BTreeSet<u16> = listed.map(|(_, port)| *port).collect();
        let with_port = |port| {
            let addresses = resolved.addresses.iter();
            addresses.map(move |(address, ttl)| (SocketAddr::new(*address, port), TTL_S_MAX.min(*ttl) + GRACE_S))
        };
        ports.into_iter().flat_map(with_port).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_names_are_granted_with_their_ports_for_a_bounded_time() {
        let names = [("*.example.com", 443), ("api.example.com", 80), ("example.org", 22)];
        let listed =
            ListedNames { grants: PathBuf::new(), names: names.map(|(name, port)| (name.into(), port)).into() };
        let grants = |name: &str, ttl| {
            let resolved = Resolved { names: vec![name.to_owned()], addresses: vec![([192, 0, 2, 1].into(), ttl)] };
            listed.grants_for(&resolved).iter().map(|(to, seconds)| (to.port(), *seconds)).collect::<Vec<_>>()
        };
        assert_eq!(grants("api.example.com", 0), [(80, 60), (443, 60)]);
        assert_eq!(grants("www.example.com", u32::MAX), [(443, 3_660)]);
        assert_eq!(grants("www.example.org", 30), []);
    }
}
