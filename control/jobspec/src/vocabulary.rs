//! The names that job files may contain, as the parser itself knows them.

use crate::job::SHAPES;
use crate::section::{Shape, WITHOUT_EFFECT, instead_of};
use model::{ConfigKey, ConfigKind, Plugin};

/// What becomes of a name in a job file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Support {
    Works,
    /// It is accepted with a warning.
    WithoutEffect,
    /// What to write instead; empty if there is nothing yet.
    Refused(String),
}

/// All names as `block.key`, in the order of a job file. Those at the top of the file stand alone.
pub fn vocabulary() -> Vec<(String, Support)> {
    let configs = Plugin::ALL.into_iter();
    let configs = configs.flat_map(|driver| driver.schema().iter().map(move |key| config_key(driver.as_str(), key)));
    let effectless = WITHOUT_EFFECT.iter().map(|(block, key)| (format!("{block}.{key}"), Support::WithoutEffect));
    SHAPES.into_iter().flat_map(names).chain(configs).chain(effectless).collect()
}

fn config_key(driver: &str, key: &ConfigKey) -> (String, Support) {
    let support = match key.kind {
        ConfigKind::Refused(why) => Support::Refused(why.to_owned()),
        _ => Support::Works,
    };
    (format!("config.{} ({driver})", key.name), support)
}

fn names(shape: &'static Shape) -> impl Iterator<Item = (String, Support)> {
    let place = |name: &str| match shape.name {
        "the file" => name.to_owned(),
        block => format!("{block}.{name}"),
    };
    // Some may be written as a key or as a block.
    let blocks = shape.blocks.iter().filter(move |name| !shape.keys.contains(name));
    let works = shape.keys.iter().chain(blocks).map(move |name| (place(name), Support::Works));
    let refused = shape.not_built.iter().map(move |name| (place(name), Support::Refused(instead_of(name).to_owned())));
    let only = shape.only.iter().map(move |(name, value)| {
        (place(name), Support::Refused(format!("leave it out, or give its default, {value}")))
    });
    works.chain(refused).chain(only)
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
        let all = vocabulary();
        let found: Vec<&Support> = all.iter().filter(|(known, _)| known == name).map(|(_, support)| support).collect();
        assert_eq!(found, [expected], "{name}");
    }

    #[test]
    fn each_name_has_what_the_parser_does_with_it() {
        check("job", &Support::Works);
        check("job.meta", &Support::Works);
        check("config.image (docker)", &Support::Works);
        check("network.mbits", &Support::WithoutEffect);
        check("network.device", &Support::Refused(String::new()));
        check("config.isolation (docker)", &Support::Refused("is for Windows; leave it out".to_owned()));
        check("resources.disk", &Support::WithoutEffect);
        let upstreams = "name each upstream in an `upstreams` block".to_owned();
        check("proxy.transparent_proxy", &Support::Refused(upstreams));
    }

    #[test]
    fn job_files_are_told_from_settings() {
        for text in ["job \"web\" {\n}", "variable \"a\" {}\n  job web {", "job\"a\"{ oops"] {
            assert!(is_job(text), "{text}");
        }
        for text in ["client {\n  enabled = true\n}", "jobs = 1", "job = 1", "name = \"job\""] {
            assert!(!is_job(text), "{text}");
        }
    }
}
