//! Validation of the ids, names and labels in a job.

use model::ValidationError;
use model::validation::{NAME_BYTES_MAX, Rule, SIGNALS, group_name, invalid, service_name};
use std::collections::BTreeSet;

pub(crate) const JOB_ID_BYTES_MAX: usize = 255;

/// Validates a job's id. It is never a part of a path, a cgroup or a DNS name, so it may have any other characters.
pub fn job_id(text: &str) -> Rule {
    if text.contains([' ', '\0']) {
        return invalid("must not contain spaces or NUL characters");
    }
    match text.len() {
        1..=JOB_ID_BYTES_MAX => Ok(()),
        _ => invalid(format!("must have 1 to {JOB_ID_BYTES_MAX} bytes")),
    }
}

/// Validates a task's name, which is also a directory in the allocation.
pub fn task_name(text: &str) -> Rule {
    group_name(text)?;
    if text.contains(['/', '\\']) || text.starts_with('.') || text == "alloc" {
        return invalid("is used as a directory name: it must not contain slashes, start with `.` or be `alloc`");
    }
    Ok(())
}

/// Validates the name of a job's service, which may refer to values of the allocation and its node.
pub fn service_name_pattern(text: &str) -> Rule {
    let mut parts = text.split("${");
    let mut example = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, literal) = part.split_once('}').unwrap_or(("", part));
        if !["NOMAD_", "attr.", "meta.", "node."].iter().any(|prefix| name.trim().starts_with(prefix)) {
            return invalid(format!(
                "refers to `{name}`, which is unknown to the servers; use the task's `env`, NOMAD_…, attr.…, meta.… or node.…"
            ));
        }
        example.extend(["x", literal]);
    }
    service_name(&example)
}

/// Validates a port label. It becomes part of environment variables, with `_` for characters that shells do
/// not allow.
pub fn port_label(text: &str) -> Rule {
    let fits = (1..=64).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if fits && !text.contains("${") {
        Ok(())
    } else {
        invalid("must be 1 to 64 printable ASCII characters, without references")
    }
}

/// Validates the name of a host network. The nodes' configurations define which there are.
pub fn host_network(name: &str) -> Rule {
    let is_of_node = |part: &str| ["attr.", "meta.", "node."].iter().any(|prefix| part.starts_with(prefix));
    if name.split("${").skip(1).all(is_of_node) {
        Ok(())
    } else {
        invalid("may refer only to the node, with attr.…, meta.… or node.…, because it decides where the group runs")
    }
}

/// Parses a signal name, with or without `SIG`. Returns the full name.
pub fn signal(text: &str) -> Result<&'static str, ValidationError> {
    let upper = text.to_ascii_uppercase();
    let known = SIGNALS.iter().find(|name| **name == upper || name.strip_prefix("SIG") == Some(upper.as_str()));
    known.copied().ok_or_else(|| ValidationError::new("is not a valid signal name; use for example \"SIGTERM\""))
}

pub fn action_name(name: &str) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(())
    } else {
        invalid(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits and dashes"))
    }
}

/// The first name that appears twice, if any.
pub fn duplicate<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    names.into_iter().find(|name| !seen.insert(*name))
}

/// The port that a service or check names. `${NOMAD_PORT_api}` means the same as `api`.
pub fn named_port(text: &str) -> &str {
    let label = text.strip_prefix("${NOMAD_PORT_").and_then(|rest| rest.strip_suffix('}'));
    label.filter(|label| port_label(label).is_ok()).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::validation;

    #[test]
    fn task_names_are_safe_directory_names() {
        assert!(["web", "web.1", "control", "web server"].into_iter().all(|name| task_name(name).is_ok()));
        let invalid = ["alloc", "..", ".arriving", "a/b", "", " a", "a\nb", "a\0"];
        assert!(invalid.into_iter().all(|name| task_name(name).is_err()));
        assert!(["web server", "a\0"].into_iter().all(|name| validation::name(name).is_err()));
    }

    #[test]
    fn port_labels_are_printable() {
        assert!(["http", "my-port", "v1.http_2", "a:b"].into_iter().all(|label| port_label(label).is_ok()));
        assert!(["", "a\nb", "ä", "${A}", &"x".repeat(65)].into_iter().all(|label| port_label(label).is_err()));
    }

    #[test]
    fn job_ids_may_have_everything_but_spaces_and_nul() {
        assert!(["../a/é@b", "a\tb", "a%2F?#", &"x".repeat(255)].into_iter().all(|id| job_id(id).is_ok()));
        assert!(["", "a b", "a\0", &"x".repeat(256)].into_iter().all(|id| job_id(id).is_err()));
    }

    #[test]
    fn service_names_may_refer_to_the_allocation_and_its_node() {
        let valid = ["db", "db-${NOMAD_ALLOC_INDEX}", "${node.unique.name}-${meta.rack}"];
        assert!(valid.into_iter().all(|name| service_name_pattern(name).is_ok()));
        let invalid = ["db_${NOMAD_ALLOC_INDEX}", "${FROM_A_TEMPLATE}", "db-${meta.rack", "-${meta.rack}"];
        assert!(invalid.into_iter().all(|name| service_name_pattern(name).is_err()));
    }

    #[test]
    fn a_port_may_be_named_by_its_variable() {
        let named = ["${NOMAD_PORT_api}", "api", "${NOMAD_PORT_a}${B}"].map(named_port);
        assert_eq!(named, ["api", "api", "${NOMAD_PORT_a}${B}"]);
    }
}
