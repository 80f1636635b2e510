//! Sends reports to the server that has this node's session. Each gets one attempt.

use super::totals::{Delivery, TrafficTotals};
use agent_core::cluster::SessionStatus;
use agent_core::cluster::client::ServerClient;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
use traffic::Report;
use wire::pb::traffic_client::TrafficClient;

/// Shorter than the interval of reports, so that none waits for its predecessor.
const SEND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a server of an older release is left alone. It may be upgraded at the same address.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);

pub async fn run(
    mut reports: mpsc::Receiver<Report>,
    servers: ServerClient,
    session: watch::Receiver<SessionStatus>,
    totals: TrafficTotals,
) {
    let mut reporter = Reporter::default();
    // Keeps the connection open between reports.
    let mut _connection = None;
    while let Some(report) = reports.recv().await {
        let server = session.borrow().connected_to;
        let message = wire::traffic::encode_report(&report);
        let send = servers.call_any(|channel| {
            let message = message.clone();
            async move { TrafficClient::new(channel).report(message).await }
        });
        let (delivery, reply) = reporter.deliver(server, send).await;
        _connection = reply.map(|(_, connection)| connection);
        totals.count_report(delivery);
    }
}

#[derive(Default)]
struct Reporter {
    /// A server that takes no reports, and when it said so.
    unsupported: Option<(SocketAddr, Instant)>,
}

impl Reporter {
    /// Runs `send` unless that is pointless.
    async fn deliver<T>(
        &mut self,
        server: Option<SocketAddr>,
        send: impl Future<Output = Result<T, Status>>,
    ) -> (Delivery, Option<T>) {
        let Some(server) = server else { return (Delivery::NoSession, None) };
        if self.unsupported.is_some_and(|(old, since)| old == server && since.elapsed() < UNSUPPORTED_PAUSE) {
            return (Delivery::Unsupported, None);
        }
        match timeout(SEND_TIMEOUT, send).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
            Ok(reply) => (Delivery::Sent, Some(reply)),
            Err(status) if status.code() == Code::Unimplemented => {
                self.unsupported = Some((server, Instant::now()));
                (Delivery::Unsupported, None)
            }
            Err(status) => {
                tracing::debug!(%server, error = status.message(), "failed to send a traffic report; dropping it");
                (Delivery::Failed, None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test(start_paused = true)]
    async fn absent_slow_and_old_servers_lose_only_their_own_reports() {
        let mut reporter = Reporter::default();
        let began = Instant::now();
        let [old, new] = [1, 2].map(|number| Some(SocketAddr::from(([192, 0, 2, number], 4647))));
        let accept = || ready(Ok(()));
        let hang = pending::<Result<(), Status>>;
        assert_eq!(reporter.deliver(None, hang()).await.0, Delivery::NoSession);
        assert_eq!(reporter.deliver(new, hang()).await.0, Delivery::Failed);
        assert!(began.elapsed() < traffic::REPORT_INTERVAL);
        let refuse = ready(Err::<(), _>(Status::unimplemented("")));
        assert_eq!(reporter.deliver(old, refuse).await.0, Delivery::Unsupported);
        assert_eq!(reporter.deliver(old, accept()).await.0, Delivery::Unsupported, "it is not asked again");
        assert_eq!(reporter.deliver(new, accept()).await.0, Delivery::Sent);
        tokio::time::advance(UNSUPPORTED_PAUSE).await;
        assert_eq!(reporter.deliver(old, accept()).await.0, Delivery::Sent, "it was upgraded");
    }
}
