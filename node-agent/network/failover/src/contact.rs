//! How current a node's routes are, by its own contact with the servers and that of the other nodes.

use crate::Fitness;
use std::time::Duration;

/// After this time without a server, a node gives way to one that has contact.
const CUT_OFF_AFTER: Duration = Duration::from_secs(30);
/// Nodes lose and regain the servers at slightly different times.
const OUTDATED_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct ServerContact {
    connected_at: Option<Duration>,
    /// Since when this node is cut off while another one is not.
    behind_since: Option<Duration>,
    /// Only contact ends this. Otherwise the node would be as good as the others once they lose the servers, too.
    pub is_outdated: bool,
}

impl ServerContact {
    pub fn new(is_outdated: bool) -> Self {
        Self { connected_at: None, behind_since: None, is_outdated }
    }

    pub fn on_connected(&mut self, now: Duration) {
        *self = Self { connected_at: Some(now), ..Self::new(false) };
    }

    /// Call it at every tick.
    pub fn update(&mut self, now: Duration, hears_ready_node: bool) -> Fitness {
        if self.connected_at.is_some_and(|at| now - at < CUT_OFF_AFTER) {
            return Fitness::Ready;
        }
        self.behind_since = hears_ready_node.then(|| self.behind_since.unwrap_or(now));
        self.is_outdated |= self.behind_since.is_some_and(|since| now - since >= OUTDATED_AFTER);
        if self.is_outdated { Fitness::Outdated } else { Fitness::CutOff }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_cut_off_first_stays_behind_until_it_has_contact() {
        for (others_ready_until, expected) in [(35, Fitness::CutOff), (60, Fitness::Outdated)] {
            let mut contact = ServerContact::new(false);
            contact.on_connected(Duration::ZERO);
            for second in 0..100 {
                contact.update(Duration::from_secs(second), second < others_ready_until);
            }
            let now = Duration::from_secs(100);
            assert_eq!(contact.update(now, false), expected);
            contact.on_connected(now);
            assert_eq!(contact.update(now, false), Fitness::Ready);
        }
    }
}
