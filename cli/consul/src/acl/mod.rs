//! `consul acl`: bootstrapping, the agent's tokens, and what the commands for tokens, policies and roles share.

mod auth_method;
mod binding_rule;
mod format;
mod login;
mod policy;
mod role;
mod token;

use super::api::Api;
use super::flags::{Arguments, Flag};
use super::{Command, items, text};
use anyhow::{Context, Result, bail, ensure};
use cli_base::client::encode;
use cli_base::input::{non_empty_secret, read_file, read_text_argument};
use format::{OUTPUT, Output};
use serde_json::{Value, json};

pub(super) const COMMANDS: [&[Command]; 7] = [
    OWN_COMMANDS,
    auth_method::COMMANDS,
    binding_rule::COMMANDS,
    login::COMMANDS,
    policy::COMMANDS,
    role::COMMANDS,
    token::COMMANDS,
];

const OWN_COMMANDS: &[Command] = &[
    Command {
        name: "acl bootstrap",
        usage: "[FILE | -]",
        summary: "Create the first management token, with the secret in the file if one is given",
        flags: &[OUTPUT],
        run: bootstrap,
    },
    Command {
        name: "acl set-agent-token",
        usage: "TYPE SECRET",
        summary: "Set a token of the agent: default, agent, recovery, replication, config_file_service_registration or dns",
        flags: &[],
        run: set_agent_token,
    },
];

const DESCRIPTION: &[Flag] = &[("description=TEXT", "A description")];
const BY_ID_OR_NAME: &[Flag] = &[("id=ID", "Its ID, or a unique prefix of that"), ("name=NAME", "Its name")];

/// What tokens and roles may be granted.
const GRANTS: &[Flag] = &[
    ("policy-id=ID", "A policy; may be repeated"),
    ("policy-name=NAME", "A policy; may be repeated"),
    ("service-identity=NAME[:DATACENTER,...]", "A service identity; may be repeated"),
    ("node-identity=NAME:DATACENTER", "A node identity; may be repeated"),
];

fn bootstrap(api: &Api, arguments: &Arguments) -> Result<()> {
    let output = Output::of(arguments)?;
    let request = match arguments.optional()? {
        "" => Value::Null,
        file => json!({ "BootstrapSecret": non_empty_secret(&read_file(file.as_ref())?.1, file)? }),
    };
    output.print(&api.put("/v1/acl/bootstrap", &request).context("Failed ACL bootstrapping")?, format::token)
}

fn set_agent_token(api: &Api, arguments: &Arguments) -> Result<()> {
    let [kind, secret] = arguments.exactly("Error! Missing TYPE and TOKEN arguments")?;
    let route = match kind {
        "default" | "agent" | "replication" | "config_file_service_registration" | "dns" => kind,
        "master" => "agent_master",
        "recovery" => "agent_recovery",
        _ => bail!("Unknown token type; see `consul acl set-agent-token -help`"),
    };
    // An empty argument removes the token, as in Consul. An empty file is more likely a mistake.
    let secret =
        if secret.is_empty() { String::new() } else { non_empty_secret(&read_text_argument(secret)?, secret)? };
    let set = api.put(&format!("/v1/agent/token/{route}"), &json!({ "Token": secret }));
    set.with_context(|| format!("Failed to set ACL token {kind:?}"))?;
    println!("ACL token {kind:?} set successfully");
    Ok(())
}

/// A kind of object of the ACL system.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    plural: &'static str,
    id_field: &'static str,
}

const TOKEN: Kind = Kind { name: "token", plural: "tokens", id_field: "AccessorID" };
const POLICY: Kind = Kind { name: "policy", plural: "policies", id_field: "ID" };
const AUTH_METHOD: Kind = Kind { name: "auth-method", plural: "auth-methods", id_field: "Name" };
const BINDING_RULE: Kind = Kind { name: "binding-rule", plural: "binding-rules", id_field: "ID" };
const ROLE: Kind = Kind { name: "role", plural: "roles", id_field: "ID" };

impl Kind {
    fn path(self, id: &str) -> String {
        format!("/v1/acl/{}/{}", self.name, encode(id))
    }

    fn list(self, api: &Api) -> Result<Value> {
        api.get(&format!("/v1/acl/{}", self.plural))
            .with_context(|| format!("Failed to retrieve the {} list", self.name))
    }

    fn read(self, api: &Api, id: &str) -> Result<Value> {
        let object = api.get(&self.path(id)).with_context(|| format!("Error reading {} {id:?}", self.name))?;
        ensure!(object.is_object(), "Error reading {} {id:?}: not found", self.name);
        Ok(object)
    }

