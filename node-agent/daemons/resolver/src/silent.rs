//! Finds the nameservers that have fallen silent, so that no lookup waits for them.
//!
//! A late answer is only a suspicion, because a client can ask for a name that takes long. The verdict comes from probes
//! that a nameserver answers without asking another.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A query for the root's NS records, without recursion. Any response will do, also a refusal.
const PROBE: [u8; 17] = [0x6d, 0x63, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
const MISSES_MAX: u32 = 4;
/// The time between two probes: of a suspect, and of a silent nameserver.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(200);
const SILENT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an answer to a query outweighs missed probes. A forwarder without its uplink answers no probe, but still has its
/// own zones.
const ANSWER_LIFETIME: Duration = Duration::from_secs(60);

/// Clones share their state.
#[derive(Clone, Default)]
pub struct SilentServers(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    probed: BTreeMap<SocketAddr, Probed>,
    has_returned: bool,
}

#[derive(Default)]
struct Probed {
    misses: u32,
    answered_at: Option<Instant>,
}

impl Probed {
    fn is_silent(&self) -> bool {
        self.misses >= MISSES_MAX && self.answered_at.is_none_or(|at| at.elapsed() > ANSWER_LIFETIME)
    }
}

impl SilentServers {
    pub fn contains(&self, server: SocketAddr) -> bool {
        self.0.lock().probed.get(&server).is_some_and(Probed::is_silent)
    }

    /// Whether a silent nameserver has answered since the last call.
    pub fn take_returned(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_returned)
    }

    pub fn on_answer(&self, server: SocketAddr) {
        let mut state = self.0.lock();
        let Some(probed) = state.probed.get_mut(&server) else { return };
        let was_silent = probed.is_silent();
        probed.answered_at = Some(Instant::now());
        if was_silent {
            tracing::info!(%server, "a silent nameserver answers again");
            state.has_returned = true;
        }
    }

    /// Probes the server until it answers, or until it is no longer `in_use`.
    pub fn suspect(&self, server: SocketAddr, in_use: impl Fn() -> bool + Send + 'static) {
        let mut state = self.0.lock();
        if state.probed.contains_key(&server) {
            return;
        }
        state.probed.insert(server, Probed::default());
        drop(state);
        let suspect = Suspect { all: self.clone(), server };
        tokio::spawn(async move {
            if let Err(error) = suspect.probe(in_use).await {
                tracing::warn!(%server, %error, "failed to probe a nameserver");
            }
        });
    }
}

/// Ends the verdict when it is dropped, as it is with the listener whose runtime has started it.
struct Suspect {
    all: SilentServers,
    server: SocketAddr,
}

impl Suspect {
    async fn probe(&self, in_use: impl Fn() -> bool) -> io::Result<()> {
        let server = self.server;
        let socket = connect_udp(server).await?;
        let mut misses = 0;
        while in_use() {
            let deadline = Instant::now() + if misses < MISSES_MAX { SUSPECT_INTERVAL } else { SILENT_INTERVAL };
            if socket.send(&PROBE).await.is_ok()
                && matches!(timeout_at(deadline, socket.recv(&mut [0])).await, Ok(Ok(_)))
            {
                self.all.on_answer(server);
                break;
            }
            // An ICMP error ends the wait early.
            sleep_until(deadline).await;
            misses = misses.saturating_add(1);
            if let Some(probed) = self.all.0.lock().probed.get_mut(&server) {
                probed.misses = misses;
                if misses == MISSES_MAX && probed.is_silent() {
                    tracing::warn!(%server, "a nameserver does not answer; no longer waiting for it");
                }
            }
        }
        Ok(())
    }
}

impl Drop for Suspect {
    fn drop(&mut self) {
        self.all.0.lock().probed.remove(&self.server);
    }
}

pub async fn connect_udp(server: SocketAddr) -> io::Result<UdpSocket> {
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_nameserver_is_avoided_until_it_answers_a_probe() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let first = socket.local_addr().unwrap();
        let silent = SilentServers::default();
        silent.suspect(first, || true);
        assert!(!silent.contains(first), "it has not missed any probe yet");

        for _ in 0..MISSES_MAX {
            socket.recv_from(&mut [0; 64]).await.unwrap();
        }
        let (_, prober) = socket.recv_from(&mut [0; 64]).await.unwrap();
        assert!(silent.contains(first));

        socket.send_to(&PROBE, prober).await.unwrap();
        let returned = async {
            while silent.contains(first) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), returned).await.unwrap();
    }
}
