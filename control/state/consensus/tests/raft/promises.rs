//! Tests of the core without threads or clocks: a server promises only what is on its disk, and sends only what is
//! needed.

use std::time::Duration;

use consensus::{Core, CoreConfig, Effect, LogStore, MembershipChange, MemoryStore, Write, genesis};

struct Server {
    core: Core,
    disk: MemoryStore,
}

impl Server {
    fn start(id: u64, mut disk: MemoryStore) -> Server {
        let config = CoreConfig {
            id,
            seed: 7,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_every: 100,
            trailing: 10,
            log_bytes_max: 256 << 20,
            lease: Duration::ZERO,
            snapshot_bytes: <[u8]>::len,
        };
        Server { core: Core::new(config, disk.load().unwrap()).unwrap(), disk }
    }

    /// A server that is the only voter and the leader.
    fn founder() -> Server {
        let mut disk = MemoryStore::default();
        disk.write(genesis(&[1], Vec::new())).unwrap();
        disk.sync().unwrap();
        let mut founder = Server::start(1, disk);
        founder.work();
        founder
    }

    /// Carries out all effects, including writes. Returns the messages that were sent.
    fn work(&mut self) -> Vec<Vec<u8>> {
        self.work_with_recipients().into_iter().map(|(_, message)| message).collect()
    }

    fn work_with_recipients(&mut self) -> Vec<(u64, Vec<u8>)> {
        let mut sent = Vec::new();
        let mut effects = self.core.take_effects();
        while !effects.is_empty() {
            for effect in effects {
                match effect {
                    Effect::Persist(write) => {
                        let id = write.id;
                        self.disk.write(write).unwrap();
                        self.disk.sync().unwrap();
                        self.core.persisted(id);
                    }
                    Effect::TakeSnapshot { at } => self.core.snapshot_taken(at.index, b"state".to_vec()),
                    Effect::Send { to, message } => sent.push((to, message)),
                    _ => {}
                }
            }
            effects = self.core.take_effects();
        }
        sent
    }

    fn receive(&mut self, from: u64, messages: Vec<Vec<u8>>) {
        for message in messages {
            self.core.step(from, &message).unwrap();
        }
    }
}

/// Advances time for server 1, the leader, and server 2, a learner.
fn pass_time(ticks: usize, leader: &mut Server, learner: &mut Server) {
    for _ in 0..ticks {
        leader.core.tick();
        learner.receive(1, leader.work());
        leader.receive(2, learner.work());
    }
}

#[test]
fn a_single_voter_sends_nothing_before_its_term_is_durable() {
    let mut founder = Server::founder();
    founder.core.change(&[MembershipChange::AddLearner(2)]).unwrap();
    founder.work();

    let mut server = Server::start(1, founder.disk);
    while !server.core.is_leader() {
        server.core.tick();
    }
    server.core.propose(vec![b"new".to_vec()]).unwrap();
    let effects = server.core.take_effects();
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Send { .. })), "{effects:?}");
    let Some(Effect::Persist(write)) = effects.into_iter().find(|effect| matches!(effect, Effect::Persist(_))) else {
        unreachable!("a new term is written down")
    };
    server.core.persisted(write.id);
    assert!(!server.work().is_empty(), "with the term on disk it speaks");
}

#[test]
fn a_single_voter_leads_again_without_waiting_for_a_timeout() {
    let mut founder = Server::founder();
    founder.core.propose(vec![b"last".to_vec()]).unwrap();
    founder.work();

    let mut server = Server::start(1, founder.disk);
    server.work();
    assert!(server.core.is_leader());
}

#[test]
fn a_snapshot_that_comes_too_late_does_not_stand_in_the_way_of_the_next() {
    let mut core = Server::founder().core;
    core.propose(vec![b"command".to_vec(); 200]).unwrap();
    let wanted = loop {
        let effects = core.take_effects();
        let wanted = effects.iter().find_map(|effect| match effect {
            Effect::TakeSnapshot { at } => Some(*at),
            _ => None,
        });
        if let Some(at) = wanted {
            break at;
        }
        for effect in effects {
            if let Effect::Persist(write) = effect {
                core.persisted(write.id);
            }
        }
    };
    core.snapshot_taken(wanted.index - 1, b"of before".to_vec());
    core.snapshot_taken(wanted.index, b"state".to_vec());
    let is_kept = |effect: &Effect| matches!(effect, Effect::Persist(write) if write.snapshot.is_some());
    assert!(core.take_effects().iter().any(is_kept));
}

