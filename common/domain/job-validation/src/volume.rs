//! Validation of the volumes that a group requests, and of tasks that are CSI plugins.

use model::validation::{Rule, absolute_path, invalid, storage_name};
use model::{CsiService, MountOptions, TaskDriver, VolumeKind, VolumeRequest};

pub fn volume(request: &VolumeRequest) -> Rule {
    match request.kind {
        VolumeKind::Host if request.mount != MountOptions::default() => {
            invalid("mount_options are only valid for CSI volumes, not for host volumes")
        }
        VolumeKind::Host => Ok(()),
        VolumeKind::Csi if request.sticky => {
            invalid("sticky is only valid for host volumes: a CSI volume follows its allocation to other nodes")
        }
        VolumeKind::Csi => storage_name(&request.source),
    }
}

/// Validates the settings of a task that is a CSI plugin.
pub fn csi_service(service: &CsiService, driver: &TaskDriver) -> Rule {
    storage_name(&service.plugin)?;
    absolute_path(&service.mount_dir)?;
    absolute_path(&service.stage_publish_base_dir)?;
    let isolated = matches!(driver.name(), "exec" | "java");
    if isolated && service.role.mounts() {
        return invalid(format!(
            "a plugin of type \"{}\" mounts filesystems, which the {} driver does not permit; use docker with \
             privileged = true, or raw_exec",
            service.role.as_str(),
            driver.name()
        ));
    }
    Ok(())
}
