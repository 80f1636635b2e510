//! The cluster's replicated state as plain values: the records that the catalog stores, the commands that change them,
//! and the outcomes of commands.
//!
//! `catalog` applies the commands, and `wire` encodes them. Like `model`, this crate uses no serialisation format,
//! runtime or clock. It is separate from `model` so that a new command or record does not rebuild the proxies, the data
//! path or the task drivers.
//!
//! A module imports only from the layers below its own, and names the module that defines an item.
//!
//! | layer | modules | contents |
//! |---|---|---|
//! | 5 | `command`, `outcome` | the entries of the Raft log, and the result of applying one |
//! | 4 | `image` | the whole state, for snapshots |
//! | 3 | [`scheduling`], [`store`] | evaluations, plans, deployments and capacity; keys, locks and variables |
//! | 2 | [`acl`], [`cluster`], [`mesh`] | access control; servers, authorities and links; the service mesh |
//! | 1 | all other modules | [`features`], and records that refer only to `model` |

pub mod acl;
mod adoption;
mod chunked_restore;
pub mod cluster;
mod command;
mod discovery;
pub mod features;
pub mod federation;
mod gc;
mod image;
pub mod job;
pub mod mesh;
mod namespace;
mod outcome;
pub mod scheduling;
pub mod store;
pub mod volume;

pub use adoption::{Adoption, RecoveryHold};
pub use chunked_restore::{PendingRestore, RestoreScope, RestoreStep};
pub use cluster::ca::{CaChange, CaRotation, CaState, CertificateAuthority, Predecessor, RotationStage};
pub use cluster::left_node::LeftNode;
pub use cluster::membership::{Autopilot, JoinToken, ServerRecord};
pub use cluster::quota::{Limits, OverQuota, Quota, QuotaBudget, QuotaChange, QuotaUsage};
pub use cluster::region::{Introduction, LinkChange, RegionLink};
pub use cluster::signing_key::{SigningKey, SigningKeyChange};
pub use command::{Command, Envelope, StopTarget};
pub use discovery::{ExternalChange, ExternalCheck, ExternalId, ExternalOp, ExternalRecord, QueryChange};
pub use features::FEATURE_LEVEL;
pub use gc::{Garbage, Retention};
pub use image::{BootstrapRecord, CatalogImage, Table};
pub use job::history::ScalingEvent;
pub use job::tag::{TagChange, VersionTag};
pub use job::{JobIndices, JobRecord, RegionalState};
pub use mesh::intention::{Intention, IntentionChange};
pub use mesh::rollout::Rollout;
pub use mesh::settings::{MeshChange, MeshSettings};
pub use mesh::{ConfigChange, MeshState};
pub use namespace::{ALLOW_FROM_MAX, AllowDenyList, HeldRoute, Namespace, NamespaceChange, RouteHolder};
pub use outcome::{Applied, Refusal};
pub use scheduling::deployment::{Deployment, DeploymentGroup, DeploymentUpdate};
pub use scheduling::eval::{
    EvalStatus, EvalTrigger, Evaluation, PlacementFailure, Plan, PlannedPreparation, PlannedStop,
};
pub use scheduling::settings::{Algorithm, NodePool, PoolChange, Preemption, Rebalance, SchedulerSettings};
pub use store::user_event::UserEvent;
pub use store::{KvChange, KvEntry, TxnOp, TxnResult, Variable, VariableChange};
pub use volume::csi::{Attachment, CsiVolume, VolumeChange, VolumeSpec};
pub use volume::host::{DynamicVolume, HostVolumeChange, HostVolumeRequest, HostVolumeSpec, HostVolumeState};
pub use volume::relocation::{
    BackupRef, MoveFailure, MoveMember, MovePolicy, MoveStage, MoveStep, OldCopy, Relocation, VolumeMove,
};
pub use volume::sticky_claim::StickyClaim;
