//! Keeps a service's private values and its files in variables, so that they are not in its job.
//!
//! A variable's path ends in a digest of its content. A changed value therefore changes the job, and is rolled out and
//! reverted with it.

use super::hcl::{Block, quote};
use crate::node::Node;
use crate::plan::Variables;
use crate::problem::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// A variable may have 64 KiB.
const VARIABLE_BYTES_MAX: usize = 60_000;
const CHUNK_BYTES: usize = VARIABLE_BYTES_MAX / 4 * 3;

type Items = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Store {
    values: Items,
    value_bytes: usize,
    /// The values that templates put into the task's environment.
    exported: Vec<String>,
    /// The contents of files, in base64.
    packs: Vec<Items>,
    /// Each with its chunks, as the number of a pack and a key.
    templates: Vec<(Block, Vec<(usize, String)>)>,
}

/// What the paths of a job's variables begin with.
pub fn variable_prefix(job: &str) -> String {
    format!("nomad/jobs/{job}/compose-")
}

impl Store {
    /// The expression for a value in a task's `config` or `env`.
    pub fn value(&mut self, name: &str, node: &Node) -> Result<String> {
        let key = self.keep(name, node)?;
        Ok(key.map_or(quote(node.text()?), |key| format!("\"${{secret.compose.{key}}}\"")))
    }

    /// The expressions for a command that runs inside the task, where only its environment is known.
    pub fn command(&mut self, words: &Node) -> Result<Vec<String>> {
        let mut expressions = Vec::new();
        for word in words.items() {
            let key = self.keep("COMPOSE_WORD", word)?;
            expressions.push(key.as_ref().map_or(quote(word.text()?), |key| format!("\"${{{key}}}\"")));
            self.exported.extend(key);
        }
        Ok(expressions)
    }

    /// `template` has all but its data.
    pub fn file(&mut self, template: &Block, content: &[u8]) {
        let mut chunks = Vec::new();
        for chunk in content.chunks(CHUNK_BYTES).map(|chunk| BASE64_STANDARD.encode(chunk)) {
            let has_room =
                |pack: &mut Items| pack.values().map(String::len).sum::<usize>() + chunk.len() <= VARIABLE_BYTES_MAX;
            let mut pack = self.packs.pop_if(has_room).unwrap_or_default();
            let key = format!("f{}", pack.len());
            pack.insert(key.clone(), chunk);
            chunks.push((self.packs.len(), key));
            self.packs.push(pack);
        }
        self.templates.push((template.clone(), chunks));
    }

    /// Adds the blocks that read the variables. Without the salt, a digest would let the job's readers guess passwords.
    pub fn finish(self, job: &str, salt: Option<&str>, task: &mut Block) -> Variables {
        let mut variables = Variables::new();
        if !self.values.is_empty() {
            let path = variable_path(job, "values", salt, &self.values);
            variables.insert(path.clone(), self.values);
            task.add(Block::named("secret", "compose").text("provider", "nomad").text("path", &path));
            let lines: String =
                self.exported.iter().map(|key| format!("{key}={}\n", read(&path, key, "toJSON"))).collect();
            if !lines.is_empty() {
                task.add(
                    Block::new("template")
                        .text("destination", "secrets/words.env")
                        .raw("env", true)
                        .text("data", &lines),
                );
            }
        }
        let mut paths = Vec::new();
        for (number, pack) in self.packs.into_iter().enumerate() {
            let path = variable_path(job, &format!("files{number}"), salt, &pack);
            variables.insert(path.clone(), pack);
            paths.push(path);
        }
        for (mut template, chunks) in self.templates {
            let data: String = chunks.iter().map(|(pack, key)| read(&paths[*pack], key, "base64Decode")).collect();
            task.add(template.text("data", if data.is_empty() { "{{/* empty */}}" } else { &data }));
        }
        variables
    }

    /// Returns the value's key, unless it can stand in the job. There, a node would expand `${…}` once more.
    fn keep(&mut self, name: &str, node: &Node) -> Result<Option<String>> {
        let text = node.text()?;
        let is_plain = !text.contains("${") && !text.contains("%{") && !text.contains(['\x08', '\x0c']);
        if text.is_empty() || (is_plain && !node.is_private) {
            return Ok(None);
        }
        let mut key = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        if !key.starts_with(char::is_alphabetic) {
            key.insert(0, 'v');
        }
        while self.values.contains_key(&key) {
            key = format!("{key}_{}", self.values.len());
        }
        self.value_bytes += key.len() + quote(text).len() + 4;
        if self.value_bytes > VARIABLE_BYTES_MAX {
            return Err(node.problem("the service has more than 60 KB of values; mount the large ones as `secrets`"));
        }
        self.values.insert(key.clone(), text.to_owned());
        Ok(Some(key))
    }
}

fn variable_path(job: &str, name: &str, salt: Option<&str>, items: &Items) -> String {
    let prefix = variable_prefix(job);
    match salt {
        Some(salt) => format!("{prefix}{name}-{:.12}", digest(&serde_json::json!([salt, items]).to_string())),
        None => format!("{prefix}{name}"),
    }
}

pub(super) fn digest(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

fn read(path: &str, key: &str, function: &str) -> String {
    format!("{{{{ with nomadVar `{path}` }}}}{{{{ .{key} | {function} }}}}{{{{ end }}}}")
}
