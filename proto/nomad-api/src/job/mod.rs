//! The JSON form of a job. Every field is optional, because Go's clients write `null` for fields that are not
//! set.

mod connect;
mod diff;
mod driver_config;
mod from_model;
mod legacy;
mod mesh_blocks;
mod messages;
mod multiregion;
mod parsed;
mod reply;
mod shared_references;
mod to_model;
mod warnings;

pub use diff::{DiffType, FieldDiff, GroupDiff, JobDiff, ObjectDiff, TaskDiff, diff_jobs};
pub use mesh_blocks::block_to_json;
pub use messages::*;
pub use multiregion::*;
pub use parsed::{canonicalized, with_unset_fields};
pub use to_model::JobValidationError;

use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Keys that the struct has no field for: unsupported and unknown ones.
pub type UnknownFields = Map<String, Value>;

/// Renames fields that are written in another case, as Go's decoder accepts them. An exact match comes first,
/// and `null` counts as absent.
pub(crate) fn normalize_keys(fields: &Value, input: UnknownFields) -> UnknownFields {
    let present = input.into_iter().filter(|(_, value)| !value.is_null());
    let (mut named, others): (UnknownFields, UnknownFields) = present.partition(|(name, _)| fields.get(name).is_some());
    for (name, value) in others {
        let mut known = fields.as_object().into_iter().flat_map(Map::keys);
        let field = known.find(|field| field.eq_ignore_ascii_case(&name)).cloned();
        named.entry(field.unwrap_or(name)).or_insert(value);
    }
    named
}

nomad_struct!(Job {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    namespace: String,
    region: String,
    #[serde(rename = "Type")]
    kind: String,
    priority: i64,
    all_at_once: bool,
    datacenters: Vec<String>,
    node_pool: String,
    constraints: Vec<Constraint>,
    affinities: Vec<Affinity>,
    spreads: Vec<Spread>,
    meta: BTreeMap<String, String>,
    /// For all tasks, and only in requests.
    secrets: Vec<Secret>,
    /// The default for the job's groups. In responses it is part of the groups instead.
    update: UpdateStrategy,
    migrate: MigrateStrategy,
    reschedule: ReschedulePolicy,
    task_groups: Vec<TaskGroup>,
    periodic: PeriodicConfig,
    parameterized_job: ParameterizedJobConfig,
    multiregion: Multiregion,
    /// Not in Nomad: jobs that must be healthy first.
    depends_on: Vec<Dependency>,
    /// Not in Nomad.
    disruption: Disruption,
    /// The periodic or parameterized job that created this one; only in responses.
    #[serde(rename = "ParentID")]
    parent_id: String,
    /// Whether the job was created by a dispatch; only in responses.
    dispatched: bool,
    /// Base64; only in responses.
    payload: String,
    stop: bool,
    version: u64,
    submit_time: i64,
    /// `pending`, `running` or `dead`; only in responses.
    status: String,
    status_description: String,
    stable: bool,
    create_index: u64,
    modify_index: u64,
    job_modify_index: u64,
    /// Only in responses.
    version_tag: VersionTag,
});

nomad_struct!(VersionTag { name: String, description: String, tagged_time: u64 });

nomad_struct!(TaskGroup {
    name: String,
    count: i64,
    constraints: Vec<Constraint>,
    affinities: Vec<Affinity>,
    spreads: Vec<Spread>,
    restart_policy: RestartPolicy,
    reschedule_policy: ReschedulePolicy,
    disconnect: DisconnectStrategy,
    /// The legacy form of `Disconnect`.
    max_client_disconnect: i64,
    stop_after_client_disconnect: i64,
    volumes: BTreeMap<String, VolumeRequest>,
    shutdown_delay: i64,
    max_run_duration: i64,
    networks: Vec<NetworkResource>,
    services: Vec<Service>,
    tasks: Vec<Task>,
    meta: BTreeMap<String, String>,
    /// For all tasks of the group, and only in requests.
    secrets: Vec<Secret>,
    ephemeral_disk: EphemeralDisk,
    update: UpdateStrategy,
    migrate: MigrateStrategy,
    scaling: ScalingPolicy,
});

