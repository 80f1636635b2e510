//! What operators set with `meshctl mesh`.

use crate::mesh::rollout::Rollout;
use model::{MeshScope, MtlsMode, Scoped, Slots};

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshSettings {
    pub modes: Scoped<MtlsMode>,
    /// From the servers' configuration. It is stored, so that it does not depend on which server leads.
    pub default_mode: Option<MtlsMode>,
    /// Destinations whose intentions deny nothing, and only count what they would deny.
    pub audit: Scoped<bool>,
    /// Whether open connections end when their intention is withdrawn.
    pub closes_revoked: bool,
    /// Audit mode changes no verdict, and counts the connections that only the default allows.
    pub audit_keeps_denials: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MeshChange {
    /// `None`: the scope inherits its mode.
    SetMode {
        scope: MeshScope,
        mode: Option<MtlsMode>,
    },
    SetDefaultMode(MtlsMode),
    /// `None`: the scope inherits the setting.
    SetAudit {
        scope: MeshScope,
        audits: Option<bool>,
    },
    SetClosesRevoked(bool),
    SetAuditKeepsDenials(bool),
    /// Stores the next step that the leader has computed. Refused unless its `index` is that of the stored rollout,
    /// from which the step must have been derived.
    Advance(Rollout),
    /// Refused unless its `index` is that of the stored slots.
    SetSlots(Slots),
}
