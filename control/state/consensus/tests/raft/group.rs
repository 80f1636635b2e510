//! Tests of the public handle with real threads and disks, and messages passed in memory.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::Read;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use consensus::{
    ChangeError, Committed, Config, LogStore, MembershipChange, MemoryStore, ProposeError, Raft, ReadError,
    RestoreError, Role, SnapshotSerializer, StateMachine, StoreError, Transport, Write, is_snapshot,
};
use wait::{Limit, wait_for};

/// Delivers messages to registered servers that are not cut off.
#[derive(Clone, Default)]
struct Network {
    servers: Arc<Mutex<BTreeMap<u64, Raft>>>,
    cut: Arc<Mutex<Vec<u64>>>,
}

struct MemoryTransport {
    from: u64,
    network: Network,
}

impl Transport for MemoryTransport {
    fn send(&self, to: u64, message: Vec<u8>) {
        let cut = self.network.cut.lock().unwrap().clone();
        let servers = self.network.servers.lock().unwrap().clone();
        if cut.contains(&to) || cut.contains(&self.from) {
            return;
        }
        match (servers.get(&self.from).cloned(), servers.get(&to).cloned()) {
            (Some(sender), Some(raft)) if is_snapshot(&message) => {
                let from = self.from;
                thread::spawn(move || send_snapshot(&sender, &raft, &message).map(|()| raft.step(from, message)));
            }
            (_, Some(raft)) => raft.step(self.from, message),
            _ => {}
        }
    }
}

/// Transfers a snapshot as a server does, but without a network.
fn send_snapshot(sender: &Raft, receiver: &Raft, message: &[u8]) -> Result<(), StoreError> {
    let mut file = sender.open_snapshot(message)?;
    if let Some(mut writer) = receiver.receive_snapshot(message)? {
        let mut chunk = vec![0; 300_000];
        while !writer.is_complete() {
            let read = file.read(&mut chunk).unwrap();
            writer.add(&chunk[..read], file.checksum()).unwrap();
        }
        writer.finish()?;
    }
    Ok(())
}

/// A state machine that records every command in order.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<Vec<u8>>>>);

impl StateMachine for Recorder {
    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<u8> {
        self.0.lock().unwrap().push(data.to_vec());
        index.to_string().into_bytes()
    }

    fn snapshot(&self) -> SnapshotSerializer {
        let state = self.0.lock().unwrap().join(&b'\n');
        Box::new(move |to| to.write_all(&state))
    }

