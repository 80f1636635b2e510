//! The connection on which a node or a gateway pings a gateway. It carries no data, so no transfer holds it up.

use crate::gateway::group::{LOST, Path, TICK};
use crate::gateway::peer::Peer;
use crate::shared::Shared;
use crate::tls::Identity;
use crate::tls::record::RecordError;
use crate::tunnel::{Frame, Signal, Tunnel};
use crate::worker::{Activity, Connection};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::task::coop::consume_budget;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

/// Only a peer that has stopped reading makes a write wait.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// How many ticks a gateway gets to replace its connection, once it was asked to.
const RENEWAL_TICKS: u32 = 40;

/// One end of the connection.
pub struct Heartbeat {
    tunnel: Box<Tunnel>,
    ticks: Interval,
    began: Instant,
    /// The ticks since the other end has sent anything.
    silence: u32,
}

/// What the end that pings has to act on.
pub enum Event {
    Answered { round_trip_us: u32 },
    TunnelsWanted(usize),
    RenewalWanted,
    Tick,
}

impl Heartbeat {
    pub fn new(tunnel: Box<Tunnel>) -> Self {
        Self { tunnel, ticks: ticks(), began: Instant::now(), silence: 0 }
    }

    /// Runs the end that pings until its next event. Each tick sends a ping, which passes `round_trip_us` on.
    pub async fn ping(&mut self, round_trip_us: u32) -> io::Result<Event> {
        let signal = self.next().await?;
        // The stamp wraps around after 71 minutes, which does no harm to the difference between two stamps.
        let now = self.began.elapsed().as_micros() as u32;
        match signal {
            None => {
                send(&mut self.tunnel, Signal::Ping { stamp: now, round_trip_us }).await?;
                Ok(Event::Tick)
            }
            Some(Signal::Pong { stamp }) => Ok(Event::Answered { round_trip_us: now.wrapping_sub(stamp) }),
            Some(Signal::Want { tunnels }) => Ok(Event::TunnelsWanted(tunnels as usize)),
            Some(Signal::Renew) => Ok(Event::RenewalWanted),
            Some(Signal::Ping { .. }) => Err(RecordError::Invalid.into()),
        }
    }

    /// Runs the end at a gateway's listener: answers pings, and orders reverse tunnels. Succeeds when the connection is
    /// no longer needed.
    pub async fn answer(
        &mut self,
        shared: &Shared,
        peer: &Peer,
        path: &Path,
        own: &Arc<Identity>,
        session: u64,
    ) -> io::Result<()> {
        let mut outdated_ticks = 0;
        while path.is_current_session(session) && !path.is_closed() && !shared.is_replaced() {
            let signal = tokio::select! {
                signal = self.next() => signal?,
                () = path.idle_tunnels.demand() => {
                    let tunnels = if path.is_usable() { path.idle_tunnels.order() as u32 } else { 0 };
                    if tunnels > 0 {
                        send(&mut self.tunnel, Signal::Want { tunnels }).await?;
                    }
                    continue;
                }
            };
            match signal {
                Some(Signal::Ping { stamp, round_trip_us }) => {
                    peer.group.on_heard(path, round_trip_us);
                    send(&mut self.tunnel, Signal::Pong { stamp }).await?;
                }
                Some(_) => return Err(RecordError::Invalid.into()),
                // At each tick, check that the connection was made with the current certificate and CAs. If not, only
                // the other gateway can replace it, and gets a limited time to do so.
                None if peer.is_current(own) => {}
                None if outdated_ticks == RENEWAL_TICKS => return Err(io::ErrorKind::TimedOut.into()),
                None => {
                    outdated_ticks += 1;
                    send(&mut self.tunnel, Signal::Renew).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits for the next signal. Returns `None` at a tick, and fails if the other end has been silent for too long.
    async fn next(&mut self) -> io::Result<Option<Signal>> {
        // A peer that floods this connection must not keep the thread from the other links.
        consume_budget().await;
        tokio::select! {
            frame = self.tunnel.next_frame() => {
                self.silence = 0;
                let Frame::Signal(signal) = frame? else { return Err(RecordError::Invalid.into()) };
                Ok(Some(signal))
            }
            _ = self.ticks.tick() => {
                self.silence += 1;
                if self.silence > LOST {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "its heartbeats have stopped"));
                }
                if self.tunnel.peer.valid_until < SystemTime::now() {
                    return Err(io::Error::other("its certificate has expired"));
                }
                Ok(None)
            }
        }
    }
}

/// Answers the pings of a node in this gateway's own network, until the node stops.
pub async fn answer_node(mut tunnel: Box<Tunnel>, first: Signal, connection: &Connection) {
    let mut frame = Ok(Frame::Signal(first));
    while let Ok(Frame::Signal(Signal::Ping { stamp, .. })) = frame {
        connection.set(Activity::Idle { seconds: 0 }, None);
        if send(&mut tunnel, Signal::Pong { stamp }).await.is_err() {
            return;
        }
        frame = tunnel.next_frame().await;
    }
}

/// The first tick comes at once. Ticks that a stalled process has missed are not made up for.
pub fn ticks() -> Interval {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn send(tunnel: &mut Tunnel, signal: Signal) -> io::Result<()> {
    timeout(SEND_TIMEOUT, tunnel.signal(signal)).await?
}
