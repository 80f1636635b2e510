//! Tests of dynamic host volumes: only a ready volume is mounted, only as its record allows, and none is deleted in
//! use.

use super::fixtures::*;
use super::volumes::job_with;
use crate::Catalog;
use cluster_state::HostVolumeState::{self, Deleting, Pending, Ready, Unavailable};
use cluster_state::{Command, DynamicVolume, HostVolumeChange, HostVolumeSpec, MoveStep, Namespace, NamespaceChange};
use model::{ClientStatus, Epoch, HostVolume, HostVolumeId, Node, NodeStatus, OfferedVolume, VolumeAccess, VolumeKind};

fn id(number: u128) -> HostVolumeId {
    HostVolumeId::from_random(number)
}

fn spec(name: &str, access: &[VolumeAccess]) -> HostVolumeSpec {
    let path = format!("/srv/{name}");
    let name = name.to_owned();
    HostVolumeSpec {
        name,
        path,
        plugin: "mkdir".to_owned(),
        access: access.iter().copied().collect(),
        ..HostVolumeSpec::default()
    }
}

fn add(number: u128, namespace: &str, spec: HostVolumeSpec) -> Command {
    let volume = DynamicVolume::new(id(number), namespace.to_owned(), node_id(1), spec);
    Command::ChangeHostVolume(HostVolumeChange::Add(Box::new(volume)))
}

fn update(spec: HostVolumeSpec) -> Command {
    Command::ChangeHostVolume(HostVolumeChange::Update { id: id(1), spec: Box::new(spec) })
}

impl Log {
    /// A node with the ready volume `db`.
    fn with_host_volume(namespace: &str, access: &[VolumeAccess]) -> Self {
        let mut log = Log::ready();
        log.must(Command::ChangeNamespace(NamespaceChange::Set(Namespace::named("prod").into())));
        log.offer(&[]);
        log.must(add(1, namespace, spec("db", access)));
        assert_eq!(log.host_volume_state(1), Some(Pending));
        log.offer(&[(1, "db")]);
        log
    }

    /// Registers the node. It claims that anybody may write to its volumes, which is not for it to say.
    fn offer(&mut self, volumes: &[(u128, &str)]) {
        self.offer_on(1, volumes, 0);
    }

    fn offer_on(&mut self, number: u128, volumes: &[(u128, &str)], generation: u64) {
        let epoch = Epoch(self.state.nodes().get(node_id(number)).map_or(1, |node| node.epoch.0 + 1));
        let mut node = Node { epoch, ..node(number, &format!("n{number}")) };
        node.inventory.volumes.insert("certs".to_owned(), HostVolume::default());
        for (number, name) in volumes {
            let namespace = "default".to_owned();
            let access = [VolumeAccess::Writer].into();
            let offer = OfferedVolume {
                namespace,
                access,
                id: id(*number),
                path: "/srv".to_owned(),
                plugin: String::new(),
                generation,
            };
            node.inventory.dynamic_volumes.insert((*name).to_owned(), offer);
        }
        self.must(Command::RegisterNode(Box::new(node)));
    }

    fn host_volume_state(&self, number: u128) -> Option<HostVolumeState> {
        self.state.volumes().host_volume(id(number)).map(|volume| volume.state)
    }

    /// Whether the catalog accepts an allocation of a new job that mounts `db`.
    fn mounts(&mut self, number: u128, access: VolumeAccess, read_only: bool) -> bool {
        let name = format!("job-{number}");
        let mut job = job_with(&name, access, read_only);
        job.groups[0].volumes[0].kind = VolumeKind::Host;
        self.register(job);
        self.place_on(&name, 0, alloc_id(number), 1)
    }
}

#[test]
fn the_state_follows_the_node() {
    let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    assert_eq!(log.host_volume_state(1), Some(Ready));
    log.offer(&[(2, "db")]);
    assert_eq!(log.host_volume_state(1), Some(Unavailable));
    assert!(!log.mounts(1, VolumeAccess::Writer, false), "the node has another volume of this name");
    log.offer(&[(1, "db")]);
    assert!(log.mounts(2, VolumeAccess::Writer, false));
    log.must(status(1, 4, NodeStatus::Down));
    assert_eq!(log.host_volume_state(1), Some(Unavailable));
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
}

