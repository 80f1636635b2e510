//! Validation of jobs, volumes, services and checks. Job files and JSON are read by different code with different ways
//! to report a position; both use these functions. This file has the limits and the rules for names and paths.

mod analysis;
mod group;
mod job;
mod multiregion;
mod service;
mod volume;

pub use analysis::{analysis, percent};
pub use group::{exec, identity, plugin, private_namespace, tasks, ulimit};
pub use job::{
    affinity_weight, alloc_total, constraint, job, max_run_duration, migrate, reschedule, restart, scaling, spread,
    task_scaling, update,
};
pub use multiregion::region_names;
pub use service::{
    node_check, node_checks, node_service, requested_vip_port, service_address, service_meta, service_tags_and_meta,
    thresholds,
};
pub use volume::{csi_service, storage_name, volume, volume_spec};

use regex::{Regex, RegexBuilder};
use std::collections::BTreeSet;
use std::time::Duration;

pub const NAME_BYTES_MAX: usize = 128;
const JOB_ID_BYTES_MAX: usize = 255;
/// What the ids of its periodic and dispatched jobs add to that of a job, without an id prefix.
const CHILD_ID_BYTES: usize = 48;
/// Enough for a service address that consists of a few references.
const ADDRESS_BYTES_MAX: usize = 256;
pub const ALLOCS_PER_JOB_MAX: u32 = 50_000;
pub const PRIORITY_MAX: u8 = 100;
pub const CPU_MHZ_MIN: u64 = 1;
pub const MEMORY_MB_MIN: u64 = 10;
pub const DEFAULT_DISK_MB: u64 = 300;
pub const DEFAULT_PRIORITY: u8 = 50;
pub const DEFAULT_KILL_TIMEOUT: Duration = Duration::from_secs(5);
pub const CHECK_TIME_MIN: Duration = Duration::from_secs(1);
/// Default weight of affinities and spreads.
pub const DEFAULT_WEIGHT: u8 = 50;
pub const WEIGHT_MAX: u16 = 1000;
pub const DEFAULT_PERMS: &str = "0644";
pub const DEFAULT_SPLAY: Duration = Duration::from_secs(5);
pub const DEFAULT_CHANGE_SCRIPT_TIMEOUT: Duration = Duration::from_secs(5);
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;
pub const SCALING_POLICY_BYTES_MAX: usize = 64 << 10;
pub const DEFAULT_CSI_MOUNT_DIR: &str = "/csi";
pub const DEFAULT_CSI_BASE_DIR: &str = "/local/csi";
pub const DEFAULT_CSI_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of all maps and lists in a volume's description.
const VOLUME_BYTES_MAX: usize = 64 << 10;
const RESCHEDULE_DELAY_MIN: Duration = Duration::from_secs(5);
const RESCHEDULE_INTERVAL_MIN: Duration = Duration::from_secs(15);
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(5);

pub const SIGNALS: [&str; 29] = [
    "SIGABRT",
    "SIGALRM",
    "SIGBUS",
    "SIGCHLD",
    "SIGCONT",
    "SIGFPE",
    "SIGHUP",
    "SIGILL",
    "SIGINT",
    "SIGIO",
    "SIGKILL",
    "SIGPIPE",
    "SIGPROF",
    "SIGQUIT",
    "SIGSEGV",
    "SIGSTOP",
    "SIGSYS",
    "SIGTERM",
    "SIGTRAP",
    "SIGTSTP",
    "SIGTTIN",
    "SIGTTOU",
    "SIGURG",
    "SIGUSR1",
    "SIGUSR2",
    "SIGVTALRM",
    "SIGWINCH",
    "SIGXCPU",
    "SIGXFSZ",
];

/// Why a value that a user supplied is invalid.
///
/// The message is for that user. It names the value unless only the caller knows which field it came from: then it is
/// a predicate such as "must not be empty", which the caller completes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ValidationError {
    message: String,
}

impl ValidationError {
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }

    pub fn as_str(&self) -> &str {
        &self.message
    }
}

