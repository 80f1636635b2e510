use super::fixtures::{Log, alloc_id};
use super::intentions::{intention, set};
use crate::{Catalog, Routing};
use cluster_state::{Command, ConfigChange, IntentionChange, MeshChange, Namespace, NamespaceChange, Refusal, Rollout};
use model::{ConfigEntry, Index, MeshScope, MtlsMode, MtlsStage, RoutedMesh, Scoped};

pub(super) fn entry(name: &str) -> ConfigEntry {
    let kind = "service-defaults".to_owned();
    let name = name.to_owned();
    let body = "{}".to_owned();
    ConfigEntry { kind, name, body, created_at_index: Index(0), modified_at_index: Index(0) }
}

fn write(log: &Log, set: Vec<ConfigEntry>, intentions: Vec<IntentionChange>) -> Command {
    Command::ChangeConfig(ConfigChange { since: log.state.mesh().config_index(), set, delete: Vec::new(), intentions })
}

pub(super) fn advance(log: &Log, stage: MtlsStage) -> Command {
    let stages = Scoped::from_iter([(MeshScope::Cluster, stage)]);
    Command::ChangeMesh(MeshChange::Advance(Rollout {
        stages,
        index: log.state.mesh().rollout().index,
        ..Rollout::default()
    }))
}

fn set_mode(scope: MeshScope) -> Command {
    Command::ChangeMesh(MeshChange::SetMode { scope, mode: Some(MtlsMode::Strict) })
}

#[test]
fn a_change_that_was_validated_against_an_older_state_is_refused() {
    let mut log = Log::ready();
    let stale = write(&log, vec![entry("db")], Vec::new());
    log.must(set("web", "db", true));
    assert!(matches!(log.refused(stale), Refusal::CasMismatch { .. }));
    let created = log.must(write(&log, vec![entry("db")], Vec::new())).index;
    let changed = log.must(write(&log, vec![entry("db")], Vec::new())).index;
    let restored = Catalog::from_image(log.state.image());
    let stored = restored.mesh().config_entry("service-defaults", "db").expect("it is kept");
    assert_eq!(
        (stored.created_at_index, stored.modified_at_index, restored.mesh().config_index()),
        (created, changed, changed)
    );
}

#[test]
fn entries_and_intentions_change_together_or_not_at_all() {
    let mut log = Log::ready();
    let allow = |source| IntentionChange::Set(intention(source, "db", true));
    log.refused(write(&log, vec![entry("db")], vec![allow("web"), allow("no name")]));
    log.refused(write(&log, vec![entry("db"), entry("db@missing")], vec![allow("web")]));
    let large = |number| ConfigEntry { body: "x".repeat(ConfigEntry::BYTES_MAX), ..entry(&format!("s{number}")) };
    log.refused(write(&log, (0..33).map(large).collect(), Vec::new()));
    log.must(write(&log, vec![entry("db")], vec![allow("web")]));
    assert_eq!((log.state.mesh().config_entries().len(), log.state.mesh().intentions().count()), (1, 1));
}

#[test]
fn a_step_of_a_former_leader_is_refused() {
    let mut log = Log::ready();
    let late = advance(&log, MtlsStage::Strict);
    let index = log.must(advance(&log, MtlsStage::Accepting)).index;
    assert!(matches!(log.refused(late), Refusal::CasMismatch { .. }));
    assert_eq!((log.state.routing().mesh.policy.index, log.state.routing_generation().0), (index, index.0));
}

#[test]
fn agents_get_intentions_and_allocations_only_while_the_mesh_is_used() {
    let mut log = Log::running();
    let mut routing = Routing::default();
    let generation = log.state.routing_generation();
    log.must(set("web", "db", true));
    log.must(set_mode(MeshScope::Cluster));
    routing.update(&log.state);
    assert_eq!((&routing.state().mesh, log.state.routing_generation()), (&RoutedMesh::default(), generation));

    log.must(advance(&log, MtlsStage::Accepting));
    routing.update(&log.state);
    assert_eq!(routing.state().mesh.allocs[&alloc_id(1)].identities, ["web"]);
    log.must(set("api", "db", true));
    assert_eq!(routing.update(&log.state).mesh.rows(), 1, "a delta has only what has changed");
    assert_eq!(routing.state().mesh.intentions.len(), 2);

    log.must(advance(&log, MtlsStage::Off));
    routing.update(&log.state);
    assert!(routing.state().mesh.allocs.is_empty() && routing.state().mesh.intentions.is_empty());

    // A denial needs no mesh.
    log.must(set("api", "db", false));
    routing.update(&log.state);
    assert!(routing.state().mesh.allocs.is_empty() && routing.state().mesh.intentions.len() == 2);
}

#[test]
fn a_namespace_takes_its_settings_along_and_is_kept_by_its_entries() {
    let mut log = Log::ready();
    let delete = || Command::ChangeNamespace(NamespaceChange::Delete { name: "blue".to_owned() });
    log.refused(set_mode(MeshScope::Namespace("blue".to_owned())));
    log.must(Command::ChangeNamespace(NamespaceChange::Set(Box::new(Namespace::named("blue")))));
    log.must(set_mode(MeshScope::Service("db@blue".to_owned())));
    log.must(write(&log, vec![entry("db@blue")], Vec::new()));
    assert!(log.refused(delete()).to_string().contains("service-defaults/db"));
    let since = log.state.mesh().config_index();
    log.must(Command::ChangeConfig(ConfigChange { since, delete: vec![entry("db@blue").key()], ..Default::default() }));
    log.must(delete());
    assert!(log.state.mesh().settings().modes.is_empty());
}

#[test]
fn a_restore_brings_back_the_modes_and_leaves_the_stages_to_the_rollout() {
    let mut log = Log::running();
    log.must(set_mode(MeshScope::Cluster));
    log.must(advance(&log, MtlsStage::Strict));
    let image = Box::new(log.state.image());
    log.must(Command::ChangeMesh(MeshChange::SetMode { scope: MeshScope::Cluster, mode: None }));
    log.must(advance(&log, MtlsStage::Off));
    log.must(Command::RestoreCatalog { image, evals: Vec::new() });
    assert_eq!(log.state.mesh().settings().modes.of_cluster(), Some(MtlsMode::Strict));
    assert!(!log.state.mesh().rollout().is_active());
}
