//! Writes a job's blocks under the names of Nomad's JSON, without defaults and without validating the job. Unknown and
//! unsupported keys, and values of the wrong type, are still reported.

use super::{MESH_BLOCKS, Reader, SCHEMAS, mesh_blocks};
use crate::key_types::{KeyType, key_type};
use crate::section::{BlockSchema, accepts};
use hcl_edit::structure::{Attribute, Block, Body, Structure};
use model::ConfigValue;
use serde_json::{Map, Value, json};
use std::time::Duration;

type Object = Map<String, Value>;

/// Keys and blocks whose field is not their name in PascalCase: the block that has them (empty: any), name and field.
const FIELDS: [(&str, &str, &str); 53] = [
    ("", "id", "ID"),
    ("", "port", "PortLabel"),
    ("", "task", "TaskName"),
    ("affinity", "attribute", "LTarget"),
    ("affinity", "operator", "Operand"),
    ("affinity", "value", "RTarget"),
    ("artifact", "destination", "RelativeDest"),
    ("artifact", "headers", "GetterHeaders"),
    ("artifact", "insecure", "GetterInsecure"),
    ("artifact", "mode", "GetterMode"),
    ("artifact", "options", "GetterOptions"),
    ("artifact", "source", "GetterSource"),
    ("auto", "cpu_percent", "CPUPercent"),
    ("check", "grpc_service", "GRPCService"),
    ("check", "grpc_use_tls", "GRPCUseTLS"),
    ("check", "tls_server_name", "TLSServerName"),
    ("check", "tls_skip_verify", "TLSSkipVerify"),
    ("constraint", "attribute", "LTarget"),
    ("constraint", "operator", "Operand"),
    ("constraint", "value", "RTarget"),
    ("ephemeral_disk", "size", "SizeMB"),
    ("group", "reschedule", "ReschedulePolicy"),
    ("", "restart", "RestartPolicy"),
    ("", "logs", "LogConfig"),
    ("identity", "aud", "Audience"),
    ("identity", "ttl", "TTL"),
    ("job", "parameterized", "ParameterizedJob"),
    ("job", "ui", "UI"),
    ("logs", "max_file_size", "MaxFileSizeMB"),
    ("mount_options", "fs_type", "FSType"),
    ("network", "cidr", "CIDR"),
    ("network", "cni", "CNI"),
    ("network", "dns", "DNS"),
    ("network", "ip", "IP"),
    ("network", "mbits", "MBits"),
    ("periodic", "cron", "Spec"),
    ("periodic", "crons", "Specs"),
    ("port", "static", "Value"),
    ("resources", "cpu", "CPU"),
    ("resources", "disk", "DiskMB"),
    ("resources", "iops", "IOPS"),
    ("resources", "memory", "MemoryMB"),
    ("resources", "memory_max", "MemoryMaxMB"),
    ("sidecar_service", "disable_default_tcp_check", "DisableDefaultTCPCheck"),
    ("sidecar_service", "port", "Port"),
    ("task", "csi_plugin", "CSIPluginConfig"),
    ("template", "data", "EmbeddedTmpl"),
    ("template", "destination", "DestPath"),
    ("template", "env", "Envvars"),
    ("template", "error_on_missing_key", "ErrMissingKey"),
    ("template", "left_delimiter", "LeftDelim"),
    ("template", "right_delimiter", "RightDelim"),
    ("template", "source", "SourcePath"),
];

/// Blocks that may repeat: name, the field with their list, and the field for their label if they have one.
const REPEATED: [(&str, &str, &str); 19] = [
    ("action", "Actions", "Name"),
    ("affinity", "Affinities", ""),
    ("artifact", "Artifacts", ""),
    ("check", "Checks", ""),
    ("constraint", "Constraints", ""),
    ("depends_on", "DependsOn", ""),
    ("device", "Devices", "Name"),
    ("group", "TaskGroups", "Name"),
    ("network", "Networks", ""),
    ("port", "DynamicPorts", "Label"),
    ("region", "Regions", "Name"),
    ("secret", "Secrets", "Name"),
    ("service", "Services", ""),
    ("spread", "Spreads", ""),
    ("target", "SpreadTarget", "Value"),
    ("task", "Tasks", "Name"),
    ("template", "Templates", ""),
    ("upstreams", "Upstreams", ""),
    ("volume_mount", "VolumeMounts", ""),
];

