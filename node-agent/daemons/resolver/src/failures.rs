//! Counts the lookups that have failed, until the agent takes them for `meshctl route`.

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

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
        let Some(query) = Message::from_vec(response).ok().and_then(|mut message| message.queries.pop()) else {
            return;
        };
        // AAAA queries come beside those for A.
        if !matches!(query.query_type(), RecordType::A | RecordType::SRV) {
            return;
        }
        let name = query.name().to_ascii().trim_end_matches('.').to_ascii_lowercase();

        let mut entries = self.entries.lock();
        let of_client = entries.iter().filter(|entry| entry.client == client).count();
        if let Some(entry) = entries.iter_mut().find(|entry| entry.client == client && entry.name == name) {
            entry.count += count;
        } else if entries.len() < ENTRIES_MAX && of_client < ENTRIES_PER_CLIENT_MAX {
            entries.push(FailedLookup { client, name, is_unanswered: code == SERVFAIL, count });
        }
    }
}
