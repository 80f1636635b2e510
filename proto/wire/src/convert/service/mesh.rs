//! Conversions of the service mesh's cluster-wide state, and of its part of the routing data.

use crate::convert::{
    Result, ToModel, ToPb, all, enum_pairs, enumeration, list, message, optional, present, required, to_uuid, uuid,
};
use crate::pb;
use cluster_state::{ConfigChange, MeshChange, MeshSettings, MeshState, Rollout};
use model::{
    ConfigEntry, HostPath, Index, MeshAlloc, MeshDelta, MeshPolicy, MeshPort, MeshReport, MeshScope, MtlsMode,
    MtlsStage, Restrictions, RoutedIntention, RoutedMesh, Scoped, Slot, SlotRules, Slots,
};
use std::sync::Arc;

enum_pairs!(MtlsMode, pb::MtlsMode, Off, Permissive, Strict);
enum_pairs!(MtlsStage, pb::MtlsStage, Off, Accepting, Permissive, Strict);

impl ToPb<pb::MeshScope> for MeshScope {
    fn to_pb(&self) -> pb::MeshScope {
        use pb::mesh_scope::Scope;
        let scope = match self {
            MeshScope::Cluster => Scope::Cluster(true),
            MeshScope::Namespace(name) => Scope::Namespace(name.clone()),
            MeshScope::Service(service) => Scope::Service(service.clone()),
        };
        pb::MeshScope { scope: Some(scope) }
    }
}

impl ToModel<MeshScope> for pb::MeshScope {
    fn to_model(self) -> Result<MeshScope> {
        use pb::mesh_scope::Scope;
        Ok(match present(self.scope, "scope")? {
            Scope::Cluster(_) => MeshScope::Cluster,
            Scope::Namespace(name) => MeshScope::Namespace(name),
            Scope::Service(service) => MeshScope::Service(service),
        })
    }
}

fn mode(number: i32, field: &str) -> Result<MtlsMode> {
    enumeration::<pb::MtlsMode, _>(number, field)
}

fn to_scoped_mode(scope: &MeshScope, mode: Option<MtlsMode>) -> pb::ScopedMode {
    pb::ScopedMode { scope: Some(scope.to_pb()), mode: mode.map(|mode| mode.to_pb().into()) }
}

fn to_audit(audit: &Scoped<bool>) -> Vec<pb::ScopedAudit> {
    audit.iter().map(|(scope, audits)| pb::ScopedAudit { scope: Some(scope.to_pb()), audits: Some(audits) }).collect()
}

impl ToModel<(MeshScope, MtlsMode)> for pb::ScopedMode {
    fn to_model(self) -> Result<(MeshScope, MtlsMode)> {
        Ok((required(self.scope, "scope")?, mode(present(self.mode, "mode")?, "mode")?))
    }
}

impl ToModel<(MeshScope, bool)> for pb::ScopedAudit {
    fn to_model(self) -> Result<(MeshScope, bool)> {
        Ok((required(self.scope, "scope")?, present(self.audits, "audits")?))
    }
}

impl ToModel<(MeshScope, MtlsStage)> for pb::ScopedStage {
    fn to_model(self) -> Result<(MeshScope, MtlsStage)> {
        Ok((required(self.scope, "scope")?, enumeration::<pb::MtlsStage, _>(self.stage, "stage")?))
    }
}

fn scoped<P: ToModel<(MeshScope, T)>, T: Copy>(values: Vec<P>, field: &str) -> Result<Scoped<T>> {
    list(values, field).map(Scoped::from_iter)
}

impl ToPb<pb::MeshSettings> for MeshSettings {
    fn to_pb(&self) -> pb::MeshSettings {
        pb::MeshSettings {
            modes: self.modes.iter().map(|(scope, mode)| to_scoped_mode(&scope, Some(mode))).collect(),
            default_mode: self.default_mode.map(|mode| mode.to_pb().into()),
            audit: to_audit(&self.audit),
            closes_revoked: self.closes_revoked,
            audit_keeps_denials: self.audit_keeps_denials,
        }
    }
}

impl ToModel<MeshSettings> for pb::MeshSettings {
    fn to_model(self) -> Result<MeshSettings> {
        Ok(MeshSettings {
            modes: scoped(self.modes, "modes")?,
            default_mode: self.default_mode.map(|number| mode(number, "default_mode")).transpose()?,
            audit: scoped(self.audit, "audit")?,
            closes_revoked: self.closes_revoked,
            audit_keeps_denials: self.audit_keeps_denials,
        })
    }
}