    fn restore(&mut self, _index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError> {
        let mut data = Vec::new();
        snapshot.read_to_end(&mut data).map_err(|error| RestoreError { reason: error.to_string() })?;
        let lines = data.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        *self.0.lock().unwrap() = lines.map(<[u8]>::to_vec).collect();
        Ok(())
    }
}

struct Server {
    raft: Raft,
    recorder: Recorder,
    directory: tempfile::TempDir,
}

fn config(id: u64, directory: &tempfile::TempDir, seed: u64) -> Config {
    Config {
        tick: Duration::from_millis(20),
        on_fatal: Arc::new(|reason| panic!("fatal: {reason}")),
        ..Config::new(id, directory.path(), seed)
    }
}

fn start(network: &Network, config: Config, directory: tempfile::TempDir) -> Server {
    let recorder = Recorder::default();
    let transport = Arc::new(MemoryTransport { from: config.id, network: network.clone() });
    let id = config.id;
    let raft = Raft::start(config, transport, Box::new(recorder.clone())).unwrap();
    network.servers.lock().unwrap().insert(id, raft.clone());
    Server { raft, recorder, directory }
}

fn group(network: &Network, ids: &[u64]) -> Vec<Server> {
    let start_one = |id: &u64| {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { bootstrap: Some(ids.to_vec()), ..config(*id, &directory, *id) };
        start(network, config, directory)
    };
    ids.iter().map(start_one).collect()
}

fn stop(network: &Network, server: &Server) {
    network.servers.lock().unwrap().remove(&server.raft.status().id);
    server.raft.shutdown();
}

fn shut_down(rafts: &[Raft]) {
    for raft in rafts {
        raft.shutdown();
    }
}

fn leader(servers: &[Server]) -> usize {
    let position = || servers.iter().position(|server| server.raft.status().role == Role::Leader);
    eventually("a leader", || position().is_some());
    position().unwrap()
}

#[track_caller]
fn eventually(what: &str, condition: impl FnMut() -> bool) {
    wait_for(what, Limit::secs(20).every_ms(5), condition);
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn wait<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

#[test]
fn one_server_leads_at_once_and_keeps_its_log_over_a_restart() {
    let network = Network::default();
    let servers = group(&network, &[1]);
    leader(&servers);
    let Committed { index, response } = wait(servers[0].raft.propose(b"first".to_vec())).unwrap();
    assert_eq!(response, index.to_string().into_bytes());
    stop(&network, &servers[0]);
    let Some(Server { directory, .. }) = servers.into_iter().next() else { unreachable!() };

    let again = start(&network, config(1, &directory, 2), directory);
    eventually("the command is replayed", || *again.recorder.0.lock().unwrap() == [b"first".to_vec()]);
    assert!(wait(again.raft.read_index()).unwrap() >= index);
    stop(&network, &again);
}

#[test]
fn loss_of_the_leader_heals_and_keeps_what_was_acknowledged() {
    let network = Network::default();
    let mut servers = group(&network, &[1, 2, 3]);
    let first = leader(&servers);
    for command in 0..50_u8 {
        wait(servers[first].raft.propose(vec![command + 100])).unwrap();
    }
    stop(&network, &servers[first]);
    servers.remove(first);
    let second = leader(&servers);
    wait(servers[second].raft.propose(b"after".to_vec())).unwrap();
    let expected: Vec<Vec<u8>> = (0..50_u8).map(|command| vec![command + 100]).chain([b"after".to_vec()]).collect();
    for server in &servers {
        eventually("both survivors agree", || *server.recorder.0.lock().unwrap() == expected);
    }
    for server in &servers {
        stop(&network, server);
    }
}

#[test]
fn followers_redirect_writes_and_read_through_the_leader() {
    let network = Network::default();
    let servers = group(&network, &[1, 2, 3]);
    let leading = leader(&servers);
    let leader_id = servers[leading].raft.status().id;
    let Committed { index, .. } = wait(servers[leading].raft.propose(b"x".to_vec())).unwrap();
    let follower = &servers[(leading + 1) % 3];
    eventually("the follower knows", || follower.raft.status().leader == Some(leader_id));
    let error = wait(follower.raft.propose(b"y".to_vec())).unwrap_err();
    assert_eq!(error, ProposeError::NotLeader { leader: Some(leader_id) });
    assert!(wait(follower.raft.read_index()).unwrap() >= index);
    assert!(follower.raft.status().applied >= index);
    for server in &servers {
        stop(&network, server);
    }
}

#[test]
fn a_cut_off_leader_steps_down_and_neither_writes_nor_reads() {
    let network = Network::default();
    let servers = group(&network, &[1, 2, 3]);
    let old = leader(&servers);
    let old_id = servers[old].raft.status().id;
    network.cut.lock().unwrap().push(old_id);
    let written = servers[old].raft.propose(b"lost".to_vec());
    let read = servers[old].raft.read_index();
    assert_eq!(wait(written).unwrap_err(), ProposeError::Dropped);
    assert_eq!(wait(read).unwrap_err(), ReadError::NoLeader { leader: None });
    eventually("the others elect", || {
        servers.iter().any(|server| server.raft.status().role == Role::Leader && server.raft.status().id != old_id)
    });
    network.cut.lock().unwrap().clear();
    eventually("the old leader follows", || servers[old].raft.status().leader.is_some_and(|id| id != old_id));
    for server in &servers {
        stop(&network, server);
    }
}

#[test]
fn a_server_joins_by_snapshot_and_is_promoted_and_removed() {
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    let first = Config { bootstrap: Some(vec![1]), snapshot_every: 20, trailing: 5, ..config(1, &directory, 1) };
    let first = start(&network, first, directory);
    leader(std::slice::from_ref(&first));
    for command in 0..100_u8 {
        wait(first.raft.propose(vec![command + 100])).unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let second = start(&network, config(2, &directory, 2), directory);
    let promote = || wait(first.raft.change(vec![MembershipChange::Promote(2)]));
    assert_eq!(promote().unwrap_err(), ChangeError::Refused { reason: "only a learner can be promoted" });
    wait(first.raft.change(vec![MembershipChange::AddLearner(2)])).unwrap();
    eventually("the learner has the state", || second.recorder.0.lock().unwrap().len() == 100);
    assert_eq!(second.raft.status().role, Role::Learner);
    eventually("the leader knows and promotes", || promote().is_ok());
    eventually("both vote", || second.raft.status().voters == [1, 2] && second.raft.status().role == Role::Follower);
    wait(first.raft.propose(b"with two".to_vec())).unwrap();
    eventually("the second follows", || second.recorder.0.lock().unwrap().len() == 101);
    assert!(matches!(wait(first.raft.change(vec![MembershipChange::Remove(1)])), Err(ChangeError::Refused { .. })));
    eventually("the second leads", || {
        // Raft gives up a transfer after an election timeout, which a busy machine may exceed.
        first.raft.transfer_leader(2);
        second.raft.status().role == Role::Leader
    });
    eventually("the first is removed", || wait(second.raft.change(vec![MembershipChange::Remove(1)])).is_ok());
    stop(&network, &first);
    wait(second.raft.propose(b"alone".to_vec())).unwrap();
    assert_eq!(second.raft.status().voters, [2]);
    stop(&network, &second);
}

#[test]
fn more_than_the_bound_is_refused_as_overloaded() {
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    // The second voter does not exist, so nothing commits and every request waits.
    let config = Config { bootstrap: Some(vec![1, 2]), pending_max: 3, ..config(1, &directory, 1) };
    let server = start(&network, config, directory);
    let waiting: Vec<_> = (0..3).map(|_| server.raft.read_index()).collect();
    assert_eq!(wait(server.raft.propose(b"x".to_vec())).unwrap_err(), ProposeError::Overloaded);
    server.raft.shutdown();
    for read in waiting {
        assert_eq!(wait(read).unwrap_err(), ReadError::Stopped);
    }
}

#[test]
fn removing_a_server_must_leave_a_majority_that_answers() {
    let network = Network::default();
    let mut servers = group(&network, &[1, 2, 3]);
    let first = leader(&servers);
    let leading = servers.remove(first);
    let active = || wait(leading.raft.peers()).unwrap().iter().filter(|peer| peer.is_active && peer.is_voter).count();
    eventually("everybody answers", || active() == 3);
    let alive = &servers[0];
    let dead = &servers[1];
    let alive_id = alive.raft.status().id;
    let dead_id = dead.raft.status().id;
    stop(&network, dead);
    eventually("the loss is noticed", || active() == 2);
    let error = wait(leading.raft.may_change(vec![MembershipChange::Remove(alive_id)])).unwrap_err();
    assert!(error.to_string().contains("too few of the other voters"), "{error}");
    assert_eq!(wait(leading.raft.change(vec![MembershipChange::Remove(alive_id)])).unwrap_err(), error);
    wait(leading.raft.change(vec![MembershipChange::Remove(dead_id)])).unwrap();
    wait(leading.raft.propose(b"with two".to_vec())).unwrap();
    stop(&network, alive);
    stop(&network, &leading);
}

#[test]
fn servers_are_replaced_in_one_step_without_a_failed_write() {
    let network = Network::default();
    let mut servers = group(&network, &[1, 2, 3]);
    let first = leader(&servers);
    let leading = servers.remove(first);
    let change = |changes: &[MembershipChange]| wait(leading.raft.change(changes.to_vec()));
    let joining: Vec<Server> = [4, 5]
        .map(|id| {
            let directory = tempfile::tempdir().unwrap();
            start(&network, config(id, &directory, id), directory)
        })
        .into();
    change(&[MembershipChange::AddLearner(4), MembershipChange::AddLearner(5)]).unwrap();
    let gone: Vec<u64> = servers.iter().map(|server| server.raft.status().id).collect();
    let replace = || {
        wait(leading.raft.propose(b"meanwhile".to_vec())).unwrap();
        let removals = gone.iter().map(|id| MembershipChange::Remove(*id));
        change(&removals.chain([4, 5].map(MembershipChange::Promote)).collect::<Vec<_>>()).is_ok()
    };
    eventually("both new servers replace both old ones", replace);
    let now = [leading.raft.status().id, 4, 5].to_vec();
    eventually("the old ones are out", || joining.iter().all(|server| server.raft.status().voters == now));
    for server in &servers {
        stop(&network, server);
    }
    wait(leading.raft.propose(b"without them".to_vec())).unwrap();
    for server in joining.iter().chain([&leading]) {
        stop(&network, server);
    }
}

#[test]
fn a_leader_with_a_lease_reads_alone_and_not_for_long() {
    let network = Network::default();
    let directories: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let start_one = |id: u64| {
        let directory = &directories[id as usize - 1];
        let config = Config { bootstrap: Some(vec![1, 2, 3]), lease_reads: true, ..config(id, directory, id) };
        let transport = Arc::new(MemoryTransport { from: id, network: network.clone() });
        let raft = Raft::start(config, transport, Box::new(Recorder::default())).unwrap();
        network.servers.lock().unwrap().insert(id, raft.clone());
        raft
    };
    let rafts: Vec<Raft> = (1..=3).map(start_one).collect();
    let leading = || rafts.iter().find(|raft| raft.status().role == Role::Leader);
    eventually("a leader", || leading().is_some());
    let leader = leading().unwrap();
    wait(leader.propose(b"x".to_vec())).unwrap();
    eventually("the lease serves reads without a quorum", || {
        network.cut.lock().unwrap().clear();
        let confirmed = wait(leader.read_index()).is_ok();
        network.cut.lock().unwrap().push(leader.status().id);
        let begun = Instant::now();
        confirmed && wait(leader.read_index()).is_ok() && begun.elapsed() < Duration::from_millis(100)
    });
    thread::sleep(Duration::from_millis(200));
    assert!(matches!(wait(leader.read_index()), Err(ReadError::NoLeader { .. })));
    shut_down(&rafts);
}

/// A state machine that applies nothing while its gate is shut.
#[derive(Clone, Default)]
struct Gated {
    recorder: Recorder,
    shut: Arc<AtomicBool>,
}

impl StateMachine for Gated {
    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<u8> {
        while self.shut.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(1));
        }
        self.recorder.apply(index, data)
    }

    fn snapshot(&self) -> SnapshotSerializer {
        self.recorder.snapshot()
    }

    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError> {
        self.recorder.restore(index, snapshot)
    }
}

#[test]
fn a_follower_that_applies_slowly_holds_a_bounded_backlog_and_catches_up() {
    let network = Network::default();
    let directories: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let machines: Vec<Gated> = (0..3).map(|_| Gated::default()).collect();
    let start_one = |id: u64| {
        let at = id as usize - 1;
        let config =
            Config { bootstrap: Some(vec![1, 2, 3]), apply_bytes_max: 64 << 10, ..config(id, &directories[at], id) };
        let transport = Arc::new(MemoryTransport { from: id, network: network.clone() });
        let raft = Raft::start(config, transport, Box::new(machines[at].clone())).unwrap();
        network.servers.lock().unwrap().insert(id, raft.clone());
        raft
    };
    let rafts: Vec<Raft> = (1..=3).map(start_one).collect();
    eventually("a leader", || rafts.iter().any(|raft| raft.status().role == Role::Leader));
    let leading = rafts.iter().position(|raft| raft.status().role == Role::Leader).unwrap();
    let slow = (leading + 1) % 3;
    machines[slow].shut.store(true, Ordering::Relaxed);
    let mut most = 0;
    for _ in 0..400 {
        wait(rafts[leading].propose(vec![b'x'; 4 << 10])).unwrap();
        most = most.max(rafts[slow].apply_backlog());
    }
    assert!(most > 64 << 10 && most < 400 << 10, "1.6 MiB were written, {most} bytes waited");
    assert_eq!(rafts[leading].status().role, Role::Leader);
    machines[slow].shut.store(false, Ordering::Relaxed);
    eventually("it catches up", || machines[slow].recorder.0.lock().unwrap().len() == 400);
    shut_down(&rafts);
}

/// A disk that can be made to hang, to fail or to be full.
#[derive(Clone, Default)]
struct BadDisk {
    store: MemoryStore,
    full: Arc<AtomicBool>,
    hangs: Arc<AtomicBool>,
    fails: Arc<AtomicBool>,
}

impl LogStore for BadDisk {
    fn has_space(&self, _bytes: usize) -> bool {
        !self.full.load(Ordering::Relaxed)
    }

