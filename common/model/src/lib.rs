//! The data model: typed ids, jobs, nodes, allocations, evaluations, plans, services and replicated commands.
//!
//! This crate has only plain values, and every other crate may depend on it. It uses no serialisation format
//! (`wire` defines those), runtime, kernel interface or clock: callers pass in the time.

pub mod acl;
pub mod alloc;
pub mod attribution;
mod by_name;
pub mod cluster;
pub mod csi;
pub mod features;
pub mod federation;
pub mod ids;
pub mod job;
pub mod mesh;
pub mod namespace;
pub mod node;
pub mod scheduling;
pub mod service;
pub mod state;
pub mod store;
pub mod time;
pub mod validation;

pub use alloc::StopTarget;
pub use alloc::{
    AllocUpdate, AllocatedPort, Allocation, CheckState, ClientStatus, DesiredStatus, Health, STOPPED_AFTER_DISCONNECT,
    TaskEvent, TaskExit, TaskPhase, TaskState,
};
pub use attribution::{Actor, ActorKind};
pub use by_name::ByName;
pub use cluster::ca::{CaChange, CaRotation, CaState, RotationStage};
pub use cluster::quota::{Limits, OverQuota, Quota, QuotaBudget, QuotaChange, QuotaUsage};
pub use cluster::region::{Introduction, LinkChange, RegionLink};
pub use csi::{
    Attachment, CsiController, CsiNode, CsiPlugin, CsiRole, CsiService, CsiVolume, Topology, VolumeChange, VolumeSpec,
};
pub use features::FEATURE_LEVEL;
pub use ids::{
    AccessorId, AllocId, DeploymentId, Epoch, EvalId, EventId, Generation, HostVolumeId, Index, JobId, LinkId,
    LockSessionId, NodeId, QueryId, RoleId, ServerId,
};
pub use job::analysis::{AnalysisPolicy, Percent};
pub use job::driver::{
    ConfigKey, ConfigKind, ConfigValue, ExecConfig, InvalidConfig, Plugin, PluginConfig, TaskDriver,
};
pub use job::files::{
    Artifact, ArtifactMode, ChangeMode, ChangeScript, MountOptions, Propagation, Template, TemplateSource,
    VolumeAccess, VolumeKind, VolumeMount, VolumeRequest,
};
pub use job::launch::{Parameterized, PayloadRule, Periodic};
pub use job::multiregion::{
    JobRegion, Multiregion, OnFailure, RegionalRollout, RegionalState, RolloutId, RolloutPhase, TakeoverPolicy,
};
pub use job::placement::{Affinity, Constraint, Dependency, DeviceRequest, DisruptionBudget, Operator, Spread};
pub use job::policy::{
    DelayFunction, DisconnectPolicy, HealthCheck, MigratePolicy, Reconcile, RescheduleOverrides, ReschedulePolicy,
    RestartMode, RestartPolicy, UpdateOrder, UpdatePolicy,
};
pub use job::scaling::{ScaledResource, Scaling, ScalingEvent, TaskScaling};
pub use job::shared_values::SharedValues;
pub use job::source::JobSource;
pub use job::tag::{TagChange, VersionTag};
pub use job::workload::{
    OnNewToken, SecretProvider, SigningKey, SigningKeyChange, TaskSecret, VaultAccess, WorkloadIdentity,
};
pub use job::{
    Action, CniNetwork, DnsConfig, Job, JobKind, Lifecycle, LifecycleHook, LogConfig, Network, NetworkMode,
    PortRequest, Resources, Task, TaskGroup,
};
pub use mesh::MeshState;
pub use mesh::entry::{ConfigChange, ConfigEntry, StoredEntries};
pub use mesh::identity::{INGRESS_IDENTITY, is_infrastructure, is_reserved, job_identity, node_identity};
pub use mesh::rollout::{MeshReport, MtlsStage, Rollout};
pub use mesh::routed::{MeshAlloc, MeshDelta, MeshPolicy, MeshPort, RoutedIntention, RoutedMesh};
pub use mesh::scope::{MeshScope, Scoped};
pub use mesh::settings::{MeshChange, MeshSettings, MtlsMode};
pub use namespace::{AllowDenyList, Namespace, NamespaceChange};
pub use node::dynamic_volume::{
    DynamicVolume, HostVolumeChange, HostVolumeRequest, HostVolumeSpec, HostVolumeState, OfferedVolume,
};
pub use node::event::{NodeEvent, NodeEventKind};
pub use node::inventory::{Device, DeviceName, GrantedDevice, Grants, HostNetwork, HostVolume, Inventory, NodePorts};
pub use node::{
    AWAITING_REJOIN, Drain, DrainStatus, DriverStatus, Eligibility, LastDrain, Node, NodeResources, NodeStatus,
    NodeStatusChange,
};
pub use scheduling::deployment::{AllocDeployment, Deployment, DeploymentGroup, DeploymentStatus, DeploymentUpdate};
pub use scheduling::eval::{EvalStatus, EvalTrigger, Evaluation, NodeCounts, PlacementFailure, Plan, PlannedStop};
pub use scheduling::score::{NodeScore, PlacementMetrics, SCORES_MAX, ScorePart, ScoreValue};
pub use scheduling::settings::{Algorithm, NodePool, PoolChange, Preemption, Rebalance, SchedulerSettings};
pub use service::connect::{Connect, ConnectRules, Intention, IntentionChange, ServiceIdentity, Upstream};
pub use service::connect::{ConnectMode, ExposePath, Gateway, GatewayKind, NativeService};
pub use service::connect::{ProxyConfig, ProxyProtocol, ProxySettings, ProxySide};
pub use service::connection_policy::{ConnectionPolicy, ConnectionPolicyError};
pub use service::egress::{EgressPolicy, EgressRule};
pub use service::external::{
    CatalogEntry, ExternalChange, ExternalCheck, ExternalId, ExternalNode, ExternalOp, ExternalRecord, ExternalService,
};
pub use service::guard::{GuardedPort, PortGuard, RoutedAlloc};
pub use service::mapped_ipv6::MappedIpv6Prefix;
pub use service::node_service::{NodeCheck, NodeService, RegistrationChanges, RegistrationSet, Registrations};
pub use service::prepared_query::{Failover, NameTemplate, PreparedQuery, QueryChange, QueryDetails};
pub use service::routing::{
    RoutedAllocs, RoutedNode, RoutedNodes, RoutedQueries, RoutedService, RoutedServices, RoutingDelta, RoutingSnapshot,
    ServiceDelta, VipPort, overlay_address,
};
pub use service::steering::{Families, Steering};
pub use service::verbatim::{Advertised, Verbatim};
pub use service::{
    AddressMode, Check, CheckKind, CheckRestart, CheckRestartOverrides, CheckTls, EVERY_PORT, Instance,
    InstanceNetwork, OnUpdate, Service, ServiceProvider, TaggedAddress, Weights,
};
pub use state::chunked_restore::{PendingRestore, RestoreStep};
pub use state::command::{CertificateAuthority, Command, Envelope, JoinToken, Role, ServerRecord};
pub use state::gc::{Garbage, Retention};
pub use state::image::{BootstrapRecord, CatalogImage, JobIndices, JobRecord, Table};
pub use state::outcome::{Applied, Refusal};
pub use store::user_event::UserEvent;
pub use store::{Autopilot, KvChange, KvEntry, TxnOp, TxnResult, Variable, VariableChange};
pub use time::{CLOCK_SLACK, Timestamp};
pub use validation::ValidationError;

/// The region's name for jobs and clients that configure none.
pub const REGION_DEFAULT: &str = "global";

/// The version that hello messages and `Node.Version` carry.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The release of Nomad that meshctl is compatible with, for programs and constraints that ask for one.
pub const NOMAD_VERSION: &str = "1.10.0";
/// The same for Consul.
pub const CONSUL_VERSION: &str = "1.20.0";
