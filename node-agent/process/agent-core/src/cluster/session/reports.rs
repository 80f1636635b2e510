//! Builds the node's reports on allocations. A leader receives them from thousands of nodes, so each message is
//! limited in size.

use super::SessionError;
use crate::cluster::AllocReports;
use model::{AllocId, AllocUpdate};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use wire::pb;
use wire::session::AgentMessage;

/// Maximum size of the reports in one message. Only a single report may be longer.
const REPORT_BYTES_MAX: usize = 512 << 10;

/// The reports on allocations, and which of them have been sent in this session.
pub struct ReportTracker {
    sent: BTreeMap<AllocId, Arc<AllocUpdate>>,
    reports: watch::Receiver<AllocReports>,
}

impl ReportTracker {
    pub fn new(reports: watch::Receiver<AllocReports>) -> Self {
        Self { sent: BTreeMap::new(), reports }
    }

    /// Returns as many unsent reports as fit into one message, and marks them as sent.
    pub fn take_unsent(&mut self) -> Vec<AllocUpdate> {
        let newest = Arc::clone(&self.reports.borrow_and_update());
        self.sent.retain(|id, _| newest.contains_key(id));
        let unsent: Vec<_> = newest.iter().filter(|(id, update)| self.sent.get(id) != Some(update)).collect();
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (id, update) in unsent {
            let report = AgentMessage::Allocs(vec![AllocUpdate::clone(update)]);
            bytes += encoded_len(&report);
            if bytes > REPORT_BYTES_MAX && !batch.is_empty() {
                // The rest goes into the next message.
                self.reports.mark_changed();
                break;
            }
            self.sent.insert(*id, Arc::clone(update));
            batch.push(AllocUpdate::clone(update));
        }
        batch
    }

    /// Waits for unsent reports and until `not_before`, and takes them.
    /// Cancel safe: a cancelled call loses nothing.
    pub async fn next_updates(&mut self, not_before: Instant) -> Result<Vec<AllocUpdate>, SessionError> {
        loop {
            self.reports.changed().await.map_err(|_| SessionError::AgentStopping)?;
            // Mark the change as seen only when it is taken, so that a cancelled wait starts over.
            self.reports.mark_changed();
            sleep_until(not_before).await;
            let unsent = self.take_unsent();
            if !unsent.is_empty() {
                return Ok(unsent);
            }
        }
    }
}

fn encoded_len(message: &AgentMessage) -> usize {
    pb::AgentMessage::from(message).encoded_len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{CheckState, ClientStatus, Health, Timestamp};

    fn report(number: u128, client: ClientStatus, output_bytes: usize) -> (AllocId, Arc<AllocUpdate>) {
        let output = "x".repeat(output_bytes);
        let check = CheckState { health: Health::Passing, output, changed_at: Timestamp(1) };
        let update = AllocUpdate {
            alloc_id: AllocId::from_random(number),
            client,
            checks: [("c".to_owned(), check)].into(),
            ..fixtures::alloc_update()
        };
        (update.alloc_id, Arc::new(update))
    }

    fn ids(unsent: &[AllocUpdate]) -> Vec<AllocId> {
        unsent.iter().map(|update| update.alloc_id).collect()
    }

    #[test]
    fn only_what_changed_is_reported() {
        let all = |second, third| [report(1, ClientStatus::Running, 0)].into_iter().chain([second]).chain(third);
        let before: BTreeMap<_, _> = all(report(2, ClientStatus::Running, 0), None).collect();
        let (to, reports) = watch::channel(Arc::new(before));
        let mut tracker = ReportTracker::new(reports);
        assert_eq!(tracker.take_unsent().len(), 2);
        let after = all(report(2, ClientStatus::Pending, 0), Some(report(3, ClientStatus::Running, 0)));
        to.send_replace(Arc::new(after.collect()));
        let mut expected = vec![AllocId::from_random(2), AllocId::from_random(3)];
        expected.sort();
        assert_eq!(ids(&tracker.take_unsent()), expected);
    }

    #[tokio::test]
    async fn a_long_report_comes_in_several_messages() {
        const COUNT: u128 = 400;
        let all: BTreeMap<_, _> = (0..COUNT).map(|number| report(number, ClientStatus::Running, 4096)).collect();
        let (_to, reports) = watch::channel(Arc::new(all.clone()));
        let mut tracker = ReportTracker::new(reports);
        let mut sent = tracker.take_unsent();
        let mut messages = 1;
        while sent.len() < all.len() {
            let unsent = tracker.next_updates(Instant::now()).await.unwrap();
            assert!(encoded_len(&AgentMessage::Allocs(unsent.clone())) < 1 << 20);
            sent.extend(unsent);
            messages += 1;
        }
        assert_eq!((ids(&sent), messages), (all.into_keys().collect(), 4));
        assert_eq!(tracker.take_unsent(), []);
    }
}
