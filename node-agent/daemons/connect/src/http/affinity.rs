//! Hash policies: requests with the same key go to the same instance, from every node.
//!
//! This is weighted rendezvous hashing. Like a ring or a Maglev table, it moves only the keys of an instance that
//! leaves, and it needs no table.

use http_codec::RequestHead;
use mesh_config::{HashKey, HashPolicy};
use route_tags::{Target, cookies};
use std::net::IpAddr;

/// The position of the request's instance. `None` if the request has none of the keys.
pub fn choose(policies: &[HashPolicy], request: &RequestHead, source: IpAddr, targets: &[Target]) -> Option<usize> {
    let mut key = None;
    for policy in policies {
        // Each policy whose value the request has adds that value to the key.
        if let Some(extended) = add(key.unwrap_or_default(), &policy.key, request, source) {
            key = Some(extended);
        }
        if policy.terminal && key.is_some() {
            break;
        }
    }
    let key = key?;
    let scores = targets.iter().enumerate().filter(|(_, target)| target.share > 0.0);
    let scores = scores.map(|(position, target)| (position, score(key, target)));
    scores.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(position, _)| position)
}

fn add(hash: Hash, key: &HashKey, request: &RequestHead, source: IpAddr) -> Option<Hash> {
    let value = match key {
        HashKey::SourceIp => return Some(hash.add_address(source)),
        HashKey::Header(name) if name.eq_ignore_ascii_case("host") => request.host.as_bytes(),
        HashKey::Header(name) => request.headers.get(name)?,
        HashKey::Cookie(name) => cookies(&request.headers).find(|(other, _)| *other == name.as_bytes())?.1,
        HashKey::QueryParameter(name) => {
            let mut pairs = request.query()?.split('&').filter_map(|pair| pair.split_once('='));
            pairs.find(|(other, _)| other == name)?.1.as_bytes()
        }
    };
    Some(hash.add(value))
}

/// Each target has the highest score for its share of the keys (Schindelhauer and Schomaker, "Weighted distributed hash
/// tables", 2005).
fn score(key: Hash, target: &Target) -> f64 {
    let hash = key.add_address(target.address.ip()).add(&target.address.port().to_be_bytes()).finish();
    let unit = ((hash >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    -target.share / unit.ln()
}

/// FNV-1a with the finalizer of SplitMix64. It must stay the same between releases.
#[derive(Clone, Copy)]
struct Hash(u64);

impl Default for Hash {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Hash {
    fn add(self, bytes: &[u8]) -> Self {
        Self(bytes.iter().fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)))
    }

    fn add_address(self, address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => self.add(&address.octets()),
            IpAddr::V6(address) => self.add(&address.octets()),
        }
    }

    fn finish(self) -> u64 {
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use route_tags::{Instance, RouteNode, Rules};

    const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    /// The port that each of 3000 users gets, among instances with these ports and weights.
    fn ports(instances: &[(u16, u16)]) -> Vec<u16> {
        let instance = |(port, weight): &(u16, u16)| Instance { address: (SOURCE, *port).into(), weight: *weight };
        let route = RouteNode::to_service("", "", Rules::default(), instances.iter().map(instance).collect());
        let policies = [HashPolicy { key: HashKey::QueryParameter("user".to_owned()), terminal: false }];
        let port = |user| {
            let request = RequestHead { target: format!("/?a=1&user={user}"), ..RequestHead::default() };
            route.targets[choose(&policies, &request, SOURCE, &route.targets).unwrap()].address.port()
        };
        (0..3000).map(port).collect()
    }

    #[test]
    fn keys_are_shared_by_weight_and_only_those_of_a_lost_instance_move() {
        let before = ports(&[(1, 1), (2, 1), (3, 4), (4, 0)]);
        let after = ports(&[(3, 4), (1, 1)]);
        let counts = [1, 2, 3, 4].map(|port| before.iter().filter(|other| **other == port).count());
        assert!(
            counts.iter().zip([500, 500, 2000, 0]).all(|(count, due)| count.abs_diff(due) <= due / 5),
            "{counts:?}"
        );
        assert!(before.iter().zip(&after).all(|(before, after)| before == after || *before == 2));
    }

    #[test]
    fn a_terminal_policy_that_applies_hides_the_later_ones() {
        let instances = (1..100).map(|port| Instance { address: (SOURCE, port).into(), weight: 1 }).collect();
        let route = RouteNode::to_service("", "", Rules::default(), instances);
        let policies = [(HashKey::Cookie("id".to_owned()), true), (HashKey::Header("X-User".to_owned()), false)]
            .map(|(key, terminal)| HashPolicy { key, terminal });
        let chosen = |headers: &[(&str, &str)]| {
            let request = RequestHead { headers: headers.iter().copied().collect(), ..RequestHead::default() };
            choose(&policies, &request, SOURCE, &route.targets)
        };
        assert_eq!(chosen(&[("cookie", "a=1; id=7"), ("x-user", "a")]), chosen(&[("cookie", "id=7"), ("x-user", "b")]));
        assert_ne!(chosen(&[("x-user", "a")]), chosen(&[("x-user", "b")]));
        assert_eq!(chosen(&[("cookie", "a=1")]), None);
    }
}