#[test]
fn a_snapshot_that_never_left_because_the_disk_hung_is_sent_again() {
    let mut leader = Server::founder();
    let mut learner = Server::start(2, MemoryStore::default());
    leader.core.change(&[MembershipChange::AddLearner(2)]).unwrap();
    learner.receive(1, leader.work());
    let says_that_it_has_nothing = learner.work();

    leader.core.propose(vec![b"new".to_vec()]).unwrap();
    let effects = leader.core.take_effects();
    for _ in 0..21 {
        leader.core.tick();
    }
    assert!(leader.core.is_stalled(), "nobody has acknowledged {effects:?}");
    leader.receive(2, says_that_it_has_nothing);
    assert!(leader.work().is_empty(), "a leader whose disk hangs is silent");

    for effect in effects {
        if let Effect::Persist(write) = effect {
            leader.core.persisted(write.id);
        }
    }
    pass_time(200, &mut leader, &mut learner);
    assert_eq!(learner.core.applied(), leader.core.applied());
}

/// A leader, and a learner that has caught up.
fn pair() -> (Server, Server) {
    let mut leader = Server::founder();
    let mut learner = Server::start(2, MemoryStore::default());
    leader.core.change(&[MembershipChange::AddLearner(2)]).unwrap();
    pass_time(20, &mut leader, &mut learner);
    assert_eq!(learner.core.applied(), leader.core.applied());
    (leader, learner)
}

#[test]
fn a_server_whose_disk_hangs_keeps_little_in_memory_and_catches_up_later() {
    let (mut leader, mut learner) = pair();
    let mut unwritten = Vec::<Write>::new();
    for round in 0..3000 {
        if round < 100 {
            leader.core.propose(vec![vec![7; 2 << 20]]).unwrap();
        } else {
            leader.core.tick();
            learner.core.tick();
        }
        learner.receive(1, leader.work());
        for effect in learner.core.take_effects() {
            match effect {
                Effect::Persist(write) => unwritten.push(write),
                Effect::Send { .. } => unreachable!("it cannot promise anything"),
                _ => {}
            }
        }
    }
    let bytes: usize = unwritten.iter().flat_map(|write| &write.entries).map(|entry| entry.data.len()).sum();
    assert!((1..=64 << 20).contains(&bytes), "{bytes} bytes wait for the disk");

    let last = unwritten.last().unwrap().id;
    for write in unwritten {
        learner.disk.write(write).unwrap();
    }
    learner.disk.sync().unwrap();
    learner.core.persisted(last);
    let answers = learner.work();
    assert!(answers.len() < 100, "{} answers had piled up", answers.len());
    leader.receive(2, answers);
    pass_time(20, &mut leader, &mut learner);
    assert_eq!(learner.core.applied(), leader.core.applied());
}

/// A slow disk or network delays a follower by no more than its latency, because enough data is always in flight.
#[test]
fn a_slow_server_gets_megabytes_for_each_answer() {
    let (mut leader, mut learner) = pair();
    for _ in 0..64 {
        leader.core.propose(vec![vec![7; 16 << 10]; 64]).unwrap();
        leader.work();
    }
    let mut answers = Vec::new();
    for _ in 0..8 {
        leader.core.tick();
        leader.receive(2, std::mem::take(&mut answers));
        learner.receive(1, leader.work());
        answers = learner.work();
    }
    assert_eq!(learner.core.applied(), leader.core.applied());
}

#[test]
fn a_server_whose_disk_lost_what_it_had_acknowledged_says_so_and_stops() {
    let (mut leader, learner) = pair();
    for _ in 0..2 {
        leader.core.tick();
    }
    let heartbeats = leader.work();
    let after_start = |disk| {
        let mut learner = Server::start(2, disk);
        learner.receive(1, heartbeats.clone());
        learner.core.take_effects().into_iter().find_map(|effect| match effect {
            Effect::DataLost { reason } => Some(reason),
            _ => None,
        })
    };
    assert_eq!(after_start(learner.disk), None, "a restart loses nothing");
    let reason = after_start(MemoryStore::default()).unwrap();
    assert!(reason.contains("its disk lost") && reason.contains("remove-peer"), "{reason}");
}