nomad_struct!(ScalingPolicy {
    #[serde(rename = "Type")]
    kind: String,
    min: i64,
    max: i64,
    enabled: bool,
    policy: Map<String, Value>,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    auto: AutoscalingPolicy,
});

nomad_struct!(
    /// The settings of the built-in autoscaler.
    AutoscalingPolicy {
        requests_per_second: i64,
        requests_in_flight: i64,
        connections: i64,
        #[serde(rename = "CPUPercent")]
        cpu_percent: i64,
        memory_percent: i64,
        scale_down_delay: i64,
        idle_timeout: i64,
        wake_timeout: i64,
        dry_run: bool,
        schedules: Vec<AutoscalingSchedule>,
    }
);

nomad_struct!(AutoscalingSchedule { start: String, end: String, days: Vec<String>, time_zone: String, min: i64 });

nomad_struct!(UpdateStrategy {
    stagger: i64,
    max_parallel: i64,
    health_check: String,
    min_healthy_time: i64,
    healthy_deadline: i64,
    progress_deadline: i64,
    canary: i64,
    auto_revert: bool,
    auto_promote: bool,
    /// Not in Nomad: `stop-first` or `start-first`.
    order: String,
    /// Not in Nomad: whether new resource limits are applied to running allocations.
    resize: bool,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    analysis: AnalysisStrategy,
    /// Not in Nomad: the job's author has set `MaxParallel` or `Order`, although to their default values.
    #[serde(skip_serializing_if = "Option::is_none")]
    mesh_limit_explicit: bool,
});

impl UpdateStrategy {
    /// Whether the job's author has set a limit. Clients that fill in defaults, and `GET /v1/job`, write all of Nomad's
    /// fields, so a limit among those proves nothing.
    pub(crate) fn has_explicit_limit(&self) -> bool {
        let times = [self.stagger, self.min_healthy_time, self.healthy_deadline, self.progress_deadline];
        let is_filled_in = times.iter().all(Option::is_some)
            && self.health_check.is_some()
            && self.canary.is_some()
            && self.auto_revert.is_some();
        let has_limit = self.max_parallel.is_some() || self.order.is_some();
        self.mesh_limit_explicit.unwrap_or(has_limit && !is_filled_in)
    }
}

nomad_struct!(
    /// How the traffic of canaries is compared with that of the stable version. The increases are texts such as `5%`.
    AnalysisStrategy {
        window: i64,
        min_requests: i64,
        max_error_rate_increase: String,
        max_latency_increase: String,
        latency_percentile: i64,
        latency_margin: i64,
    }
);

nomad_struct!(MigrateStrategy {
    max_parallel: i64,
    health_check: String,
    min_healthy_time: i64,
    healthy_deadline: i64,
});

nomad_struct!(Task {
    name: String,
    driver: String,
    user: String,
    config: Map<String, Value>,
    env: BTreeMap<String, String>,
    constraints: Vec<Constraint>,
    affinities: Vec<Affinity>,
    resources: Resources,
    restart_policy: RestartPolicy,
    lifecycle: Lifecycle,
    leader: bool,
    shutdown_delay: i64,
    artifacts: Vec<Artifact>,
    templates: Vec<Template>,
    identity: WorkloadIdentity,
    identities: Vec<WorkloadIdentity>,
    vault: Vault,
    volume_mounts: Vec<VolumeMount>,
    #[serde(rename = "CSIPluginConfig")]
    csi_plugin_config: CsiPluginConfig,
    dispatch_payload: DispatchPayload,
    services: Vec<Service>,
    meta: BTreeMap<String, String>,
    kill_timeout: i64,
    kill_signal: String,
    /// Not in Nomad.
    #[serde(skip_serializing_if = "Option::is_none")]
    pre_stop: PreStop,
    log_config: LogConfig,
    actions: Vec<Action>,
    scaling_policies: Vec<ScalingPolicy>,
    secrets: Vec<Secret>,
});

nomad_struct!(Secret { name: String, provider: String, path: String, config: Map<String, Value> });

nomad_struct!(PreStop { command: String, args: Vec<String> });