impl Reader<'_, '_, '_> {
    pub(super) fn job_as_json(&mut self, block: &Block) -> Object {
        let label = self.label(block);
        let mut job = self.json_object(block);
        let id = job.entry("ID").or_insert(label.into()).clone();
        job.entry("Name").or_insert(id);
        job
    }

    fn json_object(&mut self, block: &Block) -> Object {
        let name = block.ident.as_str();
        let schema: Option<&BlockSchema> = SCHEMAS.into_iter().find(|schema| schema.name == name);
        let mut object = Object::new();
        for structure in &block.body {
            if schema.is_some_and(|schema| !accepts(schema, structure, self.source)) {
                continue;
            }
            match structure {
                Structure::Attribute(attribute) => self.json_attribute(name, attribute, &mut object),
                Structure::Block(inner) => self.json_block(name, inner, &mut object),
            }
        }
        object
    }

    fn json_attribute(&mut self, block: &str, Attribute { key, value: at, .. }: &Attribute, object: &mut Object) {
        let key = key.as_str();
        if self.value(at).is_none() {
            return;
        }
        let value = match key_type(block, key) {
            _ if key == "config" => mesh_blocks::to_json(ConfigValue::Map(self.opaque_value(at))),
            _ if key == "header" => json!(self.header_map(at)),
            KeyType::Text => json!(self.text(Some(at))),
            KeyType::Bool => json!(self.flag(Some(at), false)),
            KeyType::Integer => json!(self.integer(at)),
            KeyType::Duration => {
                json!(i64::try_from(self.duration(Some(at), Duration::ZERO).as_nanos()).unwrap_or(i64::MAX))
            }
            KeyType::List => json!(self.texts(Some(at))),
            KeyType::Map => json!(self.text_map(at)),
        };
        match (block, key) {
            ("constraint", "distinct_property") => object.extend(fields([("Operand", key.into()), ("LTarget", value)])),
            ("constraint" | "affinity", _) if !matches!(key, "attribute" | "operator" | "value" | "weight") => {
                object.extend(fields([("Operand", key.into()), ("RTarget", value)]));
            }
            ("periodic", "cron" | "crons") => {
                object.extend(fields([("SpecType", "cron".into()), (&field(block, key), value)]))
            }
            _ => {
                object.insert(field(block, key), value);
            }
        }
    }

    fn json_block(&mut self, outer: &str, block: &Block, object: &mut Object) {
        let name = block.ident.as_str();
        if let Some((.., field, schema)) = MESH_BLOCKS.iter().find(|(of, known, ..)| (*of, *known) == (outer, name)) {
            let fields = ConfigValue::Map(self.mesh_block(block, schema));
            object.insert((*field).to_owned(), mesh_blocks::to_json(fields));
            return;
        }
        let entries = match name {
            "config" => self.driver_fields(&block.body),
            "policy" => self.fields(&block.body),
            "header" => self.header_block(block).into_iter().map(|(name, values)| (name, json!(values))).collect(),
            _ if key_type(outer, name) == KeyType::Map => {
                self.strings_of(&block.body, name).into_iter().map(|(key, text)| (key, text.into())).collect()
            }
            _ => return self.json_struct(outer, block, object),
        };
        if let Value::Object(known) = object.entry(field(outer, name)).or_insert(json!({})) {
            known.extend(entries);
        }
    }

    fn json_struct(&mut self, outer: &str, block: &Block, object: &mut Object) {
        let name = block.ident.as_str();
        let mut inner = self.json_object(block);
        let repeated = REPEATED.iter().find(|(known, ..)| *known == name);
        if let Some(&(_, _, label_field)) = repeated
            && !label_field.is_empty()
            && !inner.contains_key(label_field)
        {
            inner.insert(label_field.to_owned(), self.label(block).into());
        }

        // Volumes are a map by name, unlike the other blocks that repeat.
        if name == "volume" {
            let label = self.label(block);
            inner.insert("Name".to_owned(), label.as_str().into());
            let volumes = object.entry("Volumes").or_insert(json!({}));
            volumes[label] = inner.into();
            return;
        }

        let list_field = match (outer, name) {
            (_, "port") if inner.get("Value").is_some_and(|port| *port != 0) => Some("ReservedPorts"),
            (_, "identity") if inner.get("Name").is_some_and(|name| *name != "default") => Some("Identities"),
            ("task", "scaling") => {
                let policy_type = self.scaled_resource(block).map(model::ScaledResource::policy_type);
                inner.insert("Type".to_owned(), json!(policy_type));
                Some("ScalingPolicies")
            }
            ("auto", "schedule") => Some("Schedules"),
            _ => repeated.map(|(_, list_field, _)| *list_field),
        };
        let Some(list_field) = list_field else {
            let earlier = object.insert(field(outer, name), inner.into());
            if earlier.is_some() {
                self.source.problem(&block.ident, format!("block `{name}` may appear only once here"));
            }
            return;
        };
        if let Value::Array(items) = object.entry(list_field).or_insert(json!([])) {
            items.push(inner.into());
        }
    }

    /// A driver's `config`, whatever the driver. As in Nomad, a map is written like a block: as a list of one object.
    fn driver_fields(&mut self, body: &Body) -> Object {
        let mut config = self.fields(body);
        config.retain(|_, value| !value.is_null());
        for value in config.values_mut().filter(|value| value.is_object()) {
            *value = Value::Array(vec![value.take()]);
        }
        config
    }
}

/// The JSON field for a key or a single block.
fn field(block: &str, name: &str) -> String {
    for owner in [block, ""] {
        if let Some((.., field)) = FIELDS.iter().find(|(of, known, _)| *of == owner && *known == name) {
            return (*field).to_owned();
        }
    }
    let mut pascal_case = String::new();
    for word in name.split('_') {
        let mut letters = word.chars();
        let Some(first) = letters.next() else { continue };
        pascal_case.extend(first.to_uppercase());
        pascal_case.extend(letters);
    }
    pascal_case
}

fn fields<const N: usize>(pairs: [(&str, Value); N]) -> impl Iterator<Item = (String, Value)> {
    pairs.map(|(name, value)| (name.to_owned(), value)).into_iter()
}
