//! Replies of node agents: resource usage, files and node metadata.

use super::reply;
use serde_json::Value;
use std::collections::BTreeMap;

reply! {
    /// `GET /v1/client/stats`.
    HostStats {
        timestamp: u64,
        uptime: u64,
        #[serde(rename = "CPU")]
        cpu: Vec<HostCpuStats>,
        #[serde(rename = "CPUTicksConsumed")]
        cpu_ticks_consumed: f64,
        memory: HostMemoryStats,
        disk_stats: Vec<HostDiskStats>,
        alloc_dir_stats: Option<HostDiskStats>,
    }
}

reply! {
    /// Usage of one core. Shares are in percent.
    HostCpuStats {
        #[serde(rename = "CPU")]
        cpu: String,
        user: f64,
        system: f64,
        idle: f64,
        total_percent: f64,
        total_ticks: f64,
    }
}

reply! {
    HostMemoryStats {
        total: u64,
        available: u64,
        free: u64,
        used: u64,
    }
}

reply! {
    HostDiskStats {
        device: String,
        mountpoint: String,
        size: u64,
        used: u64,
        available: u64,
        used_percent: f64,
        inodes_used_percent: f64,
    }
}

reply! {
    /// `GET /v1/client/allocation/<id>/stats`.
    AllocResourceUsage {
        resource_usage: ResourceUsage,
        tasks: BTreeMap<String, TaskResourceUsage>,
        /// Not in Nomad. `None` in host network mode.
        network_stats: Option<NetworkStats>,
        timestamp: u64,
    }
}

reply! {
    TaskResourceUsage {
        resource_usage: ResourceUsage,
        timestamp: u64,
        /// Always empty: usage is not collected per process.
        pids: BTreeMap<String, ResourceUsage>,
        /// Not in Nomad: the number of processes.
        processes: u64,
        /// Not in Nomad.
        allowed: Option<TaskLimits>,
    }
}

reply! {
    TaskLimits {
        cpu_mhz: u64,
        #[serde(rename = "MemoryMB")]
        memory_mb: u64,
        #[serde(rename = "MemoryMaxMB")]
        memory_max_mb: u64,
    }
}

reply! {
    ResourceUsage {
        cpu_stats: CpuStats,
        memory_stats: MemoryStats,
        device_stats: Vec<Value>,
    }
}

reply! {
    CpuStats {
        system_mode: f64,
        user_mode: f64,
        /// MHz.
        total_ticks: f64,
        percent: f64,
        throttled_periods: u64,
        /// Nanoseconds.
        throttled_time: u64,
        /// The names of the fields that have values, with spaces between words.
        measured: Vec<String>,
    }
}

reply! {
    /// Sizes are in bytes.
    MemoryStats {
        #[serde(rename = "RSS")]
        rss: u64,
        cache: u64,
        swap: u64,
        usage: u64,
        max_usage: u64,
        /// As [`CpuStats::measured`].
        measured: Vec<String>,
    }
}

reply! {
    NetworkStats {
        rx_bytes: u64,
        rx_packets: u64,
        rx_errors: u64,
        rx_dropped: u64,
        tx_bytes: u64,
        tx_packets: u64,
        tx_errors: u64,
        tx_dropped: u64,
    }
}

reply! {
    /// `GET /v1/mesh/node/<id>/usage`: a node and all of its running allocations.
    NodeUsage {
        node: Option<HostStats>,
        allocations: BTreeMap<String, AllocResourceUsage>,
    }
}

reply! {
    /// `GET /v1/client/fs/stat/<id>`, and an element of `GET /v1/client/fs/ls/<id>`.
    AllocFileInfo {
        name: String,
        is_dir: bool,
        size: u64,
        file_mode: String,
        mod_time: String,
    }
}

reply! {
    /// An element of `GET /v1/client/images`, which Nomad does not have.
    NodeImage {
        name: String,
        digest: String,
        /// The only namespace that may use it. Empty for all.
        namespace: String,
        /// Of its files in bytes, including layers that other images share.
        size: u64,
        in_use: bool,
        /// In nanoseconds since 1970.
        last_used: u64,
    }
}

reply! {
    /// `POST /v1/client/images/prune`.
    PrunedImages {
        images: Vec<NodeImage>,
        freed_bytes: u64,
    }
}

reply! {
    /// `GET /v1/client/metadata`.
    NodeMetaResponse {
        meta: BTreeMap<String, String>,
        /// Changes made through the API. `None` unsets a configured key.
        dynamic: BTreeMap<String, Option<String>>,
        #[serde(rename = "Static")]
        configured: BTreeMap<String, String>,
    }
}

reply! {
    /// The part of `GET /v1/agent/self` that identifies a node. Servers and agents send more.
    AgentSelf {
        #[serde(rename = "stats")]
        stats: AgentStats,
    }
}

reply! {
    AgentStats {
        /// Empty for a server. The key `node_id` has the node's id.
        #[serde(rename = "client")]
        client: BTreeMap<String, String>,
    }
}

reply! {
    /// A websocket frame that `/v1/client/allocation/<id>/exec` sends. Unset fields are omitted.
    ExecOutputFrame {
        #[serde(rename = "stdout", skip_serializing_if = "Option::is_none")]
        stdout: Option<ExecData>,
        #[serde(rename = "stderr", skip_serializing_if = "Option::is_none")]
        stderr: Option<ExecData>,
        #[serde(rename = "exited", skip_serializing_if = "Option::is_none")]
        exited: Option<bool>,
        #[serde(rename = "result", skip_serializing_if = "Option::is_none")]
        result: Option<ExecResult>,
    }
}

reply! {
    ExecData {
        /// Base64.
        #[serde(rename = "data")]
        data: String,
    }
}

reply! {
    ExecResult {
        #[serde(rename = "exit_code")]
        exit_code: i32,
    }
}
