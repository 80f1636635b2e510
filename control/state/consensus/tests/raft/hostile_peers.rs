//! Messages that no correct peer sends. raft-rs panics on most of them at once, and sooner or later because of the
//! others. They are refused, and the server goes on.

use std::time::Duration;

use consensus::{Core, CoreConfig, Effect, LogStore, MemoryStore, StepError, genesis};
use protobuf_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata};

fn server(disk: &mut MemoryStore) -> Core {
    let config = CoreConfig {
        id: 1,
        seed: 7,
        election_ticks: 10,
        heartbeat_ticks: 2,
        snapshot_every: 100,
        trailing: 10,
        log_bytes_max: 1 << 20,
        lease: Duration::ZERO,
        snapshot_bytes: <[u8]>::len,
    };
    let mut core = Core::new(config, disk.load().unwrap()).unwrap();
    // Right after its start, a server ignores requests for votes.
    for _ in 0..10 {
        core.tick();
    }
    core
}

/// A follower of server 2 in a group of three.
fn follower() -> Core {
    let mut disk = MemoryStore::default();
    disk.write(genesis(&[1, 2, 3], Vec::new())).unwrap();
    disk.sync().unwrap();
    let mut core = server(&mut disk);
    core.step(2, &from_peer(MessageType::MsgHeartbeat, Message { term: 2, ..Message::default() })).unwrap();
    work(&mut core);
    assert_eq!(core.leader(), Some(2));
    core
}

fn from_peer(kind: MessageType, message: Message) -> Vec<u8> {
    Message { msg_type: kind as i32, from: 2, to: 1, ..message }.encode_to_vec()
}

fn work(core: &mut Core) {
    for effect in core.take_effects() {
        if let Effect::Persist(write) = effect {
            core.persisted(write.id);
        }
    }
}

fn check(what: &str, mut core: Core, kind: MessageType, message: Message) {
    assert_eq!(core.step(2, &from_peer(kind, message)), Err(StepError::Malformed), "{what}");
    work(&mut core);
}

#[test]
fn what_raft_would_panic_on_is_refused() {
    use MessageType::*;
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let current = Message { term: 2, ..Message::default() };
    let snapshot = |conf_state| {
        let metadata = Some(SnapshotMetadata { conf_state: Some(conf_state), index: 9, term: 2 });
        Message { snapshot: Some(Snapshot { metadata, ..Snapshot::default() }), ..current.clone() }
    };
    let two = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let hostile = [
        ("a gap in the log", MsgAppend, Message { index: 90, commit: 90, ..current.clone() }),
        (
            "entries of no term",
            MsgAppend,
            Message { index: 1, log_term: 1, commit: 2, entries: vec![entry(2, 0)], ..current.clone() },
        ),
        ("no term, and a commit index beyond the log", MsgHeartbeat, Message { commit: 90, ..Message::default() }),
        ("a vote for no term", MsgRequestPreVote, Message { index: 90, log_term: 9, ..Message::default() }),
        ("a read with a term", MsgReadIndex, Message { entries: vec![entry(0, 0)], ..current.clone() }),
        (
            "an answer to a read without one",
            MsgReadIndexResp,
            Message { index: 90, entries: vec![entry(0, 0)], ..Message::default() },
        ),
        ("the highest index", MsgAppend, Message { index: u64::MAX, log_term: 1, ..current.clone() }),
        ("the highest term", MsgHeartbeat, Message { term: u64::MAX, ..Message::default() }),
        ("a role that nobody has", MsgSnapshot, snapshot(ConfState { learners_next: vec![3], ..two.clone() })),
        ("two roles for one server", MsgSnapshot, snapshot(ConfState { learners: vec![2], ..two.clone() })),
        ("the end of a change that has not begun", MsgSnapshot, snapshot(ConfState { auto_leave: true, ..two })),
    ];
    for (what, kind, message) in hostile {
        check(what, follower(), kind, message);
    }
    let newcomer = server(&mut MemoryStore::default());
    check("a priority below its own", newcomer, MsgRequestPreVote, Message { term: 1, priority: -1, ..current });
}