    fn load(&mut self) -> Result<consensus::StoredState, StoreError> {
        self.store.load()
    }

    fn write(&mut self, write: Write) -> Result<(), StoreError> {
        self.store.write(write)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        while self.hangs.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(5));
        }
        if self.fails.load(Ordering::Relaxed) {
            let source = std::io::Error::other("input/output error");
            return Err(StoreError::Io { operation: "sync", path: "raft.redb".into(), source });
        }
        self.store.sync()
    }
}

fn start_on(disk: &BadDisk, network: &Network, config: Config) -> (Raft, Recorder) {
    let recorder = Recorder::default();
    let transport = Arc::new(MemoryTransport { from: config.id, network: network.clone() });
    let id = config.id;
    let raft = Raft::start_on(Box::new(disk.clone()), config, transport, Box::new(recorder.clone())).unwrap();
    network.servers.lock().unwrap().insert(id, raft.clone());
    (raft, recorder)
}

#[test]
fn a_hung_disk_costs_leadership_and_not_the_group() {
    a_disk_out_of_use_costs_leadership(|disk| &disk.hangs);
}

#[test]
fn a_full_disk_costs_leadership_until_it_has_space_again() {
    a_disk_out_of_use_costs_leadership(|disk| &disk.full);
}

fn group_on_bad_disks(directory: &tempfile::TempDir) -> (Vec<BadDisk>, Vec<Raft>) {
    let network = Network::default();
    let disks: Vec<BadDisk> = (0..3).map(|_| BadDisk::default()).collect();
    let start = |id: u64| {
        let data_dir = directory.path().join(id.to_string());
        let config = Config { bootstrap: Some(vec![1, 2, 3]), data_dir, ..config(id, directory, id) };
        start_on(&disks[id as usize - 1], &network, config).0
    };
    let rafts = (1..=3).map(start).collect();
    (disks, rafts)
}

