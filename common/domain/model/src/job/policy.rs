//! Policies for restarting, rescheduling, updating and moving allocations.

use crate::job::JobKind;
use crate::job::analysis::AnalysisPolicy;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub attempts: u32,
    pub interval: Duration,
    pub delay: Duration,
    pub mode: RestartMode,
}

/// What happens when a task has used up its `attempts` restarts within `interval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartMode {
    /// The task fails, and with it the allocation.
    Fail,
    /// The next restart waits until the interval has passed.
    Delay,
}

/// When a failed allocation is placed again (Nomad's `reschedule`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReschedulePolicy {
    /// Attempts within `interval`; ignored if `unlimited`.
    pub attempts: u32,
    pub interval: Duration,
    pub delay: Duration,
    pub delay_function: DelayFunction,
    /// Upper limit for the growing delay.
    pub max_delay: Duration,
    pub unlimited: bool,
}

/// How the delay grows from one attempt to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayFunction {
    Constant,
    /// Doubles.
    Exponential,
    /// Each delay is the sum of the previous two.
    Fibonacci,
}

/// What happens to an allocation while its node is unreachable (Nomad's `disconnect`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisconnectPolicy {
    /// How long a node may be unreachable before its allocation counts as lost. Zero: as soon as the node is
    /// down.
    pub lost_after: Duration,
    /// How long the node keeps the allocation running while it cannot reach any server. `None`: for ever.
    pub stop_on_client_after: Option<Duration>,
    /// Whether a replacement is placed in the meantime.
    pub replace: bool,
    /// Whether the original or its replacement is kept when the node is back.
    pub reconcile: Reconcile,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reconcile {
    BestScore,
    KeepOriginal,
    KeepReplacement,
    LongestRunning,
}

/// Nomad's `update` block, extended by `order`, `resize` and `analysis`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdatePolicy {
    /// 0: replace everything at once, without a deployment.
    pub max_parallel: u32,
    pub health_check: HealthCheck,
    pub min_healthy_time: Duration,
    pub healthy_deadline: Duration,
    /// 0: the first unhealthy allocation fails the deployment.
    pub progress_deadline: Duration,
    pub canary: u32,
    pub auto_revert: bool,
    pub auto_promote: bool,
    /// Accepted and stored as in Nomad, but without effect: the health of allocations sets the pace.
    pub stagger: Duration,
    pub order: UpdateOrder,
    /// Apply new processor and memory limits to running allocations without a restart, if their node has capacity.
    pub resize: bool,
    /// Fail and revert the deployment if its canaries serve their traffic worse than the stable version.
    pub analysis: Option<AnalysisPolicy>,
    /// Whether the job sets `max_parallel` or `order` although both have their default values. `None` if one of them
    /// has another value, and for jobs registered below feature level 12. See [`UpdatePolicy::sets_limit`].
    pub limit_explicit: Option<bool>,
}

/// How allocations leave a draining node, or move to a better one (Nomad's `migrate`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MigratePolicy {
    /// How many allocations move at once.
    pub max_parallel: u32,
    /// What decides that a replacement is healthy; never [`HealthCheck::Manual`].
    pub health_check: HealthCheck,
    /// How long a replacement must be healthy before the next allocation moves.
    pub min_healthy_time: Duration,
    /// Accepted and stored as in Nomad, but without effect: the next allocation moves only when all replacements
    /// are healthy, however long that takes.
    pub healthy_deadline: Duration,
}

/// What decides that an allocation of a deployment is healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    /// All tasks run and all checks pass.
    Checks,
    /// All tasks run.
    TaskStates,
    /// A user decides.
    Manual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateOrder {
    /// Stop the old allocation when the new one is placed: never more than `count`, but temporarily fewer healthy
    /// ones.
    StopFirst,
    /// Stop the old allocation when the new one is healthy: never fewer than `count`, at most `max_parallel`
    /// more.
    StartFirst,
}

impl HealthCheck {
    pub const ALL: [HealthCheck; 3] = [HealthCheck::Checks, HealthCheck::TaskStates, HealthCheck::Manual];

    pub fn as_str(self) -> &'static str {
        match self {
            HealthCheck::Checks => "checks",
            HealthCheck::TaskStates => "task_states",
            HealthCheck::Manual => "manual",
        }
    }
}

impl UpdateOrder {
    pub const ALL: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];

    pub fn as_str(self) -> &'static str {
        match self {
            UpdateOrder::StopFirst => "stop-first",
            UpdateOrder::StartFirst => "start-first",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|order| order.as_str() == text)
    }
}

impl UpdatePolicy {
    /// Whether updates are rolled out by a deployment.
    pub fn deploys(&self) -> bool {
        self.max_parallel > 0
    }

    /// Whether the job's author has limited how many allocations may be unavailable.
    pub fn sets_limit(&self) -> bool {
        self.deploys() && (!self.has_default_limit() || self.limit_explicit == Some(true))
    }

    pub fn has_default_limit(&self) -> bool {
        self.max_parallel == 1 && self.order == UpdateOrder::StopFirst
    }

    /// Drops what has no meaning, such as the canaries of a policy without deployments, as Nomad does.
    pub fn normalized(mut self) -> Self {
        if !self.has_default_limit() {
            self.limit_explicit = None;
        }
        if self.deploys() { self } else { Self { canary: 0, auto_promote: false, ..self } }
    }

