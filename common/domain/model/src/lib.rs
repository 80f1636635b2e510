//! The values that servers and nodes share: jobs, nodes, allocations, services and routing data.
//!
//! Every other crate may depend on this one, so a change here rebuilds nearly everything. What only the control plane
//! needs is in `cluster-state` (replicated commands and stored records) and `job-validation` (rules for submitted jobs).
//!
//! This crate has only plain values. It uses no serialisation format (`wire` defines those), runtime, kernel interface
//! or clock: callers pass in the time.
//!
//! A module imports only from the layers below its own, and names the module that defines an item. The re-exports here
//! are for other crates. Where a method needs a type of a higher layer, its `impl` block is in that layer.
//!
//! | layer | modules | contents |
//! |---|---|---|
//! | 10 | `node_records` | what a node has stored, for a recovery |
//! | 9 | [`routing`] | the snapshot and deltas from which agents fill DNS and the data path |
//! | 8 | [`mesh`] | identities, mTLS stages, config entries and connection rules of the service mesh |
//! | 7 | [`alloc`], [`discovery`], [`federation`] | allocations; services without a job; other regions' services |
//! | 6 | [`node`] | machines, their status and their inventory |
//! | 5 | [`job`] | jobs, groups and tasks |
//! | 4 | [`service`] | `service` blocks, their checks and settings, and instances |
//! | 3 | [`ids`] | typed ids and counters |
//! | 2 | [`namespace`] | keys that join a name with its namespace |
//! | 1 | all other modules | values that need no other part of the model, such as [`time`] and [`validation`] |

pub mod acl;
pub mod alloc;
pub mod attribution;
mod by_name;
mod config_value;
mod diff;
pub mod discovery;
pub mod federation;
pub mod ids;
pub mod interpolation;
pub mod job;
pub mod mesh;
pub mod namespace;
pub mod node;
mod node_records;
mod role;
pub mod routing;
pub mod service;
pub mod time;
pub mod validation;

