//! Distributes a route's requests among its targets, with fabio's meaning of `weight=`.

/// Each target's share of requests, in order, with a total of 1.
///
/// A target with `weight=` gets that share, and the others divide the rest by their services' own
/// weights. If the fixed shares exceed 1, or there is no other target to take the rest, they are scaled
/// to 1. Empty if no target has weight.
pub(crate) fn shares(targets: &[(Option<f64>, u16)]) -> Vec<f64> {
    let fixed: f64 = targets.iter().filter_map(|(fixed, _)| *fixed).sum();
    let others: f64 = targets.iter().filter(|(fixed, _)| fixed.is_none()).map(|(_, weight)| f64::from(*weight)).sum();
    let scale = if fixed > 1.0 || (others == 0.0 && fixed > 0.0) { 1.0 / fixed } else { 1.0 };
    let left = (1.0 - fixed).max(0.0);
    let share = |(fixed, weight): &(Option<f64>, u16)| match fixed {
        Some(fixed) => fixed * scale,
        None if others > 0.0 => left * f64::from(*weight) / others,
        None => 0.0,
    };
    let shares: Vec<f64> = targets.iter().map(share).collect();
    if shares.iter().sum::<f64>() > 0.0 { shares } else { Vec::new() }
}

/// Upper bound of each target's range of numbers, so that a random number finds its target by
/// bisection.
pub(crate) fn bounds(shares: &[f64]) -> Vec<u32> {
    let mut sum = 0.0;
    let mut bound = |share: &f64| {
        sum += share;
        // Rounding errors are added to the last target with a share.
        if sum > 1.0 - 1e-9 { u32::MAX } else { (sum * f64::from(u32::MAX)) as u32 }
    };
    shares.iter().map(&mut bound).collect()
}