#[test]
fn a_group_without_a_majority_of_free_disks_refuses_writes_and_answers_reads() {
    let directory = tempfile::tempdir().unwrap();
    let (disks, rafts) = group_on_bad_disks(&directory);
    let propose = |command: &[u8]| rafts.iter().map(|raft| wait(raft.propose(command.to_vec()))).collect::<Vec<_>>();
    let leading = || rafts.iter().position(|raft| raft.status().role == Role::Leader);
    let answers_reads = || rafts.iter().all(|raft| wait(raft.read_index()).is_ok());
    eventually("a leader", answers_reads);
    for disk in &disks {
        disk.full.store(true, Ordering::Relaxed);
    }
    eventually("all notice", || rafts.iter().all(Raft::is_disk_full));
    eventually("the leader refuses", || propose(b"refused").contains(&Err(ProposeError::DiskFull)));
    eventually("all answer reads", answers_reads);

    // Elections still work, and a leader with disk space rejects writes for its followers.
    disks[0].full.store(false, Ordering::Relaxed);
    eventually("the server with disk space leads", || {
        for raft in &rafts {
            raft.transfer_leader(1);
        }
        leading() == Some(0) && !rafts[0].is_disk_full()
    });
    eventually("all answer reads", answers_reads);
    eventually("it refuses", || propose(b"refused").contains(&Err(ProposeError::DiskFull)));

    disks[1].full.store(false, Ordering::Relaxed);
    eventually("a majority takes commands", || propose(b"after").iter().any(Result::is_ok));
    shut_down(&rafts);
}