/// For replies and refusals that carry the message as data.
impl From<ValidationError> for String {
    fn from(error: ValidationError) -> Self {
        error.message
    }
}

type Rule = Result<(), ValidationError>;

pub(crate) fn invalid<T>(message: impl Into<String>) -> Result<T, ValidationError> {
    Err(ValidationError::new(message))
}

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

/// Validates the names of node pools, quotas and the like.
pub fn name(text: &str) -> Rule {
    if text.contains(char::is_whitespace) {
        return invalid("must not contain spaces or control characters");
    }
    group_name(text)
}

/// Validates group names, which may contain spaces.
pub fn group_name(text: &str) -> Rule {
    if text.is_empty() {
        return invalid("must not be empty");
    }
    if text.len() > NAME_BYTES_MAX {
        return invalid(format!("is longer than {NAME_BYTES_MAX} bytes"));
    }
    if text.trim() != text || text.contains(char::is_control) {
        return invalid("must not contain control characters or leading or trailing spaces");
    }
    Ok(())
}

/// Validates a task's name, which is also a directory in the allocation.
pub fn task_name(text: &str) -> Rule {
    group_name(text)?;
    if text.contains(['/', '\\']) || text.starts_with('.') || text == "alloc" {
        return invalid("is used as a directory name: it must not contain slashes, start with `.` or be `alloc`");
    }
    Ok(())
}

/// Validates a service's name, which must be a DNS label.
pub fn service_name(text: &str) -> Rule {
    if text.contains("${") {
        let reason = "may refer only to the job, the group, the task and their meta, because all allocations share it";
        return invalid(reason);
    }
    let label = !text.is_empty()
        && text.len() <= 63
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !text.starts_with('-')
        && !text.ends_with('-');
    if label { Ok(()) } else { invalid("must be 1 to 63 letters, digits and inner dashes: it is a DNS name") }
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

/// Whether a text can be a host name. Underscores are allowed, as resolvers accept them.
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    text.len() <= 253 && text.split('.').all(is_label) && text.contains(|c: char| !c.is_ascii_digit() && c != '.')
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

/// Validates an absolute path in the task's view.
pub fn absolute_path(path: &str) -> Rule {
    let plain = path.starts_with('/') && !path.split('/').any(|part| part == "..");
    if plain { Ok(()) } else { invalid(format!("`{path}` must be an absolute path without `..`")) }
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

/// Directories that are mounted from the host or the kernel into `exec` and `java` tasks.
const HOST_MOUNTED_DIRS: [&str; 11] =
    ["bin", "dev", "etc", "lib", "lib32", "lib64", "proc", "run", "sbin", "sys", "usr"];

pub fn action_name(name: &str) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(())
    } else {
        invalid(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits and dashes"))
    }
}

/// Names of resource limits as in getrlimit(2), without `RLIMIT_`.
pub const ULIMITS: [&str; 15] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rttime",
    "sigpending",
    "stack",
];

/// Limits the size of a compiled pattern, as users provide them. Matching takes linear time for any pattern.
const REGEX_SIZE_MAX: usize = 1 << 20;

pub fn regex(pattern: &str) -> Result<Regex, ValidationError> {
    let built = RegexBuilder::new(pattern).size_limit(REGEX_SIZE_MAX).dfa_size_limit(REGEX_SIZE_MAX).build();
    built.map_err(|error| {
        // The error draws the pattern over several lines; only the last one says what is wrong.
        let text = error.to_string();
        let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
        ValidationError::new(format!("invalid regular expression `{pattern}`: {reason}"))
    })
}

/// Maximum number of services that may be registered at one agent.
pub const NODE_SERVICES_MAX: usize = 1000;
/// Maximum number of node-level checks.
pub const NODE_CHECKS_MAX: usize = 64;
/// Maximum size of what describes a check, and of its output.
pub const CHECK_BYTES_MAX: usize = 4096;
/// Maximum size of a service's tags, meta and checks.
pub const SERVICE_BYTES_MAX: usize = 64 * 1024;

