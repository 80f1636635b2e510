//! The hosts and paths of requests that have matched no route.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const ENTRIES_MAX: usize = 32;
const HOST_BYTES_MAX: usize = 96;
const PATH_BYTES_MAX: usize = 48;

/// The number of requests for each `host/path`. Further ones are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unrouted(pub BTreeMap<String, u64>);

impl Unrouted {
    /// Keeps two segments of the path. Routes rarely have more, and the later ones tend to be IDs and secrets.
    #[cold]
    pub fn record(&mut self, host: &str, path: &str) {
        let path = &path[..path.match_indices('/').nth(2).map_or(path.len(), |(at, _)| at + 1)];
        let host = host[..host.floor_char_boundary(HOST_BYTES_MAX)].to_ascii_lowercase();
        self.count(host + &path[..path.floor_char_boundary(PATH_BYTES_MAX)], 1);
    }

    pub fn add(&mut self, other: Self) {
        for (wanted, requests) in other.0 {
            self.count(wanted, requests);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn count(&mut self, wanted: String, requests: u64) {
        if self.0.len() < ENTRIES_MAX || self.0.contains_key(&wanted) {
            *self.0.entry(wanted).or_default() += requests;
        }
    }
}
