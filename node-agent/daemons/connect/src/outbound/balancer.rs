//! Weighted random load balancing among the instances of a service.

/// The instances in the order in which to try them: at random, by weight. Those of weight 0 come last.
pub fn weighted_order<T>(instances: impl IntoIterator<Item = T>, weight: impl Fn(&T) -> u16, seed: u64) -> Vec<T> {
    let mut state = seed;
    let mut keyed: Vec<(f64, T)> = instances
        .into_iter()
        .map(|instance| {
            let key = sort_key(weight(&instance), next_random(&mut state));
            (key, instance)
        })
        .collect();
    keyed.sort_by(|a, b| b.0.total_cmp(&a.0));
    keyed.into_iter().map(|(_, instance)| instance).collect()
}

/// Efraimidis and Spirakis, "Weighted random sampling with a reservoir" (2006): each item has the largest `u^(1/w)`
/// with a probability proportional to its weight.
fn sort_key(weight: u16, random: u64) -> f64 {
    let unit = ((random >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    if weight == 0 { unit - 1.0 } else { unit.powf(1.0 / f64::from(weight)) }
}

/// SplitMix64.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_shared_by_weight_and_each_instance_is_tried_once() {
        let weights = [3, 1, 0];
        let mut first = [0u32; 3];
        for seed in 0..4000 {
            let order = weighted_order(0..3, |instance| weights[*instance], seed);
            assert!(order == [0, 1, 2] || order == [1, 0, 2], "weight 0 is a last resort: {order:?}");
            first[order[0]] += 1;
        }
        assert!((2800..3200).contains(&first[0]), "{first:?}");
    }
}
