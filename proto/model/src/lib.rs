//! The platform's data model: typed ids, jobs, nodes, allocations, evaluations, plans, services and
//! replicated commands.
//!
//! This crate has only plain values, and every other crate may depend on it. It uses no serialisation format
//! (`wire` defines those), runtime, kernel interface or clock: callers pass in the time.

pub mod access;
pub mod alloc;
mod by_name;
pub mod capacity;
pub mod command;
pub mod connect;
mod connection_policy;
pub mod csi;
pub mod deployment;
pub mod draft;
pub mod driver;
pub mod environment;
pub mod eval;
pub mod features;
pub mod files;
pub mod garbage;
pub mod guard;
pub mod ids;
pub mod image;
pub mod inventory;
pub mod job;
pub mod lock;
pub mod namespace;
mod naming;
pub mod node;
pub mod node_service;
pub mod older;
pub mod outcome;
pub mod outside;
pub mod placement;
pub mod policy;
pub mod query;
pub mod quota;
pub mod region;
pub mod routing;
pub mod rules;
pub mod scaling;
pub mod schedule;
pub mod score;
pub mod service;
pub mod settings;
pub mod source;
pub mod steering;
pub mod store;
pub mod succession;
pub mod time;
pub mod twins;
pub mod user_event;
pub mod version;
pub mod workload;

pub use alloc::{
    AllocUpdate, AllocatedPort, Allocation, CheckState, ClientStatus, DesiredStatus, Health, OUT_OF_CONTACT, TaskEvent,
    TaskExit, TaskPhase, TaskState,
};
pub use by_name::ByName;
pub use command::{Authority, Command, Envelope, JoinToken, Role, ServerRecord};
pub use connect::{Connect, ConnectRules, Intention, IntentionChange, ServiceIdentity, Upstream};
pub use connection_policy::{ConnectionPolicy, ConnectionPolicyError};
pub use csi::{
    Attachment, CsiController, CsiNode, CsiPlugin, CsiRole, CsiService, CsiVolume, Topology, VolumeChange, VolumeSpec,
};
pub use deployment::{AllocDeployment, Deployment, DeploymentGroup, DeploymentStatus, DeploymentUpdate};
pub use draft::{Draft, DraftChange};
pub use driver::{ConfigKey, ConfigKind, ConfigValue, ExecConfig, Misread, Plugin, PluginConfig, TaskDriver};
pub use eval::{EvalStatus, EvalTrigger, Evaluation, NodeCounts, PlacementFailure, Plan, PlannedStop};
pub use features::FEATURE_LEVEL;
pub use files::{
    Artifact, ArtifactMode, ChangeMode, ChangeScript, MountOptions, Propagation, Template, TemplateSource,
    VolumeAccess, VolumeKind, VolumeMount, VolumeRequest,
};
pub use garbage::{Garbage, Retention};
pub use guard::{GuardedPort, PortGuard, RoutedAlloc};
pub use ids::{
    AccessorId, AllocId, DeploymentId, Epoch, EvalId, EventId, Generation, Index, JobId, LinkId, LockSessionId, NodeId,
    QueryId, RoleId, ServerId,
};
pub use image::{CatalogImage, Founding, JobIndices, JobRecord, Table};
pub use inventory::{Device, DeviceName, GrantedDevice, Grants, HostNetwork, HostVolume, Inventory, NodePorts};
pub use job::{
    Action, CniNetwork, DnsConfig, Job, JobKind, Lifecycle, LifecycleHook, LogConfig, Network, NetworkMode,
    PortRequest, Resources, Task, TaskGroup,
};
pub use namespace::{Choice, Namespace, NamespaceChange};
pub use naming::Naming;
pub use node::{
    AWAITED, Drain, DrainStatus, DriverStatus, Eligibility, LastDrain, Node, NodeResources, NodeStatus, Verdict,
};
pub use node_service::{NodeCheck, NodeService, Registrations};
pub use outcome::{Applied, Refusal};
pub use outside::{Listing, Outside, OutsideChange, OutsideCheck, OutsideId, OutsideNode, OutsideRecord, OutsideStep};
pub use placement::{Affinity, Constraint, Dependency, DeviceRequest, DisruptionBudget, Operator, Spread};
pub use policy::{
    DelayFunction, DisconnectPolicy, HealthCheck, MigratePolicy, Reconcile, RescheduleGiven, ReschedulePolicy,
    RestartMode, RestartPolicy, UpdateOrder, UpdatePolicy,
};
pub use query::{Failover, NameTemplate, PreparedQuery, QueryChange};
pub use quota::{Allowance, Limits, OverQuota, Quota, QuotaChange, Share};
pub use region::{LinkChange, RegionLink};
pub use routing::{
    RoutedAllocs, RoutedNode, RoutedNodes, RoutedQueries, RoutedService, RoutedServices, RoutingDelta, RoutingSnapshot,
    ServiceDelta, VipPort, mesh_address,
};
pub use scaling::{Scaling, ScalingEvent};
pub use schedule::{Parameterized, PayloadRule, Periodic};
pub use score::{NodeScore, PlacementMetrics, SCORES_MAX, ScorePart, ScoreValue};
pub use service::{
    AddressMode, Check, CheckKind, CheckRestart, CheckRestartGiven, CheckTls, EVERY_PORT, Instance, InstanceNetwork,
    OnUpdate, Service, TaggedAddress, Weights,
};
pub use settings::{Algorithm, NodePool, PoolChange, Preemption, Rebalance, SchedulerSettings};
pub use source::JobSource;
pub use steering::{Families, Steering};
pub use store::{Autopilot, KeyStep, KvChange, KvEntry, StepResult, Variable, VariableChange};
pub use succession::{AuthorityChange, Rotation, RotationStage, Succession};
pub use time::{CLOCK_SLACK, Timestamp};
pub use twins::TwinPrefix;
pub use user_event::UserEvent;
pub use workload::{
    OnNewToken, SecretProvider, SigningKey, SigningKeyChange, TaskSecret, VaultAccess, WorkloadIdentity,
};

/// The region's name for jobs and clients that configure none.
pub const REGION_DEFAULT: &str = "global";

/// The version that hello messages and `Node.Version` carry.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
