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
    let configs = Plugin::ALL.into_iter();
    let configs = configs.flat_map(|driver| driver.schema().iter().map(move |key| config_key(driver.as_str(), key)));
    let ignored = IGNORED.iter().map(|(block, key)| (format!("{block}.{key}"), Support::Ignored));
    let of_mesh =
        MESH_BLOCKS.into_iter().flat_map(|(outer, name, _, schema)| mesh_keys(&format!("{outer}.{name}"), schema));
    SCHEMAS.into_iter().flat_map(names).chain(of_mesh).chain(configs).chain(ignored).collect()
}

/// With their whole paths, because names such as `service` and `proxy` also occur elsewhere.
fn mesh_keys(path: &str, schema: &[Field]) -> Vec<(String, Support)> {
    let of_field = |field: &Field| {
        let path = format!("{path}.{}", field.hcl);
        let (support, inner) = match field.kind {
            _ if field.ignored.is_some() => (Support::Ignored, Vec::new()),
            FieldKind::Block(inner) | FieldKind::Blocks(inner) => (Support::Supported, mesh_keys(&path, inner)),
            _ => (Support::Supported, Vec::new()),
        };
        [(path, support)].into_iter().chain(inner)
    };
    schema.iter().flat_map(of_field).collect()
}

fn config_key(driver: &str, key: &ConfigKey) -> (String, Support) {
    let support = match key.kind {
        ConfigKind::Unsupported(why) => Support::Unsupported(why.to_owned()),
        _ => Support::Supported,
    };
    (format!("config.{} ({driver})", key.name), support)
}

fn names(schema: &'static BlockSchema) -> impl Iterator<Item = (String, Support)> {
    let qualified = |name: &str| match schema.name {
        "the file" => name.to_owned(),
        block => format!("{block}.{name}"),
    };
    // Some may be written as a key or as a block.
    let blocks = schema.blocks.iter().filter(move |name| !schema.keys.contains(name));
    let supported = schema.keys.iter().chain(blocks).map(move |name| (qualified(name), Support::Supported));
    let unsupported = schema
        .unsupported
        .iter()
        .map(move |name| (qualified(name), Support::Unsupported(alternative_to(name).to_owned())));
    let only = schema.default_only.iter().map(move |(name, value)| {
        (qualified(name), Support::Unsupported(format!("remove it, or set it to its default, {value}")))
    });
    supported.chain(unsupported).chain(only)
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