#[test]
fn a_volume_serves_only_its_namespace_and_its_access_modes() {
    let mut log = Log::with_host_volume("prod", &[VolumeAccess::Writer]);
    assert!(!log.mounts(1, VolumeAccess::Writer, false));
    let refusal = log.refused(Command::ChangeNamespace(NamespaceChange::Delete { name: "prod".to_owned() }));
    assert!(refusal.to_string().contains("host volume \"db\""), "{refusal}");

    let mut log = Log::with_host_volume("default", &[VolumeAccess::Reader, VolumeAccess::SingleWriter]);
    assert!(!log.mounts(1, VolumeAccess::Writer, false));
    assert!(log.mounts(2, VolumeAccess::Writer, true), "it only reads");
    assert!(log.mounts(3, VolumeAccess::SingleWriter, false));
    assert!(!log.mounts(4, VolumeAccess::SingleWriter, false), "it has its only writer");
}

#[test]
fn names_are_unique_on_a_node_and_never_change() {
    let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    for (namespace, name) in [("prod", "db"), ("default", "certs"), ("absent", "new"), ("default", "../new")] {
        log.refused(add(2, namespace, spec(name, &[VolumeAccess::Writer])));
    }
    log.refused(update(spec("renamed", &[VolumeAccess::Writer])));
}

#[test]
fn claims_keep_a_volume_and_their_capability() {
    let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    let begin = Command::ChangeHostVolume(HostVolumeChange::BeginDelete { id: id(1) });
    let remove = Command::ChangeHostVolume(HostVolumeChange::Remove { id: id(1) });
    assert!(log.mounts(1, VolumeAccess::Writer, false));
    for command in [begin.clone(), remove.clone(), update(spec("db", &[VolumeAccess::Reader]))] {
        assert!(log.refused(command).to_string().contains("in use by allocation"));
    }
    log.must(update(spec("db", &[VolumeAccess::Writer, VolumeAccess::Reader])));

    log.end(alloc_id(1), ClientStatus::Complete);
    log.must(begin);
    log.offer(&[(1, "db")]);
    assert_eq!(log.host_volume_state(1), Some(Deleting));
    assert!(!log.mounts(2, VolumeAccess::Writer, false));
    log.refused(update(spec("db", &[VolumeAccess::Writer])));
    log.must(remove);
    assert!(log.host_volume_state(1).is_none() && !log.mounts(3, VolumeAccess::Writer, false));
}

#[test]
fn a_restore_loses_no_volume_that_a_node_has() {
    let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    let image = Box::new(log.state.image());
    log.must(Command::ChangeHostVolume(HostVolumeChange::Remove { id: id(1) }));
    log.must(add(2, "default", spec("new", &[VolumeAccess::Writer])));
    log.offer(&[(2, "new")]);
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!([1, 2].map(|number| log.host_volume_state(number)), [None, Some(Ready)]);
}

#[test]
fn a_recovered_cluster_believes_a_node_about_its_volumes_only_when_it_joins() {
    let lost = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    let mut heir = super::heir();
    heir.must(super::restore(&lost));
    // Since the snapshot, `db` was deleted and created again.
    heir.offer(&[(2, "db"), (3, "files")]);
    assert_eq!([1, 2, 3].map(|number| heir.host_volume_state(number)), [None, Some(Ready), Some(Ready)]);
    assert!(heir.mounts(1, VolumeAccess::Writer, false));
    heir.offer(&[(2, "db"), (3, "files"), (4, "later")]);
    assert_eq!(heir.host_volume_state(4), None);
}

impl Log {
    /// The sticky job `db` runs on the first of two nodes.
    fn with_sticky_job() -> Self {
        let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
        log.offer_on(2, &[], 0);
        let mut job = job_with("db", VolumeAccess::Writer, false);
        job.groups[0].volumes[0].kind = VolumeKind::Host;
        job.groups[0].volumes[0].sticky = true;
        log.register(job);
        assert!(log.place_on("db", 0, alloc_id(1), 1));
        log
    }

    fn end_after_start(&mut self, id: model::AllocId) {
        let mut update = self.update_of(id, ClientStatus::Complete);
        let task = self.state.allocs().get(id).unwrap().task_group().unwrap().tasks[0].name.clone();
        let state = model::TaskState { started_at: model::Timestamp(1), ..Default::default() };
        update.task_states = [(task, state)].into_iter().collect();
        let epoch = self.state.nodes().get(node_id(1)).unwrap().epoch;
        self.must(Command::UpdateAllocs { node_id: node_id(1), epoch, updates: vec![update], evals: Vec::new() });
    }