impl ToPb<pb::MeshRollout> for Rollout {
    fn to_pb(&self) -> pb::MeshRollout {
        let stage = |(scope, stage): (MeshScope, MtlsStage)| pb::ScopedStage {
            scope: Some(scope.to_pb()),
            stage: stage.to_pb().into(),
        };
        pb::MeshRollout {
            stages: self.stages.iter().map(stage).collect(),
            plain_nodes: self.plain_nodes.iter().map(|id| to_uuid(id.0)).collect(),
            index: self.index.0,
        }
    }
}

impl ToModel<Rollout> for pb::MeshRollout {
    fn to_model(self) -> Result<Rollout> {
        Ok(Rollout {
            stages: scoped(self.stages, "stages")?,
            plain_nodes: self.plain_nodes.iter().map(|id| uuid(id, "plain_nodes")).collect::<Result<_>>()?,
            index: Index(self.index),
        })
    }
}

impl ToPb<pb::MeshChange> for MeshChange {
    fn to_pb(&self) -> pb::MeshChange {
        use pb::mesh_change::Change;
        let change = match self {
            MeshChange::SetMode { scope, mode } => Change::SetMode(to_scoped_mode(scope, *mode)),
            MeshChange::SetDefaultMode(mode) => Change::SetDefaultMode(mode.to_pb().into()),
            MeshChange::SetAudit { scope, audits } => {
                Change::SetAudit(pb::ScopedAudit { scope: Some(scope.to_pb()), audits: *audits })
            }
            MeshChange::SetClosesRevoked(closes) => Change::SetClosesRevoked(*closes),
            MeshChange::SetAuditKeepsDenials(keeps) => Change::SetAuditKeepsDenials(*keeps),
            MeshChange::Advance(rollout) => Change::Advance(rollout.to_pb()),
            MeshChange::SetSlots(slots) => Change::SetSlots(slots.to_pb()),
        };
        pb::MeshChange { change: Some(change) }
    }
}

impl ToModel<MeshChange> for pb::MeshChange {
    fn to_model(self) -> Result<MeshChange> {
        use pb::mesh_change::Change;
        Ok(match present(self.change, "change")? {
            Change::SetMode(set) => MeshChange::SetMode {
                scope: required(set.scope, "set_mode.scope")?,
                mode: set.mode.map(|number| mode(number, "set_mode.mode")).transpose()?,
            },
            Change::SetDefaultMode(number) => MeshChange::SetDefaultMode(mode(number, "set_default_mode")?),
            Change::SetAudit(set) => {
                MeshChange::SetAudit { scope: required(set.scope, "set_audit.scope")?, audits: set.audits }
            }
            Change::SetClosesRevoked(closes) => MeshChange::SetClosesRevoked(closes),
            Change::SetAuditKeepsDenials(keeps) => MeshChange::SetAuditKeepsDenials(keeps),
            Change::Advance(rollout) => MeshChange::Advance(required(Some(rollout), "advance")?),
            Change::SetSlots(slots) => MeshChange::SetSlots(required(Some(slots), "set_slots")?),
        })
    }
}

message! { Slots = pb::Slots { assigned, index } }

message! { Slot = pb::Slot { port, service, wanted, assumed, has_foreign_rule } }

message! { SlotRules = pb::SlotRules { routes, exceptions } }

message! { HostPath = pb::HostPath { host, path } }

message! { ConfigEntry = pb::ConfigEntry { kind, name, body, created_at_index, modified_at_index } }

fn to_entry_keys(keys: &[(String, String)]) -> Vec<pb::ConfigEntryKey> {
    keys.iter().cloned().map(|(kind, name)| pb::ConfigEntryKey { kind, name }).collect()
}

fn entry_keys(keys: Vec<pb::ConfigEntryKey>) -> Vec<(String, String)> {
    keys.into_iter().map(|key| (key.kind, key.name)).collect()
}

message! {
    ConfigChange = pb::ConfigChange { since, set, intentions }
    to_pb(change) { delete: to_entry_keys(&change.delete) }
    to_model(stored) { delete: entry_keys(stored.delete) }
}

impl ToPb<pb::MeshState> for MeshState {
    fn to_pb(&self) -> pb::MeshState {
        pb::MeshState {
            settings: Some(self.settings.to_pb()),
            rollout: Some(self.rollout.to_pb()),
            entries: self.entries.values().map(ToPb::to_pb).collect(),
            config_index: self.config_index.0,
            slots: (*self.slots != Slots::default()).then(|| self.slots.to_pb()),
        }
    }
}

