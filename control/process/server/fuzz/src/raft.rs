//! A Raft message from another server. A panic in the thread that takes it would end the server.

use consensus::{Core, CoreConfig, Effect, LogStore, MembershipChange, MemoryStore, genesis};
use std::collections::BTreeMap;
use std::time::Duration;

const FOUNDERS: [u64; 3] = [1, 2, 3];
/// Has been added, and knows nothing yet.
const NEWCOMER: u64 = 4;

/// Delivers the message to its recipient, be it the leader, a follower or a new server, and runs that server alone.
pub fn raft(bytes: &[u8]) {
    let mut servers = group();
    for (id, server) in &mut servers {
        if FOUNDERS.iter().any(|sender| sender != id && server.step(*sender, bytes).is_ok()) {
            for _ in 0..30 {
                work(server);
                server.tick();
            }
        }
    }
}

/// Three servers, of which one leads and the others follow, and a newcomer.
fn group() -> BTreeMap<u64, Core> {
    let mut disk = MemoryStore::default();
    disk.write(genesis(&FOUNDERS, b"state".to_vec())).and_then(|()| disk.sync()).expect("memory takes it");
    let mut servers: BTreeMap<u64, Core> = FOUNDERS.map(|id| (id, start(id, disk.clone()))).into();
    while !servers.values().any(Core::is_leader) {
        servers.values_mut().for_each(Core::tick);
        talk(&mut servers);
    }
    let leader = servers.values_mut().find(|server| server.is_leader()).expect("one leads");
    leader.propose((0..9).map(|number| vec![number; 9]).collect()).expect("it is the leader");
    leader.change(&[MembershipChange::AddLearner(NEWCOMER)]).expect("it is the leader");
    talk(&mut servers);
    servers.insert(NEWCOMER, start(NEWCOMER, MemoryStore::default()));
    servers
}

fn start(id: u64, mut disk: MemoryStore) -> Core {
    let config = CoreConfig {
        id,
        seed: 1,
        election_ticks: 10,
        heartbeat_ticks: 2,
        snapshot_every: 5,
        trailing: 3,
        log_bytes_max: 1 << 20,
        lease: Duration::ZERO,
        snapshot_bytes: <[u8]>::len,
    };
    Core::new(config, disk.load().expect("it was written")).expect("it is whole")
}

/// Delivers messages until there are no more.
fn talk(servers: &mut BTreeMap<u64, Core>) {
    loop {
        let sent = servers.iter_mut().flat_map(|(id, server)| work(server).into_iter().map(|sent| (*id, sent)));
        let sent: Vec<_> = sent.collect();
        if sent.is_empty() {
            return;
        }
        for (from, (to, message)) in sent {
            let taken = servers.get_mut(&to).map_or(Ok(()), |server| server.step(from, &message));
            taken.expect("servers understand each other");
        }
    }
}

/// Carries out a server's effects, as if its disk was fast. Returns the messages that it sends.
fn work(server: &mut Core) -> Vec<(u64, Vec<u8>)> {
    let mut sent = Vec::new();
    let mut effects = server.take_effects();
    while !effects.is_empty() {
        for effect in effects {
            match effect {
                Effect::Persist(write) => server.persisted(write.id),
                Effect::TakeSnapshot { at } => server.snapshot_taken(at.index, b"state".to_vec()),
                Effect::Send { to, message } => sent.push((to, message)),
                _ => {}
            }
        }
        effects = server.take_effects();
    }
    sent
}
