//! The bounds within which a group's count or a task's resources may be changed.

/// Nomad's `scaling` block of a group. Its policy is for an external autoscaler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scaling {
    pub min: u32,
    /// At least `min`. The group's count must be between the two.
    pub max: u32,
    /// Whether an autoscaler should apply the policy. The bounds apply in any case.
    pub enabled: bool,
    /// Instructions for the autoscaler, as a JSON object; at most `SCALING_POLICY_BYTES_MAX`.
    pub policy: String,
    /// The job file has no count, so the current one stays when the job is registered again.
    pub keeps_count: bool,
}

/// Nomad's `scaling` block of a task. It is only stored, for an autoscaler that changes the job's resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskScaling {
    pub resource: ScaledResource,
    pub min: u32,
    /// `None`: no upper bound.
    pub max: Option<u32>,
    pub enabled: bool,
    /// As [`Scaling::policy`].
    pub policy: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaledResource {
    Cpu,
    Memory,
}

impl ScaledResource {
    pub const ALL: [ScaledResource; 2] = [ScaledResource::Cpu, ScaledResource::Memory];

    /// The label of the block.
    pub fn label(self) -> &'static str {
        match self {
            ScaledResource::Cpu => "cpu",
            ScaledResource::Memory => "mem",
        }
    }

    /// The type of the policy in the API.
    pub fn policy_type(self) -> &'static str {
        match self {
            ScaledResource::Cpu => "vertical_cpu",
            ScaledResource::Memory => "vertical_mem",
        }
    }
}