pub use alloc::findings::Findings;
pub use alloc::restart::{PendingRestart, RestartKind};
pub use alloc::score::{NodeCounts, NodeScore, PlacementMetrics, SCORES_MAX, ScorePart, ScoreValue};
pub use alloc::{
    AllocDeployment, AllocUpdate, AllocatedPort, Allocation, CheckState, ClientStatus, DesiredStatus, SCALED_DOWN,
    STOPPED_AFTER_DISCONNECT, TaskEvent, TaskExit, TaskPhase, TaskState, VOLUME_MOVING,
};
pub use attribution::{Actor, ActorKind};
pub use by_name::ByName;
pub use config_value::ConfigValue;
pub use discovery::external::{CatalogEntry, ExternalNode, ExternalService};
pub use discovery::node_service::{NodeCheck, NodeService, RegistrationChanges, RegistrationSet, Registrations};
pub use discovery::prepared_query::{Failover, NameTemplate, PreparedQuery, QueryDetails};
pub use discovery::verbatim::Verbatim;
pub use ids::{
    AccessorId, AllocId, DeploymentId, Epoch, EvalId, EventId, Generation, HostVolumeId, Index, JobId, LinkId,
    LockSessionId, NodeId, QueryId, RoleId, ServerId,
};
pub use job::analysis::{AnalysisPolicy, Percent};
pub use job::autoscaling::{Autoscaling, ScalingMetric, ScalingSchedule};
pub use job::csi::{CsiRole, CsiService};
pub use job::deployment::DeploymentStatus;
pub use job::driver::{ConfigKey, ConfigKind, ExecConfig, InvalidConfig, Plugin, PluginConfig, TaskDriver};
pub use job::files::{
    Artifact, ArtifactMode, ChangeMode, ChangeScript, MountOptions, Propagation, Template, TemplateSource,
    VolumeAccess, VolumeKind, VolumeMount, VolumeRequest,
};
pub use job::launch::{Parameterized, PayloadRule, Periodic};
pub use job::multiregion::{
    JobRegion, Multiregion, OnFailure, RegionalRollout, RolloutId, RolloutPhase, TakeoverPolicy,
};
pub use job::placement::{Affinity, Constraint, Dependency, DeviceRequest, DisruptionBudget, Operator, Spread};
pub use job::policy::{
    DelayFunction, DisconnectPolicy, HealthCheck, MigratePolicy, Reconcile, RescheduleOverrides, ReschedulePolicy,
    RestartMode, RestartPolicy, UpdateOrder, UpdatePolicy,
};
pub use job::scaling::{ScaledResource, Scaling, TaskScaling};
pub use job::source::JobSource;
pub use job::workload::{OnNewToken, SecretProvider, TaskSecret, VaultAccess, WorkloadIdentity};
pub use job::{
    Action, CniNetwork, DnsConfig, Job, JobKind, Lifecycle, LifecycleHook, LogConfig, Network, NetworkMode,
    PortRequest, PreStop, REGION_DEFAULT, Resources, Task, TaskGroup,
};
pub use mesh::entry::{ConfigEntry, StoredEntries};
pub use mesh::guard::{AnnouncedPort, GuardedPort, PortGuard, RoutedAlloc};
pub use mesh::identity::{
    INGRESS_IDENTITY, ServiceIdentity, is_infrastructure, is_reserved, job_identity, node_identity,
};
pub use mesh::mtls::{MeshReport, MtlsMode, MtlsStage};
pub use mesh::restrictions::{CallRefusal, Restrictions, Visibility};
pub use mesh::routed::{MeshAlloc, MeshDelta, MeshPolicy, MeshPort, RoutedIntention, RoutedMesh};
pub use mesh::rules::ConnectRules;
pub use mesh::scope::{MeshScope, Scoped};
pub use node::csi::{CsiController, CsiNode, CsiPlugin, Topology};
pub use node::dynamic_volume::OfferedVolume;
pub use node::event::{NodeEvent, NodeEventKind};
pub use node::inventory::{Device, DeviceName, GrantedDevice, Grants, HostNetwork, HostVolume, Inventory, NodePorts};
pub use node::pressure::{Pressure, PressureKind, ResourceUser};
pub use node::volume_backup::{BackupPolicy, BackupRetention};
pub use node::{
    AWAITING_REJOIN, Drain, DrainStatus, DriverStatus, Eligibility, LastDrain, Node, NodeResources, NodeStatus,
    NodeStatusChange,
};
pub use node_records::NodeRecords;
pub use role::Role;
pub use routing::addresses::{AddressPool, AddressRange, Addresses, InvalidRange};
pub use routing::held::HeldRoutes;
pub use routing::journal::RoutingJournal;
pub use routing::mapped_ipv6::MappedIpv6Prefix;
pub use routing::node::{RoutedNode, overlay_address};
pub use routing::nodes::{NodeChange, RoutedNodes};
pub use routing::scaling::{ServiceScaling, Standby};
pub use routing::slots::{HostPath, Slot, SlotRules, Slots};
pub use routing::{
    RoutedAllocs, RoutedQueries, RoutedService, RoutedServices, RoutingDelta, RoutingSnapshot, ServiceDelta, VipPort,
};
pub use service::balancing::{Balancing, Families};
pub use service::check::{Check, CheckKind, CheckRestart, CheckRestartOverrides, CheckTls, Health, OnUpdate};
pub use service::connect::{
    Connect, ConnectMode, ExposePath, Gateway, GatewayKind, NativeService, ProxyConfig, ProxyProtocol, ProxySettings,
    ProxySide, Upstream,
};
pub use service::connection_policy::{ConnectionPolicy, ConnectionPolicyError};
pub use service::egress::{EgressPolicy, EgressRule};
pub use service::instance::{Advertised, Instance, InstanceNetwork};
pub use service::{AddressMode, EVERY_PORT, Service, ServiceProvider, TaggedAddress, Weights};
pub use time::{CLOCK_SLACK, Timestamp};
pub use validation::ValidationError;

/// The version that hello messages and `Node.Version` carry.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The release of Nomad that meshctl is compatible with, for programs and constraints that ask for one.
pub const NOMAD_VERSION: &str = "1.10.0";
/// The release of Consul that meshctl is compatible with.
pub const CONSUL_VERSION: &str = "1.20.0";
