//! Weighted random load balancing among the instances of an upstream.

use crate::protocol::Endpoint;
use std::net::SocketAddr;

/// The instances in the order in which to try them: at random, by weight. Those of weight 0 come last.
pub fn weighted_order<'a>(
    endpoints: impl IntoIterator<Item = &'a Endpoint>,
    datacenter: Option<&str>,
    seed: u64,
) -> Vec<SocketAddr> {
    let is_wanted = |endpoint: &&Endpoint| datacenter.is_none_or(|wanted| endpoint.datacenter == wanted);
    let mut state = seed;
    let mut keyed: Vec<(f64, SocketAddr)> = endpoints
        .into_iter()
        .filter(is_wanted)
        .map(|endpoint| (key(endpoint.weight, next(&mut state)), endpoint.address))
        .collect();
    keyed.sort_by(|a, b| b.0.total_cmp(&a.0));
    keyed.into_iter().map(|(_, address)| address).collect()
}

/// Efraimidis and Spirakis, "Weighted random sampling with a reservoir" (2006): each item has the largest `u^(1/w)`
/// with a probability proportional to its weight.
fn key(weight: u16, random: u64) -> f64 {
    let unit = ((random >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    if weight == 0 { unit - 1.0 } else { unit.powf(1.0 / f64::from(weight)) }
}

/// SplitMix64.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(number: u8, weight: u16, datacenter: &str) -> Endpoint {
        let address = ([10, 64, 0, number], 21000).into();
        Endpoint { address, weight, datacenter: datacenter.to_owned() }
    }

    #[test]
    fn connections_are_shared_by_weight_and_each_instance_is_tried_once() {
        let all = [endpoint(1, 3, "a"), endpoint(2, 1, "a"), endpoint(3, 0, "a"), endpoint(4, 9, "b")];
        let mut first = [0u32; 4];
        for seed in 0..4000 {
            let order = weighted_order(&all, Some("a"), seed);
            assert_eq!(order.len(), 3);
            assert_eq!(order[2], all[2].address, "weight 0 is a last resort");
            first[all.iter().position(|one| one.address == order[0]).expect("one of them")] += 1;
        }
        assert!((2800..3200).contains(&first[0]) && first[2] + first[3] == 0, "{first:?}");
        assert_eq!(weighted_order(&all, None, 7).len(), 4);
        assert_eq!(weighted_order(&all, Some("c"), 7), []);
    }
}
