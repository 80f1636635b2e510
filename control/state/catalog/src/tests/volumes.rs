//! Tests of CSI volumes: whatever plans say, no allocation gets a volume against its access mode,
//! or on a node from which it is being detached.

use super::fixtures::*;
use cluster_state::scheduling::claims::Volumes;
use cluster_state::{Command, CsiVolume, Refusal, VolumeChange};
use model::{AllocId, ClientStatus, CsiNode, CsiPlugin, Job, Node, NodeId, VolumeAccess, VolumeKind, VolumeRequest};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn mounting_node(n: u128) -> Node {
    let mut node = node(n, &format!("n{n}"));
    let here = CsiNode { healthy: true, name: format!("i-{n}"), ..CsiNode::default() };
    node.inventory.plugins.insert("ebs".to_owned(), CsiPlugin { node: Some(here), ..CsiPlugin::default() });
    node
}

fn volume(id: &str) -> CsiVolume {
    let id = id.to_owned();
    let plugin = "ebs".to_owned();
    CsiVolume { id, plugin, access: VolumeAccess::CSI.into(), ..CsiVolume::default() }
}

pub(super) fn job_with(name: &str, access: VolumeAccess, read_only: bool) -> Job {
    let mut job = job(name, 9);
    job.groups[0].volumes = vec![VolumeRequest {
        kind: VolumeKind::Csi,
        source: "db".to_owned(),
        read_only,
        access,
        ..fixtures::volume_request()
    }];
    job
}

fn cluster() -> Log {
    let mut log = Log::ready();
    (1..4).for_each(|n| drop(log.must(Command::RegisterNode(Box::new(mounting_node(n))))));
    log.volume(VolumeChange::Register(Box::new(volume("db")))).unwrap();
    log
}

impl Log {
    fn volume(&mut self, change: VolumeChange) -> Result<(), Refusal> {
        self.apply(Command::ChangeVolume { change, evals: Vec::new() }).map(drop)
    }

    fn attached(&self) -> BTreeSet<NodeId> {
        self.state.volumes().volume("db").into_iter().flat_map(|volume| volume.attached.keys().copied()).collect()
    }

    pub(super) fn end(&mut self, id: AllocId, client: ClientStatus) {
        let node_id = self.state.allocs().get(id).unwrap().node_id;
        let epoch = self.state.nodes().get(node_id).unwrap().epoch;
        let updates = vec![self.update_of(id, client)];
        self.must(Command::UpdateAllocs { node_id, epoch, updates, evals: Vec::new() });
    }

    /// Places the allocation. Returns whether the catalog accepted it.
    pub(super) fn place_on(&mut self, job: &str, slot: u32, id: AllocId, node: u128) -> bool {
        let mut alloc = self.placement(job, slot, id);
        alloc.node_id = node_id(node);
        self.apply_plan(job, vec![alloc], Vec::new()).is_empty()
    }
}

#[test]
fn a_volume_is_detached_before_it_moves() {
    let mut log = cluster();
    log.register(job_with("db", VolumeAccess::Writer, false));
    let id = "db".to_owned();
    let node_id = node_id(1);
    let attach = VolumeChange::Attach { id: id.clone(), node_id, node_name: "i-1".to_owned() };
    assert!(log.volume(attach.clone()).is_err(), "no allocation there claims it");
    assert!(log.place_on("db", 0, alloc_id(1), 1));
    assert!(!log.place_on("db", 1, alloc_id(2), 1), "it has its only user");
    log.volume(attach).unwrap();
    let leave = VolumeChange::BeginDetach { id: id.clone(), node_id };
    assert!(log.volume(leave.clone()).is_err(), "it is in use");
    assert!(log.volume(VolumeChange::Deregister { id: id.clone(), force: false }).is_err());
    log.end(alloc_id(1), ClientStatus::Complete);
    assert!(!log.place_on("db", 0, alloc_id(3), 2), "it is still attached to the first node");
    log.volume(leave).unwrap();
    assert!(!log.place_on("db", 0, alloc_id(4), 1), "it is being detached");
    log.volume(VolumeChange::Detached { id: id.clone(), node_id }).unwrap();
    assert!(log.place_on("db", 0, alloc_id(5), 2));
    let other = CsiVolume { external_id: "another".to_owned(), ..volume("db") };
    assert!(log.volume(VolumeChange::Register(Box::new(other))).is_err());
    log.end(alloc_id(5), ClientStatus::Failed);
    log.volume(VolumeChange::Deregister { id, force: false }).unwrap();
    assert!(!log.place_on("db", 0, alloc_id(6), 2), "it is not known any more");
}

#[test]
fn a_restore_keeps_current_attachments() {
    let mut log = cluster();
    log.register(job_with("db", VolumeAccess::Writer, false));
    let attach = |id: &str, node| VolumeChange::Attach {
        id: id.to_owned(),
        node_id: node_id(node),
        node_name: format!("i-{node}"),
    };
    assert!(log.place_on("db", 0, alloc_id(1), 1));
    log.volume(attach("db", 1)).unwrap();
    let image = Box::new(log.state.image());

    // After the image was taken, the volume moves and another one is registered.
    log.end(alloc_id(1), ClientStatus::Complete);
    log.volume(VolumeChange::Detached { id: "db".to_owned(), node_id: node_id(1) }).unwrap();
    assert!(log.place_on("db", 0, alloc_id(2), 2));
    log.volume(attach("db", 2)).unwrap();
    for id in ["new", "unused"] {
        log.volume(VolumeChange::Register(Box::new(volume(id)))).unwrap();
    }
    let mut other = job_with("other", VolumeAccess::Writer, false);
    other.groups[0].volumes[0].source = "new".to_owned();
    log.register(other);
    assert!(log.place_on("other", 0, alloc_id(3), 3));
    log.volume(attach("new", 3)).unwrap();

    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!(log.attached(), BTreeSet::from([node_id(2)]));
    let known: Vec<&str> = log.state.volumes().csi_volumes().map(|volume| volume.id.as_str()).collect();
    assert_eq!(known, ["db", "new"], "what is attached has yet to be taken off its node");
}

