//! The idle tunnels to one gateway of another site.
//!
//! All workers share them, because making one takes two round trips across the WAN, and for a gateway behind NAT also a
//! request to that gateway. A supplier task (see `links`) waits for demand, takes an order, and delivers the tunnels.

use crate::tls::Identity;
use crate::tunnel::{Parked, Tunnel};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::{Notify, oneshot};

/// How many tunnels are held ready, beyond those in use.
const READY: usize = 8;
const IDLE_MAX: usize = 1024;
/// After this many idle ticks, the tunnels beyond [`READY`] are closed.
const IDLE_TICKS_MAX: u32 = 240;
/// How many tunnels may be in the making at once.
pub const ORDERED_MAX: usize = 512;
/// If no tunnel has arrived for this many ticks, the outstanding ones are taken to have failed, and are ordered again.
const ORDER_TICKS_MAX: u32 = 6;
/// The interval for finding tunnels that the peer has closed, which takes a system call for each tunnel.
const SWEEP_TICKS: u32 = 4;

pub struct IdleTunnel {
    pub tunnel: Parked,
    /// The certificate and CAs that the tunnel was made with.
    pub own: Arc<Identity>,
    pub made_at: Instant,
}

#[derive(Default)]
pub struct IdleTunnels {
    state: Mutex<State>,
    demand: Notify,
}

#[derive(Default)]
struct State {
    /// The tunnels, each with the tick at which it became idle. The most recently used one is last.
    idle: Vec<(IdleTunnel, u32)>,
    /// The calls that wait for a tunnel, the oldest first.
    waiting: VecDeque<oneshot::Sender<IdleTunnel>>,
    /// How many tunnels were ordered and have not arrived.
    ordered: usize,
    /// The last tick at which a tunnel arrived, or none was outstanding.
    progress: u32,
    tick: u32,
    /// Tunnels made before this instant are not used again.
    discarded_at: Option<Instant>,
}

impl IdleTunnels {
    /// Takes the most recently used tunnel, or waits for one if none is idle.
    pub async fn take(&self) -> Option<IdleTunnel> {
        let arrival = {
            let mut state = self.state.lock();
            self.wake_supplier();
            if let Some((tunnel, _)) = state.idle.pop() {
                return Some(tunnel);
            }
            let (sender, arrival) = oneshot::channel();
            state.waiting.push_back(sender);
            arrival
        };
        arrival.await.ok()
    }

    /// Takes a tunnel back. Its connection must have been settled.
    pub fn put(&self, tunnel: Tunnel, own: Arc<Identity>, made_at: Instant) {
        if let Some(tunnel) = tunnel.park() {
            self.state.lock().offer(IdleTunnel { tunnel, own, made_at });
        }
    }

    /// Adds a new tunnel.
    pub fn on_arrival(&self, tunnel: Parked, own: Arc<Identity>) {
        let mut state = self.state.lock();
        state.ordered = state.ordered.saturating_sub(1);
        state.progress = state.tick;
        state.offer(IdleTunnel { tunnel, own, made_at: Instant::now() });
        self.wake_supplier();
    }

    /// Closes the idle tunnels, and those in use when they come back.
    pub fn discard(&self) {
        let mut state = self.state.lock();
        state.idle.clear();
        state.discarded_at = Some(Instant::now());
        self.wake_supplier();
    }

    /// Discards all tunnels after one has failed, unless it predates the last discard. The others would probably fail
    /// too, and each would cost a call a round trip.
    pub fn on_stale(&self, made_at: Instant) {
        let is_news = self.state.lock().discarded_at.is_none_or(|discarded_at| made_at >= discarded_at);
        if is_news {
            self.discard();
        }
    }

    pub fn wake_supplier(&self) {
        self.demand.notify_one();
    }

    /// Completes when [`Self::order`] may have something to return.
    pub async fn demand(&self) {
        self.demand.notified().await;
    }

    /// Returns how many tunnels the supplier is to make now, and counts them as ordered.
    pub fn order(&self) -> usize {
        let mut state = self.state.lock();
        let missing = (READY + state.waiting.len()).saturating_sub(state.idle.len()).min(ORDERED_MAX);
        let more = missing.saturating_sub(state.ordered);
        state.ordered += more;
        more
    }

    /// Advances the clock. `current` is the identity that valid tunnels were made with.
    pub fn on_tick(&self, current: Option<&Arc<Identity>>) {
        let mut state = self.state.lock();
        let tick = state.tick.wrapping_add(1);
        state.tick = tick;
        state.waiting.retain(|waiter| !waiter.is_closed());

        // Give up on an order that makes no progress, so that it is placed again.
        if state.ordered == 0 || tick.wrapping_sub(state.progress) > ORDER_TICKS_MAX {
            state.ordered = 0;
            state.progress = tick;
        }

        // Close the tunnels that are unusable, and then those that only a past burst has needed.
        if tick.is_multiple_of(SWEEP_TICKS) {
            state.idle.retain(|(idle, _)| current.is_some_and(|own| idle.is_valid(own)) && idle.tunnel.is_quiet());
            let expired = state.idle.iter().take_while(|(_, since)| tick.wrapping_sub(*since) > IDLE_TICKS_MAX).count();
            let surplus = state.idle.len().saturating_sub(READY);
            state.idle.drain(..expired.min(surplus));
        }
        self.wake_supplier();
    }
}

impl IdleTunnel {
    /// Whether the tunnel was made with the `current` identity, and the peer's certificate has not expired since.
    pub fn is_valid(&self, current: &Arc<Identity>) -> bool {
        Arc::ptr_eq(&self.own, current) && SystemTime::now() <= self.tunnel.peer().valid_until
    }
}

impl State {
    /// Gives the tunnel to the call that has waited longest, or else stores it.
    fn offer(&mut self, mut tunnel: IdleTunnel) {
        if self.discarded_at.is_some_and(|discarded_at| tunnel.made_at < discarded_at) {
            return;
        }
        while let Some(waiter) = self.waiting.pop_front() {
            match waiter.send(tunnel) {
                Ok(()) => return,
                // That call has given up meanwhile.
                Err(returned) => tunnel = returned,
            }
        }
        if self.idle.len() < IDLE_MAX {
            self.idle.push((tunnel, self.tick));
        }
    }
}
