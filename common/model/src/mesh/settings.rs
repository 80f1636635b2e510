//! What operators set with `meshctl mesh`.

use super::rollout::Rollout;
use super::scope::{MeshScope, Scoped};

/// Whether connections to a service from other nodes use mutual TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum MtlsMode {
    #[default]
    Off,
    /// Callers encrypt where they can, and plain connections are accepted.
    Permissive,
    /// Callers always encrypt, and plain connections are refused.
    Strict,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MeshSettings {
    pub modes: Scoped<MtlsMode>,
    /// From the servers' configuration. It is stored, so that it does not depend on which server leads.
    pub default_mode: Option<MtlsMode>,
    /// Destinations whose intentions deny nothing, and only count what they would deny.
    pub audit: Scoped<bool>,
    /// Whether open connections end when their intention is withdrawn.
    pub closes_revoked: bool,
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
    /// The leader's next step. Refused unless its `index` is that of the stored rollout, which it follows from.
    Advance(Rollout),
}

impl MtlsMode {
    pub const ALL: [MtlsMode; 3] = [MtlsMode::Off, MtlsMode::Permissive, MtlsMode::Strict];

    pub fn as_str(self) -> &'static str {
        match self {
            MtlsMode::Off => "off",
            MtlsMode::Permissive => "permissive",
            MtlsMode::Strict => "strict",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }
}