    fn claimed_nodes(&self) -> Vec<String> {
        self.state.volumes().sticky_claims().map(|claim| claim.node_name.clone()).collect()
    }

    /// Returns the generation.
    fn begin_move(&mut self) -> u64 {
        self.must(step(MoveStep::Begin { to: node_id(2), rate: 0, is_for_drain: false }));
        self.state.volumes().host_volume(id(1)).unwrap().relocation.current.as_ref().unwrap().generation
    }
}

fn step(step: MoveStep) -> Command {
    Command::MoveVolume { id: id(1), step, evals: Vec::new() }
}

#[test]
fn a_claim_outlasts_its_allocation_and_its_job_but_not_its_volume() {
    let mut log = Log::with_sticky_job();
    log.deregister("db", false);
    log.end_after_start(alloc_id(1));
    assert_eq!(log.claimed_nodes(), ["n1"]);
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
    log.deregister("db", true);
    assert_eq!(log.claimed_nodes(), ["n1"]);
    log.must(Command::ChangeHostVolume(HostVolumeChange::Remove { id: id(1) }));
    assert!(log.claimed_nodes().is_empty());
}

#[test]
fn an_allocation_that_never_starts_leaves_no_claim() {
    let mut log = Log::with_sticky_job();
    log.end(alloc_id(1), ClientStatus::Failed);
    assert!(log.claimed_nodes().is_empty());
}

#[test]
fn a_writer_of_the_previous_release_gets_its_claim_when_the_level_rises() {
    let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    let image = cluster_state::CatalogImage { feature_level: crate::features::BASELINE, ..log.state.image() };
    log.state = Catalog::from_image(image);
    let mut job = job_with("db", VolumeAccess::Writer, false);
    job.groups[0].volumes[0].kind = VolumeKind::Host;
    job.groups[0].tasks[0].driver = model::TaskDriver::RawExec(model::ExecConfig::default());
    log.register(job);
    assert!(log.place_on("db", 0, alloc_id(1), 1));
    assert!(log.claimed_nodes().is_empty(), "servers of that release would make none");

    log.must(Command::SetFeatureLevel { level: crate::features::DATA_IDENTITY });
    assert_eq!(log.claimed_nodes(), ["n1"]);
}

#[test]
fn the_launches_of_a_job_share_a_claim() {
    for kind in ["periodic", "dispatch"] {
        let mut log = Log::with_host_volume("default", &[VolumeAccess::Writer]);
        log.offer_on(2, &[], 0);
        let other = DynamicVolume::new(id(2), "default".to_owned(), node_id(2), spec("db", &[VolumeAccess::Writer]));
        log.must(Command::ChangeHostVolume(HostVolumeChange::Add(Box::new(other))));
        log.offer_on(2, &[(2, "db")], 0);
        let runs = [1, 2].map(|number| format!("report/{kind}-{number}"));
        for name in &runs {
            let mut job = job_with(name, VolumeAccess::Writer, false);
            job.parent = Some(model::JobId::in_default("report"));
            job.groups[0].volumes[0].kind = VolumeKind::Host;
            job.groups[0].volumes[0].sticky = true;
            log.register(job);
        }
        assert!(log.place_on(&runs[0], 0, alloc_id(1), 1));
        log.end(alloc_id(1), ClientStatus::Complete);
        log.deregister(&runs[0], true);
        assert!(!log.place_on(&runs[1], 0, alloc_id(2), 2), "{kind}");
    }
}

#[test]
fn allocations_of_an_earlier_release_get_claims_when_the_level_rises() {
    let mut log = Log::with_sticky_job();
    let mut image = log.state.image();
    image.sticky_claims.clear();
    image.feature_level = 12;
    log.state = Catalog::from_image(image);
    log.must(Command::SetFeatureLevel { level: crate::features::VOLUME_DATA });
    assert_eq!(log.claimed_nodes(), ["n1"]);
}

