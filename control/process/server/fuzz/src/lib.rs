//! Fuzz targets for data that arrive from outside and are decoded before anything else checks them.
//! Each target accepts any bytes, and panics if a decoder neither refuses the input nor reproduces
//! it when encoding the result again.
//!
//! `cargo xtask fuzz command` starts fuzzing; add inputs on which a target failed to `corpus`.

mod documents;
mod filter;
mod raft;
mod stranger;

use catalog::Catalog;
pub use documents::{acl_policy, config_entry, hcl1_file, jwt_claims};
pub use filter::filter;
use model::Index;
use prost::Message;
pub use raft::raft;
pub use stranger::stranger;
use wire::pb;
use wire::session::AgentMessage;

type Target = fn(&[u8]);

pub const TARGETS: [(&str, Target); 10] = [
    ("command", command),
    ("snapshot", snapshot),
    ("agent", agent),
    ("raft", raft),
    ("stranger", stranger),
    ("filter", filter),
    ("hcl1_file", hcl1_file),
    ("acl_policy", acl_policy),
    ("config_entry", config_entry),
    ("jwt_claims", jwt_claims),
];

/// A command from another server. Every server applies it, so a panic here would stop the whole cluster.
pub fn command(bytes: &[u8]) {
    let Ok(envelope) = wire::command::decode(bytes) else { return };
    let written = wire::command::encode(&envelope);
    let read = wire::command::decode(&written).expect("what was written is read");
    assert!(wire::command::encode(&read) == written, "a command does not round-trip");
    let mut catalog = Catalog::default();
    for index in 1..=2 {
        let _ = catalog.apply(Index(index), &envelope);
    }
}

/// The state of a leader's snapshot or of an operator's snapshot file.
pub fn snapshot(bytes: &[u8]) {
    let Ok(image) = wire::snapshot::decode(bytes) else { return };
    let written = wire::snapshot::encode(&image);
    let read = wire::snapshot::decode(&written).expect("what was written is read");
    assert!(wire::snapshot::encode(&read) == written, "a snapshot does not round-trip");
    let _ = Catalog::from_image(image);
}

/// A message from an agent in its session.
pub fn agent(bytes: &[u8]) {
    let Some(message) = pb::AgentMessage::decode(bytes).ok().and_then(|message| AgentMessage::try_from(message).ok())
    else {
        return;
    };
    let written = pb::AgentMessage::from(&message).encode_to_vec();
    let read = pb::AgentMessage::decode(written.as_slice()).expect("what was written is read");
    let read = AgentMessage::try_from(read).expect("what was written is taken");
    assert!(pb::AgentMessage::from(&read).encode_to_vec() == written, "a message does not round-trip");
}
