//! What a simulated agent does with the routing. Most only read each message's generation; a few decode everything.

use crate::agent::Fleet;
use anyhow::{Result, ensure};
use model::{Health, NodeStatus, RoutingSnapshot};
use std::sync::atomic::Ordering::Relaxed;
use wire::digest::RoutingDigester;
use wire::pb::server_message::Message;
use wire::session::ServerMessage;

/// Reads generations from the first bytes of messages.
#[derive(Default)]
pub struct Skimmer {
    /// The first two fields of the message whose chunks are arriving.
    head: Option<[u64; 2]>,
}

impl Skimmer {
    /// The generation of the routing that this message completes, if it does.
    pub fn read(&mut self, message: &Message) -> Option<u64> {
        if let Message::CompressedRouting(routing) = message {
            self.head = None;
            return Some(routing.generation);
        }
        let (Message::RoutingChunk(bytes) | Message::Routing(bytes) | Message::RoutingDelta(bytes)) = message else {
            return None;
        };
        let [first, second] = *self.head.get_or_insert_with(|| first_numbers(bytes));
        let generation = match message {
            Message::Routing(_) => first,
            Message::RoutingDelta(_) => second,
            _ => return None,
        };
        self.head = None;
        Some(generation)
    }
}

/// A state begins with its generation, and a delta with its base and its generation.
fn first_numbers(mut bytes: &[u8]) -> [u64; 2] {
    [(); 2].map(|()| {
        let _key = prost::encoding::decode_varint(&mut bytes);
        prost::encoding::decode_varint(&mut bytes).unwrap_or_default()
    })
}

#[derive(Default)]
pub struct Decoder {
    state: RoutingSnapshot,
    digester: RoutingDigester,
}

impl Decoder {
    /// A real agent has computed a digest within its first minute, so that the next one costs only the changes.
    pub fn prepare_digest(&mut self) {
        self.digester.digest(&self.state);
    }

    /// Applies a message, and tells the fleet what the routing now says.
    pub fn apply(&mut self, message: ServerMessage, fleet: &Fleet) -> Result<()> {
        let before = self.state.clone();
        match message {
            ServerMessage::Routing(state) => self.state = state,
            ServerMessage::RoutingDelta(delta) => {
                let digest = delta.digest;
                ensure!(self.state.apply(delta), "a delta has another base");
                if digest.is_some_and(|digest| digest != self.digester.digest(&self.state)) {
                    fleet.wrong_digests.fetch_add(1, Relaxed);
                }
            }
            _ => return Ok(()),
        }

        let state = &self.state;
        if fleet.newest_generation.fetch_max(state.generation.0, Relaxed) < state.generation.0 {
            let not_ready: Vec<_> = state.nodes.iter().filter(|node| node.status != NodeStatus::Ready).collect();
            fleet.nodes.store(state.nodes.len(), Relaxed);
            fleet.not_ready.store(not_ready.len(), Relaxed);
            fleet.suspects.lock().extend(not_ready.iter().map(|node| node.id));
            fleet.instances.store(state.services.values().map(|service| service.instances.len()).sum(), Relaxed);
        }
        if let Some(failing) = *fleet.failing.lock() {
            let mut changed = before.services_changed(state).filter_map(|(_, new)| new).flat_map(|new| &new.instances);
            if changed.any(|instance| instance.alloc_id == failing && instance.health == Health::Critical) {
                fleet.failed_at_generation.fetch_min(state.generation.0, Relaxed);
            }
        }
        Ok(())
    }
}