#[test]
fn no_node_mounts_a_volume_between_the_stop_of_its_users_and_the_handover() {
    let mut log = Log::with_sticky_job();
    let generation = log.begin_move();
    log.must(step(MoveStep::StopUsers { generation }));
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().desired, model::DesiredStatus::Stop);
    log.end_after_start(alloc_id(1));
    assert!(!log.place_on("db", 0, alloc_id(2), 1));

    log.must(step(MoveStep::Switch { generation, to: node_id(2) }));
    log.refused(step(MoveStep::Cancel { generation, reason: "too late".to_owned() }));
    // The old node's description is not up to date yet.
    log.offer(&[(1, "db")]);
    assert!(!log.place_on("db", 0, alloc_id(2), 1) && !log.place_on("db", 0, alloc_id(2), 2));
    assert_eq!(log.claimed_nodes(), ["n2"]);

    log.offer_on(2, &[(1, "db")], generation);
    log.must(step(MoveStep::Complete { generation, path: "/srv/new".to_owned() }));
    assert!(!log.place_on("db", 0, alloc_id(2), 1) && log.place_on("db", 0, alloc_id(2), 2));
}

#[test]
fn an_abandoned_move_gives_the_volume_back() {
    let mut log = Log::with_sticky_job();
    let generation = log.begin_move();
    log.must(step(MoveStep::StopUsers { generation }));
    log.end(alloc_id(1), ClientStatus::Complete);
    log.refused(step(MoveStep::Abandon { generation }));
    log.must(step(MoveStep::Cancel { generation, reason: "disk full".to_owned() }));
    assert!(!log.place_on("db", 0, alloc_id(2), 1), "the old node has not confirmed");
    log.must(step(MoveStep::Abandon { generation }));
    assert!(log.place_on("db", 0, alloc_id(2), 1));
    assert!(log.begin_move() > generation);
}

#[test]
fn a_snapshot_from_before_a_move_does_not_take_the_volume_back() {
    let mut log = Log::with_sticky_job();
    let mut heir = super::heir();
    heir.must(super::restore(&log));
    let image = Box::new(log.state.image());
    let generation = log.begin_move();
    log.must(step(MoveStep::Switch { generation, to: node_id(2) }));
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    heir.offer_on(2, &[(1, "db")], generation);
    heir.offer(&[(1, "db")]);
    for log in [log, heir] {
        assert_eq!(log.state.volumes().host_volume(id(1)).unwrap().node_id, node_id(2));
        assert_eq!(log.claimed_nodes(), ["n2"]);
    }
}

#[test]
fn a_recovered_claim_learns_the_id_of_its_recovered_volume() {
    let mut log = Log::with_sticky_job();
    let mut image = log.state.image();
    image.host_volumes.clear();
    image.sticky_claims[0].volume_id = None;
    log.state = Catalog::from_image(image);
    let mut heir = super::heir();
    heir.must(super::restore(&log));
    heir.offer(&[(1, "db")]);
    assert_eq!(heir.state.volumes().sticky_claims().next().unwrap().volume_id, Some(id(1)));
}

#[test]
fn a_deleted_volume_does_not_return_with_its_node() {
    let mut lost = Log::with_host_volume("default", &[VolumeAccess::Writer]);
    lost.must(Command::ChangeHostVolume(HostVolumeChange::Remove { id: id(1) }));
    let mut heir = super::heir();
    heir.must(super::restore(&lost));
    heir.offer(&[(1, "db")]);
    assert_eq!(heir.host_volume_state(1), None);
}

#[test]
fn a_recovery_needs_a_lost_volume_and_shuts_its_old_copy_out() {
    let mut log = Log::with_sticky_job();
    let backup = Some(cluster_state::BackupRef { store: String::new(), repository: String::new(), id: String::new() });
    let members = vec![cluster_state::MoveMember { id: id(1), backup }];
    let begin = step(MoveStep::BeginTogether { to: node_id(2), rate: 0, is_for_drain: false, members });
    log.refused(begin.clone());
    log.offer(&[]);
    log.must(begin);
    let relocation = |log: &Log| log.state.volumes().host_volume(id(1)).unwrap().relocation.clone();
    let generation = relocation(&log).current.unwrap().generation;
    log.must(step(MoveStep::Switch { generation, to: node_id(2) }));
    assert_eq!(log.state.allocs().get(alloc_id(1)).unwrap().desired, model::DesiredStatus::Stop);

    log.end(alloc_id(1), ClientStatus::Complete);
    log.offer_on(2, &[(1, "db")], generation);
    log.must(step(MoveStep::Complete { generation, path: "/srv/new".to_owned() }));
    log.offer(&[(1, "db")]);
    assert!(!log.place_on("db", 0, alloc_id(2), 1) && log.place_on("db", 0, alloc_id(2), 2));
    assert_eq!(relocation(&log).old_copies[0].remove_at, cluster_state::OldCopy::KEPT);
}