/// The first name that appears twice, if any.
pub fn duplicate<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    names.into_iter().find(|name| !seen.insert(*name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::placement::Operator;
    use crate::job::{Network, NetworkMode, TaskGroup};
    use crate::service::{EVERY_PORT, Service};
    use std::collections::BTreeMap;

    #[test]
    fn unparsable_constraints_are_rejected() {
        let check = |operator, value: &str, reason: Option<&str>| match (constraint(operator, value), reason) {
            (Ok(()), None) => {}
            (Err(found), Some(reason)) => {
                assert!(found.as_str().contains(reason) && found.as_str().contains(value), "{found}")
            }
            (found, _) => panic!("{value}: {found:?}"),
        };
        check(Operator::Regexp, "^a+$", None);
        check(Operator::Regexp, "a(", Some("unclosed group"));
        check(Operator::Regexp, "${meta.pattern}(", None);
        check(Operator::Regexp, "(a{1000}){1000}", Some("invalid regular expression"));
        check(Operator::Version, ">= 1.2", None);
        check(Operator::Version, "newest", Some("invalid version constraint"));
        check(Operator::Semver, ">= 1.2", Some("invalid version constraint"));
        check(Operator::Equal, "a(", None);
    }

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
    fn task_names_are_safe_directory_names() {
        assert!(["web", "web.1", "control", "web server"].into_iter().all(|name| task_name(name).is_ok()));
        let invalid = ["alloc", "..", ".arriving", "a/b", "", " a", "a\nb", "a\0"];
        assert!(invalid.into_iter().all(|name| task_name(name).is_err()));
        assert!(["web server", "a\0"].into_iter().all(|name| super::name(name).is_err()));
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

    #[test]
    fn disabling_socket_lb_requires_bridge_mode() {
        let meta = BTreeMap::from([("mesh.sockets".to_owned(), "off".to_owned())]);
        let group = TaskGroup { meta, ..TaskGroup::named("g") };
        assert!(tasks(&group).is_err_and(|reason| reason.as_str().contains("bridge")));
        let network = Some(Network::of(NetworkMode::Bridge, Vec::new()));
        assert_eq!(tasks(&TaskGroup { network, ..group }), Ok(()));
    }

    #[test]
    fn enforcing_intentions_requires_bridge_mode_and_a_port() {
        let meta = BTreeMap::from([("mesh.intentions".to_owned(), "enforce".to_owned())]);
        let service = |port| Service { meta: meta.clone(), ..Service::named("db", port) };
        let group = |mode, port| TaskGroup {
            network: Some(Network::of(mode, Vec::new())),
            services: vec![service(port)],
            ..TaskGroup::named("g")
        };
        assert_eq!(tasks(&group(NetworkMode::Bridge, Some("db"))), Ok(()));
        assert!(tasks(&group(NetworkMode::Host, Some("db"))).is_err_and(|reason| reason.as_str().contains("bridge")));
        assert!(tasks(&group(NetworkMode::Bridge, None)).is_err_and(|reason| reason.as_str().contains("`port`")));
    }

    #[test]
    fn vip_port_must_be_a_port_or_any() {
        let meta = |port: &str| BTreeMap::from([("vip_port".to_owned(), port.to_owned())]);
        assert!(service_meta(&BTreeMap::new()).is_ok() && service_meta(&meta("80")).is_ok());
        assert_eq!(requested_vip_port(&meta("any")), Ok(Some(EVERY_PORT)));
        let service = Service { meta: meta("any"), ..Service::named("ftp", Some("control")) };
        let group = TaskGroup { services: vec![service], ..TaskGroup::named("g") };
        assert!(tasks(&group).is_err_and(|reason| reason.as_str().contains("bridge")));
        for invalid in ["", "0", "http", "65536", "-1", "8 0"] {
            assert!(service_meta(&meta(invalid)).is_err(), "{invalid}");
        }
    }
}
