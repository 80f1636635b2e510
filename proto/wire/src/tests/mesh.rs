//! Values of the service mesh's cluster-wide state, each derived from a number.

use cluster_state::{ConfigChange, IntentionChange, MeshChange, MeshSettings, MeshState, Rollout};
use model::{
    AllocId, ConfigEntry, Index, MeshAlloc, MeshDelta, MeshPort, MeshReport, MeshScope, MtlsMode, MtlsStage, NodeId,
    RoutedIntention, RoutedMesh, Scoped,
};
use std::sync::Arc;

fn scopes() -> [MeshScope; 3] {
    [MeshScope::Cluster, MeshScope::Namespace("blue".to_owned()), MeshScope::Service("db@blue".to_owned())]
}

fn scoped<T: Copy>(number: u64, values: &[T]) -> Scoped<T> {
    let values = values.iter().copied().cycle().skip(number as usize % 4);
    scopes().into_iter().zip(values).collect()
}

fn settings(number: u64) -> MeshSettings {
    MeshSettings {
        modes: scoped(number, &MtlsMode::ALL),
        default_mode: MtlsMode::ALL.get(number as usize % 4).copied(),
        audit: scoped(number, &[true, false]),
        closes_revoked: number.is_multiple_of(2),
        audit_keeps_denials: number > 1000,
    }
}

fn rollout(number: u64) -> Rollout {
    use MtlsStage::{Accepting, Off, Permissive, Strict};
    let plain_nodes = [NodeId::from_random(number.into())].into();
    Rollout { stages: scoped(number, &[Off, Accepting, Permissive, Strict]), plain_nodes, index: Index(number) }
}

fn entry(number: u64) -> ConfigEntry {
    ConfigEntry {
        kind: "service-defaults".to_owned(),
        name: format!("s{number}@blue"),
        body: r#"{"Protocol":"http"}"#.to_owned(),
        created_at_index: Index(number / 2),
        modified_at_index: Index(number),
    }
}

pub(super) fn change(number: u64) -> MeshChange {
    let scope = scopes()[number as usize % 3].clone();
    let choice = (number / 15) as usize % 4;
    match number % 5 {
        0 => MeshChange::SetMode { scope, mode: MtlsMode::ALL.get(choice).copied() },
        1 => MeshChange::SetDefaultMode(MtlsMode::ALL[choice % 3]),
        2 => MeshChange::SetAudit { scope, audits: [true, false].get(choice).copied() },
        3 => MeshChange::SetClosesRevoked(choice < 2),
        _ if choice == 3 => MeshChange::SetSlots(slots(number)),
        _ => MeshChange::Advance(rollout(number)),
    }
}

pub(super) fn config_change(number: u64, intention: IntentionChange) -> ConfigChange {
    let set = vec![entry(number)];
    let delete = vec![entry(number / 2).key()];
    ConfigChange { since: Index(number), set, delete, intentions: vec![intention] }
}

pub(super) fn state(number: u64) -> MeshState {
    MeshState {
        settings: Arc::new(settings(number)),
        rollout: Arc::new(rollout(number)),
        entries: (0..number % 3).map(entry).map(|entry| (entry.key(), Arc::new(entry))).collect(),
        config_index: Index(number),
        slots: Arc::new(slots(number)),
    }
}

pub(super) fn slots(number: u64) -> model::Slots {
    let at = |host: &str, path: &str| model::HostPath { host: host.to_owned(), path: path.to_owned() };
    let wanted = model::SlotRules { routes: [at("", "/")].into(), exceptions: [at("*.example.com", "/a")].into() };
    let assumed = model::SlotRules { routes: [at("", "/"), at("a.com", "/b")].into(), ..wanted.clone() };
    let slot =
        model::Slot { port: 9990, service: "web".to_owned(), wanted, assumed, has_foreign_rule: number % 3 == 1 };
    model::Slots { assigned: vec![slot], index: Index(number) }
}

pub(super) fn routed(number: u64) -> RoutedMesh {
    let id = AllocId::from_random(number.into());
    let address = number.is_multiple_of(2).then(|| [10, 64, 0, 2].into());
    let port = MeshPort { host_port: 20_001, host_address: address, to: 80, service: address.map(|_| "db".to_owned()) };
    let namespace = "blue".to_owned();
    let identities = vec!["db@blue".to_owned()];
    let alloc = MeshAlloc { id, node_id: NodeId::from_random(1), namespace, address, identities, ports: vec![port] };
    let source = format!("s{number}");
    let destination = "db".to_owned();
    let sides = (source.clone(), destination.clone());
    let intention = RoutedIntention { source, destination, allow: address.is_some(), permissions: "[]".to_owned() };
    let restrictions = Arc::new(model::Restrictions::new(&[("blue", &["ci-*".to_owned()]), ("red", &[])], true));
    RoutedMesh {
        policy: Arc::new(model::MeshPolicy { restrictions, ..rollout(number).policy(&settings(number)) }),
        entries: state(number).entries,
        intentions: [(sides, Arc::new(intention))].into_iter().collect(),
        allocs: [(id, Arc::new(alloc))].into_iter().collect(),
    }
}

pub(super) fn delta(number: u64) -> MeshDelta {
    routed(number).delta_to(&routed(number / 2))
}

pub(super) fn report(number: u64) -> Option<MeshReport> {
    let report = MeshReport {
        ready: Index(number),
        problem: "no listener".to_owned(),
        plain_connections: number / 2,
        has_unproven_paths: true,
    };
    number.is_multiple_of(2).then_some(report)
}
