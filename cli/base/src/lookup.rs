//! Finds jobs, namespaces and other named objects by a prefix of their name. An exact match wins.
//!
//! Under the name `meshctl`, a script gets only what it names in full: once `web` is gone, `job stop web` must not stop
//! `web-2`, and `job status web` must fail.

use super::prompt;
use crate::client::{Endpoint, encode, is_forbidden};
use crate::output::table;
use crate::program::Program;
use anyhow::{Result, bail, ensure};
use serde::Deserialize;

/// A kind of object that the API lists with `?prefix`.
#[derive(Clone, Copy)]
pub struct Kind {
    noun: &'static str,
    /// The path of the list, up to the prefix.
    list: &'static str,
    /// Nomad's words if nothing matches, before and after the name.
    not_found: (&'static str, &'static str),
}

pub const JOB: Kind = Kind { noun: "job", list: "/v1/jobs?", not_found: ("No job(s) with prefix or ID", "found") };
pub const NAMESPACE: Kind =
    Kind { noun: "namespace", list: "/v1/namespaces?", not_found: ("Namespace", "matched no namespaces") };
pub const NODE_POOL: Kind =
    Kind { noun: "node pool", list: "/v1/node/pools?", not_found: ("No node pool with prefix", "found") };
pub const QUOTA: Kind = Kind { noun: "quota", list: "/v1/quotas?", not_found: ("Quota", "matched no quotas") };
pub const CSI_VOLUME: Kind =
    Kind { noun: "volume", list: "/v1/volumes?type=csi&", not_found: ("No volumes(s) with prefix or ID", "found") };
pub const PLUGIN: Kind =
    Kind { noun: "plugin", list: "/v1/plugins?type=csi&", not_found: ("No plugins(s) with prefix or ID", "found") };

/// What a command does with the object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Change,
}

/// The full name of an object, and the endpoint for its namespace.
pub struct Found {
    pub name: String,
    pub endpoint: Endpoint,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stub {
    #[serde(rename = "ID")]
    id: Option<String>,
    name: Option<String>,
    namespace: Option<String>,
}

impl Kind {
    /// The object to show.
    pub fn find(self, endpoint: &Endpoint, text: &str) -> Result<Found> {
        self.find_for(Access::Read, endpoint, text)
    }

    pub fn find_for(self, access: Access, endpoint: &Endpoint, text: &str) -> Result<Found> {
        self.find_as(Program::current(), prompt::is_interactive(), access, endpoint, text)
    }

    fn find_as(
        self,
        program: Program,
        at_terminal: bool,
        access: Access,
        endpoint: &Endpoint,
        text: &str,
    ) -> Result<Found> {
        let as_given = || Found { name: text.to_owned(), endpoint: endpoint.clone() };
        let is_careful = program == Program::Meshctl && access == Access::Change;
        let is_own_script = program == Program::Meshctl && !at_terminal;
        if is_own_script || (is_careful && (prompt::assumes_yes() || endpoint.is_all_namespaces())) {
            return Ok(as_given());
        }
        ensure!(!text.is_empty(), "the name of the {} must not be empty", self.noun);
        let mut matches = match self.matches(endpoint, text) {
            // A token may be allowed to use an object, but not to list them.
            Err(error) if is_forbidden(&error) => return Ok(as_given()),
            matches => matches?,
        };
        if matches.iter().any(|found| found.name == text) {
            matches.retain(|found| found.name == text);
        }
        let found = match matches.len() {
            0 if program == Program::Meshctl => return Ok(as_given()),
            0 => bail!("{} {text:?} {}", self.not_found.0, self.not_found.1),
            1 => matches.remove(0),
            _ => bail!("Prefix {text:?} matched multiple {}s\n\n{}", self.noun, candidates(&matches)),
        };
        if is_careful && found.name != text {
            ensure!(prompt::confirm(&format!("Do you mean {} {:?}?", self.noun, found.name))?, "canceled");
        }
        Ok(found)
    }

    pub fn matches(self, endpoint: &Endpoint, prefix: &str) -> Result<Vec<Found>> {
        let mut matches = Vec::new();
        endpoint.for_each(&format!("{}prefix={}", self.list, encode(prefix)), |stub: Stub| {
            let endpoint = stub.namespace.map_or_else(|| endpoint.clone(), |name| endpoint.with_namespace(&name));
            matches.push(Found { name: stub.id.or(stub.name).unwrap_or_default(), endpoint });
            Ok(())
        })?;
        matches.retain(|found| found.name.starts_with(prefix));
        Ok(matches)
    }
}

fn candidates(matches: &[Found]) -> String {
    let rows = matches.iter().map(|found| cells![found.name, found.endpoint.namespace().unwrap_or_default()]);
    table(["ID", "Namespace"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::mock::mock_api;

    const JOBS: &str = r#"[{ "ID": "web", "Namespace": "prod" }, { "ID": "web-2", "Namespace": "dev" }]"#;

    fn find(program: Program, access: Access, text: &str) -> Result<String> {
        let found = JOB.find_as(program, true, access, &mock_api("200 OK", JOBS).with_namespace("*"), text)?;
        Ok(format!("{}@{}", found.name, found.endpoint.namespace().unwrap_or_default()))
    }

    #[test]
    fn an_exact_match_wins_and_a_prefix_must_be_unique() {
        for program in [Program::Meshctl, Program::Nomad] {
            assert_eq!(find(program, Access::Read, "web").unwrap(), "web@prod");
            assert_eq!(find(program, Access::Read, "web-").unwrap(), "web-2@dev");
            assert!(find(program, Access::Read, "we").unwrap_err().to_string().contains("matched multiple jobs"));
            assert!(find(program, Access::Read, "").is_err());
        }
    }

    #[test]
    fn only_scripts_for_nomad_change_objects_by_prefix() {
        assert_eq!(find(Program::Nomad, Access::Change, "web-").unwrap(), "web-2@dev");
        assert_eq!(find(Program::Meshctl, Access::Change, "web-").unwrap(), "web-@*");
    }

    #[test]
    fn only_scripts_for_nomad_read_objects_by_prefix() {
        let in_script = |program| JOB.find_as(program, false, Access::Read, &mock_api("200 OK", JOBS), "web-").unwrap();
        assert_eq!(in_script(Program::Nomad).name, "web-2");
        assert_eq!(in_script(Program::Meshctl).name, "web-");
    }

    #[test]
    fn a_token_that_cannot_list_uses_the_name_as_given() {
        let found =
            JOB.find_as(Program::Nomad, false, Access::Read, &mock_api("403 Forbidden", "Permission denied"), "web");
        assert_eq!(found.unwrap().name, "web");
    }
}
