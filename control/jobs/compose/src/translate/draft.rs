//! A service's job while it is being written.

use super::Settings;
use super::hcl::Block;
use super::keys::Findings;
use super::store::Store;
use crate::files::Files;
use crate::load::Project;
use crate::node::{Node, Value};
use crate::plan::{Copied, Intention, Kind, Port, Requirement};
use crate::problem::Result;
use model::Plugin;
use model::job::driver::builtin;
use std::collections::{BTreeMap, BTreeSet};

/// What all services are translated from.
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub project: &'a Project,
    pub files: &'a dyn Files,
    pub settings: &'a Settings,
}

pub(super) struct Draft<'a> {
    pub project: &'a Project,
    pub files: &'a dyn Files,
    pub settings: &'a Settings,
    pub findings: &'a mut Findings,
    pub name: &'a str,
    pub service: &'a Node,
    /// The name of the job, of its group and of its task.
    pub id: String,
    pub kind: Kind,
    pub group: Block,
    pub task: Block,
    pub config: Block,
    pub store: Store,
    /// They also choose the node of its volumes.
    pub constraints: Vec<Block>,
    pub requirements: Vec<Requirement>,
    pub anonymous_volumes: BTreeMap<String, String>,
    pub names: BTreeSet<String>,
    pub ports: Vec<Port>,
    /// The items of `volumes` in `config`.
    pub node_paths: Vec<String>,
    /// Two versions must not run at once.
    pub has_data: bool,
    pub intentions: Vec<Intention>,
    pub copies: BTreeMap<String, Copied>,
}

impl<'a> Draft<'a> {
    pub fn new(
        input: Input<'a>,
        findings: &'a mut Findings,
        name: &'a str,
        service: &'a Node,
        kind: Kind,
        id: String,
    ) -> Self {
        let Input { project, files, settings } = input;
        let revision = format!("attr.{}", builtin::revision_attribute(Plugin::Docker));
        Self {
            project,
            files,
            settings,
            findings,
            name,
            service,
            kind,
            group: Block::named("group", &id),
            task: Block::named("task", &id),
            config: Block::new("config"),
            id,
            store: Store::default(),
            constraints: vec![Block::constraint(&revision, ">=", &builtin::REVISION_FOR_COMPOSE.to_string())],
            requirements: Vec::new(),
            anonymous_volumes: BTreeMap::new(),
            names: BTreeSet::new(),
            ports: Vec::new(),
            node_paths: Vec::new(),
            has_data: false,
            intentions: Vec::new(),
            copies: BTreeMap::new(),
        }
    }

    /// It is a container of `compose run`, and not the service itself.
    pub fn is_one_off(&self) -> bool {
        self.id != dns_label(self.name)
    }

    /// Runs the service only on nodes that allow what `node` asks for.
    pub fn require(&mut self, node: &Node, attribute: &'static str, what: &str, setting: &str) {
        let place = "in the `config` block of its `plugin \"docker\"`";
        let problem = node.problem(format!("no node allows {what}; an agent does so with `{setting}` {place}"));
        if !self.requirements.iter().any(|known| known.attribute == attribute) {
            self.constraints.push(Block::constraint(&format!("attr.{attribute}"), "=", "true"));
        }
        self.requirements.push(Requirement { attribute, problem });
    }
}

/// The name of a job, a namespace or a catalog's service for a name in a Compose file.
pub fn dns_label(name: &str) -> String {
    name.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-").trim_matches('-').to_owned()
}

/// Copies a mapping of `x-meshctl` into a block. The reader of the resulting file checks its keys.
pub(super) fn block_of(kind: &str, node: &Node) -> Result<Block> {
    let mut block = Block::new(kind);
    for (key, value) in node.map()? {
        if !key.chars().all(|letter| letter.is_ascii_lowercase() || letter == '_') {
            return Err(value.problem(format!("unknown key `{key}`")));
        }
        if value.items().iter().any(|item| matches!(item.value, Value::Map(_))) {
            for item in value.items() {
                block.add(&block_of(key, item)?);
            }
            continue;
        }
        match value.as_text() {
            Some(text) if text.parse::<u32>().is_ok() || text.parse::<bool>().is_ok() => block.raw(key, text),
            Some(text) => block.text(key, text),
            None => block.texts(key, &value.texts()?),
        };
    }
    Ok(block)
}
