//! Writes a job's blocks under the names of Nomad's JSON, without defaults and without validating the job. Unknown and
//! unsupported keys, and values of the wrong type, are reported here. Each field's position is kept in `origins`.

use super::field_names::{field, repeated};
use super::schemas::{MESH_BLOCKS, SECRET_CONFIG, schema_of};
use super::{Object, Purpose, Reader, inheritance, name_of};
use crate::functions::to_json;
use crate::key_types::{KeyType, is_needed_by_servers, key_type};
use crate::section::{IGNORED, Section};
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use model::ScaledResource;
use serde_json::{Value, json};
use std::collections::BTreeSet;

impl Reader<'_, '_, '_> {
    pub(super) fn job_as_json(&mut self, block: &Block) -> Object {
        let id = Object::from_iter([("ID".to_owned(), self.label(block).into())]);
        let mut job = self.json_object(block, id, "Job");
        let id = job.get("ID").cloned().unwrap_or_default();
        job.entry("Name").or_insert(id);
        inheritance::pass_vault_to_tasks(&mut job);
        job
    }

    /// Adds the block's content to the object, which is at `path`.
    pub(super) fn json_object(&mut self, block: &Block, mut object: Object, path: &str) -> Object {
        let name = block.ident.as_str();
        let faults = self.faults();
        let (shared, others): (Vec<_>, Vec<_>) =
            self.known_content(block).into_iter().partition(|inner| inheritance::is_shared(name, name_of(inner)));

        // The other keys may refer to `meta` and `env`, wherever those stand in the block.
        for structure in shared {
            self.json_structure(name, structure, path, &mut object);
        }
        let outer = self.enter(block, &object);
        for structure in others {
            if !self.source.is_full() {
                self.json_structure(name, structure, path, &mut object);
            }
        }
        if let Some(outer) = outer {
            self.enclosing = outer;
        }

        if self.purpose == Purpose::Submission {
            self.prepare_for_submission(block, &mut object);
        }
        self.origins.add_block(path, block, self.faults() > faults);
        object
    }

    /// What the block may contain; the rest is reported. Attributes come last, so that they override blocks.
    fn known_content<'s>(&mut self, block: &'s Block) -> Vec<&'s Structure> {
        let mut content: Vec<&Structure> = block.body.iter().collect();
        content.sort_by_key(|structure| structure.is_attribute());
        let Some(schema) = schema_of(block.ident.as_str()) else { return content };
        match self.purpose {
            Purpose::Submission => self.section(&block.body, schema),
            Purpose::Display => Section::read(&block.body, schema, self.source),
        };
        let is_shown = |name| self.purpose == Purpose::Display && IGNORED.contains(&(schema.name, name));
        content.retain(|structure| schema.accepts(structure) || is_shown(name_of(structure)));
        content
    }

    fn json_structure(&mut self, outer: &str, structure: &Structure, path: &str, object: &mut Object) {
        match structure {
            Structure::Attribute(attribute) => self.json_attribute(outer, attribute, path, object),
            Structure::Block(block) => self.json_block(outer, block, path, object),
        }
    }

    fn json_attribute(&mut self, block: &str, attribute: &Attribute, path: &str, object: &mut Object) {
        let key = attribute.key.as_str();
        let is_operator =
            matches!(block, "constraint" | "affinity") && !matches!(key, "attribute" | "operator" | "value" | "weight");
        let name = match key {
            "distinct_property" => "LTarget".to_owned(),
            _ if is_operator => "RTarget".to_owned(),
            _ => field(block, key),
        };
        let faults = self.faults();
        let value = self.typed(block, key, &attribute.value);
        self.origins.add_attribute(format!("{path}.{name}"), attribute, self.faults() > faults);
        let Some(value) = value else { return };

        if is_operator {
            object.insert("Operand".to_owned(), key.into());
        } else if matches!((block, key), ("periodic", "cron" | "crons")) {
            object.insert("SpecType".to_owned(), "cron".into());
        }
        match (object.get_mut(&name), value) {
            (Some(Value::Object(known)), Value::Object(entries)) => known.extend(entries),
            // A key such as `regexp` overrides `operator` and `value`.
            (Some(_), _) if matches!(key, "attribute" | "operator" | "value") => {}
            (_, value) => drop(object.insert(name, value)),
        }
    }

    fn typed(&mut self, block: &str, key: &str, at: &Expression) -> Option<Value> {
        Some(match key_type(block, key) {
            _ if key == "config" => self.opaque_map(at)?.into(),
            _ if key == "header" => json!(self.header_map(at)?),
            KeyType::Text if is_needed_by_servers(block, key) => self.shared_text(at)?.into(),
            KeyType::Text => self.text(Some(at))?.into(),
            KeyType::Bool => self.flag(at)?.into(),
            KeyType::Integer => self.integer(at)?.into(),
            KeyType::Duration => self.nanoseconds(at)?.into(),
            KeyType::List => self.texts(at)?.into(),
            KeyType::Map => json!(self.text_map(at)?),
        })
    }

    fn json_block(&mut self, outer: &str, block: &Block, outer_path: &str, object: &mut Object) {
        let name = block.ident.as_str();
        let mesh_block = MESH_BLOCKS.iter().find(|(of, known, ..)| (*of, *known) == (outer, name));
        let is_map = key_type(outer, name) == KeyType::Map || name == "header";
        let field = mesh_block.map_or_else(|| field(outer, name), |(.., field, _)| (*field).to_owned());
        let path = format!("{outer_path}.{field}");
        let faults = self.faults();
        let entries = match (mesh_block, name) {
            (Some((.., schema)), _) => self.mesh_block(block, schema),
            (None, "config") if outer == "task" => self.driver_config(block, &path),
            (None, "config" | "policy") => self.free_form(&block.body),
            (None, "header") => self.header_block(block),
            (None, _) if is_map => self.map_block(block, &path),
            (None, _) => return self.json_struct(outer, block, outer_path, object),
        };
        if (outer, name, self.purpose) == ("secret", "config", Purpose::Submission) {
            self.section(&block.body, &SECRET_CONFIG);
        }
        if !is_map && object.contains_key(&field) {
            return self.report_repeated(block);
        }
        self.origins.add_block(&path, block, self.faults() > faults);
        if let Value::Object(known) = object.entry(field).or_insert(json!({})) {
            known.extend(entries);
        }
    }

    fn json_struct(&mut self, outer: &str, block: &Block, path: &str, object: &mut Object) {
        let name = block.ident.as_str();
        match (outer, name) {
            (_, "port") => self.json_port(block, path, object),
            (_, "volume") => self.json_volume(block, path, object),
            (_, "identity") => self.json_identity(block, path, object),
            ("task", "scaling") => {
                let Some(resource) = self.scaled_resource(block) else { return };
                let policy_type = resource.policy_type().into();
                self.json_item(
                    block,
                    Object::from_iter([("Type".to_owned(), policy_type)]),
                    "ScalingPolicies",
                    path,
                    object,
                );
            }
            _ => match repeated(name) {
                Some((list, "")) => self.json_item(block, Object::new(), list, path, object),
                Some((list, label)) => {
                    let label = Object::from_iter([(label.to_owned(), self.label(block).into())]);
                    self.json_item(block, label, list, path, object);
                }
                None if name != "consul" && object.contains_key(&field(outer, name)) => self.report_repeated(block),
                None => {
                    let field = field(outer, name);
                    let inner = self.json_object(block, Object::new(), &format!("{path}.{field}"));
                    object.insert(field, inner.into());
                }
            },
        }
    }

    fn json_item(&mut self, block: &Block, label: Object, list: &str, path: &str, object: &mut Object) {
        let items = list_in(object, list);
        let path = format!("{path}.{list}[{}]", items.len());
        items.push(self.json_object(block, label, &path).into());
    }

    /// Problems name a port by its label, in the group's network, to which the ports of tasks are moved.
    fn json_port(&mut self, block: &Block, network_path: &str, network: &mut Object) {
        let label = self.label(block);
        let group = network_path.split_inclusive(']').next().unwrap_or_default();
        let path = format!("{group}.Networks[0] port {label:?}");
        let port = self.json_object(block, Object::from_iter([("Label".to_owned(), label.into())]), &path);
        let is_static = port.get("Value").is_some_and(|number| *number != 0 && *number != -1);
        list_in(network, if is_static { "ReservedPorts" } else { "DynamicPorts" }).push(port.into());
    }

    /// Volumes are a map by name, unlike the other blocks that repeat.
    fn json_volume(&mut self, block: &Block, path: &str, group: &mut Object) {
        let label = self.label(block);
        let name = Object::from_iter([("Name".to_owned(), label.as_str().into())]);
        let volume = self.json_object(block, name, &format!("{path}.Volumes[{label:?}]"));
        let volumes = group.entry("Volumes").or_insert(json!({}));
        if !std::mem::replace(&mut volumes[&label], volume.into()).is_null() {
            self.source.problem(&block.ident, format!("duplicate volume `{label}`"));
        }
    }

    /// The default identity has a field of its own.
    fn json_identity(&mut self, block: &Block, path: &str, task: &mut Object) {
        let name = self.text(block.body.get_attribute("name").map(|name| &name.value));
        if name.is_some_and(|name| name != model::WorkloadIdentity::DEFAULT) {
            self.json_item(block, Object::new(), "Identities", path, task);
        } else if task.contains_key("Identity") {
            self.source.problem(&block.ident, "a task has only one default identity; give this one a `name`");
        } else {
            let identity = self.json_object(block, Object::new(), &format!("{path}.Identity"));
            task.insert("Identity".to_owned(), identity.into());
        }
    }

    fn scaled_resource(&mut self, block: &Block) -> Option<ScaledResource> {
        let is_label =
            |resource: &ScaledResource| matches!(&*block.labels, [only] if only.as_str() == resource.label());
        let resource = ScaledResource::ALL.into_iter().find(is_label);
        if resource.is_none() {
            self.source.problem(&block.ident, "`scaling` of a task requires the label \"cpu\" or \"mem\"");
        }
        resource
    }

    pub(super) fn report_repeated(&mut self, block: &Block) {
        self.source.problem(&block.ident, format!("block `{}` may appear only once here", block.ident.as_str()));
    }

    pub(super) fn map_block(&mut self, block: &Block, path: &str) -> Object {
        self.origins.add_content(path, &block.body);
        self.strings_of(block).into_iter().map(|(key, text)| (key, text.into())).collect()
    }

    /// Reads `header { Name = ["value"] }`.
    fn header_block(&mut self, block: &Block) -> Object {
        for inner in block.body.blocks() {
            self.source.problem(&inner.ident, "`header` may contain only `Name = [\"value\"]`");
        }
        let header = |Attribute { key, value, .. }: &Attribute| {
            (key.as_str().to_owned(), self.texts(value).unwrap_or_default().into())
        };
        block.body.attributes().map(header).collect()
    }

    /// A driver's `config`, whatever the driver. As in Nomad, a map is written like a block: as a list of one object.
    fn driver_config(&mut self, block: &Block, path: &str) -> Object {
        self.origins.add_content(path, &block.body);
        let mut config = self.free_form(&block.body);
        config.retain(|_, value| !value.is_null());
        for value in config.values_mut().filter(|value| value.is_object()) {
            *value = Value::Array(vec![value.take()]);
        }
        config
    }

    /// Converts a body without a schema. Blocks become lists, because a name may occur several times, and each label
    /// becomes a map within another list.
    pub(super) fn free_form(&mut self, body: &Body) -> Object {
        let mut fields = Object::new();
        for attribute in body.attributes() {
            let value = self.value(&attribute.value).map_or(Value::Null, |value| to_json(&value));
            fields.insert(attribute.key.as_str().to_owned(), value);
        }
        let attributes: BTreeSet<String> = fields.keys().cloned().collect();
        for block in body.blocks() {
            if attributes.contains(block.ident.as_str()) {
                self.source.problem(&block.ident, "this name is set both as an attribute and as a block");
                continue;
            }
            let inner = Value::Object(self.free_form(&block.body));
            let labelled = block.labels.iter().rev().fold(inner, |inner, label| json!({ label.as_str(): [inner] }));
            list_in(&mut fields, block.ident.as_str()).push(labelled);
        }
        fields
    }
}

pub(super) fn list_in<'o>(object: &'o mut Object, field: &str) -> &'o mut Vec<Value> {
    object.entry(field).or_insert(json!([])).as_array_mut().expect("only lists are stored under this name")
}
