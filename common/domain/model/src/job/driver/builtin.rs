//! Which options of `docker` and `podman` tasks the built-in runtime supports. Tasks with others need an engine.

use crate::TaskDriver;
use crate::config_value::ConfigValue;
use crate::job::driver::{Plugin, PluginConfig};
use std::collections::BTreeMap;

/// The value of a driver's attribute `runtime` on nodes that run its tasks without an engine.
pub const NAME: &str = "built-in";

/// It rises when the runtime supports more options. Nodes that report none have the first.
pub const REVISION: u32 = 3;

/// The first revision that runs pushed images, fills host volumes and has [`HEALTHCHECK`].
pub const REVISION_FOR_COMPOSE: u32 = 3;

/// As the command of a script check, it asks for a container's health as Docker does. Arguments replace the image's test.
pub const HEALTHCHECK: &str = crate::service::check::CheckKind::HEALTHCHECK;
/// The port of a service with a [`HEALTHCHECK`] whose real port is not known. A listener at any port counts for it.
pub const NO_PORT: u16 = 1;

/// Keys that are supported with any value.
const SUPPORTED: [&str; 33] = [
    "args",
    "auth",
    "auth_soft_fail",
    "cap_add",
    "cap_drop",
    "command",
    "cpu_cfs_period",
    "cpu_hard_limit",
    "cpuset_cpus",
    "dns_options",
    "dns_search_domains",
    "dns_servers",
    "entrypoint",
    "extra_hosts",
    "force_pull",
    // Its only option turns the image's health check off, and the built-in runtime runs that only for a `check`.
    "healthchecks",
    "hostname",
    "image",
    "image_pull_timeout",
    "init",
    "labels",
    "load",
    "memory_hard_limit",
    "memory_reservation",
    "pids_limit",
    "port_map",
    "ports",
    "readonly_rootfs",
    "shm_size",
    "sysctl",
    "ulimit",
    "volumes",
    "work_dir",
];

type Block = BTreeMap<String, ConfigValue>;

/// The name of the node attribute that says what runs a driver's containers.
pub fn runtime_attribute(driver: Plugin) -> String {
    format!("driver.{}.runtime", driver.as_str())
}

/// The name of the node attribute with the runtime's [`REVISION`].
pub fn revision_attribute(driver: Plugin) -> String {
    format!("driver.{}.runtime_revision", driver.as_str())
}

/// Whether the task wants this runtime even where an engine is installed.
pub fn is_required(config: &PluginConfig) -> bool {
    config.text("runtime") == Some(NAME) || config.config.get("fill_volume").is_some_and(is_set)
}

/// The name and the value of an item of `security_opt`.
pub fn security_option(option: &str) -> (&str, &str) {
    option.split_once(['=', ':']).unwrap_or((option, "true"))
}

/// Describes the first option of a container that this revision of the runtime does not support.
pub fn unsupported_option(config: &PluginConfig, revision: u32) -> Option<String> {
    if !config.driver.is_engine() {
        return None;
    }
    config.config.iter().filter(|(_, value)| is_set(value)).find_map(|(key, value)| match (key.as_str(), value) {
        (key, _) if SUPPORTED.contains(&key) => None,
        (key, _) if revision >= 2 && is_supported_since_second_revision(key, value) => None,
        ("cpu_limit_percent" | "fill_volume", _) if revision >= REVISION_FOR_COMPOSE => None,
        ("runtime", ConfigValue::Text(runtime)) if runtime == NAME && revision >= REVISION_FOR_COMPOSE => None,
        ("network_mode", ConfigValue::Text(mode)) => {
            (!["bridge", "default", "host", "none"].contains(&mode.as_str())).then(|| format!("network_mode {mode:?}"))
        }
        ("volume_driver", ConfigValue::Text(driver)) => {
            (driver != "local").then(|| format!("volume_driver {driver:?}"))
        }
        ("mount" | "mounts", _) => blocks(value).find_map(unsupported_mount),
        ("devices", _) => blocks(value).find_map(unsupported_device),
        ("logging", ConfigValue::Map(logging)) => unsupported_logging(logging),
        (key, _) => Some(key.to_owned()),
    })
}

fn is_supported_since_second_revision(key: &str, value: &ConfigValue) -> bool {
    match (key, value) {
        ("privileged" | "interactive" | "tty" | "group_add", _) => true,
        ("security_opt", ConfigValue::List(options)) => {
            // The runtime applies no AppArmor profile and no SELinux label.
            options.iter().map(|option| security_option(option.as_text().unwrap_or_default())).all(|option| {
                matches!(
                    option,
                    ("no-new-privileges", "true" | "false")
                        | ("seccomp" | "apparmor", "unconfined")
                        | ("label", "disable")
                )
            })
        }
        (key, ConfigValue::Text(text)) => matches!(
            (key, text.as_str()),
            ("pid_mode" | "ipc_mode" | "uts_mode" | "userns_mode", "host")
                | ("pid_mode" | "ipc_mode" | "uts_mode" | "cgroupns", "private")
                | ("ipc_mode", "shareable")
                | ("runtime", "runc" | "crun")
        ),
        _ => false,
    }
}

impl TaskDriver {
    /// The sources of a container's `volumes` and `mount` blocks, as the job has written them.
    pub fn mount_sources(&self) -> Vec<&str> {
        let Self::Plugin(config) = self else { return Vec::new() };
        let listed = config.texts("volumes").into_iter().filter_map(|volume| volume.split(':').next());
        let mounts = ["mount", "mounts"].into_iter().filter_map(|key| config.config.get(key)).flat_map(blocks);
        listed.chain(mounts.map(|mount| text(mount, "source"))).collect()
    }
}

