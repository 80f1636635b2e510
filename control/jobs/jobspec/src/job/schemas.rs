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
    use crate::job::MESH_BLOCKS;
    use crate::known_keys::known_keys;

    /// The author of a file chooses the keys of these blocks, so they have no schema.
    const FREE_FORM: &str = "args canary_meta content context env header headers locals meta options parameters policy \
                             secrets tagged_addresses ulimit variables";

    /// It occurs only in volume specifications, and the names of the blocks in it are ambiguous without a path.
    const OMITTED: &str = "topology_request";

    /// A block without a schema would be missing from the reference, and its JSON would take any key.
    #[test]
    fn every_block_that_the_parser_accepts_has_one_schema() {
        for outer in SCHEMAS {
            for &block in outer.blocks {
                let is_free_form = FREE_FORM.split_whitespace().any(|name| name == block);
                let is_of_mesh = MESH_BLOCKS.iter().any(|(of, name, ..)| *of == outer.name && *name == block);
                if is_free_form || is_of_mesh || block == OMITTED {
                    continue;
                }
                let schemas = SCHEMAS.iter().filter(|schema| schema.name == block).count();
                assert_eq!(schemas, 1, "`{block}` in `{}`", outer.name);
            }
        }
    }

    /// The test above follows the names of blocks, which lead to none of these.
    #[test]
    fn keys_of_files_and_of_blocks_with_other_names_are_known() {
        let known = known_keys();
        for key in ["job", "a volume's file.plugin_id", "dynamic.for_each", "secret's config.engine"] {
            assert!(known.iter().any(|(name, _)| name == key), "{key}");
        }
    }
}