fn a_disk_out_of_use_costs_leadership(fault: fn(&BadDisk) -> &AtomicBool) {
    let directory = tempfile::tempdir().unwrap();
    let (disks, rafts) = group_on_bad_disks(&directory);
    let leading = || rafts.iter().position(|raft| raft.status().role == Role::Leader);
    eventually("a leader", || leading().is_some());
    let hung = leading().unwrap();
    fault(&disks[hung]).store(true, Ordering::Relaxed);
    let lost = rafts[hung].propose(b"stuck".to_vec());
    let others = || rafts.iter().enumerate().filter(|(at, _)| *at != hung).map(|(_, raft)| raft);
    eventually("another one leads", || others().any(|raft| raft.status().role == Role::Leader));
    let next = others().find(|raft| raft.status().role == Role::Leader).unwrap();
    wait(next.propose(b"goes on".to_vec())).unwrap();
    // A leader that has noticed its full disk refuses the command.
    let error = wait(lost).unwrap_err();
    let is_refused = rafts[hung].is_disk_full() && matches!(error, ProposeError::NotLeader { .. });
    assert!(error == ProposeError::Dropped || is_refused, "{error}");
    fault(&disks[hung]).store(false, Ordering::Relaxed);
    eventually("the hung one catches up", || rafts[hung].status().applied >= next.status().applied);
    shut_down(&rafts);
}