    fn create(self, api: &Api, object: &Value) -> Result<Value> {
        api.put(&format!("/v1/acl/{}", self.name), object)
            .with_context(|| format!("Failed to create new {}", self.name))
    }

    fn update(self, api: &Api, id: &str, object: &Value) -> Result<Value> {
        api.put(&self.path(id), object).with_context(|| format!("Error updating {} {id:?}", self.name))
    }

    fn delete(self, api: &Api, id: &str) -> Result<()> {
        api.delete(&self.path(id)).with_context(|| format!("Error deleting {} {id:?}", self.name))?;
        println!("{}{} {id:?} deleted successfully", self.name[..1].to_ascii_uppercase(), &self.name[1..]);
        Ok(())
    }

    /// The ID that `-id` or else `-name` stands for.
    fn selected(self, api: &Api, arguments: &Arguments) -> Result<String> {
        if let Some(prefix) = arguments.text("id") {
            return self.full_id(api, prefix);
        }
        let name = arguments.text("name").context("Must specify either the -id or -name parameters")?;
        let all = self.list(api)?;
        let found = items(&all).iter().find(|object| object["Name"] == name).map(|object| text(&object["ID"]));
        found.with_context(|| format!("Error determining {0} ID: No such {0} with name {name}", self.name))
    }

    /// A complete UUID needs no permission to list.
    fn full_id(self, api: &Api, prefix: &str) -> Result<String> {
        const UUID_LENGTH: usize = 36;
        match (self.name, prefix) {
            ("token", "anonymous") => return Ok("00000000-0000-0000-0000-000000000002".to_owned()),
            ("policy", "global-management") => return Ok("00000000-0000-0000-0000-000000000001".to_owned()),
            _ if prefix.len() == UUID_LENGTH => return Ok(prefix.to_owned()),
            _ => {}
        }
        let all = self.list(api)?;
        let mut ids = items(&all).iter().map(|object| text(&object[self.id_field])).filter(|id| id.starts_with(prefix));
        match (ids.next(), ids.next()) {
            (Some(id), None) => Ok(id),
            (Some(_), Some(_)) => bail!("Error determining {0} ID: Partial {0} ID is not unique", self.name),
            (None, _) => bail!("Error determining {0} ID: No such {0} ID with prefix: {prefix}", self.name),
        }
    }

    /// The links that `-PREFIXKIND-name` and `-PREFIXKIND-id` ask for.
    fn links(self, api: &Api, arguments: &Arguments, prefix: &str) -> Result<Vec<Value>> {
        let flag = |by: &str| arguments.all(&format!("{prefix}{}-{by}", self.name));
        let by_name = flag("name").iter().map(|name| Ok(json!({ "Name": name })));
        by_name.chain(flag("id").iter().map(|id| Ok(json!({ "ID": self.full_id(api, id)? })))).collect()
    }
}

/// Sets the fields whose flags are given, each pair being a flag and its field.
fn with_texts(mut object: Value, arguments: &Arguments, fields: &[(&str, &str)]) -> Value {
    for (flag, field) in fields {
        if let Some(text) = arguments.given(flag) {
            object[field] = text.into();
        }
    }
    object
}

/// The fields for [`GRANTS`], from the flags with this prefix.
fn grants(api: &Api, arguments: &Arguments, prefix: &str) -> Result<Vec<(&'static str, Vec<Value>)>> {
    let service = |text: &String| match text.split_once(':') {
        None => json!({ "ServiceName": text }),
        Some((name, datacenters)) => {
            json!({ "ServiceName": name, "Datacenters": Vec::from_iter(datacenters.split(',')) })
        }
    };
    let node = |text: &String| {
        let malformed = || format!("Malformed -node-identity argument: {text:?}; expected NAME:DATACENTER");
        let (name, datacenter) = text.split_once(':').with_context(malformed)?;
        Ok(json!({ "NodeName": name, "Datacenter": datacenter }))
    };
    let flag = |name: &str| arguments.all(&format!("{prefix}{name}")).iter();
    Ok(vec![
        ("Policies", POLICY.links(api, arguments, prefix)?),
        ("ServiceIdentities", flag("service-identity").map(service).collect()),
        ("NodeIdentities", flag("node-identity").map(node).collect::<Result<_>>()?),
    ])
}

/// Adds links or identities to a list. One that names the same object as an existing one replaces it.
fn merge(list: &mut Value, added: Vec<Value>) {
    let is_same = |old: &Value, new: &Value| match new.get("NodeName") {
        Some(_) => old == new,
        None => ["ID", "Name", "ServiceName"].iter().any(|key| new.get(key).is_some_and(|value| *value == old[key])),
    };
    let kept = items(list).iter().filter(|old| !added.iter().any(|new| is_same(old, new)));
    *list = kept.chain(&added).cloned().collect();
}
