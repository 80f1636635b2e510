//! The bounds within which a group's count or a task's resources may be changed.

use crate::job::autoscaling::Autoscaling;

/// Nomad's `scaling` block of a group. Its `policy` is for an external autoscaler, and `auto` for the built-in one.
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
    /// Never together with a `policy`.
    pub auto: Option<Box<Autoscaling>>,
}

impl Scaling {
    /// The settings of the built-in autoscaler, if it is to decide for the group. That includes a dry run.
    pub fn enabled_auto(&self) -> Option<&Autoscaling> {
        self.auto.as_deref().filter(|_| self.enabled)
    }

    /// Whether the built-in autoscaler owns the group's count.
    pub fn is_automatic(&self) -> bool {
        self.enabled_auto().is_some_and(|auto| !auto.dry_run)
    }

    /// The count of a new group whose job file has none. A group that scales to zero starts with one instance, so that
    /// its first deployment shows whether it works.
    pub fn initial_count(&self) -> u32 {
        if self.auto.is_some() { self.min.max(1) } else { self.min }
    }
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