#[test]
fn a_lone_server_with_a_full_disk_refuses_writes_until_it_has_space_again() {
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    let disk = BadDisk::default();
    let config = Config { bootstrap: Some(vec![1]), ..config(1, &directory, 1) };
    let (raft, recorder) = start_on(&disk, &network, config.clone());
    wait(raft.propose(b"before".to_vec())).unwrap();
    disk.full.store(true, Ordering::Relaxed);
    eventually("it notices", || raft.is_disk_full());
    assert_eq!(wait(raft.propose(b"refused".to_vec())), Err(ProposeError::DiskFull));
    wait(raft.read_index()).unwrap();
    raft.shutdown();
    assert_eq!(recorder.0.lock().unwrap().len(), 1);

    // It starts on the full disk, and its reads cover every acknowledged command.
    let (raft, recorder) = start_on(&disk, &network, config);
    eventually("it answers reads", || wait(raft.read_index()).is_ok());
    assert_eq!(wait(raft.propose(b"refused".to_vec())), Err(ProposeError::DiskFull));
    assert_eq!(recorder.0.lock().unwrap().len(), 1);
    disk.full.store(false, Ordering::Relaxed);
    eventually("it takes commands", || wait(raft.propose(b"after".to_vec())).is_ok());
    assert_eq!(recorder.0.lock().unwrap().len(), 2);
    raft.shutdown();
}

#[test]
fn a_failed_fsync_ends_the_server_before_it_answers() {
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    let disk = BadDisk::default();
    let fatal_errors: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = fatal_errors.clone();
    let config = Config {
        bootstrap: Some(vec![1]),
        on_fatal: Arc::new(move |reason| recorded.lock().unwrap().push(reason.to_owned())),
        ..config(1, &directory, 1)
    };
    let (raft, recorder) = start_on(&disk, &network, config);
    wait(raft.propose(b"good".to_vec())).unwrap();
    disk.fails.store(true, Ordering::Relaxed);
    assert_eq!(wait(raft.propose(b"bad".to_vec())).unwrap_err(), ProposeError::Stopped);
    assert_eq!(*recorder.0.lock().unwrap(), [b"good".to_vec()]);
    assert!(fatal_errors.lock().unwrap()[0].contains("input/output error"));
    raft.shutdown();
}

/// A recorder whose snapshot has many megabytes.
struct Heavy {
    recorder: Recorder,
    megabytes: usize,
}

impl StateMachine for Heavy {
    fn apply(&mut self, index: u64, data: &[u8]) -> Vec<u8> {
        self.recorder.apply(index, data)
    }

    fn snapshot(&self) -> SnapshotSerializer {
        let recorder = self.recorder.snapshot();
        let megabytes = self.megabytes;
        Box::new(move |to| {
            (0..megabytes).try_for_each(|_| to.write_all(&[b'\n'; 1 << 20]))?;
            recorder(to)
        })
    }

    fn restore(&mut self, index: u64, snapshot: &mut dyn Read) -> Result<(), RestoreError> {
        self.recorder.restore(index, snapshot)
    }
}

