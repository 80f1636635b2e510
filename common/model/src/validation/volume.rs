//! Validation of volumes and CSI plugins.

use super::{NAME_BYTES_MAX, Rule, VOLUME_BYTES_MAX, ValidationError, absolute_path, invalid};
use crate::csi::{CsiService, VolumeSpec};
use crate::job::driver::TaskDriver;
use crate::job::files::{MountOptions, VolumeKind, VolumeRequest};

/// Validates names of CSI volumes and plugins, which are also directories on nodes.
pub fn storage_name(text: &str) -> Rule {
    let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '[' | ']');
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.starts_with('.') && text.chars().all(usable);
    let reason = || format!("`{text}` must be 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and inner `.`");
    if fits { Ok(()) } else { invalid(reason()) }
}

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

/// Validates a volume's registration.
pub fn volume_spec(spec: &VolumeSpec) -> Rule {
    let volume = &spec.volume;
    storage_name(&volume.id)?;
    storage_name(&volume.plugin).map_err(|reason| ValidationError::new(format!("plugin_id: {reason}")))?;
    if volume.access.is_empty() {
        return invalid("at least one `capability` block is required");
    }
    let maps = [&spec.secrets, &volume.parameters, &volume.context];
    let places = volume.topologies.iter().chain(&spec.preferred);
    let pairs = maps.into_iter().chain(places).flatten().map(|(key, value)| key.len() + value.len());
    let bytes = pairs.sum::<usize>() + volume.mount.flags.iter().map(String::len).sum::<usize>();
    if bytes + volume.name.len() + volume.external_id.len() > VOLUME_BYTES_MAX {
        return invalid(format!("the volume specification exceeds the limit of {VOLUME_BYTES_MAX} bytes"));
    }
    if spec.capacity_max > 0 && spec.capacity_min > spec.capacity_max {
        return invalid("capacity_min must not exceed capacity_max");
    }
    Ok(())
}
