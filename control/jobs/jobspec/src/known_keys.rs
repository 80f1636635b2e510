//! The keys and blocks of job files, from the parser's own schemas.

use crate::job::{MESH_BLOCKS, SCHEMAS};
use crate::section::{BlockSchema, IGNORED, alternative_to};
use model::service::connect::schema::{Field, FieldKind};
use model::{ConfigKey, ConfigKind, Plugin};

/// How the parser treats a key or block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Support {
    Supported,
    /// It is accepted with a warning.
    Ignored,
    /// Rejected, with the alternative; empty if there is none.
    Unsupported(String),
}

/// All keys as `block.key`, in the order of a job file. Top-level ones have no prefix.
pub fn known_keys() -> Vec<(String, Support)> {
    let mut keys = Vec::new();
    for schema in SCHEMAS {
        keys.extend(names(schema));
    }
    for (outer, name, _, schema) in MESH_BLOCKS {
        keys.extend(mesh_keys(&format!("{outer}.{name}"), schema));
    }
    for driver in Plugin::ALL {
        keys.extend(driver.schema().iter().map(|key| config_key(driver.as_str(), key)));
    }
    keys.extend(IGNORED.iter().map(|(block, key)| (format!("{block}.{key}"), Support::Ignored)));
    keys
}

/// With their whole paths, because names such as `service` and `proxy` also occur elsewhere.
fn mesh_keys(path: &str, schema: &[Field]) -> Vec<(String, Support)> {
    let mut keys = Vec::new();
    for field in schema {
        let path = format!("{path}.{}", field.hcl);
        if field.ignored.is_some() {
            keys.push((path, Support::Ignored));
            continue;
        }
        keys.push((path.clone(), Support::Supported));
        if let FieldKind::Block(inner) | FieldKind::Blocks(inner) = field.kind {
            keys.extend(mesh_keys(&path, inner));
        }
    }
    keys
}

fn config_key(driver: &str, key: &ConfigKey) -> (String, Support) {
    let support = match key.kind {
        ConfigKind::Unsupported(why) => Support::Unsupported(why.to_owned()),
        _ => Support::Supported,
    };
    (format!("config.{} ({driver})", key.name), support)
}

fn names(schema: &BlockSchema) -> Vec<(String, Support)> {
    let prefix = if schema.name == "the file" { String::new() } else { format!("{}.", schema.name) };
    let mut names = Vec::new();
    // Some may be written as a key or as a block.
    let blocks = schema.blocks.iter().filter(|name| !schema.keys.contains(name));
    for name in schema.keys.iter().chain(blocks) {
        names.push((format!("{prefix}{name}"), Support::Supported));
    }
    for name in schema.unsupported {
        names.push((format!("{prefix}{name}"), Support::Unsupported(alternative_to(name).to_owned())));
    }
    for (name, value) in schema.default_only {
        let alternative = format!("remove it, or set it to its default, {value}");
        names.push((format!("{prefix}{name}"), Support::Unsupported(alternative)));
    }
    names
}

/// Whether a text in HCL is a job file rather than settings, also if its syntax is wrong.
pub fn is_job(text: &str) -> bool {
    let begins_a_job = |line: &str| {
        let rest = line.trim_start().strip_prefix("job");
        rest.is_some_and(|rest| rest.starts_with([' ', '\t', '"']) && !rest.trim_start().starts_with('='))
    };
    usertext::encoding::normalize(text).lines().any(begins_a_job)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, expected: &Support) {
        let all = known_keys();
        let found: Vec<&Support> = all.iter().filter(|(known, _)| known == name).map(|(_, support)| support).collect();
        assert_eq!(found, [expected], "{name}");
    }

    #[test]
    fn support_matches_the_parser() {
        check("job", &Support::Supported);
        check("job.meta", &Support::Supported);
        check("config.image (docker)", &Support::Supported);
        check("network.mbits", &Support::Ignored);
        check("task.kind", &Support::Unsupported(String::new()));
        check("config.isolation (docker)", &Support::Unsupported("is only valid on Windows; remove it".to_owned()));
        check("resources.disk", &Support::Ignored);
        check("proxy.transparent_proxy", &Support::Supported);
        check("proxy.transparent_proxy.exclude_uids", &Support::Ignored);
        check("gateway.ingress.listener.service.hosts", &Support::Supported);
        let direct = "remove the gateway: nodes with `client.gateway` carry traffic between networks".to_owned();
        check("gateway.mesh", &Support::Unsupported(direct));
    }

    #[test]
    fn job_files_are_distinguished_from_agent_configuration() {
        for text in ["job \"web\" {\n}", "variable \"a\" {}\n  job web {", "job\"a\"{ oops"] {
            assert!(is_job(text), "{text}");
        }
        for text in ["client {\n  enabled = true\n}", "jobs = 1", "job = 1", "name = \"job\""] {
            assert!(!is_job(text), "{text}");
        }
    }
}
