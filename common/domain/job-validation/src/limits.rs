//! Limits and defaults of the values in a job.

use std::time::Duration;

pub const ALLOCS_PER_JOB_MAX: u32 = 50_000;
pub const PRIORITY_MAX: u8 = 100;
pub const CPU_MHZ_MIN: u64 = 1;
pub const MEMORY_MB_MIN: u64 = 10;
/// Default weight of affinities and spreads.
pub const DEFAULT_WEIGHT: u8 = 50;
pub const WEIGHT_MAX: u16 = 1000;
pub const DEFAULT_PERMS: &str = "0644";
pub const DEFAULT_SPLAY: Duration = Duration::from_secs(5);
pub const DEFAULT_CHANGE_SCRIPT_TIMEOUT: Duration = Duration::from_secs(5);
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;
pub const SCALING_POLICY_BYTES_MAX: usize = 64 << 10;
pub const DEFAULT_CSI_MOUNT_DIR: &str = "/csi";
pub const DEFAULT_CSI_BASE_DIR: &str = "/local/csi";
pub const DEFAULT_CSI_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
