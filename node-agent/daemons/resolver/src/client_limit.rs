//! Limits the concurrent queries or connections of each client.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Clone)]
pub struct ClientLimit {
    counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
    max: usize,
}

/// One counted use; dropping it frees it again.
pub struct ClientPermit {
    limit: ClientLimit,
    client: IpAddr,
}

impl ClientLimit {
    pub fn new(max: usize) -> Self {
        Self { counts: Arc::default(), max }
    }

    pub fn try_acquire(&self, client: IpAddr) -> Option<ClientPermit> {
        let mut counts = self.counts.lock();
        let count = counts.entry(client).or_insert(0);
        if *count >= self.max {
            return None;
        }
        *count += 1;
        Some(ClientPermit { limit: self.clone(), client })
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut counts = self.limit.counts.lock();
        if let Some(count) = counts.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_permits() {
        let limit = ClientLimit::new(2);
        let [one, other] = [1, 2].map(|number| IpAddr::from([127, 0, 0, number]));
        let permits: Vec<_> = (0..2).map(|_| limit.try_acquire(one)).collect();
        assert!(permits.iter().all(Option::is_some) && limit.try_acquire(one).is_none());
        assert!(limit.try_acquire(other).is_some());
        drop(permits);
        assert!(limit.try_acquire(one).is_some());
    }
}
