//! The local ports from which this process has lately probed, so that a check is not taken for a client.
//!
//! The address is left out, because it may be translated on the way to a container.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Longer than a check's connection usually lasts.
const LIFETIME: Duration = Duration::from_secs(30);

/// When each was last used. The kernel's range of ports bounds its size.
static PORTS: Mutex<BTreeMap<u16, Instant>> = Mutex::new(BTreeMap::new());

pub(super) fn record(port: u16) {
    PORTS.lock().insert(port, Instant::now());
}

/// Whether a connection from this port may be a check's.
pub fn is_port_of_check(port: u16) -> bool {
    PORTS.lock().get(&port).is_some_and(|used_at| used_at.elapsed() < LIFETIME)
}
