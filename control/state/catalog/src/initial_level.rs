//! The rules that differ at [`features::INITIAL`], kept so that existing logs replay to the same state.
//!
//! A cluster's first server commits `Bootstrap`, `UpsertServer` and then `SetFeatureLevel`, and already serves requests
//! meanwhile. This build proposes nothing but changes of the server list before the level is raised. The release of
//! level 8 also proposed what it marked as level 1: join tokens; registration, status, eligibility and drains of nodes;
//! registration and removal of plain jobs; evaluations, plans, allocation reports and deployment updates. Its logs may
//! therefore have those commands at the initial level, with no bound on their number if that server crashed in between.
//!
//! [`LevelRules`] lists every rule that those commands can reach. All other commands, including restores and garbage
//! collection, were refused at the initial level, and a restore never lowers the level. This module can go once such
//! logs need not be read any more.

use crate::features;
use crate::{ApplyContext, Catalog};

/// Each rule is off at the initial level and on above it, unless it names a higher one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LevelRules {
    /// Nodes keep the host networks that their agents report.
    pub stores_host_networks: bool,
    /// Nodes record their last drain.
    pub records_last_drain: bool,
    /// Nodes get further address blocks before theirs are full.
    pub grows_address_blocks: bool,
    /// Task events keep the exit code and signal.
    pub stores_task_exits: bool,
    /// Failed allocations are kept while they count towards their reschedule policy's attempts.
    pub keeps_reschedule_history: bool,
    /// A stopped job that is registered again gets a new version.
    pub versions_restarted_jobs: bool,
    /// The newest stable version of a job is kept however many follow.
    pub keeps_stable_version: bool,
    /// A change of a service's declared ports advances the routing generation.
    pub tracks_vip_ports: bool,
    /// When the VIP range is full, no VIP is taken from a service that the same command registers.
    pub protects_wanted_vips: bool,
    /// A group's services stay registered while some of its tasks restart.
    pub serves_during_restarts: bool,
    /// An evaluation inherits the requests of those that it cancels.
    pub inherits_eval_requests: bool,
    /// A plan has no effect if another plan or a promotion took effect after its snapshot.
    pub rejects_stale_plans: bool,
    /// The older version of an allocation may be placed again beside its canary.
    pub restores_beside_canary: bool,
    /// Deployments record the indices of their job.
    pub records_job_indices: bool,
    /// Progress deadlines restart when a deployment starts, resumes, first places or loses a canary.
    pub resets_progress_deadlines: bool,
    /// From [`features::DISRUPTION_GATE`] on, tasks keep the restarts that their nodes report as waiting.
    pub stores_pending_restarts: bool,
    /// From [`features::TASK_FINDINGS`] on, tasks keep what their nodes observe about them.
    pub stores_findings: bool,
    /// From [`features::GATED_RELOADS`] on, tasks keep their reloads, and updates in place wait to be confirmed.
    pub stores_reloads: bool,
    /// From [`features::STALLED_TASKS`] on, findings include stalled ports and killed processes.
    pub stores_stalls: bool,
    /// From [`features::VOLUME_DATA`] on, findings include a volume's full disk.
    pub stores_full_volumes: bool,
    /// From [`features::INDEPENDENT_SIDECARS`] on, a poststart sidecar that is down drains no instance.
    pub has_independent_sidecars: bool,
    /// See [`features::STARTING_INSTANCES`].
    pub marks_starting_instances: bool,
    /// See [`features::ATTACHED_CONTAINERS`].
    pub attaches_containers: bool,
    /// From [`features::DATA_IDENTITY`] on, findings include the `VOLUME`s of images.
    pub stores_image_volumes: bool,
    /// See [`features::GATE_BY_DEFAULT`].
    pub gates_by_default: bool,
    /// From [`features::CLOSED_BY_DEFAULT`] on, an instance says whether it has a static port.
    pub marks_static_ports: bool,
}

impl LevelRules {
    fn at(feature_level: u32) -> Self {
        let on = feature_level > features::INITIAL;
        Self {
            stores_host_networks: on,
            records_last_drain: on,
            grows_address_blocks: on,
            stores_task_exits: on,
            keeps_reschedule_history: on,
            versions_restarted_jobs: on,
            keeps_stable_version: on,
            tracks_vip_ports: on,
            protects_wanted_vips: on,
            serves_during_restarts: on,
            inherits_eval_requests: on,
            rejects_stale_plans: on,
            restores_beside_canary: on,
            records_job_indices: on,
            resets_progress_deadlines: on,
            stores_pending_restarts: feature_level >= features::DISRUPTION_GATE,
            stores_findings: feature_level >= features::TASK_FINDINGS,
            stores_reloads: feature_level >= features::GATED_RELOADS,
            stores_stalls: feature_level >= features::STALLED_TASKS,
            stores_full_volumes: feature_level >= features::VOLUME_DATA,
            has_independent_sidecars: feature_level >= features::INDEPENDENT_SIDECARS,
            marks_starting_instances: feature_level >= features::STARTING_INSTANCES,
            attaches_containers: feature_level >= features::ATTACHED_CONTAINERS,
            stores_image_volumes: feature_level >= features::DATA_IDENTITY,
            gates_by_default: feature_level >= features::GATE_BY_DEFAULT,
            marks_static_ports: feature_level >= features::CLOSED_BY_DEFAULT,
        }
    }
}

impl Catalog {
    pub(crate) fn rules(&self) -> LevelRules {
        LevelRules::at(self.feature_level)
    }
}

impl ApplyContext {
    pub(crate) fn rules(self) -> LevelRules {
        LevelRules::at(self.feature_level)
    }
}
