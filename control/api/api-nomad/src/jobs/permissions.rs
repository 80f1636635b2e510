//! Permissions that depend on the contents of a job, which its route cannot state.

use acl::Capability::{MountVolume, RegisterPlugin};
use acl::Verb::{Read, Write};
use acl::{Kind, Permission};
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use model::{Job, VolumeKind};

/// Checks that the caller may use the job's volumes and, if the job runs a volume plugin, may register
/// plugins.
pub(super) fn authorize_volumes(options: &QueryOptions, job: &Job) -> Result<(), HttpError> {
    volume_permissions(job).try_for_each(|permission| options.require(permission))
}

fn volume_permissions(job: &Job) -> impl Iterator<Item = Permission<'_>> {
    let in_namespace = |capability| Permission::Namespace { namespace: job.id.namespace(), capability };
    let mounted = job.groups.iter().flat_map(|group| &group.volumes).map(move |volume| match volume.kind {
        VolumeKind::Csi => in_namespace(MountVolume),
        VolumeKind::Host => Permission::Resource {
            kind: Kind::HostVolume,
            name: &volume.source,
            verb: if volume.read_only { Read } else { Write },
        },
    });
    // A plugin gets the volumes of all namespaces, with their secrets.
    let plugins = job.groups.iter().flat_map(|group| &group.tasks).filter(|task| task.csi.is_some());
    mounted.chain(plugins.map(move |_| in_namespace(RegisterPlugin)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::namespace::DEFAULT;

    #[test]
    fn csi_plugin_job_requires_the_register_plugin_capability() {
        let file = |block: &str| {
            let task = format!("task \"t\" {{\ndriver = \"exec\"\nconfig {{ command = \"/bin/csi\" }}\n{block}\n}}");
            format!("job \"storage\" {{\ngroup \"g\" {{\n{task}\n}}\n}}")
        };
        let check = |block: &str, expected: &[Permission<'_>]| {
            let job = jobspec::parse_hcl_with("job", &file(block), &jobspec::Inputs::default()).expect("a job").job;
            assert_eq!(volume_permissions(&job).collect::<Vec<_>>(), expected);
        };
        check("", &[]);
        let serve = Permission::Namespace { namespace: DEFAULT, capability: RegisterPlugin };
        check("csi_plugin {\nid = \"ebs\"\ntype = \"controller\"\n}", &[serve]);
    }
}
