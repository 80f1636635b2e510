//! Operator endpoints: autopilot, scheduler configuration, CA, keyring, snapshots, join tokens and regions.

use super::reply;
use serde_json::Value;
use std::net::SocketAddr;

reply! {
    /// `GET /v1/operator/autopilot/configuration`.
    AutopilotConfiguration {
        cleanup_dead_servers: bool,
        last_contact_threshold: String,
        max_trailing_logs: u64,
        min_quorum: u32,
        server_stabilization_time: String,
        /// Not in Nomad.
        dead_server_threshold: String,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// `GET /v1/operator/autopilot/health`.
    AutopilotHealth {
        healthy: bool,
        failure_tolerance: usize,
        leader: Option<String>,
        voters: Vec<String>,
        servers: Vec<ServerHealth>,
    }
}

reply! {
    ServerHealth {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        address: String,
        serf_status: String,
        version: String,
        leader: bool,
        voter: bool,
        healthy: bool,
        last_contact: String,
        last_term: u64,
        last_index: u64,
        /// Not in Nomad: log entries behind the leader.
        behind: u64,
        stable_for: String,
        stable_since: Option<String>,
    }
}

reply! {
    /// `GET /v1/operator/scheduler/configuration`.
    SchedulerConfigurationResponse {
        scheduler_config: SchedulerConfiguration,
        index: u64,
        known_leader: bool,
        last_contact: u64,
        next_token: String,
    }
}

reply! {
    SchedulerConfiguration {
        scheduler_algorithm: String,
        preemption_config: PreemptionConfig,
        memory_oversubscription_enabled: bool,
        reject_job_registration: bool,
        pause_eval_broker: bool,
        rebalance: String,
        rebalance_at_once: u32,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    PreemptionConfig {
        system_scheduler_enabled: bool,
        sys_batch_scheduler_enabled: bool,
        batch_scheduler_enabled: bool,
        service_scheduler_enabled: bool,
    }
}

reply! {
    /// `PUT /v1/operator/scheduler/configuration`.
    SchedulerSetConfigurationResponse {
        updated: bool,
        index: u64,
    }
}

reply! {
    /// `GET /v1/operator/ca`.
    CaStatus {
        /// The one that signs comes first.
        authorities: Vec<CaCertificate>,
        /// The stage of a rotation in progress.
        rotation: Option<String>,
        /// When the old CA stops being trusted.
        old_until: Option<String>,
        /// The servers and nodes that hold up the rotation. Only the leader knows them.
        waiting_for: Option<Vec<String>>,
        /// After a recovery: until when services trust the lost cluster's CAs, which come last in `authorities`.
        inherited_until: Option<String>,
        /// Where other machines reach this server, if its API has a certificate from these CAs.
        api_address: Option<String>,
    }
}

reply! {
    CaCertificate {
        pem: String,
        digest: String,
        valid_until: Option<String>,
    }
}

reply! {
    /// An element of `GET /v1/operator/keyring/keys`.
    KeyMeta {
        algorithm: String,
        #[serde(rename = "KeyID")]
        key_id: String,
        state: String,
        create_time: u64,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// `PUT /v1/operator/snapshot`.
    SnapshotRestoreResponse {
        index: u64,
        /// The snapshot's metadata.
        restored: Value,
    }
}

reply! {
    /// `PUT /v1/mesh/snapshot/plan`.
    RestorePlan {
        changes: Vec<RestoreChange>,
        unplaced: Vec<UnplacedGroup>,
    }
}

reply! {
    /// What a restore does to one instance of a group.
    RestoreChange {
        /// `stop`, `start`, `move` or `replace`.
        action: String,
        namespace: String,
        name: String,
        from_node: Option<String>,
        to_node: Option<String>,
    }
}

reply! {
    /// Allocations of a group for which no node has room at first.
    UnplacedGroup {
        namespace: String,
        job: String,
        group: String,
        count: u32,
    }
}

reply! {
    /// An entry of `GET /v1/mesh/tokens`.
    JoinTokenStub {
        #[serde(rename = "ID")]
        id: String,
        role: String,
        /// How many are left.
        uses: u32,
        expires_at: Option<String>,
    }
}

reply! {
    /// `PUT /v1/mesh/tokens`.
    JoinTokenResponse {
        #[serde(rename = "ID")]
        id: String,
        token: String,
        role: String,
        uses: u32,
        expires_at: Option<String>,
        /// For a region's token: where other regions reach the servers.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        servers: Vec<String>,
    }
}

reply! {
    /// `PUT /v1/mesh/regions`.
    RegionLink {
        name: String,
        servers: Vec<SocketAddr>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// An element of `GET /v1/mesh/regions`.
    RegionStatus {
        name: String,
        servers: Vec<SocketAddr>,
        status: String,
        /// When the region became unreachable.
        since: Option<String>,
        reason: Option<String>,
        /// `invited`, `introduced`, `known` (by gossip alone) or `revoked`.
        admission: String,
        /// The region that introduced it, or through which it is known.
        via: Option<String>,
        /// `direct`, or `reverse` if only the other region can open connections.
        connection: Option<String>,
        round_trip_ms: Option<f64>,
        version: String,
        datacenters: Vec<String>,
        members: Vec<RegionMember>,
        /// How many services this region exports to it.
        exports: usize,
        /// How many services this region imports from it.
        imports: usize,
        /// Bytes of its servers' calls to the server that answers, and of the responses.
        control_bytes_received: u64,
        control_bytes_sent: u64,
        problems: Vec<String>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// A server of another region.
    RegionMember {
        name: String,
        address: String,
        /// `alive` or `failed`.
        status: String,
    }
}

reply! {
    /// `DELETE /v1/mesh/region/<name>`.
    RegionLeaveResponse {
        /// Why the other region could not be notified.
        #[serde(rename = "Untold")]
        notify_error: Option<String>,
    }
}