/// Generated jobs list every key, with an empty value for those that they do not use.
fn is_set(value: &ConfigValue) -> bool {
    match value {
        ConfigValue::Bool(is_on) => *is_on,
        ConfigValue::Integer(number) => *number != 0,
        ConfigValue::Text(text) => !text.is_empty(),
        ConfigValue::List(items) => !items.is_empty(),
        ConfigValue::Map(fields) => !fields.is_empty(),
    }
}

fn unsupported_mount(mount: &Block) -> Option<String> {
    let options = inner(mount, "volume_options")?;
    if options.get("labels").is_some_and(is_set) {
        return Some("labels of a volume".to_owned());
    }
    let driver = inner(options, "driver_config")?;
    let is_plain = matches!(text(driver, "name"), "" | "local") && !driver.get("options").is_some_and(is_set);
    (!is_plain).then(|| "driver_config of a volume".to_owned())
}

fn unsupported_device(device: &Block) -> Option<String> {
    let permissions = text(device, "cgroup_permissions");
    let is_read_write = permissions.is_empty() || (permissions.contains('r') && permissions.contains('w'));
    (!is_read_write).then(|| format!("cgroup_permissions {permissions:?}"))
}

fn unsupported_logging(logging: &Block) -> Option<String> {
    let driver = ["type", "driver"].map(|key| text(logging, key)).into_iter().find(|name| !name.is_empty());
    let supported: &[&str] = match driver.unwrap_or("json-file") {
        "json-file" | "local" | "k8s-file" => &["max-size", "max-file"],
        "journald" => &["tag", "labels"],
        "syslog" => &["tag", "syslog-address", "syslog-facility"],
        "none" => &[],
        other => return Some(format!("logging type {other:?}")),
    };
    let options = inner(logging, "config")?;
    let is_supported = |key: &str| match (key, text(options, key)) {
        ("tag", tag) if tag.contains("{{") => false,
        ("syslog-address", address) if !address.starts_with("udp://") && !address.starts_with("tcp://") => false,
        _ => supported.contains(&key),
    };
    let key = options.keys().find(|key| !is_supported(key))?;
    Some(format!("logging option {key} = {:?}", text(options, key)))
}

fn blocks(value: &ConfigValue) -> impl Iterator<Item = &Block> {
    let items = if let ConfigValue::List(items) = value { &items[..] } else { std::slice::from_ref(value) };
    items.iter().filter_map(|item| if let ConfigValue::Map(block) = item { Some(block) } else { None })
}

fn inner<'a>(block: &'a Block, key: &str) -> Option<&'a Block> {
    blocks(block.get(key)?).next()
}

fn text<'a>(block: &'a Block, key: &str) -> &'a str {
    block.get(key).and_then(ConfigValue::as_text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> ConfigValue {
        ConfigValue::Text(text.to_owned())
    }

    fn map(fields: &[(&str, ConfigValue)]) -> ConfigValue {
        ConfigValue::Map(fields.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect())
    }

    fn check(key: &str, value: ConfigValue, expected: Option<&str>) {
        let config = PluginConfig { driver: Plugin::Docker, config: [(key.to_owned(), value)].into() };
        assert_eq!(unsupported_option(&config, REVISION).as_deref(), expected, "{config:?}");
    }

    #[test]
    fn a_key_that_is_not_listed_needs_an_engine_unless_it_is_unset() {
        check("mac_address", text("02:00:00:00:00:01"), Some("mac_address"));
        check("mac_address", text(""), None);
        check("hostname", text("web"), None);
        let is_known = |key: &&str| Plugin::Podman.schema().iter().any(|known| known.name == *key);
        assert_eq!(SUPPORTED.iter().find(|key| !is_known(key)), None);
    }

    #[test]
    fn an_older_node_supports_less() {
        let config =
            PluginConfig { driver: Plugin::Docker, config: [("tty".to_owned(), ConfigValue::Bool(true))].into() };
        assert_eq!([1, 2].map(|revision| unsupported_option(&config, revision)), [Some("tty".to_owned()), None]);
    }

    #[test]
    fn some_keys_are_supported_only_with_some_values() {
        check("pid_mode", text("host"), None);
        check("pid_mode", text("container:db"), Some("pid_mode"));
        check("security_opt", ConfigValue::List(vec![text("no-new-privileges")]), None);
        check("security_opt", ConfigValue::List(vec![text("seccomp=/profile.json")]), Some("security_opt"));
        check("network_mode", text("host"), None);
        check("network_mode", text("backend"), Some("network_mode \"backend\""));
        check("volume_driver", text("local"), None);
        check("volume_driver", text("pxd"), Some("volume_driver \"pxd\""));
        let device = |permissions| ConfigValue::List(vec![map(&[("cgroup_permissions", text(permissions))])]);
        check("devices", device("rwm"), None);
        check("devices", device("r"), Some("cgroup_permissions \"r\""));
        let nfs = map(&[("driver_config", map(&[("options", map(&[("type", text("nfs"))]))]))]);
        check("mount", map(&[("volume_options", nfs)]), Some("driver_config of a volume"));
        let logging = |kind, key, value| map(&[("type", text(kind)), ("config", map(&[(key, text(value))]))]);
        check("logging", logging("journald", "tag", "web"), None);
        check("logging", logging("fluentd", "tag", "web"), Some("logging type \"fluentd\""));
        check("logging", logging("syslog", "tag", "{{.ID}}"), Some("logging option tag = \"{{.ID}}\""));
        check("logging", logging("json-file", "compress", "true"), Some("logging option compress = \"true\""));
    }
}
