//! The images that a project's tags stand for. It takes the place of Docker's local images: a tag keeps its digest until
//! it is pulled again.

use crate::plan::{Plan, Service};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Beyond so many, the tags that the file no longer has are forgotten.
const TAGS_MAX: usize = 64;

/// Digests have the form `sha256:HEX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChosenImages {
    by_tag: BTreeMap<String, String>,
    /// By service, with their tags: the images that ran before the project had chosen any. Two of one tag may differ.
    adopted: BTreeMap<String, (String, String)>,
}

impl ChosenImages {
    pub fn of(&self, service: &str, tag: &str) -> Option<&String> {
        let adopted = self.adopted.get(service).filter(|(other, _)| other == tag);
        adopted.map(|(_, digest)| digest).or(self.by_tag.get(tag))
    }

    /// Moves all services that have this tag.
    pub fn set(&mut self, tag: &str, digest: String) {
        self.adopted.retain(|_, (other, _)| other != tag);
        self.by_tag.insert(tag.to_owned(), digest);
    }

    /// Keeps a service at the image that it runs.
    pub fn adopt(&mut self, service: &Service, digest: String) {
        if *self.by_tag.entry(service.image.clone()).or_insert_with(|| digest.clone()) != digest {
            self.adopted.insert(service.name.clone(), (service.image.clone(), digest));
        }
    }

    /// `others` are the tags of the services that are not in the plan.
    pub fn forget_unused(&mut self, plan: &Plan, others: &[&str]) {
        if self.by_tag.len() > TAGS_MAX {
            self.by_tag
                .retain(|tag, _| others.contains(&tag.as_str()) || plan.services.iter().any(|one| one.image == *tag));
        }
    }
}
