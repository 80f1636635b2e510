//! What holds for job files but not for JSON. Nomad's clients send every field, so there a zero, or a pair of fields
//! that exclude each other, cannot be told from what the author left out.

use super::field_names::field;
use super::schemas::EXEC_CONFIG;
use super::{Object, Reader};
use crate::source::Source;
use hcl_edit::structure::Block;
use model::{Operator, ProxyConfig, WorkloadIdentity};
use serde_json::{Value, json};
use template::{Delimiters, Template};

/// Blocks, and a key or block that they need.
const REQUIRED: [(&str, &str); 4] =
    [("csi_plugin", "type"), ("multiregion", "region"), ("schedule", "end"), ("schedule", "start")];
const NOT_ZERO: [(&str, &str); 4] =
    [("identity", "ttl"), ("migrate", "healthy_deadline"), ("migrate", "max_parallel"), ("spread", "weight")];
const EXCLUSIVE: [(&str, &str, &str); 3] = [
    ("group", "max_client_disconnect", "disconnect"),
    ("group", "stop_after_client_disconnect", "disconnect"),
    ("periodic", "cron", "crons"),
];
/// Keys that have no effect, unless they are false or empty, with a hint.
const WITHOUT_EFFECT: [(&str, &str, &str); 2] = [
    ("service", "enable_tag_override", "remove it: the tags of a job's service change only with the job"),
    ("vault", "policies", "policies come from the role: set `role`, or change the role's policies in Vault"),
];

impl Reader<'_, '_, '_> {
    pub(super) fn prepare_for_submission(&mut self, block: &Block, object: &mut Object) {
        check_keys(block, object, self.source);
        match block.ident.as_str() {
            "constraint" => self.prepare_constraint(block, object),
            "task" => self.check_task(block, object),
            "update" => {
                let has_limit = object.contains_key("MaxParallel") || object.contains_key("Order");
                object.insert("MeshLimitExplicit".to_owned(), has_limit.into());
            }
            "ephemeral_disk" => drop(object.insert("MeshSizeExplicit".to_owned(), true.into())),
            "identity" if object.get("Name").is_none_or(|name| name == WorkloadIdentity::DEFAULT) => {
                object.entry("Audience").or_insert(json!([WorkloadIdentity::DEFAULT_AUDIENCE]));
            }
            "service" if object.get("Connect") == Some(&json!({ "Native": false })) => drop(object.remove("Connect")),
            "connect" if is_set(object.get("Native")) && object.contains_key("SidecarService") => {
                self.source.warn(
                    &block.ident,
                    "key `native` has no effect beside `sidecar_service`",
                    "remove one of them",
                );
            }
            _ if object.get("Config").is_some_and(|config| config.get(ProxyConfig::METRICS_ADDRESS).is_some()) => {
                let hint = "remove it: each node's /v1/metrics has the service mesh's connection metrics";
                self.source.warn(&block.ident, format!("key `{}` has no effect", ProxyConfig::METRICS_ADDRESS), hint);
            }
            _ => {}
        }
    }

    fn prepare_constraint(&mut self, block: &Block, object: &mut Object) {
        let value = object.get("RTarget").and_then(Value::as_str);
        match Operator::parse(object.get("Operand").and_then(Value::as_str).unwrap_or_default()) {
            None | Some(Operator::IsSet | Operator::IsNotSet | Operator::DistinctProperty) => {}
            // All of its spellings are the same constraint, so that respelling it changes no job.
            Some(Operator::DistinctHosts) => {
                if value
                    .is_none_or(|value| value.is_empty() || usertext::scalar::go_bool(value).is_ok_and(|is_on| is_on))
                {
                    object.insert("RTarget".to_owned(), "true".into());
                }
                object.remove("LTarget");
            }
            Some(operator) if value.is_none() => {
                self.source
                    .problem(&block.ident, format!("a constraint with operator `{}` needs `value`", operator.as_str()));
            }
            Some(_) => {}
        }
    }

    fn check_task(&mut self, block: &Block, task: &Object) {
        if matches!(task.get("Driver").and_then(Value::as_str), Some("exec" | "raw_exec")) {
            for config in block.body.get_blocks("config") {
                self.section(&config.body, &EXEC_CONFIG);
            }
        }
        for network in block.body.get_blocks("resources").flat_map(|resources| resources.body.get_blocks("network")) {
            let hint = "write `network { port \"http\" { to = 80 } }` in the group, and `ports = [\"http\"]` in a container's `config`";
            self.source.warn(
                &network.ident,
                "`network` in `resources` is deprecated: it is treated as the group's network",
                hint,
            );
        }
    }

    /// Reports templates that no node could render. Servers do not parse them.
    pub(super) fn check_templates(&mut self, task: &nomad_api::Task, path: &str) {
        for (at, template) in task.templates.iter().flatten().enumerate() {
            let found = self.origins.find(&format!("{path}.Templates[{at}].EmbeddedTmpl")).map(|(origin, _)| origin);
            let Some((text, origin)) = template.embedded_tmpl.as_ref().zip(found) else { continue };
            let left = template.left_delim.as_deref().filter(|text| !text.is_empty()).unwrap_or("{{");
            let right = template.right_delim.as_deref().filter(|text| !text.is_empty()).unwrap_or("}}");
            match Template::parse(text, Delimiters { left, right }) {
                Ok(parsed) if parsed.uses_vault() && task.vault.is_none() => {
                    let message = "the template reads from Vault, but the task has no Vault access";
                    self.source.problem_with_hint(
                        origin,
                        message,
                        "add a `vault` block to the task, its group or its job",
                    );
                }
                Ok(_) => {}
                Err(reason) => self.source.problem(origin, format!("the template's {reason}")),
            }
        }
    }
}

fn check_keys(block: &Block, object: &Object, source: &mut Source<'_>) {
    let name = block.ident.as_str();
    for (_, key) in REQUIRED.iter().filter(|(of, _)| *of == name) {
        if !block.body.has_attribute(key) && !block.body.has_blocks(key) {
            source.problem(&block.ident, format!("`{name}` needs `{key}`"));
        }
    }
    for attribute in block.body.attributes() {
        let key = attribute.key.as_str();
        let value = object.get(&field(name, key));
        if NOT_ZERO.contains(&(name, key)) && value == Some(&json!(0)) {
            source.problem(&attribute.value, "must not be 0; remove the key to get its default");
        }
        if !is_set(value) {
            continue;
        }
        if let Some((.., other)) = EXCLUSIVE.iter().find(|(of, one, _)| (*of, *one) == (name, key))
            && is_set(object.get(&field(name, other)))
        {
            source.problem(&attribute.value, format!("`{key}` and `{other}` are mutually exclusive"));
        }
        if let Some((.., hint)) = WITHOUT_EFFECT.iter().find(|(of, known, _)| (*of, *known) == (name, key)) {
            source.warn(&attribute.value, format!("key `{key}` has no effect"), hint);
        }
    }
}

fn is_set(value: Option<&Value>) -> bool {
    value.is_some_and(|value| ![json!(false), json!(0), json!(""), json!([])].contains(value))
}