/// Three voters, of which the first leads.
struct Three([Server; 3]);

impl Three {
    fn new() -> Three {
        let mut three = Three([1, 2, 3].map(|id| {
            let mut disk = MemoryStore::default();
            disk.write(genesis(&[1, 2, 3], Vec::new())).unwrap();
            disk.sync().unwrap();
            Server::start(id, disk)
        }));
        // The others vote only once they have run for an election timeout.
        for server in &mut three.0[1..] {
            for _ in 0..10 {
                server.core.tick();
            }
            server.work();
        }
        while !three.leader().is_leader() {
            three.leader().tick();
            three.exchange(&[]);
        }
        three
    }

    fn leader(&mut self) -> &mut Core {
        &mut self.0[0].core
    }

    /// Passes messages until there are none, except to the `deaf`. Returns how many each server got.
    fn exchange(&mut self, deaf: &[u64]) -> [usize; 3] {
        let mut got = [0; 3];
        let mut before = None;
        while before.replace(got) != Some(got) {
            for from in 1..=3 {
                for (to, message) in
                    self.0[from - 1].work_with_recipients().into_iter().filter(|(to, _)| !deaf.contains(to))
                {
                    self.0[to as usize - 1].receive(from as u64, vec![message]);
                    got[to as usize - 1] += 1;
                }
            }
        }
        got
    }

    fn write(&mut self, deaf: &[u64]) -> [usize; 3] {
        self.leader().propose(vec![b"command".to_vec()]).unwrap();
        self.exchange(deaf)
    }

    /// By how many entries each server's commit is behind the leader's log.
    fn lags(&self) -> [u64; 3] {
        let last = self.0[0].core.log().last().unwrap().0;
        self.0.each_ref().map(|server| last - server.core.commit())
    }
}

#[test]
fn a_commit_notification_is_not_acknowledged() {
    let mut three = Three::new();
    assert_eq!(three.write(&[]), [2, 2, 2]);
    assert_eq!(three.lags(), [0, 0, 0]);
}

#[test]
fn a_lost_acknowledgement_is_recovered_by_heartbeats() {
    let mut three = Three::new();
    let index = three.leader().propose(vec![b"command".to_vec()]).unwrap().index;
    for (to, message) in three.0[0].work_with_recipients() {
        three.0[to as usize - 1].receive(1, vec![message]);
    }
    drop(three.0[2].work());
    let matched = |three: &mut Three| three.leader().peers(Duration::ZERO)[2].matched;
    three.exchange(&[]);
    assert_eq!((three.lags(), matched(&mut three)), ([0, 0, 0], index - 1));
    for _ in 0..2 {
        three.leader().tick();
    }
    three.exchange(&[]);
    assert_eq!(matched(&mut three), index);
}

#[test]
fn a_busy_leader_commits_with_a_quorum_and_batches_for_the_others() {
    let mut three = Three::new();
    three.leader().hold_back();
    for _ in 0..5 {
        assert_eq!(three.write(&[]), [1, 1, 0]);
    }
    assert_eq!(three.lags(), [0, 1, 5]);
    three.leader().release();
    assert_eq!(three.exchange(&[]), [1, 1, 1]);
    assert_eq!(three.lags(), [0, 0, 0]);
}

#[test]
fn a_slow_follower_is_replaced_in_the_quorum() {
    let mut three = Three::new();
    three.leader().hold_back();
    three.write(&[2]);
    assert_eq!(three.lags()[0], 1);
    three.leader().tick();
    three.exchange(&[2]);
    assert_eq!(three.lags()[0], 0, "what was held left by itself");
    three.leader().hold_back();
    three.write(&[2]);
    assert_eq!(three.lags()[0], 0, "the other one is asked first");
}

#[test]
fn nothing_is_held_for_a_follower_whose_clients_wait() {
    let waits: [fn(&mut Three); 2] =
        [|three| three.leader().report_waiting(3), |three| three.0[2].core.read_index(1, Duration::ZERO)];
    for wait in waits {
        let mut three = Three::new();
        three.leader().hold_back();
        three.write(&[]);
        wait(&mut three);
        three.exchange(&[]);
        assert_eq!(three.lags()[2], 0);
        three.write(&[]);
        assert_eq!(three.lags()[2], 0);
    }
}
