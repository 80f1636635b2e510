//! The idle tunnels to one gateway of another site. All workers share them, because making one takes two round trips, and
//! for a gateway behind NAT a request to that gateway.

use crate::tls::Identity;
use crate::tunnel::{Parked, Tunnel};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::{Notify, oneshot};

/// Kept ready beyond those in use.
const READY: usize = 8;
const IDLE_MAX: usize = 1024;
/// After this many ticks, those beyond [`READY`] are closed.
const IDLE_TICKS_MAX: u32 = 240;
/// How many may be on their way.
pub const ORDERED_MAX: usize = 512;
/// If none has arrived for this many ticks, those that were ordered are ordered again.
const ORDER_TICKS_MAX: u32 = 6;
/// Looking for tunnels that the peer has closed takes a system call for each.
const SWEEP_TICKS: u32 = 4;

pub struct Spare {
    pub tunnel: Parked,
    /// What it was made with.
    pub own: Arc<Identity>,
    pub made_at: Instant,
}

#[derive(Default)]
pub struct Spares {
    state: Mutex<State>,
    demand: Notify,
}

#[derive(Default)]
struct State {
    /// With the tick at which each became idle, the latest last.
    idle: Vec<(Spare, u32)>,
    waiting: VecDeque<oneshot::Sender<Spare>>,
    ordered: usize,
    /// The last tick at which nothing was ordered, or something arrived.
    progress: u32,
    tick: u32,
    /// Tunnels from before this are not used again.
    discarded_at: Option<Instant>,
}

impl Spares {
    /// Waits for a tunnel if none is idle.
    pub async fn take(&self) -> Option<Spare> {
        let arrival = {
            let mut state = self.state.lock();
            self.wake_supplier();
            if let Some((spare, _)) = state.idle.pop() {
                return Some(spare);
            }
            let (sender, arrival) = oneshot::channel();
            state.waiting.push_back(sender);
            arrival
        };
        arrival.await.ok()
    }

    /// Takes a tunnel back, whose connection has to be settled.
    pub fn put(&self, tunnel: Tunnel, own: Arc<Identity>, made_at: Instant) {
        if let Some(tunnel) = tunnel.park() {
            self.state.lock().offer(Spare { tunnel, own, made_at });
        }
    }

    /// Adds a new tunnel.
    pub fn on_arrival(&self, tunnel: Parked, own: Arc<Identity>) {
        let mut state = self.state.lock();
        (state.ordered, state.progress) = (state.ordered.saturating_sub(1), state.tick);
        state.offer(Spare { tunnel, own, made_at: Instant::now() });
        self.wake_supplier();
    }

    /// Closes the idle tunnels, and those in use when they come back.
    pub fn discard(&self) {
        let mut state = self.state.lock();
        state.idle.clear();
        state.discarded_at = Some(Instant::now());
        self.wake_supplier();
    }

    /// One has failed, and others of its age would, too. Each would cost a caller a round trip.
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

    /// How many tunnels the supplier is to make now.
    pub fn order(&self) -> usize {
        let mut state = self.state.lock();
        let missing = (READY + state.waiting.len()).saturating_sub(state.idle.len()).min(ORDERED_MAX);
        let more = missing.saturating_sub(state.ordered);
        state.ordered += more;
        more
    }

    pub fn on_tick(&self, current: Option<&Arc<Identity>>) {
        let mut state = self.state.lock();
        let tick = state.tick.wrapping_add(1);
        state.tick = tick;
        state.waiting.retain(|waiter| !waiter.is_closed());
        if state.ordered == 0 || tick.wrapping_sub(state.progress) > ORDER_TICKS_MAX {
            (state.ordered, state.progress) = (0, tick);
        }
        if tick.is_multiple_of(SWEEP_TICKS) {
            state.idle.retain(|(spare, _)| current.is_some_and(|own| spare.is_valid(own)) && spare.tunnel.is_quiet());
            let expired = state.idle.iter().take_while(|(_, since)| tick.wrapping_sub(*since) > IDLE_TICKS_MAX).count();
            let surplus = state.idle.len().saturating_sub(READY);
            state.idle.drain(..expired.min(surplus));
        }
        self.wake_supplier();
    }
}

impl Spare {
    pub fn is_valid(&self, current: &Arc<Identity>) -> bool {
        Arc::ptr_eq(&self.own, current) && SystemTime::now() <= self.tunnel.peer().valid_until
    }
}

impl State {
    fn offer(&mut self, mut spare: Spare) {
        if self.discarded_at.is_some_and(|discarded_at| spare.made_at < discarded_at) {
            return;
        }
        while let Some(waiter) = self.waiting.pop_front() {
            let Err(refused) = waiter.send(spare) else { return };
            spare = refused;
        }
        if self.idle.len() < IDLE_MAX {
            self.idle.push((spare, self.tick));
        }
    }
}
