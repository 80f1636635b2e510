//! Validation of the paths and file modes in a task.

use model::ValidationError;
use model::validation::{Rule, invalid};

/// Parses file mode bits in octal, such as `0644`.
pub fn perms(text: &str) -> Result<u32, ValidationError> {
    let bits = u32::from_str_radix(text, 8).ok().filter(|bits| *bits <= 0o777);
    bits.ok_or_else(|| {
        ValidationError::new(format!("invalid permissions `{text}`: expected an octal mode such as \"0644\""))
    })
}

/// Validates a path below the task's directory, which may start with a `${NOMAD_…}` reference to one of its
/// directories.
pub fn task_path(path: &str) -> Rule {
    if path.is_empty() {
        return invalid("must name a path in the task's directory");
    }
    if path.split('/').any(|part| part == "..") {
        return invalid(format!("`{path}` escapes the task's directory"));
    }
    Ok(())
}

/// As [`task_path`], but also allows the directory that the group's tasks share, which is outside the task's
/// own.
pub fn task_or_alloc_path(path: &str) -> Rule {
    let shared = path.strip_prefix("../").filter(|path| *path == "alloc" || path.starts_with("alloc/"));
    task_path(shared.unwrap_or(path))
}

/// Removes each `..` together with the directory before it, where that is known without the node.
pub fn without_parent_steps(path: &str) -> String {
    let is_one_level = |part: &&str| {
        matches!(*part, "${NOMAD_TASK_DIR}" | "${NOMAD_SECRETS_DIR}")
            || !(matches!(*part, "" | "." | "..") || part.contains("${"))
    };
    let mut parts = Vec::new();
    for part in path.split('/') {
        if part == ".." && parts.last().is_some_and(is_one_level) {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    if parts.is_empty() { ".".to_owned() } else { parts.join("/") }
}

/// The path at which a task sees a volume. A relative one starts at the task's root. It may begin with a reference, such
/// as to one of the task's directories; nodes validate the result.
pub fn mount_point(path: &str) -> Result<String, ValidationError> {
    if path.split('/').any(|part| part == "..") {
        return invalid(format!("`{path}` must be a path without `..`"));
    }
    let is_rooted = path.starts_with('/') || path.starts_with("${");
    Ok(if is_rooted { path.to_owned() } else { format!("/{}", path.trim_start_matches("./")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_in_the_task_or_alloc_directory() {
        for path in ["local/a", "../alloc/data/a", "../alloc", "${NOMAD_SECRETS_DIR}/a"] {
            assert_eq!(task_or_alloc_path(path), Ok(()), "{path}");
        }
        for path in ["", "../a", "../allocs/a", "../alloc/../a", "local/../../alloc/a"] {
            assert!(task_or_alloc_path(path).is_err(), "{path}");
        }
        assert!(task_path("../alloc/a").is_err());
    }

    #[test]
    fn parent_steps_are_removed_only_within_known_directories() {
        for (path, expected) in [
            ("local/../a", "a"),
            ("local/..", "."),
            ("${NOMAD_TASK_DIR}/../../alloc/a", "../alloc/a"),
            ("${NOMAD_ALLOC_DIR}/../a", "${NOMAD_ALLOC_DIR}/../a"),
            ("/../a", "/../a"),
            ("./../../a", "./../../a"),
            ("local/", "local/"),
        ] {
            assert_eq!(without_parent_steps(path), expected);
        }
    }
}
