//! Performs the steps of a plan. A step that fails does not stop those that do not need it.

use super::api::CONSUL_ACL;
use super::consul::is_built_in;
use super::object::{Kind, text};
use super::plan::{Action, SAME_SECRET, Step};
use anyhow::{Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cli_base::client::{Endpoint, encode, encode_path, is_transient};
use indicatif::ProgressBar;
use model::namespace::DEFAULT;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Keys are written in transactions, within the limits that every server has.
const BATCH_KEYS_MAX: usize = 64;
const BATCHED_VALUE_BYTES_MAX: usize = 4 << 10;
/// After so many server or connection errors in a row, the cluster counts as unavailable.
const TRANSIENT_FAILURES_MAX: usize = 20;

pub fn apply(target: &Endpoint, steps: &mut [Step], progress: &ProgressBar) {
    let mut writes: Vec<&mut Step> = steps.iter_mut().filter(|step| step.is_write()).collect();
    progress.set_position(0);
    progress.set_length(writes.len() as u64);
    let mut failed = BTreeSet::new();
    let mut transient_failures = 0;
    for batch in
        writes.chunk_by_mut(|a, b| is_small_key(a) && is_small_key(b)).flat_map(|run| run.chunks_mut(BATCH_KEYS_MAX))
    {
        progress.set_message(format!("Writing {}", batch[0].id.kind.plural()));
        progress.inc(batch.len() as u64);
        // If a transaction fails, single writes tell which key is to blame.
        if transient_failures < TRANSIENT_FAILURES_MAX && is_small_key(batch[0]) && write_keys(target, batch).is_ok() {
            continue;
        }
        for step in batch {
            step.fail_without(&failed);
            if transient_failures >= TRANSIENT_FAILURES_MAX {
                step.action = Action::Fail("the cluster is unavailable; run the import again".to_owned());
            } else if step.is_write() {
                let error = write(target, step).err();
                transient_failures = if error.as_ref().is_some_and(is_transient) { transient_failures + 1 } else { 0 };
                match error.map(|error| format!("{error:#}")) {
                    // `migrate config` carries over the secret of Consul's management token.
                    Some(text) if text.contains("SecretID is already in use") => {
                        step.action = Action::Skip(SAME_SECRET.to_owned());
                    }
                    Some(text) => step.action = Action::Fail(text),
                    None => {}
                }
            }
            failed.extend(step.is_failure().then(|| step.id.clone()));
        }
    }
}

/// Jobs in Nomad call each other whatever their namespaces. So those that are to be created admit all imported ones, and
/// `default` admits them.
pub fn open_namespaces(target: &Endpoint, steps: &mut [Step]) -> Result<()> {
    let is_created = |step: &Step| {
        step.id.kind == Kind::Namespace && step.id.name != DEFAULT && matches!(step.action, Action::Create)
    };
    if !steps.iter().any(is_created) {
        return Ok(());
    }
    let imported = steps.iter().filter(|step| step.id.kind == Kind::Namespace && !step.is_failure());
    let mut names: Vec<String> = imported.map(|step| step.id.name.clone()).chain([DEFAULT.to_owned()]).collect();
    if names.len() > cluster_state::ALLOW_FROM_MAX {
        names = vec!["*".to_owned()];
    }
    for step in steps.iter_mut().filter(|step| is_created(step)) {
        let namespace = nomad_api::Namespace { name: Some(step.id.name.clone()), ..Default::default() };
        step.object.body["AllowFrom"] = json!(namespace.allowing(&names).allow_from);
    }
    let path = format!("/v1/namespace/{DEFAULT}");
    target.update_with_cas(&path, |current: nomad_api::Namespace| current.allowing(&names)).map(|_: Value| ())
}

fn is_small_key(step: &Step) -> bool {
    step.id.kind == Kind::Key && text(&step.object.body, "Value").len() <= BATCHED_VALUE_BYTES_MAX
}

fn write_keys(target: &Endpoint, steps: &[&mut Step]) -> Result<()> {
    let operation = |step: &&mut Step| {
        let mut fields =
            json!({ "Verb": "cas", "Key": step.id.name, "Index": replaced(step).map_or(0, |(_, index)| index) });
        step.object.body.as_object().into_iter().flatten().for_each(|(name, value)| fields[name] = value.clone());
        json!({ "KV": fields })
    };
    target.put::<Value>("/v1/txn", &steps.iter().map(operation).collect::<Vec<_>>()).map(drop)
}

fn write(target: &Endpoint, step: &Step) -> Result<()> {
    let Some((method, path, body)) = request(step) else { return write_key(target, step) };
    let scoped = step.id.namespace.as_ref().map_or_else(|| target.clone(), |name| target.with_namespace(name));
    scoped.send(method, &path, &[], body.to_string().into_bytes()).map(drop)
}

fn write_key(target: &Endpoint, step: &Step) -> Result<()> {
    let flags = step.object.body["Flags"].as_u64().unwrap_or(0);
    let index = replaced(step).map_or(0, |(_, index)| index);
    let value = BASE64_STANDARD.decode(text(&step.object.body, "Value"))?;
    let is_written: bool =
        target.put_bytes(&format!("/v1/kv/{}?flags={flags}&cas={index}", encode_path(&step.id.name)), value)?;
    ensure!(is_written, "it was changed in this cluster during the import; run the import again");
    Ok(())
}

/// The method, the path and the body that write an object. `None` for a key, whose body is not JSON.
pub fn request(step: &Step) -> Option<(&'static str, String, Value)> {
    let name = encode(&step.id.name);
    let mut body = step.object.body.clone();
    let attachment = step.object.attachment.clone();
    let replaced = replaced(step);
    let (by_id, index) = replaced.map_or((String::new(), 0), |(id, index)| (format!("/{}", encode(id)), index));
    let is_built_in_namespace = step.id.name == DEFAULT;
    // Whoever has created the object since it was read keeps it.
    let if_new = if replaced.is_some() { "" } else { "?cas=0" };
    let path = match step.id.kind {
        Kind::NodePool => format!("/v1/node/pool/{name}{if_new}"),
        Kind::Namespace => {
            // The jobs that come with a namespace have been able to read all keys.
            let is_unlimited = attachment.is_null() && !is_built_in_namespace;
            body["Keys"] = if is_unlimited { json!({ "Allowed": ["*"] }) } else { attachment };
            format!("/v1/namespace/{name}{}", if is_built_in_namespace { "" } else { if_new })
        }
        Kind::NomadPolicy => format!("/v1/acl/policy/{name}{if_new}"),
        Kind::NomadRole => format!("/v1/acl/role{by_id}"),
        Kind::ConsulPolicy => format!("{CONSUL_ACL}/policy{by_id}"),
        Kind::ConsulRole => format!("{CONSUL_ACL}/role{by_id}"),
        Kind::NomadToken | Kind::ConsulToken => {
            let acl = if step.id.kind == Kind::NomadToken { "/v1/acl" } else { CONSUL_ACL };
            if replaced.is_some() || is_built_in(&step.id.name) {
                format!("{acl}/token/{name}")
            } else {
                body["SecretID"] = attachment;
                format!("{acl}/token")
            }
        }
        Kind::Intention if replaced.is_none() => return Some(("POST", "/v1/connect/intentions".to_owned(), body)),
        Kind::Intention => format!("/v1/connect/intentions{by_id}"),
        Kind::Key => return None,
        Kind::Variable => format!("/v1/var/{}?cas={index}", encode_path(&step.id.name)),
        Kind::Job => {
            body["Stop"] = json!(!step.object.is_active);
            body = json!({ "Job": body, "Submission": attachment, "EnforceIndex": true, "JobModifyIndex": index });
            "/v1/jobs".to_owned()
        }
    };
    Some(("PUT", path, body))
}

fn replaced(step: &Step) -> Option<(&str, u64)> {
    match &step.action {
        Action::Replace { cluster_id, index } => Some((cluster_id, *index)),
        _ => None,
    }
}
