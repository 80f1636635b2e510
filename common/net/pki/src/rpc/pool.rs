//! Shares connections between calls: each connection costs a handshake, of which a server accepts only
//! a limited number at once from one address, and a ping every second.

use crate::SHARED_CALLS_MAX;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const CALLS_MAX: usize = SHARED_CALLS_MAX as usize;
/// How long an idle connection stays open, because callers often make another call soon.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Open connections by destination and credentials. A connection is closed with the last of its calls.
#[derive(Debug)]
pub struct ConnectionPool<K, C>(Arc<Mutex<State<K, C>>>);

#[derive(Debug)]
struct State<K, C> {
    all: Vec<(K, Weak<C>)>,
    /// The connection of the latest call, and the time of that call.
    last: Option<(Arc<C>, Instant)>,
}

impl<K, C> Clone for ConnectionPool<K, C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K, C> Default for ConnectionPool<K, C> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State { all: Vec::new(), last: None })))
    }
}

impl<K: PartialEq + Send + 'static, C: Send + Sync + 'static> ConnectionPool<K, C> {
    /// Returns a connection with capacity for another call, opening one if necessary. It stays open for as long as the
    /// returned value is held. Must be called in a Tokio runtime.
    pub fn acquire<E>(&self, key: K, open: impl FnOnce() -> Result<C, E>) -> Result<Arc<C>, E> {
        let mut state = self.0.lock();
        let connection = state.find_or_open(key, open)?;
        if state.last.replace((Arc::clone(&connection), Instant::now())).is_none() {
            tokio::spawn(close_when_idle(Arc::downgrade(&self.0)));
        }
        Ok(connection)
    }
}

impl<K: PartialEq, C> State<K, C> {
    fn find_or_open<E>(&mut self, key: K, open: impl FnOnce() -> Result<C, E>) -> Result<Arc<C>, E> {
        self.all.retain(|(_, connection)| connection.strong_count() > 0);
        // One of the strong references may be `last`, which is not a call.
        let has_capacity = |(own, connection): &&(K, Weak<C>)| *own == key && connection.strong_count() <= CALLS_MAX;
        if let Some(connection) = self.all.iter().find(has_capacity).and_then(|(_, connection)| connection.upgrade()) {
            return Ok(connection);
        }
        let connection = Arc::new(open()?);
        self.all.push((key, Arc::downgrade(&connection)));
        Ok(connection)
    }
}

async fn close_when_idle<K, C>(connections: Weak<Mutex<State<K, C>>>) {
    let mut deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        sleep_until(deadline).await;
        let Some(connections) = connections.upgrade() else { return };
        let mut open = connections.lock();
        match &open.last {
            Some((_, used)) if used.elapsed() < IDLE_TIMEOUT => deadline = *used + IDLE_TIMEOUT,
            _ => return open.last = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::convert::Infallible;

    #[tokio::test(start_paused = true)]
    async fn calls_share_a_connection_until_it_is_full_or_idle_or_the_certificate_changes() {
        let connections = ConnectionPool::default();
        let opened = Cell::new(0);
        let join = |key: &'static str| {
            let open = || Ok::<_, Infallible>(opened.replace(opened.get() + 1));
            connections.acquire(key, open).expect("opens")
        };
        let calls: Vec<_> = (0..CALLS_MAX).map(|_| join("old")).collect();
        assert_eq!(opened.get(), 1);
        assert_eq!((*join("old"), *join("new")), (1, 2));
        drop(calls);
        assert_eq!((*join("new"), *join("old")), (2, 3), "only the newest outlives its calls");
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        assert_eq!(*join("old"), 3);
        tokio::time::sleep(IDLE_TIMEOUT * 2).await;
        assert_eq!(*join("old"), 4, "the idle connection was closed");
    }
}
