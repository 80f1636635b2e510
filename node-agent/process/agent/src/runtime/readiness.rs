//! Finds out when a node answers, so that scripts and service managers that wait for it can use it at once.

use agent_core::cluster::SessionStatus;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const QUERY_PAUSE: Duration = Duration::from_millis(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The response code of a resolver that has no names yet.
const SERVFAIL: u8 = 2;

/// Resolves when a server has accepted this node, and the resolver at `dns` has the names of `domain`.
pub(super) fn answering(
    mut session: watch::Receiver<SessionStatus>,
    dns: Option<SocketAddr>,
    domain: &str,
) -> impl Future<Output = ()> + use<> {
    let query = query_for(&format!("consul.service.{domain}"));
    async move {
        if session.wait_for(|session| session.connected_to.is_some()).await.is_err() {
            return std::future::pending().await;
        }
        let Some(dns) = dns else { return };
        // A resolver that could not open its port is reported elsewhere, and is not waited for.
        while let Ok(Ok(SERVFAIL)) | Err(_) = timeout(QUERY_TIMEOUT, response_code(dns, &query)).await {
            sleep(QUERY_PAUSE).await;
        }
    }
}

/// A query for the A records of a name (RFC 1035, section 4.1).
fn query_for(name: &str) -> Vec<u8> {
    let mut query = vec![0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

async fn response_code(server: SocketAddr, query: &[u8]) -> io::Result<u8> {
    let socket = match server {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    // The kernel takes an unspecified address to mean loopback.
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut header = [0; 4];
    socket.recv(&mut header).await?;
    Ok(header[3] & 0xf)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_node_answers_once_it_is_accepted_and_its_resolver_has_names() {
        let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let refused = SessionStatus { last_error: Some("refused".to_owned()), ..SessionStatus::default() };
        let (status, session) = watch::channel(refused);
        let mut waiting = Box::pin(answering(session.clone(), None, "cluster"));
        assert!((&mut waiting).now_or_never().is_none());
        status.send_modify(|status| status.connected_to = Some(([10, 0, 0, 1], 4647).into()));
        waiting.await;

        let waiting = tokio::spawn(answering(session, resolver.local_addr().ok(), "cluster"));
        for code in [SERVFAIL, SERVFAIL, 0] {
            let mut query = [0; 100];
            let (length, client) = resolver.recv_from(&mut query).await.unwrap();
            assert_eq!(&query[12..length], b"\x06consul\x07service\x07cluster\0\0\x01\0\x01");
            assert!(!waiting.is_finished());
            resolver.send_to(&[0, 0, 0x80, code], client).await.unwrap();
        }
        waiting.await.unwrap();
    }
}
