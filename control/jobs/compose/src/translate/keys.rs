//! Says of every key whether it is translated, left out with a warning, or refused.

use crate::node::{Node, Value};
use crate::problem::Problem;
use std::collections::BTreeSet;

#[derive(Clone, Copy)]
enum Support {
    Translated,
    LeftOut(&'static str),
    Refused(&'static str),
}

use Support::{LeftOut, Refused, Translated};

const ONE_NETWORK: Support = LeftOut("all services have an address of the cluster's one network");
const NO_EFFECT: Support = LeftOut("nothing reads it here");
const NO_TUNING: Support = LeftOut("tasks have no such setting");
const NO_GPUS: Support = Refused("remove the key, run `compose convert`, and add a `device` block to the job");

/// The path of a mapping, some of its keys, and what becomes of them. `*` is any name. A list's items have its path.
const KEYS: &[(&str, &str, Support)] = &[
    ("", "name version services volumes networks secrets configs", Translated),
    ("", "models", Refused("it needs Docker's model runner")),
    (
        "services.*",
        "build cap_add cap_drop cgroup command configs container_name cpu_shares cpus cpuset depends_on deploy devices \
         dns_opt dns_search entrypoint env_file environment expose extends extra_hosts group_add healthcheck hostname \
         image init ipc labels links logging mem_limit mem_reservation network_mode networks pid pids_limit platform \
         ports pre_stop privileged profiles pull_policy read_only restart runtime scale secrets security_opt shm_size \
         stdin_open stop_grace_period stop_signal sysctls tmpfs tty ulimits user userns_mode uts volumes working_dir \
         x-meshctl",
        Translated,
    ),
    ("services.*", "annotations attach develop label_file pull_refresh_after", NO_EFFECT),
    (
        "services.*",
        "blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime domainname \
         mac_address mem_swappiness memswap_limit oom_kill_disable oom_score_adj storage_opt",
        NO_TUNING,
    ),
    ("services.*", "dns", LeftOut("services find each other through the node's resolver, which forwards other names")),
    ("services.*", "gpus", NO_GPUS),
    ("services.*", "credential_spec isolation", Refused("it is for Windows")),
    ("services.*", "device_cgroup_rules", Refused("list the devices in `devices`")),
    ("services.*", "external_links", Refused("another project's service is called SERVICE.PROJECT.ns.cluster")),
    ("services.*", "models provider use_api_socket", Refused("it needs Docker's engine")),
    ("services.*", "pre_start post_start", Refused("run the command in the entry point, or in a service of its own")),
    ("services.*", "volumes_from", Refused("mount a named volume in both services")),
    (
        "services.*.build",
        "additional_contexts args cache_from cache_to context dockerfile dockerfile_inline entitlements extra_hosts \
         labels network no_cache platforms pull secrets shm_size ssh tags target",
        Translated,
    ),
    ("services.*.build", "provenance sbom", NO_EFFECT),
    (
        "services.*.build",
        "isolation privileged ulimits",
        Refused("build the image yourself, and use `meshctl image push`"),
    ),
    ("services.*.build.secrets", "source target", Translated),
    ("services.*.configs", "source target uid gid mode", Translated),
    ("services.*.secrets", "source target uid gid mode", Translated),
    ("services.*.depends_on.*", "condition required restart", Translated),
    ("services.*.deploy", "mode placement replicas resources restart_policy update_config", Translated),
    ("services.*.deploy", "endpoint_mode labels rollback_config", NO_EFFECT),
    ("services.*.deploy.placement", "constraints max_replicas_per_node preferences", Translated),
    ("services.*.deploy.placement.preferences", "spread", Translated),
    ("services.*.deploy.resources", "limits reservations", Translated),
    ("services.*.deploy.resources.limits", "cpus memory pids", Translated),
    ("services.*.deploy.resources.reservations", "cpus memory", Translated),
    ("services.*.deploy.resources.reservations", "devices generic_resources", NO_GPUS),
    ("services.*.deploy.restart_policy", "condition delay max_attempts window", Translated),
    ("services.*.deploy.update_config", "delay failure_action monitor order parallelism", Translated),
    ("services.*.deploy.update_config", "max_failure_ratio", LeftOut("the first failed instance fails an update")),
    ("services.*.devices", "source target permissions", Translated),
    ("services.*.healthcheck", "disable interval retries start_period test timeout", Translated),
    ("services.*.healthcheck", "start_interval", LeftOut("a starting container is checked often anyway")),
    ("services.*.logging", "driver options", Translated),
    ("services.*.networks.*", "aliases", Translated),
    (
        "services.*.networks.*",
        "driver_opts gw_priority interface_name link_local_ips mac_address priority",
        ONE_NETWORK,
    ),
    ("services.*.networks.*", "ipv4_address ipv6_address", Refused("addresses are not fixed; use the service's name")),
    ("services.*.ports", "app_protocol host_ip mode name protocol published target", Translated),
    ("services.*.pre_stop", "command", Translated),
    (
        "services.*.pre_stop",
        "environment privileged user working_dir",
        Refused("the command runs like the service's own"),
    ),
    ("services.*.ulimits.*", "soft hard", Translated),
    ("services.*.volumes", "bind consistency read_only source target tmpfs type volume", Translated),
    ("services.*.volumes.bind", "create_host_path propagation selinux", Translated),
    ("services.*.volumes.tmpfs", "size mode", Translated),
    ("services.*.volumes.volume", "nocopy", Translated),
    ("services.*.volumes.volume", "subpath", Refused("give that directory a volume of its own")),
    ("services.*.x-meshctl", "backup port routes scaling", Translated),
    ("volumes.*", "driver external name", Translated),
    ("volumes.*", "labels", NO_EFFECT),
    ("volumes.*", "driver_opts", Refused("use `meshctl volume register` for a node's directory, and `external: true`")),
    ("networks.*", "driver internal name", Translated),
    ("networks.*", "attachable driver_opts enable_ipv4 enable_ipv6 ipam labels", ONE_NETWORK),
    ("networks.*", "external", LeftOut("all jobs can reach its services, each as SERVICE.PROJECT.ns.cluster")),
    ("secrets.*", "environment file name", Translated),
    ("secrets.*", "labels", NO_EFFECT),
    ("secrets.*", "driver driver_opts external template_driver", Refused("use `file` or `environment`")),
    ("configs.*", "content environment file name", Translated),
    ("configs.*", "labels", NO_EFFECT),
    ("configs.*", "external template_driver", Refused("use `file`, `content` or `environment`")),
];

/// These may be a single value instead of a mapping.
const HAVE_SHORT_FORM: [&str; 2] = ["services.*.ulimits.*", "services.*.build.secrets"];
const LISTS: [&str; 7] = ["configs", "devices", "ports", "pre_stop", "preferences", "secrets", "volumes"];

#[derive(Default)]
pub(super) struct Findings {
    pub errors: BTreeSet<Problem>,
    pub warnings: BTreeSet<Problem>,
}

impl Findings {
    pub fn check_keys(&mut self, node: &Node, path: &str) {
        let known = keys_of(path);
        let of_names = path_below(path, "*");
        if known.is_empty() && !KEYS.iter().any(|(of, ..)| *of == of_names) {
            return;
        }
        match &node.value {
            Value::List(items) if path.rsplit_once('.').is_some_and(|(_, key)| LISTS.contains(&key)) => {
                for item in items {
                    self.check_keys(item, path);
                }
            }
            Value::Text(_) if HAVE_SHORT_FORM.contains(&path) => {}
            _ => self.errors.extend(node.map().err()),
        }
        for (key, value) in node.entries() {
            match known.iter().find(|(name, _)| name == key).map(|(_, support)| support) {
                None if known.is_empty() => self.check_keys(value, &of_names),
                None if key.starts_with("x-") && key != "x-meshctl" => {}
                None => {
                    self.errors.insert(unknown(key, value, &known));
                }
                Some(Translated) => self.check_keys(value, &path_below(path, key)),
                Some(_) if value.items().is_empty() || value.as_text() == Some("false") => {}
                Some(LeftOut(reason)) => self.warn(value, format!("`{key}` is left out: {reason}")),
                Some(Refused(reason)) => {
                    self.errors.insert(value.problem(format!("`{key}` is not supported: {reason}")));
                }
            }
        }
    }

    /// Records an error, so that the search for others can go on.
    pub fn keep<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(problem) => {
                self.errors.insert(problem);
                None
            }
        }
    }

    pub fn warn(&mut self, node: &Node, message: impl Into<String>) {
        self.warnings.insert(node.problem(message));
    }
}

fn keys_of(path: &str) -> Vec<(&'static str, Support)> {
    let rows = KEYS.iter().filter(|(of, ..)| *of == path);
    rows.flat_map(|(_, keys, support)| keys.split(' ').map(|key| (key, *support))).collect()
}

fn path_below(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

fn unknown(key: &str, value: &Node, known: &[(&str, Support)]) -> Problem {
    let key = usertext::shorten(key, 60);
    match known.iter().map(|(name, _)| (strsim::damerau_levenshtein(&key, name), name)).min() {
        Some((0..=2, name)) => value.problem(format!("unknown key `{key}`; did you mean `{name}`?")),
        _ => value.problem(format!("unknown key `{key}`; check its spelling and its indentation")),
    }
}
