//! Counts the lookups that have failed, until the agent takes them for `meshctl route`.

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const ENTRIES_MAX: usize = 256;
const ENTRIES_PER_CLIENT_MAX: usize = 32;
/// Beyond this many failures, only a sample is parsed. Its interval is a prime, because queries come in pairs.
const EXACT_MAX: u64 = 1024;
const SAMPLE_INTERVAL: u64 = 251;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedLookup {
    pub client: IpAddr,
    /// In lower case, without the last dot, and with other than ordinary characters escaped.
    pub name: String,
    /// No nameserver has answered. Otherwise the name does not exist.
    pub is_unanswered: bool,
    pub count: u64,
}

#[derive(Default)]
pub struct FailedLookups {
    seen: AtomicU64,
    entries: Mutex<Vec<FailedLookup>>,
}

impl FailedLookups {
    #[inline]
    pub fn on_response(&self, client: IpAddr, response: &[u8]) {
        if let Some(code @ (SERVFAIL | NXDOMAIN)) = response.get(3).map(|flags| flags & 0x0f) {
            self.record(client.to_canonical(), response, code);
        }
    }

    /// Takes in another nameserver's response to a task. A success means that it has resolved a name that the cluster lacks.
    pub fn on_report(&self, client: IpAddr, response: &[u8]) {
        if response.get(3).is_none_or(|flags| flags & 0x0f != NOERROR) {
            return self.on_response(client, response);
        }
        if let Some(name) = counted_name(response) {
            self.entries.lock().retain(|entry| entry.client != client.to_canonical() || entry.name != name);
        }
    }

    pub fn take(&self) -> Vec<FailedLookup> {
        self.seen.store(0, Ordering::Relaxed);
        std::mem::take(&mut self.entries.lock())
    }

    fn record(&self, client: IpAddr, response: &[u8], code: u8) {
        let count = match self.seen.fetch_add(1, Ordering::Relaxed) {
            ..EXACT_MAX => 1,
            seen if seen.is_multiple_of(SAMPLE_INTERVAL) => SAMPLE_INTERVAL,
            _ => return,
        };
        let Some(name) = counted_name(response) else { return };

        let mut entries = self.entries.lock();
        let of_client = entries.iter().filter(|entry| entry.client == client).count();
        if let Some(entry) = entries.iter_mut().find(|entry| entry.client == client && entry.name == name) {
            entry.count += count;
        } else if entries.len() < ENTRIES_MAX && of_client < ENTRIES_PER_CLIENT_MAX {
            entries.push(FailedLookup { client, name, is_unanswered: code == SERVFAIL, count });
        }
    }
}

/// `None` for AAAA queries too, which come beside those for A.
fn counted_name(response: &[u8]) -> Option<String> {
    let query = Message::from_vec(response).ok()?.queries.pop()?;
    let is_counted = matches!(query.query_type(), RecordType::A | RecordType::SRV);
    is_counted.then(|| query.name().to_ascii().trim_end_matches('.').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_another_nameserver_has_resolved_is_no_failure() {
        let response = |code: u8, name: u8| [0, 0, 0x80, code, 0, 1, 0, 0, 0, 0, 0, 0, 1, name, 0, 0, 1, 0, 1];
        let client = IpAddr::from([127, 0, 0, 2]);
        let failures = FailedLookups::default();
        failures.on_response(client, &response(NXDOMAIN, b'a'));
        failures.on_report(client, &response(NXDOMAIN, b'b'));
        failures.on_report(client, &response(NOERROR, b'a'));
        assert_eq!(failures.take(), [FailedLookup { client, name: "b".to_owned(), is_unanswered: false, count: 1 }]);
    }
}