nomad_struct!(Action { name: String, command: String, args: Vec<String> });

nomad_struct!(WorkloadIdentity {
    name: String,
    audience: Vec<String>,
    change_mode: String,
    change_signal: String,
    env: bool,
    file: bool,
    filepath: String,
    #[serde(rename = "TTL")]
    ttl: i64,
});

nomad_struct!(Vault {
    role: String,
    policies: Vec<String>,
    namespace: String,
    cluster: String,
    env: bool,
    disable_file: bool,
    change_mode: String,
    change_signal: String,
    allow_token_expiration: bool,
});

nomad_struct!(Constraint {
    #[serde(rename = "LTarget")]
    l_target: String,
    #[serde(rename = "RTarget")]
    r_target: String,
    operand: String,
});

nomad_struct!(Affinity {
    #[serde(rename = "LTarget")]
    l_target: String,
    #[serde(rename = "RTarget")]
    r_target: String,
    operand: String,
    weight: i64,
});

nomad_struct!(Spread { attribute: String, weight: i64, spread_target: Vec<SpreadTarget> });

nomad_struct!(SpreadTarget { value: String, percent: i64 });

nomad_struct!(Dependency { job: String, group: String });

nomad_struct!(Disruption { max_unavailable: i64 });

nomad_struct!(PeriodicConfig {
    enabled: bool,
    spec: String,
    specs: Vec<String>,
    spec_type: String,
    prohibit_overlap: bool,
    time_zone: String,
});

nomad_struct!(ParameterizedJobConfig {
    payload: String,
    meta_required: Vec<String>,
    meta_optional: Vec<String>,
});

nomad_struct!(ReschedulePolicy {
    attempts: i64,
    interval: i64,
    delay: i64,
    delay_function: String,
    max_delay: i64,
    unlimited: bool,
});

nomad_struct!(DisconnectStrategy { lost_after: i64, stop_on_client_after: i64, replace: bool, reconcile: String });

nomad_struct!(VolumeRequest {
    name: String,
    #[serde(rename = "Type")]
    kind: String,
    source: String,
    read_only: bool,
    per_alloc: bool,
    access_mode: String,
    attachment_mode: String,
    mount_options: MountOptions,
    sticky: bool,
});

nomad_struct!(MountOptions {
    #[serde(rename = "FSType")]
    fs_type: String,
    mount_flags: Vec<String>,
});

nomad_struct!(CsiPluginConfig {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Type")]
    kind: String,
    mount_dir: String,
    stage_publish_base_dir: String,
    health_timeout: i64,
});

nomad_struct!(VolumeMount { volume: String, destination: String, read_only: bool, propagation_mode: String });

nomad_struct!(Lifecycle { hook: String, sidecar: bool });

nomad_struct!(DispatchPayload { file: String });

nomad_struct!(Artifact {
    getter_source: String,
    getter_options: BTreeMap<String, String>,
    getter_headers: BTreeMap<String, String>,
    getter_mode: String,
    getter_insecure: bool,
    relative_dest: String,
    chown: bool,
});

nomad_struct!(Template {
    source_path: String,
    embedded_tmpl: String,
    dest_path: String,
    change_mode: String,
    change_signal: String,
    change_script: ChangeScript,
    splay: i64,
    perms: String,
    uid: i64,
    gid: i64,
    left_delim: String,
    right_delim: String,
    envvars: bool,
    once: bool,
    err_missing_key: bool,
    wait: WaitConfig,
});

nomad_struct!(ChangeScript { command: String, args: Vec<String>, timeout: i64, fail_on_error: bool });

nomad_struct!(WaitConfig { min: i64, max: i64 });

nomad_struct!(RequestedDevice {
    name: String,
    count: i64,
    constraints: Vec<Constraint>,
    affinities: Vec<Affinity>,
});

nomad_struct!(RestartPolicy { attempts: i64, interval: i64, delay: i64, mode: String });

nomad_struct!(NetworkResource {
    mode: String,
    dynamic_ports: Vec<Port>,
    reserved_ports: Vec<Port>,
    hostname: String,
    #[serde(rename = "DNS")]
    dns: DnsConfig,
    #[serde(rename = "CNI")]
    cni: CniConfig,
});

