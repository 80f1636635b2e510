//! The records of pushed images, which are variables of their namespace, and which of them are still needed.
//!
//! | path | item `json` |
//! |---|---|
//! | `meshctl/images/records/NAME_HASH/ID` | a [`PushedImage`]. Of those with one name, the last that was written has it |
//! | `meshctl/images/nodes` | the IDs of the nodes that may have blobs of the namespace |

use catalog::Catalog;
use cluster_state::Variable;
use model::interpolation::has_references;
use model::{Job, TaskDriver};
use nomad_api::pushed_images::{PushedImage, split_reference};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const RECORDS: &str = "meshctl/images/records/";
pub(super) const HOLDERS: &str = "meshctl/images/nodes";

pub(super) fn path_of(image: &PushedImage) -> String {
    prefix_of(&image.name) + &image.id
}

fn prefix_of(name: &str) -> String {
    format!("{RECORDS}{}/", hex::encode(&pki::sha256(name.as_bytes())[..12]))
}

/// The ID of the pushed image that a task of this namespace means.
pub fn find(catalog: &Catalog, namespace: &str, reference: &str) -> Option<String> {
    let (name, id) = split_reference(reference);
    let prefix = prefix_of(&name);
    let named = catalog.store().variables_below(namespace, &prefix);
    let has_id = |record: &&Arc<Variable>| id.is_none_or(|id| record.path[prefix.len()..] == *id);
    let newest = named.filter(has_id).max_by_key(|record| record.modified_at_index)?;
    Some(newest.path[prefix.len()..].to_owned())
}

/// The images that a namespace's jobs name, each with one such job: in their current and last stable versions, and in
/// those that still run.
pub(super) fn references(catalog: &Catalog, namespace: &str) -> BTreeMap<String, String> {
    let mut references = BTreeMap::new();
    for job in catalog.jobs().iter().filter(|job| job.id.namespace() == namespace) {
        let mut versions = vec![job];
        // The previous stable version is where a revert goes after the current one has become stable too.
        let earlier =
            catalog.jobs().versions(&job.id).iter().filter(|other| other.stable && other.version < job.version);
        versions.extend(earlier.max_by_key(|other| other.version));
        for alloc in catalog.allocs().of_job(&job.id) {
            if alloc.is_live() {
                versions.push(&alloc.job);
            }
        }

        for version in versions {
            for image in images_of(version) {
                references.insert(image.to_owned(), job.id.name().to_owned());
            }
        }
    }
    references
}

fn images_of(job: &Job) -> impl Iterator<Item = &str> {
    job.groups.iter().flat_map(|group| &group.tasks).filter_map(|task| match &task.driver {
        TaskDriver::Plugin(config) => config.text("image"),
        _ => None,
    })
}

/// Whether a job's reference may mean the image. `is_current`: the image is the last that was pushed under its name.
pub(super) fn may_mean(reference: &str, image: &PushedImage, is_current: bool) -> bool {
    let (name, id) = split_reference(reference);
    // Only a node knows what a reference becomes.
    let has_name = name.split_once("${").map_or(name == image.name, |(start, _)| image.name.starts_with(start));
    has_name && id.map_or(is_current, |id| id == image.id || has_references(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_image_is_meant_only_by_its_id() {
        let image = PushedImage { name: "shop:latest".to_owned(), id: "ab".to_owned(), ..PushedImage::default() };
        for (reference, expected) in [
            ("docker.io/library/shop", [true, false]),
            ("shop:${NOMAD_META_tag}", [true, false]),
            ("shop@sha256:ab", [true, true]),
            ("shop@sha256:cd", [false, false]),
            ("shop:2", [false, false]),
        ] {
            assert_eq!(
                [true, false].map(|is_current| may_mean(reference, &image, is_current)),
                expected,
                "{reference}"
            );
        }
    }
}
