//! Ejects instances of a route that keep answering 5xx although their checks pass (Envoy's outlier detection).
//!
//! At most half of the instances are ejected at once. If more fail, the cause is hardly in the instances, and the rest
//! could not take all requests.

use route_tags::Ejection;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// The longest ejection, as a multiple of the first.
const GROWTH_MAX: u32 = 10;

/// The instances of a route that have failed recently.
#[derive(Default)]
pub struct Outliers(BTreeMap<SocketAddr, Outlier>);

#[derive(Default)]
struct Outlier {
    /// Failures in a row since the last ejection.
    failures: u32,
    ejections: u32,
    ejected_until: Duration,
    /// The next ejection is longer than the last one, unless the instance succeeds after this time.
    probation_until: Duration,
}

impl Outliers {
    pub fn is_ejected(&self, address: SocketAddr, now: Duration) -> bool {
        self.0.get(&address).is_some_and(|outlier| outlier.ejected_until > now)
    }

    /// Records the status of an attempt, and returns whether it ejects the instance. `instances` are all that get
    /// requests.
    pub fn on_result(
        &mut self,
        ejection: Ejection,
        address: SocketAddr,
        status: u16,
        instances: impl Iterator<Item = SocketAddr>,
        now: Duration,
    ) -> bool {
        // Requests that were in progress at the ejection say nothing new.
        if self.is_ejected(address, now) {
            return false;
        }
        if !(500..600).contains(&status) {
            self.on_success(address, now);
            return false;
        }
        let outlier = self.0.entry(address).or_default();
        outlier.failures = outlier.failures.saturating_add(1);
        let is_due = outlier.failures >= ejection.after && self.may_eject(instances, now);
        if is_due {
            self.0.entry(address).or_default().eject(ejection.duration, now);
        }
        is_due
    }

    pub fn retain(&mut self, is_known: impl Fn(SocketAddr) -> bool) {
        self.0.retain(|address, _| is_known(*address));
    }

    fn on_success(&mut self, address: SocketAddr, now: Duration) {
        match self.0.get_mut(&address) {
            Some(outlier) if outlier.probation_until > now => outlier.failures = 0,
            Some(_) => drop(self.0.remove(&address)),
            None => {}
        }
    }

    fn may_eject(&self, instances: impl Iterator<Item = SocketAddr>, now: Duration) -> bool {
        // An instance is listed once for each of its tags.
        let instances: BTreeSet<SocketAddr> = instances.collect();
        instances.iter().filter(|address| self.is_ejected(**address, now)).count() < instances.len() / 2
    }
}

impl Outlier {
    fn eject(&mut self, first: Duration, now: Duration) {
        self.failures = 0;
        self.ejections = GROWTH_MAX.min(self.ejections + 1);
        let duration = first.saturating_mul(self.ejections);
        self.ejected_until = now.saturating_add(duration);
        self.probation_until = self.ejected_until.saturating_add(duration);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EJECTION: Ejection = Ejection { after: 3, duration: Duration::from_secs(30) };

    fn address(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    /// Records answers of the instance with this port; returns whether one of them ejects it.
    fn answer(outliers: &mut Outliers, all: &[u16], port: u16, statuses: &[u16], second: u64) -> bool {
        let all = all.iter().copied().map(address);
        let now = Duration::from_secs(second);
        statuses.iter().filter(|status| outliers.on_result(EJECTION, address(port), **status, all.clone(), now)).count()
            > 0
    }

    /// Lets the first of two instances fail, and returns for how many seconds it is ejected.
    fn ejection_secs(outliers: &mut Outliers, second: u64) -> u64 {
        assert!(answer(outliers, &[1, 2], 1, &[500; 3], second));
        (0..).find(|later| !outliers.is_ejected(address(1), Duration::from_secs(second + later))).unwrap()
    }

    #[test]
    fn only_server_errors_in_a_row_count() {
        let outliers = &mut Outliers::default();
        assert!(!answer(outliers, &[1, 2], 1, &[500, 503, 200, 502, 504, 404, 429, 999, 500, 500], 0));
        assert!(answer(outliers, &[1, 2], 1, &[599], 0));
        assert!(!answer(outliers, &[1, 2], 1, &[200, 500, 500, 500], 1), "late answers change nothing");
        assert!(outliers.is_ejected(address(1), Duration::from_secs(29)));
    }

    #[test]
    fn the_time_grows_until_the_instance_has_recovered() {
        let outliers = &mut Outliers::default();
        let times: Vec<u64> = (0..12).map(|round| ejection_secs(outliers, round * 1000)).collect();
        assert_eq!(times, [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300, 300]);
        answer(outliers, &[1, 2], 1, &[200], 11_301);
        assert_eq!(ejection_secs(outliers, 11_302), 300, "one success does not reset the backoff");
        answer(outliers, &[1, 2], 1, &[200], 12_000);
        assert!(outliers.0.is_empty());
        assert_eq!(ejection_secs(outliers, 12_001), 30);
    }

    #[test]
    fn at_most_half_of_the_instances_are_ejected() {
        for (all, expected) in [(&[1][..], 0), (&[1, 1], 0), (&[1, 2], 1), (&[1, 2, 3], 1), (&[1, 2, 3, 4], 2)] {
            let outliers = &mut Outliers::default();
            assert_eq!(
                all.iter().filter(|port| answer(outliers, all, **port, &[500; 9], 0)).count(),
                expected,
                "{all:?}"
            );
        }
    }

    #[test]
    fn an_instance_that_has_left_does_not_count_as_ejected() {
        let outliers = &mut Outliers::default();
        assert!(answer(outliers, &[1, 2], 1, &[500; 3], 0) && answer(outliers, &[2, 3], 2, &[500; 3], 1));
    }
}
