//! Tests of dynamic host volumes: only a ready volume is mounted, only as its record allows, and none is deleted in
//! use.

use super::fixtures::*;
use super::volumes::job_with;
use crate::Catalog;
use cluster_state::HostVolumeState::{self, Deleting, Pending, Ready, Unavailable};
use cluster_state::{Command, DynamicVolume, HostVolumeChange, HostVolumeSpec, Namespace, NamespaceChange};
use model::{ClientStatus, Epoch, HostVolume, HostVolumeId, Node, NodeStatus, OfferedVolume, VolumeAccess, VolumeKind};

fn id(number: u128) -> HostVolumeId {
    HostVolumeId::from_random(number)
}

fn spec(name: &str, access: &[VolumeAccess]) -> HostVolumeSpec {
    let (name, path) = (name.to_owned(), format!("/srv/{name}"));
    HostVolumeSpec { name, path, access: access.iter().copied().collect(), ..HostVolumeSpec::default() }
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
        let epoch = Epoch(self.state.nodes().get(node_id(1)).map_or(1, |node| node.epoch.0 + 1));
        let mut node = Node { epoch, ..node(1, "n1") };
        node.inventory.volumes.insert("certs".to_owned(), HostVolume::default());
        for (number, name) in volumes {
            let (namespace, access) = ("default".to_owned(), [VolumeAccess::Writer].into());
            let offer =
                OfferedVolume { namespace, access, id: id(*number), path: "/srv".to_owned(), plugin: String::new() };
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
    assert_eq!([1, 2].map(|number| log.host_volume_state(number)), [Some(Unavailable), Some(Ready)]);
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