#[derive(Clone, Debug)]
enum Step {
    Place { job: usize, slot: u32, node: u128 },
    End { pick: usize, client: ClientStatus },
    Attach { node: u128 },
    Leave { node: u128 },
    Detached { node: u128 },
    Again,
}

fn step() -> impl Strategy<Value = Step> {
    let clients = prop::sample::select(vec![ClientStatus::Running, ClientStatus::Complete, ClientStatus::Failed]);
    prop_oneof![
        5 => (0..8usize, 0..9u32, 1..4u128).prop_map(|(job, slot, node)| Step::Place { job, slot, node }),
        4 => (0..16usize, clients).prop_map(|(pick, client)| Step::End { pick, client }),
        2 => (1..4u128).prop_map(|node| Step::Attach { node }),
        2 => (1..4u128).prop_map(|node| Step::Leave { node }),
        2 => (1..4u128).prop_map(|node| Step::Detached { node }),
        1 => Just(Step::Again),
    ]
}

/// One job per access mode, and some that only read what others write.
fn jobs() -> Vec<Job> {
    let writers = VolumeAccess::CSI.into_iter().map(|access| job_with(access.as_str(), access, false));
    let readers = [VolumeAccess::Writer, VolumeAccess::SharedSingleWriter, VolumeAccess::SharedWriter];
    let readers = readers.map(|access| job_with(&format!("{}-ro", access.as_str()), access, true));
    writers.chain(readers).collect()
}

fn happen(log: &mut Log, jobs: &[Job], step: Step, number: u128) {
    let id = "db".to_owned();
    // Refused steps change nothing and are fine here.
    let _ = match step {
        Step::Place { job, slot, node } => {
            log.place_on(jobs[job].id.name(), slot, alloc_id(1000 + number), node);
            Ok(())
        }
        Step::End { pick, client } => {
            let live: Vec<AllocId> =
                log.state.allocs().iter().filter(|alloc| alloc.is_live()).map(|alloc| alloc.id).collect();
            if let Some(id) = live.get(pick % live.len().max(1)) {
                log.end(*id, client);
            }
            Ok(())
        }
        Step::Attach { node } => {
            log.volume(VolumeChange::Attach { id, node_id: node_id(node), node_name: format!("i-{node}") })
        }
        Step::Leave { node } => log.volume(VolumeChange::BeginDetach { id, node_id: node_id(node) }),
        // Only volumes that are being detached can become detached.
        Step::Detached { node } => {
            let known =
                log.state.volumes().volume("db").and_then(|volume| volume.attached.get(&node_id(node)).cloned());
            match known.filter(|here| here.detaching) {
                Some(_) => log.volume(VolumeChange::Detached { id, node_id: node_id(node) }),
                None => Ok(()),
            }
        }
        Step::Again => log.volume(VolumeChange::Register(Box::new(volume("db")))),
    };
}

fn nobody_has_it_wrongly(log: &Log) {
    let live = || log.state.allocs().iter().filter(|alloc| alloc.is_live());
    let mut writers = 0;
    let mut ways = BTreeSet::new();
    let mut nodes: BTreeMap<NodeId, u32> = BTreeMap::new();
    for alloc in live() {
        let request = &alloc.task_group().unwrap().volumes[0];
        writers += u32::from(request.writes());
        ways.insert(request.access);
        *nodes.entry(alloc.node_id).or_default() += 1;
    }
    assert!(ways.len() <= 1, "claimed with several access modes: {ways:?}");
    let attached = log.attached();
    match ways.first() {
        None => {}
        Some(VolumeAccess::SharedReader) => assert_eq!(writers, 0),
        Some(VolumeAccess::SharedSingleWriter) => assert!(writers <= 1),
        Some(VolumeAccess::SharedWriter) => {}
        Some(_) => {
            assert_eq!(nodes.values().sum::<u32>(), 1);
            assert!(attached.iter().all(|node| nodes.contains_key(node)), "it is attached elsewhere, too");
        }
    }
    let volume = log.state.volumes().volume("db").unwrap();
    let leaving = volume.attached.iter().filter(|(_, here)| here.detaching);
    leaving.for_each(|(node, _)| assert!(!nodes.contains_key(node), "detached while in use"));
    let claims = log.state.volumes().claims("db").map_or(0, |claims| claims.holders().count());
    assert_eq!(claims, live().count());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn claims_never_violate_the_access_mode(steps in prop::collection::vec(step(), 1..80)) {
        let mut log = cluster();
        let jobs = jobs();
        jobs.iter().cloned().for_each(|job| log.register(job));
        for (number, step) in steps.into_iter().enumerate() {
            happen(&mut log, &jobs, step, number as u128);
            nobody_has_it_wrongly(&log);
        }
    }
}
