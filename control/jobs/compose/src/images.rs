//! The images that a project's tags stand for. It takes the place of Docker's local images: a tag keeps its digest until
//! it is pulled again.

use crate::plan::{Plan, Service};
use nomad_api::pushed_images::split_reference;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Beyond so many, the tags that the file no longer has are forgotten.
const TAGS_MAX: usize = 64;

/// Tags are kept in their shortest form. Digests have the form `sha256:HEX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChosenImages {
    by_tag: BTreeMap<String, String>,
    /// By service, with their tags: the images that ran before the project had chosen any. Two of one tag may differ.
    adopted: BTreeMap<String, (String, String)>,
}

impl ChosenImages {
    pub fn of(&self, service: &str, tag: &str) -> Option<&String> {
        let tag = shortest(tag);
        let adopted = self.adopted.get(service).filter(|(other, _)| *other == tag);
        adopted.map(|(_, digest)| digest).or(self.by_tag.get(&tag))
    }

    /// Moves all services that have this tag.
    pub fn set(&mut self, tag: &str, digest: String) {
        let tag = shortest(tag);
        self.adopted.retain(|_, (other, _)| *other != tag);
        self.by_tag.insert(tag, digest);
    }

    /// Keeps a service at the image that it runs.
    pub fn adopt(&mut self, service: &Service, digest: String) {
        let tag = shortest(&service.image);
        if *self.by_tag.entry(tag.clone()).or_insert_with(|| digest.clone()) != digest {
            self.adopted.insert(service.name.clone(), (tag, digest));
        }
    }

    /// `others` are the tags of the services that are not in the plan.
    pub fn forget_unused(&mut self, plan: &Plan, others: &[&str]) {
        if self.by_tag.len() > TAGS_MAX {
            let planned = plan.services.iter().map(|service| service.image.as_str());
            let used: Vec<String> = planned.chain(others.iter().copied()).map(shortest).collect();
            self.by_tag.retain(|tag, _| used.contains(tag));
        }
    }
}

fn shortest(tag: &str) -> String {
    split_reference(tag).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_a_tag_share_its_digest() {
        let mut images = ChosenImages::default();
        images.set("redis", "sha256:1".to_owned());
        images.set("redis:latest", "sha256:2".to_owned());
        assert_eq!(images.of("cache", "library/redis").unwrap(), "sha256:2");
        assert_eq!(images.of("cache", "redis:7"), None);
    }
}