impl ToModel<MeshState> for pb::MeshState {
    fn to_model(self) -> Result<MeshState> {
        let entries = list::<_, ConfigEntry>(self.entries, "entries")?.into_iter();
        Ok(MeshState {
            settings: Arc::new(required(self.settings, "settings")?),
            rollout: Arc::new(required(self.rollout, "rollout")?),
            entries: entries.map(|entry| (entry.key(), Arc::new(entry))).collect(),
            config_index: Index(self.config_index),
            slots: optional::<_, Slots>(self.slots, "slots")?.map(Arc::new).unwrap_or_default(),
        })
    }
}

impl ToPb<pb::MeshPolicy> for MeshPolicy {
    fn to_pb(&self) -> pb::MeshPolicy {
        let rollout = Rollout { stages: self.stages.clone(), plain_nodes: self.plain_nodes.clone(), index: self.index };
        let closed = self.restrictions.closed.clone().into_iter();
        pb::MeshPolicy {
            has_restrictions: self.restrictions.apply,
            private_metrics: self.restrictions.private_metrics.iter().cloned().collect(),
            closed_namespaces: closed.map(|(name, allow_from)| pb::ClosedNamespace { name, allow_from }).collect(),
            rollout: Some(rollout.to_pb()),
            audit: to_audit(&self.audit),
            closes_revoked: self.closes_revoked,
            audit_keeps_denials: self.audit_keeps_denials,
        }
    }
}

impl ToModel<MeshPolicy> for pb::MeshPolicy {
    fn to_model(self) -> Result<MeshPolicy> {
        let Rollout { stages, plain_nodes, index } = required(self.rollout, "rollout")?;
        let audit = scoped(self.audit, "audit")?;
        let closed = self.closed_namespaces.into_iter().map(|closed| (closed.name, closed.allow_from)).collect();
        Ok(MeshPolicy {
            restrictions: Arc::new(Restrictions {
                apply: self.has_restrictions,
                closed,
                private_metrics: self.private_metrics.into_iter().collect(),
            }),
            stages,
            plain_nodes,
            index,
            audit,
            closes_revoked: self.closes_revoked,
            audit_keeps_denials: self.audit_keeps_denials,
        })
    }
}

message! { RoutedIntention = pb::RoutedIntention { source, destination, allow, permissions } }

message! { MeshAlloc = pb::MeshAlloc { id, node_id, namespace, address, identities, ports } }

message! { MeshPort = pb::MeshPort { host_port, host_address, to, service } }

impl ToPb<Option<pb::MeshDelta>> for MeshDelta {
    fn to_pb(&self) -> Option<pb::MeshDelta> {
        let sides = |(source, destination)| pb::RoutedIntentionKey { source, destination };
        (*self != MeshDelta::default()).then(|| pb::MeshDelta {
            policy: self.policy.as_ref().map(ToPb::to_pb),
            entries: all(&self.entries),
            removed_entries: to_entry_keys(&self.removed_entries),
            intentions: all(&self.intentions),
            removed_intentions: self.removed_intentions.iter().cloned().map(sides).collect(),
            allocs: all(&self.allocs),
            removed_allocs: self.removed_allocs.iter().map(|id| to_uuid(id.0)).collect(),
        })
    }
}

impl ToModel<MeshDelta> for pb::MeshDelta {
    fn to_model(self) -> Result<MeshDelta> {
        Ok(MeshDelta {
            policy: optional::<_, MeshPolicy>(self.policy, "policy")?.map(Arc::new),
            entries: list(self.entries, "entries")?,
            removed_entries: entry_keys(self.removed_entries),
            intentions: list(self.intentions, "intentions")?,
            removed_intentions: self.removed_intentions.into_iter().map(|key| (key.source, key.destination)).collect(),
            allocs: list(self.allocs, "allocs")?,
            removed_allocs: self.removed_allocs.iter().map(|id| uuid(id, "removed_allocs")).collect::<Result<_>>()?,
        })
    }
}

impl ToPb<Option<pb::MeshDelta>> for RoutedMesh {
    fn to_pb(&self) -> Option<pb::MeshDelta> {
        RoutedMesh::default().delta_to(self).to_pb()
    }
}

impl ToModel<RoutedMesh> for pb::MeshDelta {
    fn to_model(self) -> Result<RoutedMesh> {
        let mut mesh = RoutedMesh::default();
        mesh.apply(self.to_model()?);
        Ok(mesh)
    }
}

message! { MeshReport = pb::MeshReport { ready, problem, plain_connections, has_unproven_paths } }
