//! Finds the instances of a service that fare worse than the others although their checks pass.

use model::{Allocation, Instance, InstanceNetwork};
use ordered::SharedSort;
use traffic::api::TrafficMetrics;

/// A median of fewer requests says little.
const REQUESTS_MIN: u64 = 10;
/// An instance is slow if its median exceeds that of the others both by this factor and by this time.
const SLOW_FACTOR: f64 = 4.0;
const SLOW_MARGIN_MS: f64 = 100.0;
const SLOW_SHOWN_MAX: usize = 3;

/// An instance that gets traffic, with that traffic.
pub(super) struct Sample<'a> {
    pub instance: &'a Instance,
    /// `None` if the caller may not read its job.
    pub alloc: Option<&'a Allocation>,
    pub traffic: TrafficMetrics,
}

/// A sentence for each slow instance. `why_slow` is what the catalog knows about an allocation.
pub(super) fn slow_instances(samples: &[Sample<'_>], why_slow: impl Fn(&Allocation) -> Option<String>) -> Vec<String> {
    // Sort the slowest first, and take the middle one as the usual latency.
    let measured = samples.iter().filter(|sample| sample.traffic.counters.requests >= REQUESTS_MIN);
    let mut medians: Vec<(f64, &Sample<'_>)> = measured.filter_map(|one| Some((one.traffic.p50_ms?, one))).collect();
    medians.shared_sort_by(|a, b| b.0.total_cmp(&a.0));
    let Some(&(usual, _)) = medians.get(medians.len() / 2) else { return Vec::new() };

    let slow = medians.iter().take_while(|(median, _)| *median > (usual * SLOW_FACTOR).max(usual + SLOW_MARGIN_MS));
    let describe = |(median, sample): &(f64, &Sample<'_>)| {
        let reason = sample.alloc.and_then(&why_slow).map(|reason| format!(": {reason}")).unwrap_or_default();
        format!("{} is slow, with a median of {median:.0} ms against {usual:.0} ms for others{reason}", sample.name())
    };
    slow.take(SLOW_SHOWN_MAX).map(describe).collect()
}

/// Why connections to the instance with the most failed ones fail, if that can be told.
pub(super) fn why_unreachable(samples: &[Sample<'_>]) -> Option<String> {
    let failures =
        |sample: &&Sample<'_>| sample.traffic.counters.connections_failed + sample.traffic.counters.unavailable;
    let worst = samples.iter().filter(|sample| super::causes::is_failing(&sample.traffic)).max_by_key(failures)?;
    let instance = worst.instance;
    let alloc = worst.alloc.filter(|_| failures(&worst) > 0)?;

    let at = (instance.address, instance.port).into();
    if let Some(problem) = job_health::missing_listener(alloc, at) {
        return Some(format!("{}: {problem}", worst.name()));
    }
    let Instance { node_name, port, .. } = instance;
    (instance.network == InstanceNetwork::Host && alloc.families_of_port(at).is_some()).then(|| {
        format!(
            "{} listens, but connections to it fail; in network mode `host`, the firewall of {node_name} has to allow \
             port {port}",
            worst.name()
        )
    })
}

/// What the catalog knows about an instance that fails.
pub(super) fn suspicion(samples: &[Sample<'_>], why_failing: impl Fn(&Allocation) -> Option<String>) -> Option<String> {
    samples.iter().filter(|sample| super::causes::is_failing(&sample.traffic)).find_map(|one| why_failing(one.alloc?))
}

/// Names the failing instance, if it is the only one among several.
pub(super) fn only_failing(samples: &[Sample<'_>]) -> Option<String> {
    let mut failing = samples.iter().filter(|sample| super::causes::is_failing(&sample.traffic));
    let first = failing.next().filter(|_| samples.len() > 1)?;
    failing.next().is_none().then(|| first.name())
}

impl Sample<'_> {
    fn name(&self) -> String {
        let address = std::net::SocketAddr::new(self.instance.address, self.instance.port);
        format!("instance {address} on {}", self.instance.node_name)
    }
}