    /// The policy of jobs without an `update` block, as in Nomad: only service jobs have one.
    pub fn default_of(kind: JobKind) -> Option<Self> {
        (kind == JobKind::Service).then(Self::default)
    }
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            max_parallel: 1,
            health_check: HealthCheck::Checks,
            min_healthy_time: Duration::from_secs(10),
            healthy_deadline: Duration::from_secs(5 * 60),
            progress_deadline: Duration::from_secs(10 * 60),
            canary: 0,
            auto_revert: false,
            auto_promote: false,
            stagger: Duration::from_secs(30),
            order: UpdateOrder::StopFirst,
            resize: false,
            analysis: None,
            limit_explicit: None,
        }
    }
}

impl Default for MigratePolicy {
    fn default() -> Self {
        let UpdatePolicy { health_check, min_healthy_time, healthy_deadline, .. } = UpdatePolicy::default();
        Self { max_parallel: 1, health_check, min_healthy_time, healthy_deadline }
    }
}

impl RestartPolicy {
    /// Nomad's default for service and system jobs.
    pub const SERVICE: RestartPolicy = RestartPolicy {
        attempts: 2,
        interval: Duration::from_secs(30 * 60),
        delay: Duration::from_secs(15),
        mode: RestartMode::Fail,
    };

    /// Nomad's default for batch and sysbatch jobs.
    pub const BATCH: RestartPolicy = RestartPolicy {
        attempts: 3,
        interval: Duration::from_secs(24 * 3600),
        delay: Duration::from_secs(15),
        mode: RestartMode::Fail,
    };

    pub fn default_of(kind: JobKind) -> Self {
        match kind {
            JobKind::Service | JobKind::System => Self::SERVICE,
            JobKind::Batch | JobKind::Sysbatch => Self::BATCH,
        }
    }
}

impl ReschedulePolicy {
    /// Nomad's default for service jobs.
    pub const SERVICE: ReschedulePolicy = ReschedulePolicy {
        attempts: 0,
        interval: Duration::ZERO,
        delay: Duration::from_secs(30),
        delay_function: DelayFunction::Exponential,
        max_delay: Duration::from_secs(3600),
        unlimited: true,
    };

    /// Nomad's default for batch jobs.
    pub const BATCH: ReschedulePolicy = ReschedulePolicy {
        attempts: 1,
        interval: Duration::from_secs(24 * 3600),
        delay: Duration::from_secs(5),
        delay_function: DelayFunction::Constant,
        max_delay: Duration::ZERO,
        unlimited: false,
    };

    /// Failed allocations are not rescheduled, as jobs that run on every node have nowhere else to go.
    pub const NEVER: ReschedulePolicy = ReschedulePolicy {
        attempts: 0,
        interval: Duration::ZERO,
        delay: Duration::ZERO,
        delay_function: DelayFunction::Constant,
        max_delay: Duration::ZERO,
        unlimited: false,
    };

    pub fn default_of(kind: JobKind) -> Self {
        match kind {
            JobKind::Service => Self::SERVICE,
            JobKind::Batch => Self::BATCH,
            JobKind::System | JobKind::Sysbatch => Self::NEVER,
        }
    }
}

/// The settings in a `reschedule` block; the others are inherited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RescheduleOverrides {
    pub attempts: Option<u32>,
    pub interval: Option<Duration>,
    pub delay: Option<Duration>,
    pub delay_function: Option<DelayFunction>,
    pub max_delay: Option<Duration>,
    pub unlimited: Option<bool>,
}

impl RescheduleOverrides {
    /// Applies the settings over inherited ones. `attempts` and `unlimited` exclude each other, so setting one
    /// resets the other.
    pub fn apply_to(self, inherited: ReschedulePolicy) -> ReschedulePolicy {
        let delay_function = self.delay_function.unwrap_or(inherited.delay_function);
        let grows = delay_function != DelayFunction::Constant;
        let longest = if grows && inherited.max_delay.is_zero() { ReschedulePolicy::SERVICE } else { inherited };
        let by_attempts = self.attempts.map(|attempts| attempts == 0 && inherited.unlimited);
        let unlimited = self.unlimited.or(by_attempts).unwrap_or(inherited.unlimited);
        let attempts = self.attempts.unwrap_or(if unlimited { 0 } else { inherited.attempts });
        ReschedulePolicy {
            attempts,
            interval: self.interval.unwrap_or(inherited.interval),
            delay: self.delay.unwrap_or(inherited.delay),
            delay_function,
            max_delay: self.max_delay.unwrap_or(longest.max_delay),
            unlimited,
        }
    }
}

impl Default for DisconnectPolicy {
    fn default() -> Self {
        Self { lost_after: Duration::ZERO, stop_on_client_after: None, replace: true, reconcile: Reconcile::BestScore }
    }
}

impl DelayFunction {
    pub const ALL: [DelayFunction; 3] = [DelayFunction::Constant, DelayFunction::Exponential, DelayFunction::Fibonacci];

    pub fn as_str(self) -> &'static str {
        match self {
            DelayFunction::Constant => "constant",
            DelayFunction::Exponential => "exponential",
            DelayFunction::Fibonacci => "fibonacci",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|function| function.as_str() == text)
    }
}

impl Reconcile {
    pub const ALL: [Reconcile; 4] =
        [Reconcile::BestScore, Reconcile::KeepOriginal, Reconcile::KeepReplacement, Reconcile::LongestRunning];

    pub fn as_str(self) -> &'static str {
        match self {
            Reconcile::BestScore => "best_score",
            Reconcile::KeepOriginal => "keep_original",
            Reconcile::KeepReplacement => "keep_replacement",
            Reconcile::LongestRunning => "longest_running",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|strategy| strategy.as_str() == text)
    }
}