nomad_struct!(CniConfig { args: BTreeMap<String, String> });

nomad_struct!(DnsConfig { servers: Vec<String>, searches: Vec<String>, options: Vec<String> });

nomad_struct!(Port { label: String, value: i64, to: i64, host_network: String });

nomad_struct!(EphemeralDisk {
    #[serde(rename = "SizeMB")]
    size_mb: i64,
    sticky: bool,
    migrate: bool,
    /// Not in Nomad: whether the job sets a `SizeMB` that equals the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    mesh_size_explicit: bool,
});

impl EphemeralDisk {
    /// Whether the job's author has set the size. Clients that fill in defaults, and `GET /v1/job`, write all three of
    /// Nomad's fields, so a size among those proves nothing.
    pub(crate) fn has_explicit_size(&self) -> bool {
        let is_filled_in = self.sticky.is_some() && self.migrate.is_some();
        self.size_mb.is_some() && self.mesh_size_explicit.unwrap_or(!is_filled_in)
    }
}

nomad_struct!(Resources {
    #[serde(rename = "CPU")]
    cpu: i64,
    #[serde(rename = "MemoryMB")]
    memory_mb: i64,
    #[serde(rename = "MemoryMaxMB")]
    memory_max_mb: i64,
    cores: i64,
    devices: Vec<RequestedDevice>,
});

nomad_struct!(LogConfig {
    disabled: bool,
    max_files: i64,
    #[serde(rename = "MaxFileSizeMB")]
    max_file_size_mb: i64,
});

nomad_struct!(Service {
    name: String,
    tags: Vec<String>,
    port_label: String,
    provider: String,
    meta: BTreeMap<String, String>,
    checks: Vec<ServiceCheck>,
    task_name: String,
    canary_tags: Vec<String>,
    canary_meta: BTreeMap<String, String>,
    weights: Weights,
    check_restart: CheckRestart,
    on_update: String,
    address: String,
    tagged_addresses: BTreeMap<String, String>,
    address_mode: String,
    connect: Connect,
});

nomad_struct!(Connect { native: bool, gateway: ConnectGateway, sidecar_service: SidecarService, sidecar_task: Value });

nomad_struct!(ConnectGateway { proxy: UnknownFields, ingress: UnknownFields, terminating: UnknownFields, mesh: Value });

nomad_struct!(SidecarService { port: String, proxy: ConnectProxy });

nomad_struct!(ConnectProxy {
    local_service_address: String,
    local_service_port: i64,
    upstreams: Vec<Upstream>,
    config: UnknownFields,
    expose: UnknownFields,
    /// The older name of `Expose`; only in requests.
    expose_config: UnknownFields,
    transparent_proxy: UnknownFields,
});

nomad_struct!(Upstream {
    destination_name: String,
    destination_namespace: String,
    destination_type: String,
    datacenter: String,
    local_bind_address: String,
    local_bind_port: i64,
    mesh_gateway: MeshGateway,
    config: UnknownFields,
});

nomad_struct!(MeshGateway { mode: String });

nomad_struct!(Weights { passing: i64, warning: i64 });

nomad_struct!(CheckRestart { limit: i64, grace: i64, ignore_warnings: bool });

nomad_struct!(ServiceCheck {
    name: String,
    #[serde(rename = "Type")]
    kind: String,
    method: String,
    path: String,
    port_label: String,
    interval: i64,
    timeout: i64,
    command: String,
    args: Vec<String>,
    header: BTreeMap<String, Vec<String>>,
    body: String,
    protocol: String,
    #[serde(rename = "TLSServerName")]
    tls_server_name: String,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "GRPCService")]
    grpc_service: String,
    #[serde(rename = "GRPCUseTLS")]
    grpc_use_tls: bool,
    initial_status: String,
    success_before_passing: i64,
    failures_before_critical: i64,
    failures_before_warning: i64,
    address_mode: String,
    expose: bool,
    check_restart: CheckRestart,
    on_update: String,
    task_name: String,
});
