//! The schemas of all blocks in job files and volume specifications.

use super::{
    FILE, JOB, connect, files, group, identity, multiregion, placement, policy, scaling, service, task, update, volume,
};
use crate::section::BlockSchema;
use crate::{dynamic, variables};

pub(crate) const SCHEMAS: [&BlockSchema; 67] = [
    &FILE,
    &JOB,
    &group::GROUP,
    &task::TASK,
    &task::CONFIG,
    &task::RESOURCES,
    &placement::DEVICE,
    &task::LOGS,
    &task::LIFECYCLE,
    &task::DISPATCH_PAYLOAD,
    &task::CSI_PLUGIN,
    &task::ACTION,
    &task::PRE_STOP,
    &group::NETWORK,
    &group::PORT,
    &group::DNS,
    &group::CNI,
    &service::SERVICE,
    &service::CHECK,
    &service::CHECK_RESTART,
    &service::WEIGHTS,
    &connect::CONNECT,
    &connect::SIDECAR_SERVICE,
    &connect::SIDECAR_TASK,
    &connect::PROXY,
    &connect::GATEWAY,
    &connect::UPSTREAMS,
    &connect::MESH_GATEWAY,
    &placement::CONSTRAINT,
    &placement::AFFINITY,
    &placement::SPREAD,
    &placement::TARGET,
    &placement::DEPENDS_ON,
    &placement::DISRUPTION,
    &group::RESTART,
    &policy::RESCHEDULE,
    &policy::DISCONNECT,
    &update::UPDATE,
    &update::ANALYSIS,
    &update::MIGRATE,
    &policy::PERIODIC,
    &policy::PARAMETERIZED,
    &multiregion::MULTIREGION,
    &multiregion::STRATEGY,
    &multiregion::TAKEOVER,
    &multiregion::REGION,
    &scaling::SCALING,
    &scaling::AUTO,
    &scaling::SCHEDULE,
    &group::DISK,
    &files::VOLUME,
    &files::VOLUME_MOUNT,
    &files::MOUNT_OPTIONS,
    &files::ARTIFACT,
    &files::TEMPLATE,
    &files::WAIT,
    &files::CHANGE_SCRIPT,
    &identity::IDENTITY,
    &identity::VAULT,
    &identity::SECRET,
    &identity::SECRET_CONFIG,
    &identity::CONSUL,
    &variables::VARIABLE,
    &variables::VALIDATION,
    &dynamic::DYNAMIC,
    &volume::VOLUME,
    &volume::CAPABILITY,
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The topology blocks occur only in volume specifications, and their names are ambiguous without a path. The file
    /// of a host volume is not a block.
    const OMITTED: usize = 4;

    #[test]
    fn no_block_is_missing() {
        let sources = [
            include_str!("connect.rs"),
            include_str!("files.rs"),
            include_str!("group.rs"),
            include_str!("multiregion.rs"),
            include_str!("placement.rs"),
            include_str!("policy.rs"),
            include_str!("scaling.rs"),
            include_str!("service.rs"),
            include_str!("task.rs"),
            include_str!("update.rs"),
            include_str!("volume.rs"),
            include_str!("identity.rs"),
            include_str!("../dynamic.rs"),
            include_str!("../job.rs"),
            include_str!("../variables.rs"),
        ];
        let defined: usize = sources.iter().map(|source| source.matches(": BlockSchema =").count()).sum();
        assert_eq!(SCHEMAS.len() + OMITTED, defined);
    }
}
