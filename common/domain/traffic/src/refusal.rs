//! Connections and requests that the service mesh refuses, or would refuse without audit mode.
//!
//! The side that decides counts a refusal. It is not a call: the caller's side counts that, as one that failed.

use crate::report::{NAME_BYTES_MAX, OTHER};
use crate::stats::Counters;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Further combinations of services and reason keep only the reason.
const ENTRIES_MAX: usize = 1024;
const DETAIL_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeshRefusal {
    /// By an intention, or for lack of one.
    Denied,
    /// Audit mode let it through.
    WouldDeny,
    /// It came from another node without encryption, and the destination is strict.
    Plain,
    ForgedSource,
    /// A valid certificate of another service.
    WrongIdentity,
    ExpiredCertificate,
    /// None, a malformed one, or one of another authority.
    UntrustedCertificate,
}

/// The refusals between two services for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalEntry {
    /// Services' keys; empty if unknown.
    pub source: String,
    pub destination: String,
    pub reason: MeshRefusal,
    pub count: u64,
    /// The other end's address at the latest one.
    pub peer: Option<IpAddr>,
    /// More about the latest one. It may quote the other end.
    pub detail: String,
}

/// Counts refusals until they are taken, in bounded memory whatever a peer claims to be.
#[derive(Debug, Default)]
pub struct RefusalLog(BTreeMap<(String, String, MeshRefusal), RefusalEntry>);

impl MeshRefusal {
    pub const ALL: [Self; 7] = [
        Self::Denied,
        Self::WouldDeny,
        Self::Plain,
        Self::ForgedSource,
        Self::WrongIdentity,
        Self::ExpiredCertificate,
        Self::UntrustedCertificate,
    ];

    /// As in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Denied => "denied",
            Self::WouldDeny => "would_deny",
            Self::Plain => "plain",
            Self::ForgedSource => "forged_source",
            Self::WrongIdentity => "wrong_identity",
            Self::ExpiredCertificate => "expired_certificate",
            Self::UntrustedCertificate => "untrusted_certificate",
        }
    }

    /// What happened, and the next step.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Denied => "intentions deny the caller; see `meshctl intention check`",
            Self::WouldDeny => "audit mode let through what intentions would deny; see `meshctl intention suggest`",
            Self::Plain => {
                "the service is strict, and the caller connected without mTLS; check that its node is upgraded"
            }
            Self::ForgedSource => "the source address is not the sender's own; find out what runs there",
            Self::WrongIdentity => {
                "the peer has the certificate of another service; if no instance has just moved, inspect its node"
            }
            Self::ExpiredCertificate => {
                "the peer's certificate has expired; check both nodes' clocks, and that they reach the servers"
            }
            Self::UntrustedCertificate => "the peer has no certificate of this cluster's authority",
        }
    }

    /// Counters with so many refusals for this reason, and nothing else.
    pub fn counters(self, count: u64) -> Counters {
        let mut counters = Counters::default();
        *self.counter(&mut counters) = count;
        counters
    }

    pub fn count_in(self, counters: &Counters) -> u64 {
        *self.counter(&mut { *counters })
    }

    fn counter(self, counters: &mut Counters) -> &mut u64 {
        match self {
            Self::Denied => &mut counters.denied,
            Self::WouldDeny => &mut counters.would_deny,
            Self::Plain => &mut counters.refused_plain,
            Self::ForgedSource => &mut counters.forged_source,
            Self::WrongIdentity => &mut counters.wrong_identity,
            Self::ExpiredCertificate => &mut counters.expired_certificate,
            Self::UntrustedCertificate => &mut counters.untrusted_certificate,
        }
    }
}

impl RefusalLog {
    /// Counts one refusal. `source` and `destination` are services' keys, or empty.
    pub fn record(&mut self, source: &str, destination: &str, reason: MeshRefusal, peer: Option<IpAddr>, detail: &str) {
        let name = |name: &str| if name.len() <= NAME_BYTES_MAX { name } else { OTHER }.to_owned();
        let mut key = (name(source), name(destination), reason);
        if self.0.len() >= ENTRIES_MAX && !self.0.contains_key(&key) {
            key = (String::new(), String::new(), reason);
        }
        let entry = self.0.entry(key).or_insert_with_key(|(source, destination, _)| {
            let source = source.clone();
            let destination = destination.clone();
            RefusalEntry { source, destination, reason, count: 0, peer, detail: String::new() }
        });
        entry.count += 1;
        entry.peer = peer;
        detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)].clone_into(&mut entry.detail);
    }

    /// What was counted since the last call.
    pub fn take(&mut self) -> Vec<RefusalEntry> {
        std::mem::take(&mut self.0).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_summed_with_the_latest_detail_and_taken_once() {
        let mut log = RefusalLog::default();
        log.record("web", "db", MeshRefusal::Denied, None, "GET /a");
        log.record("web", "db", MeshRefusal::Denied, None, "GET /b");
        let [entry] = &log.take()[..] else { panic!() };
        assert_eq!((entry.count, entry.detail.as_str()), (2, "GET /b"));
        assert_eq!(log.take(), []);
    }

    #[test]
    fn a_flood_of_claimed_names_loses_labels_but_no_counts() {
        let mut log = RefusalLog::default();
        let long = "€".repeat(1000);
        log.record(&long, "db", MeshRefusal::WrongIdentity, None, &long);
        (0..3 * ENTRIES_MAX).for_each(|name| log.record(&name.to_string(), "db", MeshRefusal::WrongIdentity, None, ""));
        let entries = log.take();
        assert_eq!(entries.len(), ENTRIES_MAX + 1);
        assert_eq!(entries.iter().map(|entry| entry.count).sum::<u64>(), 3 * ENTRIES_MAX as u64 + 1);
        assert!(entries.iter().all(|entry| entry.source.len() + entry.detail.len() <= OTHER.len() + DETAIL_BYTES_MAX));
    }

    #[test]
    fn each_reason_has_its_own_counter_and_is_no_call() {
        for reason in MeshRefusal::ALL {
            let counters = reason.counters(3);
            assert_eq!(MeshRefusal::ALL.map(|other| other.count_in(&counters)).iter().sum::<u64>(), 3);
            assert_eq!((reason.count_in(&counters), counters.calls(), counters.errors()), (3, 0, 0));
            assert!(counters.has_only_refusals());
        }
    }
}
