//! The resources in a Terraform state.

use anyhow::{Context, Result};
use serde_json::Value;
use std::io::Write;
use std::process::{Command, Stdio};

/// The module call of the example, which the lab boots.
pub const EXAMPLE_MODULE: &str = "module.meshctl";

pub struct State {
    resources: Vec<Resource>,
}

pub struct Resource {
    /// Such as `module.meshctl.module.servers`.
    pub module: String,
    /// Its key in `for_each`.
    pub key: String,
    pub attributes: Value,
    kind: String,
}

impl State {
    pub fn new(state: &Value) -> Self {
        let managed = array(&state["resources"]).iter().filter(|block| block["mode"] == "managed");
        let resources = managed.flat_map(|block| {
            array(&block["instances"]).iter().map(|instance| Resource {
                module: string(&block["module"]).to_owned(),
                key: string(&instance["index_key"]).to_owned(),
                attributes: instance["attributes"].clone(),
                kind: string(&block["type"]).to_owned(),
            })
        });
        State { resources: resources.collect() }
    }

    /// The resources of a type in a module and the modules below it.
    pub fn all<'a>(&'a self, module: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Resource> {
        self.resources.iter().filter(move |resource| resource.kind == kind && resource.module.starts_with(module))
    }

    pub fn one<'a>(&'a self, module: &'a str, kind: &'a str) -> Result<&'a Resource> {
        self.all(module, kind).next().with_context(|| format!("the state has no {kind} in {module}"))
    }

    pub fn find<'a>(&'a self, kind: &'a str, attribute: &str, value: &str) -> Result<&'a Resource> {
        let found = self.all("", kind).find(|resource| resource.text(attribute) == value);
        found.with_context(|| format!("the state has no {kind} with {attribute} {value}"))
    }
}

impl Resource {
    pub fn text(&self, attribute: &str) -> &str {
        string(&self.attributes[attribute])
    }

    pub fn texts(&self, attribute: &str) -> Vec<String> {
        array(&self.attributes[attribute]).iter().map(|item| string(item).to_owned()).collect()
    }

    pub fn is_of_servers(&self) -> bool {
        self.module.ends_with("module.servers")
    }

    /// The call of deploy/aws that this resource belongs to.
    pub fn cluster(&self) -> &str {
        self.module.split_once(".module.").map_or(&self.module, |(cluster, _)| cluster)
    }

    /// The decoded user data of a launch template.
    pub fn user_data(&self) -> Result<String> {
        filter(Command::new("base64").arg("--decode"), self.text("user_data"))
    }
}

/// Runs a command with an input that fits into a pipe, and returns its output.
pub fn filter(command: &mut Command, input: &str) -> Result<String> {
    let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = started.with_context(|| format!("failed to start {command:?}"))?;
    child.stdin.take().context("a child without its input")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    anyhow::ensure!(output.status.success(), "{command:?} failed with {}:\n{printed}", output.status);
    Ok(printed)
}

pub fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
