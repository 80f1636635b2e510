//! What clients get from a job's instances. Checks can pass while nearly every request fails.

use crate::cause::{Cause, CauseKind, Severity};
use crate::findings::why_failing;
use catalog::Catalog;
use model::{AllocId, Allocation, Job};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Fewer failed requests say little.
const FAILURES_MIN: u64 = 5;
/// An instance is failing from this share of its requests on.
const FAILING_PERCENT: u64 = 20;

/// The recent requests to each instance, by its allocation and its service's key.
pub type RecentRequests = BTreeMap<AllocId, Vec<(Arc<str>, Requests)>>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    pub total: u64,
    /// Those that the instance has answered with a 5xx status.
    pub errors: u64,
    /// Those that have timed out, or got no valid response.
    pub unanswered: u64,
    /// Connections that it has refused or not answered, which also count in `total`. Nodes' probes are among them.
    pub unconnected: u64,
}

/// A cause for each service of the job that has failing instances.
pub(crate) fn request_causes(catalog: &Catalog, job: &Job, recent: &RecentRequests) -> Vec<Cause> {
    let mut by_service: BTreeMap<&str, Vec<(&Allocation, Requests)>> = BTreeMap::new();
    for alloc in catalog.allocs().of_job(&job.id) {
        // An instance that gets no more requests has another cause, or none.
        let serving = catalog.services().instances_of_alloc(alloc.id).iter().filter(|instance| instance.is_active());
        for (service, requests) in recent.get(&alloc.id).into_iter().flatten() {
            if let Some(instance) = serving.clone().find(|instance| instance.service == **service) {
                by_service.entry(instance.service_name()).or_default().push((alloc, *requests));
            }
        }
    }
    by_service.into_iter().filter_map(|(service, instances)| of_service(catalog, service, &instances)).collect()
}

fn of_service(catalog: &Catalog, service: &str, instances: &[(&Allocation, Requests)]) -> Option<Cause> {
    let failing = instances.iter().filter(|(_, requests)| requests.is_failing());
    let (worst, _) = failing.clone().max_by_key(|(_, requests)| requests.failures())?;
    let mut sum = Requests::default();
    for (_, requests) in instances {
        sum.total += requests.total;
        sum.errors += requests.errors;
        sum.unanswered += requests.unanswered;
        sum.unconnected += requests.unconnected;
    }

    let percent = (sum.failures() * 100).div_ceil(sum.total.max(1)).min(100);
    let outcome = if sum.errors >= sum.unanswered { "are answered with errors (5xx)" } else { "get no answer" };
    let message = if 2 * sum.unconnected > sum.failures() {
        format!(
            "service `{service}` is failing: connections to its instance on `{}` are refused or time out",
            worst.node_name
        )
    } else {
        format!("service `{service}` is failing: {percent} % of its requests {outcome}")
    };
    let hint = why_failing(catalog, worst).unwrap_or_else(|| format!("see `meshctl route {service}`"));
    let cause = Cause::new(CauseKind::Traffic, Severity::Error, message).with_hint(hint).in_alloc(worst);
    Some(Cause { count: failing.count() as u32, ..cause })
}

impl Requests {
    fn failures(&self) -> u64 {
        self.errors + self.unanswered + self.unconnected
    }

    fn is_failing(&self) -> bool {
        self.failures() >= FAILURES_MIN && self.failures() * 100 >= self.total * FAILING_PERCENT
    }
}
