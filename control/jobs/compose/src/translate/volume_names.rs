//! The names of the volumes that mounts become. Volumes are found again by these names, so they must never change.

use super::draft::dns_label;
use super::store::digest;
use super::volumes::external_name;
use crate::files::relative;
use crate::load::Project;
use crate::load::long_syntax::IS_LOCAL;
use crate::node::{Map, Node};
use crate::problem::Result;
use std::collections::BTreeSet;
use std::path::Path;

impl Project {
    /// The volumes that these services may have. It needs none of their files, so it also names read-only copies.
    pub(crate) fn volume_names(&self, services: &Map) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for (name, service) in services {
            for mount in service["volumes"].items() {
                if matches!(mount["type"].text()?, "volume" | "bind") {
                    names.insert(self.volume_name(name, mount)?);
                }
            }
        }
        Ok(names)
    }

    /// For a mount of the type `volume` or `bind`.
    pub(super) fn volume_name(&self, service: &str, mount: &Node) -> Result<String> {
        let source = mount["source"].text()?;
        Ok(match mount["type"].text()? {
            "bind" if self.is_local(mount) => self.derived_name(&relative(&self.directory, Path::new(source))),
            "bind" => format!("{}_node-paths", self.name),
            _ if source.is_empty() => self.derived_name(&format!("{}{}", dns_label(service), mount["target"].text()?)),
            _ => {
                let definition = &self.root["volumes"][source];
                let given = external_name(source, definition)?.or(definition["name"].non_empty()?);
                given.map_or_else(|| format!("{}_{source}", self.name), str::to_owned)
            }
        })
    }

    /// Many files write `${PWD}/data` for `./data`.
    pub(super) fn is_local(&self, mount: &Node) -> bool {
        let is_in_project = |source| Path::new(source).starts_with(&self.directory);
        mount[IS_LOCAL].is_set() || (mount["source"].is_private && mount["source"].as_text().is_some_and(is_in_project))
    }

    /// The digest keeps `a/b` and `a-b` apart.
    fn derived_name(&self, path: &str) -> String {
        format!("{}_{:.40}-{:.6}", self.name, dns_label(path), digest(path))
    }
}