/// To measure a larger snapshot, set `SNAPSHOT_MB=400` and use `--nocapture`.
#[test]
fn a_large_snapshot_is_saved_and_sent_while_the_leader_goes_on() {
    let megabytes = std::env::var("SNAPSHOT_MB").map_or(16, |megabytes| megabytes.parse().unwrap());
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    let recorders: Vec<Recorder> = (0..4).map(|_| Recorder::default()).collect();
    let start_one = |id: u64| {
        let config = Config {
            bootstrap: (id < 4).then(|| vec![1, 2, 3]),
            data_dir: directory.path().join(id.to_string()),
            tick: Duration::from_millis(50),
            ..config(id, &directory, id)
        };
        let machine = Heavy { recorder: recorders[id as usize - 1].clone(), megabytes };
        let raft =
            Raft::start(config, Arc::new(MemoryTransport { from: id, network: network.clone() }), Box::new(machine))
                .unwrap();
        network.servers.lock().unwrap().insert(id, raft.clone());
        raft
    };
    let rafts: Vec<Raft> = (1..=4).map(start_one).collect();
    let leading = || rafts.iter().find(|raft| raft.status().role == Role::Leader);
    eventually("a leader", || leading().is_some());
    let leader = leading().unwrap();
    let term = leader.status().term;
    // Every server takes a snapshot when the membership changes, and the new member receives one.
    wait(leader.change(vec![MembershipChange::AddLearner(4)])).unwrap();
    let mut written = 0;
    let mut longest = Duration::ZERO;
    while recorders[3].0.lock().unwrap().is_empty() {
        let begun = Instant::now();
        wait(leader.propose(b"meanwhile".to_vec())).unwrap();
        written += 1;
        longest = longest.max(begun.elapsed());
    }
    println!("{megabytes} MiB saved by four and sent to one: {written} writes meanwhile, the longest took {longest:?}");
    assert_eq!((leader.status().role, leader.status().term), (Role::Leader, term));
    shut_down(&rafts);
}

#[test]
fn a_server_whose_disk_lost_entries_does_not_start_again() {
    let network = Network::default();
    let directory = tempfile::tempdir().unwrap();
    let fatal_errors: Arc<Mutex<Vec<String>>> = Arc::default();
    let config = || {
        let recorded = fatal_errors.clone();
        Config {
            on_fatal: Arc::new(move |reason| recorded.lock().unwrap().push(reason.to_owned())),
            ..config(1, &directory, 1)
        }
    };
    let (raft, _) = start_on(&BadDisk::default(), &network, config());
    // A heartbeat of server 2 in term 5: this server had acknowledged entry 9.
    raft.step(2, b"\x08\x08\x10\x01\x18\x02\x20\x05\x40\x09".to_vec());
    eventually("it stops", || !fatal_errors.lock().unwrap().is_empty());
    raft.shutdown();
    let transport = Arc::new(MemoryTransport { from: 1, network });
    let again = Raft::start_on(Box::new(BadDisk::default()), config(), transport, Box::new(Recorder::default()));
    let error = again.map(drop).unwrap_err();
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("remove-peer"), "{error}");
}

#[test]
fn garbage_from_a_peer_is_dropped() {
    let network = Network::default();
    let servers = group(&network, &[1]);
    leader(&servers);
    // The last one is a snapshot at index 50 in term 5, whose file was not transferred.
    let snapshot = b"\x08\x07\x10\x01\x18\x02\x20\x05\x4a\x0a\x12\x08\x0a\x02\x08\x01\x10\x32\x18\x05".to_vec();
    for garbage in [vec![], vec![0xff; 40], b"\x08\x03\x10\x01\x18\x02".to_vec(), snapshot] {
        servers[0].raft.step(2, garbage);
    }
    wait(servers[0].raft.propose(b"fine".to_vec())).unwrap();
    // The snapshot is well-formed.
    eventually("the others are counted", || servers[0].raft.refused_messages() == 3);
    stop(&network, &servers[0]);
}

#[test]
fn a_message_with_a_forged_sender_is_dropped() {
    let network = Network::default();
    let servers = group(&network, &[1]);
    leader(&servers);
    let raft = &servers[0].raft;
    // A heartbeat from server 2 in term 99.
    let message = b"\x08\x08\x10\x01\x18\x02\x20\x63".to_vec();
    raft.step(3, message.clone());
    wait(raft.propose(b"fine".to_vec())).unwrap();
    assert!(raft.status().term < 99);
    raft.step(2, message);
    eventually("its own message is taken in", || raft.status().term >= 99);
    stop(&network, &servers[0]);
}
