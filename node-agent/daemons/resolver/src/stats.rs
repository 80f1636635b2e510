//! What the resolver counts, and the metrics for it. The counters start at zero with each process.

use metrics::Family;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub queries: u64,
    pub cache_hits: u64,
    pub cache_misses: u64,
    pub cache_entries: u64,
    pub cache_bytes: u64,
}

impl Stats {
    pub fn metric_families(&self) -> Vec<Family> {
        vec![
            Family::counter("meshctl_dns_queries_total", "Queries that reached the DNS resolver's process.")
                .value(self.queries as f64),
            Family::counter("meshctl_dns_cache_hits_total", "Queries for other nameservers that the cache answered.")
                .value(self.cache_hits as f64),
            Family::counter(
                "meshctl_dns_cache_misses_total",
                "Queries for other nameservers that the cache did not answer.",
            )
            .value(self.cache_misses as f64),
            Family::gauge("meshctl_dns_cache_entries", "Responses in the DNS cache.").value(self.cache_entries as f64),
            Family::gauge("meshctl_dns_cache_bytes", "Memory that the DNS cache uses.").value(self.cache_bytes as f64),
        ]
    }
}
