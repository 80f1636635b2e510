//! The mesh's modes and audit settings for each scope, and the rollout that takes nodes to those modes.

use super::Mesh;
use crate::refusals::{check_cas, invalid};
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Namespaces};
use cluster_state::{MeshChange, MeshSettings, Refusal, Rollout, Table};
use model::{MeshPolicy, MeshScope, Scoped, Slots};
use std::sync::Arc;

/// Maximum number of scopes of one setting. Every agent gets all of them with each change.
pub(super) const SCOPES_MAX: usize = 4096;

impl Mesh {
    pub fn settings(&self) -> &Arc<MeshSettings> {
        &self.state.settings
    }

    pub fn rollout(&self) -> &Arc<Rollout> {
        &self.state.rollout
    }

    pub fn slots(&self) -> &Arc<Slots> {
        &self.state.slots
    }

    /// The policy that nodes must enforce at the current step of the rollout.
    pub fn policy(&self) -> Arc<MeshPolicy> {
        let restrictions = Arc::clone(&self.restrictions);
        Arc::new(MeshPolicy { restrictions, ..self.state.rollout.policy(&self.state.settings) })
    }

    pub(crate) fn change_settings(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        namespaces: &Namespaces,
        change: &MeshChange,
    ) -> Result<(), Refusal> {
        let mut settings = MeshSettings::clone(&self.state.settings);
        let before = self.policy();
        match change {
            MeshChange::SetMode { scope, mode } => set_scoped(namespaces, &mut settings.modes, scope, *mode)?,
            MeshChange::SetDefaultMode(mode) => settings.default_mode = Some(*mode),
            MeshChange::SetAudit { scope, audits } => set_scoped(namespaces, &mut settings.audit, scope, *audits)?,
            MeshChange::SetClosesRevoked(closes) => settings.closes_revoked = *closes,
            MeshChange::SetAuditKeepsDenials(keeps) => settings.audit_keeps_denials = *keeps,
            MeshChange::Advance(next) => {
                check_cas("the mesh's rollout", Some(next.index), Some(self.state.rollout.index))?;
                self.state.rollout = Arc::new(Rollout { index: at.index, ..next.clone() });
            }
            MeshChange::SetSlots(next) => {
                check_cas("the load balancer's slots", Some(next.index), Some(self.state.slots.index))?;
                self.state.slots = Arc::new(Slots { index: at.index, ..next.clone() });
                indexes.routing = at.index;
            }
        }
        self.state.settings = Arc::new(settings);

        // Agents get only the policy of the rollout's current step, which not every setting changes.
        if self.policy() != before {
            indexes.routing = at.index;
        }
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    /// Removes the settings of a namespace and its services, which must not apply to a later one of the same name.
    pub(crate) fn remove_settings_of(&mut self, at: ApplyContext, indexes: &mut ModifyIndexes, name: &str) {
        let before = self.policy();
        let mut settings = MeshSettings::clone(&self.state.settings);
        settings.modes = settings.modes.iter().filter(|(scope, _)| scope.namespace() != Some(name)).collect();
        settings.audit = settings.audit.iter().filter(|(scope, _)| scope.namespace() != Some(name)).collect();
        self.state.settings = Arc::new(settings);
        if self.policy() != before {
            indexes.routing = at.index;
        }
    }
}

/// Sets the value of a scope, or with `None` makes the scope inherit its value.
fn set_scoped<T: Copy>(
    namespaces: &Namespaces,
    all: &mut Scoped<T>,
    scope: &MeshScope,
    value: Option<T>,
) -> Result<(), Refusal> {
    let refuse = |reason: &str| invalid(&scope.to_string(), reason);
    scope.check().map_err(|reason| refuse(reason.as_str()))?;
    if let Some(name) = scope.namespace() {
        namespaces.check_exists(name).map_err(|reason| refuse(reason.as_str()))?;
    }
    all.set(scope.clone(), value);
    if all.values().count() > SCOPES_MAX {
        return Err(refuse(&format!("reached the limit of {SCOPES_MAX} such settings; set some to `inherit` first")));
    }
    Ok(())
}
