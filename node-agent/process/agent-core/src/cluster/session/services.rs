//! Builds the node's reports on the services that programs have registered: the whole list when a session begins and
//! once a minute, and in between only what has changed.

use model::{RegistrationChanges, RegistrationSet, Registrations};
use prost::Message;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, interval, sleep_until};
use wire::pb;
use wire::session::AgentMessage;

/// Interval for resending the whole list. The servers do not acknowledge reports, and may have failed to store one.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);
/// So many reports in a row are sent at once, so that a program that registers a few services soon finds them in the
/// catalog. Further ones keep [`SPACING`] and cover several changes: each costs all servers a write to the disk.
const BURST: u32 = 16;
const SPACING: Duration = Duration::from_millis(10);
/// Maximum size of a message. Servers cannot store a longer list.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message is too large; shorten their tags and meta")]
pub struct TooLarge;

/// The reports of one session.
pub struct ServiceReporter {
    registered: watch::Receiver<RegistrationSet>,
    /// What the server has been sent; `None` if the next report has to be the whole list.
    sent: Option<RegistrationSet>,
    resends: Interval,
    /// When all reports so far would have been sent, had each kept [`SPACING`].
    paced_until: Instant,
}

impl ServiceReporter {
    pub fn new(registered: watch::Receiver<RegistrationSet>) -> Self {
        Self { registered, sent: None, resends: interval(RESEND_INTERVAL), paced_until: Instant::now() }
    }

    /// Waits for the next report; the first one is due at once. Cancel safe: a cancelled call loses nothing.
    pub async fn next(&mut self) -> Result<AgentMessage, TooLarge> {
        let now = Instant::now();
        let ahead = self.paced_until.saturating_duration_since(now);
        if ahead > SPACING * (BURST - 1) {
            sleep_until(now + (ahead - SPACING * (BURST - 1))).await;
        }
        loop {
            tokio::select! {
                biased;
                _ = self.resends.tick() => self.sent = None,
                Ok(()) = self.registered.changed() => {}
            }
            let newest = self.registered.borrow_and_update().clone();
            let changes = self.sent.take().map(|sent| newest.changes_since(&sent));
            if changes.as_ref().is_some_and(RegistrationChanges::is_empty) {
                self.sent = Some(newest);
                continue;
            }
            self.paced_until = self.paced_until.max(Instant::now()) + SPACING;
            let message = changes.map(AgentMessage::ServiceChanges).filter(fits);
            let message = message.map_or_else(|| whole_list(newest.to_registrations()), Ok)?;
            self.sent = Some(newest);
            return Ok(message);
        }
    }
}

/// If the message would be too long, the output of checks is cut: it matters less than whether they pass.
fn whole_list(mut all: Registrations) -> Result<AgentMessage, TooLarge> {
    let mut shortened = [usize::MAX, 1024, 64, 0].into_iter().map(|output_max| {
        all.truncate_output(output_max);
        AgentMessage::Services(all.clone())
    });
    shortened.find(fits).ok_or(TooLarge)
}

fn fits(message: &AgentMessage) -> bool {
    pb::AgentMessage::from(message).encoded_len() <= MESSAGE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Health, NodeCheck, NodeService};
    use std::sync::Arc;

    fn service(number: usize, tag: &str) -> NodeService {
        let check = NodeCheck {
            id: "c".to_owned(),
            name: String::new(),
            kind: "ttl".to_owned(),
            notes: String::new(),
            health: Health::Passing,
            output: "ä".repeat(2000),
        };
        NodeService {
            id: number.to_string(),
            tags: vec![tag.to_owned()],
            checks: vec![check],
            ..fixtures::node_service()
        }
    }

    fn register(registered: &watch::Sender<RegistrationSet>, number: usize) {
        registered.send_modify(|set| drop(set.services.insert(number.to_string(), Arc::new(service(number, "")))));
    }

    fn list(numbers: &[usize]) -> Result<AgentMessage, TooLarge> {
        let services = numbers.iter().map(|number| service(*number, "")).collect();
        Ok(AgentMessage::Services(Registrations { services, checks: Vec::new() }))
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_reported_alone_between_whole_lists() {
        let began = Instant::now();
        let registered = watch::Sender::default();
        [1, 2].into_iter().for_each(|number| register(&registered, number));
        let mut reporter = ServiceReporter::new(registered.subscribe());
        assert_eq!(reporter.next().await, list(&[1, 2]));
        register(&registered, 3);
        registered.send_modify(|set| drop(set.services.remove("1")));
        let changes =
            RegistrationChanges { services: vec![service(3, "")], removed: vec!["1".to_owned()], checks: None };
        assert_eq!(reporter.next().await, Ok(AgentMessage::ServiceChanges(changes)));
        register(&registered, 3);
        assert_eq!((reporter.next().await, began.elapsed()), (list(&[2, 3]), RESEND_INTERVAL));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_burst_of_changes_is_delayed() {
        let began = Instant::now();
        let registered = watch::Sender::default();
        let mut reporter = ServiceReporter::new(registered.subscribe());
        for number in 0..BURST + 3 {
            register(&registered, number as usize);
            assert!(reporter.next().await.is_ok());
            assert_eq!(began.elapsed(), SPACING * (number + 1).saturating_sub(BURST));
        }
    }

    #[test]
    fn services_that_are_too_long_lose_the_output_of_their_checks() {
        let check = |tag: &str, output_bytes: Option<usize>| {
            let services = (0..1000).map(|number| service(number, tag)).collect();
            let message = whole_list(Registrations { services, checks: Vec::new() }).ok();
            let services = message.map(|message| match message {
                AgentMessage::Services(registered) => registered.services,
                other => panic!("{other:?}"),
            });
            assert_eq!(services.map(|services| services[999].checks[0].output.len()), output_bytes);
        };
        check("", Some(1024));
        check(&"x".repeat(1500), Some(64));
        check(&"x".repeat(3000), None);
    }
}
