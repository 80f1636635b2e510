//! Sends reports to the server that has this node's session. Each gets one attempt.

use super::totals::{Delivery, TrafficTotals};
use agent_core::cluster::SessionStatus;
use agent_core::cluster::client::ServerClient;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::Status;
use traffic::Report;
use wire::pb::traffic_client::TrafficClient;

/// Shorter than the interval of reports, so that none waits for its predecessor.
const SEND_TIMEOUT: Duration = Duration::from_secs(4);

pub async fn run(
    mut reports: mpsc::Receiver<Report>,
    servers: ServerClient,
    session: watch::Receiver<SessionStatus>,
    totals: TrafficTotals,
) {
    // Keeps the connection open between reports.
    let mut _connection = None;
    while let Some(report) = reports.recv().await {
        let server = session.borrow().connected_to;
        let message = wire::traffic::encode_report(&report);
        let send = servers.call_any(|channel| {
            let message = message.clone();
            async move { TrafficClient::new(channel).report(message).await }
        });
        let (delivery, reply) = deliver(server, send).await;
        _connection = reply.map(|(_, connection)| connection);
        totals.count_report(delivery);
    }
}

/// Runs `send` unless that is pointless.
async fn deliver<T>(
    server: Option<SocketAddr>,
    send: impl Future<Output = Result<T, Status>>,
) -> (Delivery, Option<T>) {
    let Some(server) = server else { return (Delivery::NoSession, None) };
    match timeout(SEND_TIMEOUT, send).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
        Ok(reply) => (Delivery::Sent, Some(reply)),
        Err(status) => {
            tracing::debug!(%server, error = status.message(), "failed to send a traffic report; dropping it");
            (Delivery::Failed, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test(start_paused = true)]
    async fn absent_and_slow_servers_lose_only_their_own_reports() {
        let began = tokio::time::Instant::now();
        let server = Some(SocketAddr::from(([192, 0, 2, 1], 4647)));
        let hang = pending::<Result<(), Status>>;
        assert_eq!(deliver(None, hang()).await.0, Delivery::NoSession);
        assert_eq!(deliver(server, hang()).await.0, Delivery::Failed);
        assert!(began.elapsed() < traffic::REPORT_INTERVAL);
        assert_eq!(deliver(server, ready(Ok(()))).await.0, Delivery::Sent);
    }
}
