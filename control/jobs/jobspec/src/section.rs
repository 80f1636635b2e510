//! Which keys and blocks are allowed in which block, and how others are reported.

use crate::source::Source;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Attribute, Block, Body, Structure};

/// The keys and blocks that one kind of block may contain.
pub(crate) struct BlockSchema {
    pub(crate) name: &'static str,
    pub(crate) keys: &'static [&'static str],
    pub(crate) blocks: &'static [&'static str],
    /// Known to Nomad but not supported here yet.
    pub(crate) unsupported: &'static [&'static str],
    /// Not supported either, but accepted with the default value, which changes nothing.
    pub(crate) default_only: &'static [(&'static str, &'static str)],
}

impl BlockSchema {
    pub(crate) fn accepts(&self, structure: &Structure) -> bool {
        match structure {
            Structure::Attribute(attribute) => {
                let key = attribute.key.as_str();
                self.keys.contains(&key) || self.default_only.iter().any(|(name, _)| *name == key)
            }
            Structure::Block(block) => self.blocks.contains(&block.ident.as_str()),
        }
    }
}

/// The content of a block. Anything that is not allowed there has been reported.
pub(crate) struct Section<'b> {
    attributes: Vec<&'b Attribute>,
    blocks: Vec<&'b Block>,
    /// Keys that may only have a default, with that. The caller evaluates them.
    pub(crate) default_only: Vec<(&'b Attribute, &'static str)>,
}

impl<'b> Section<'b> {
    pub(crate) fn read(body: &'b Body, schema: &BlockSchema, source: &mut Source<'_>) -> Self {
        let mut section = Section { attributes: Vec::new(), blocks: Vec::new(), default_only: Vec::new() };
        for structure in body {
            match structure {
                Structure::Attribute(attribute) => section.attribute(attribute, schema, source),
                Structure::Block(block) => section.block(block, schema, source),
            }
        }
        section
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'b Expression> {
        self.attribute_named(key).map(|attribute| &attribute.value)
    }

    pub(crate) fn attribute_named(&self, key: &str) -> Option<&'b Attribute> {
        self.attributes.iter().find(|attribute| attribute.key.as_str() == key).copied()
    }

    pub(crate) fn all<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'b Block> + 's {
        self.blocks.iter().filter(move |block| block.ident.as_str() == name).copied()
    }

    /// A block that may occur only once.
    pub(crate) fn one(&self, name: &str, source: &mut Source<'_>) -> Option<&'b Block> {
        let mut found = self.all(name);
        let first = found.next();
        for duplicate in found {
            source.problem(&duplicate.ident, format!("block `{name}` may appear only once here"));
        }
        first
    }

    fn attribute(&mut self, attribute: &'b Attribute, schema: &BlockSchema, source: &mut Source<'_>) {
        let key = attribute.key.as_str();
        if schema.keys.contains(&key) {
            self.attributes.push(attribute);
        } else if let Some((_, default)) = schema.default_only.iter().find(|(name, _)| *name == key) {
            self.default_only.push((attribute, default));
        } else if schema.blocks.contains(&key) {
            source.problem(&attribute.key, format!("`{key}` is a block: write `{key} {{ … }}` without `=`"));
        } else {
            report_unexpected(&attribute.key, "key", key, schema, source);
        }
    }

    fn block(&mut self, block: &'b Block, schema: &BlockSchema, source: &mut Source<'_>) {
        let name = block.ident.as_str();
        if schema.blocks.contains(&name) {
            self.blocks.push(block);
        } else if schema.keys.contains(&name) {
            source.problem(&block.ident, format!("`{name}` is an attribute: write `{name} = …`"));
        } else {
            report_unexpected(&block.ident, "block", name, schema, source);
        }
    }
}

/// Obsolete or purely informative keys, with the block that contains them. They are accepted without effect.
pub(crate) const IGNORED: [(&str, &str); 20] = [
    ("check", "advertise"),
    ("check", "notes"),
    ("job", "consul_token"),
    ("job", "ui"),
    ("job", "vault_token"),
    ("network", "cidr"),
    ("network", "device"),
    ("network", "ip"),
    ("network", "mbits"),
    ("resources", "disk"),
    ("resources", "iops"),
    ("template", "vault_grace"),
    // The service mesh proxy runs once per node, so it needs no registration and no sidecar task.
    ("sidecar_service", "disable_default_tcp_check"),
    ("sidecar_service", "meta"),
    ("sidecar_service", "tags"),
    ("sidecar_task", "kill_signal"),
    ("sidecar_task", "kill_timeout"),
    ("sidecar_task", "logs"),
    ("sidecar_task", "resources"),
    ("sidecar_task", "shutdown_delay"),
];

/// Alternatives to unsupported names that many job files have.
const ALTERNATIVES: [(&str, &str); 7] = [
    ("disk", "write `ephemeral_disk { size = … }` in the group"),
    ("config", "remove it: it configures Envoy, which is not used"),
    ("driver", "remove it: the node's service mesh proxy replaces this task"),
    ("mesh", "remove the gateway: nodes with `client.gateway` carry traffic between networks"),
    ("mode", "remove it: meshctl uses gateways wherever nodes cannot reach each other directly"),
    ("identity", "remove it: services are registered without a token"),
    ("vault_token", "remove it: tasks log in to Vault with their own identity"),
];

/// What to write in the place of an unsupported name; empty if there is nothing.
pub(crate) fn alternative_to(name: &str) -> &'static str {
    ALTERNATIVES.iter().find(|(known, _)| *known == name).map_or("", |(_, alternative)| alternative)
}

fn report_unexpected(at: &impl hcl_edit::Span, what: &str, name: &str, schema: &BlockSchema, source: &mut Source<'_>) {
    if IGNORED.contains(&(schema.name, name)) {
        let alternative = Some(alternative_to(name)).filter(|alternative| !alternative.is_empty());
        return source.warn(at, format!("{what} `{name}` has no effect"), alternative.unwrap_or("remove it"));
    }
    if name == "dynamic"
        || schema.unsupported.contains(&name)
        || schema.default_only.iter().any(|(key, _)| *key == name)
    {
        let message = format!("{what} `{name}` is not supported yet");
        return match alternative_to(name) {
            "" => source.problem(at, message),
            alternative => source.problem_with_hint(at, message, alternative),
        };
    }
    let message = format!("unknown {what} `{name}` in `{}`", schema.name);
    let known = schema.keys.iter().chain(schema.blocks).chain(schema.unsupported).copied();
    report_unknown(at, name, message, known, source);
}

/// The work of [`usertext::nearest`] among so many candidates.
pub(crate) fn nearest_work(name: &str, candidates: usize) -> usize {
    candidates.saturating_mul(2 * (crate::budget::STEP + name.len().min(64).pow(2)))
}

/// Reports the message, with the known name that is most similar.
pub(crate) fn report_unknown<'k>(
    at: &impl hcl_edit::Span,
    name: &str,
    message: String,
    known: impl Iterator<Item = &'k str>,
    source: &mut Source<'_>,
) {
    match usertext::nearest(name, known) {
        Some(similar) => source.problem_with_hint(at, message, format!("did you mean `{similar}`?")),
        None => source.problem(at, message),
    }
}
