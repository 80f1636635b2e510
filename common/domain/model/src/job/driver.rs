//! Task drivers and their `config`.

pub mod builtin;
mod podman;
pub mod validation;

use crate::config_value::ConfigValue;
use std::collections::BTreeMap;

/// A driver with its own, validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskDriver {
    /// An isolated process: own PID, mount, IPC and UTS namespaces, own root directory and cgroup, no new
    /// privileges.
    Exec(ExecConfig),
    /// A plain process in its own cgroup.
    RawExec(ExecConfig),
    /// A driver whose `config` is validated against [`Plugin::schema`] and stored as written.
    Plugin(PluginConfig),
}

impl TaskDriver {
    pub fn name(&self) -> &'static str {
        match self {
            TaskDriver::Exec(_) => "exec",
            TaskDriver::RawExec(_) => "raw_exec",
            TaskDriver::Plugin(plugin) => plugin.driver.as_str(),
        }
    }

    /// Whether the task is limited to its processor share, even while the node is idle.
    pub fn limits_cpu(&self) -> bool {
        match self {
            TaskDriver::Exec(config) | TaskDriver::RawExec(config) => config.cpu_hard_limit,
            TaskDriver::Plugin(plugin) => plugin.flag("cpu_hard_limit"),
        }
    }

    /// Whether the task is a container to which the engine forwards the node's port with this label.
    pub fn publishes(&self, label: &str) -> bool {
        self.published_ports().contains(&label)
    }

    /// The labels of all ports for which [`TaskDriver::publishes`] holds.
    pub fn published_ports(&self) -> Vec<&str> {
        let TaskDriver::Plugin(config) = self else { return Vec::new() };
        let has_own_network = !matches!(config.text("network_mode"), Some("host" | "none"));
        if config.driver.is_engine() && has_own_network { config.texts("ports") } else { Vec::new() }
    }
}

/// `command` and `args` may contain `${NOMAD_…}` references, which the agent resolves when the task starts.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ExecConfig {
    pub command: String,
    pub args: Vec<String>,
    /// Working directory as the process sees it. `None`: the task's directory.
    pub work_dir: Option<String>,
    /// Capabilities in addition to the driver's default set, in lower case and without `CAP_`.
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    /// Limit the task to its processor share, even while the node is idle.
    pub cpu_hard_limit: bool,
    /// Resource limits by name, such as `nofile`; see [`crate::job::driver::validation::ulimit`].
    pub ulimits: BTreeMap<String, String>,
    /// Maximum number of processes and threads; 0 is the driver's default.
    pub pids_max: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginConfig {
    pub driver: Plugin,
    /// Only keys of the driver's schema, with values of the right kind. Podman's configuration is stored with
    /// Docker's keys.
    pub config: BTreeMap<String, ConfigValue>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plugin {
    Docker,
    Podman,
    Java,
    Qemu,
}

/// The kind of value that a key of a driver's `config` takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigKind {
    Bool,
    Integer,
    Text,
    TextList,
    /// A list of texts; a single text counts as a list.
    TextOrList,
    TextMap,
    /// A block that may appear once.
    Block(&'static [ConfigKey]),
    /// A block that may appear any number of times.
    Blocks(&'static [ConfigKey]),
    /// As [`ConfigKind::Blocks`], or a list of texts instead.
    BlocksOrList(&'static [ConfigKey]),
    /// A known key that is not supported. The text completes the error message after the key's name.
    Unsupported(&'static str),
}

impl ConfigKind {
    /// Whether `[]`, `{}`, `""` and `false` count as leaving the key out. Generated jobs have such values.
    pub fn is_unset_when_empty(self) -> bool {
        matches!(self, ConfigKind::Block(_) | ConfigKind::Unsupported(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigKey {
    pub name: &'static str,
    pub kind: ConfigKind,
    pub required: bool,
}

const fn key(name: &'static str, kind: ConfigKind) -> ConfigKey {
    ConfigKey { name, kind, required: false }
}

const fn required(name: &'static str, kind: ConfigKind) -> ConfigKey {
    ConfigKey { name, kind, required: true }
}

const DOCKER: &[ConfigKey] = &[
    required("image", ConfigKind::Text),
    key("command", ConfigKind::Text),
    key("args", ConfigKind::TextList),
    key("entrypoint", ConfigKind::TextList),
    key("ports", ConfigKind::TextList),
    key("work_dir", ConfigKind::Text),
    key("force_pull", ConfigKind::Bool),
    key("image_pull_timeout", ConfigKind::Text),
    key("auth_soft_fail", ConfigKind::Bool),
    key("auth", ConfigKind::Block(DOCKER_AUTH)),
    key("volumes", ConfigKind::TextList),
    key("mount", ConfigKind::Blocks(DOCKER_MOUNT)),
    key("mounts", ConfigKind::Blocks(DOCKER_MOUNT)),
    key("devices", ConfigKind::Blocks(DOCKER_DEVICE)),
    key("cap_add", ConfigKind::TextList),
    key("cap_drop", ConfigKind::TextList),
    key("privileged", ConfigKind::Bool),
    key("hostname", ConfigKind::Text),
    key("network_mode", ConfigKind::Text),
    key("network_aliases", ConfigKind::TextList),
    key("ipv4_address", ConfigKind::Text),
    key("ipv6_address", ConfigKind::Text),
    key("mac_address", ConfigKind::Text),
    key("dns_servers", ConfigKind::TextList),
    key("dns_search_domains", ConfigKind::TextList),
    key("dns_options", ConfigKind::TextList),
    key("extra_hosts", ConfigKind::TextList),
    key("labels", ConfigKind::TextMap),
    key("sysctl", ConfigKind::TextMap),
    key("ulimit", ConfigKind::TextMap),
    key("security_opt", ConfigKind::TextList),
    key("shm_size", ConfigKind::Integer),
    key("storage_opt", ConfigKind::TextMap),
    key("group_add", ConfigKind::TextList),
    key("init", ConfigKind::Bool),
    key("interactive", ConfigKind::Bool),
    key("tty", ConfigKind::Bool),
    key("ipc_mode", ConfigKind::Text),
    key("pid_mode", ConfigKind::Text),
    key("uts_mode", ConfigKind::Text),
    key("userns_mode", ConfigKind::Text),
    key("cgroupns", ConfigKind::Text),
    key("runtime", ConfigKind::Text),
    key("isolation", ConfigKind::Unsupported("is only valid on Windows; remove it")),
    key("pids_limit", ConfigKind::Integer),
    key("cpu_hard_limit", ConfigKind::Bool),
    key("cpu_cfs_period", ConfigKind::Integer),
    key("cpuset_cpus", ConfigKind::Text),
    key("cpu_limit_percent", ConfigKind::Integer),
    key("memory_hard_limit", ConfigKind::Integer),
    key("oom_score_adj", ConfigKind::Integer),
    key("readonly_rootfs", ConfigKind::Bool),
    key("container_exists_attempts", ConfigKind::Integer),
    key(
        "advertise_ipv6_address",
        ConfigKind::Unsupported("is not needed: service instances have both IPv4 and IPv6 addresses; remove it"),
    ),
    key("healthchecks", ConfigKind::Block(&[key("disable", ConfigKind::Bool)])),
    key("fill_volume", ConfigKind::Blocks(&[required("target", ConfigKind::Text), key("source", ConfigKind::Text)])),
    key("load", ConfigKind::Text),
    key("logging", ConfigKind::Block(DOCKER_LOGGING)),
    key(
        "port_map",
        ConfigKind::Unsupported(
            "is not supported here: set `to` on a `port` of the group's `network`, and list its label in `ports`",
        ),
    ),
    key("volume_driver", ConfigKind::Text),
];

const DOCKER_AUTH: &[ConfigKey] = &[
    key("username", ConfigKind::Text),
    key("password", ConfigKind::Text),
    key("email", ConfigKind::Text),
    key("server_address", ConfigKind::Text),
];

const DOCKER_MOUNT: &[ConfigKey] = &[
    key("type", ConfigKind::Text),
    required("target", ConfigKind::Text),
    key("source", ConfigKind::Text),
    key("readonly", ConfigKind::Bool),
    key("bind_options", ConfigKind::Block(&[key("propagation", ConfigKind::Text)])),
    key("tmpfs_options", ConfigKind::Block(&[key("mode", ConfigKind::Integer), key("size", ConfigKind::Integer)])),
    key("volume_options", ConfigKind::Block(DOCKER_VOLUME)),
];

const DOCKER_VOLUME: &[ConfigKey] = &[
    key("no_copy", ConfigKind::Bool),
    key("labels", ConfigKind::TextMap),
    key("driver_config", ConfigKind::Block(&[key("name", ConfigKind::Text), key("options", ConfigKind::TextMap)])),
];

/// `type` and `driver` are synonyms.
const DOCKER_LOGGING: &[ConfigKey] =
    &[key("type", ConfigKind::Text), key("driver", ConfigKind::Text), key("config", ConfigKind::TextMap)];

const DOCKER_DEVICE: &[ConfigKey] = &[
    required("host_path", ConfigKind::Text),
    key("container_path", ConfigKind::Text),
    key("cgroup_permissions", ConfigKind::Text),
];

const JAVA: &[ConfigKey] = &[
    key("jar_path", ConfigKind::Text),
    key("class", ConfigKind::Text),
    key("class_path", ConfigKind::Text),
    key("args", ConfigKind::TextList),
    key("jvm_options", ConfigKind::TextList),
    key("cap_add", ConfigKind::TextList),
    key("cap_drop", ConfigKind::TextList),
    key("cpu_hard_limit", ConfigKind::Bool),
    key("ipc_mode", ConfigKind::Text),
    key("pid_mode", ConfigKind::Text),
    key("pids_limit", ConfigKind::Integer),
    key("ulimit", ConfigKind::TextMap),
    key("work_dir", ConfigKind::Text),
];

const QEMU: &[ConfigKey] = &[
    required("image_path", ConfigKind::Text),
    key("drive_interface", ConfigKind::Text),
    key("accelerator", ConfigKind::Text),
    key("port_map", ConfigKind::TextMap),
    key("args", ConfigKind::TextList),
    key(
        "graceful_shutdown",
        ConfigKind::Unsupported("is not supported yet; shut the guest down from within, or remove it"),
    ),
    key("guest_agent", ConfigKind::Unsupported("is not supported yet; remove it")),
    key(
        "emulator",
        ConfigKind::Unsupported("is not supported yet: the emulator is always qemu-system-x86_64; remove it"),
    ),
];

impl Plugin {
    pub const ALL: [Plugin; 4] = [Plugin::Docker, Plugin::Podman, Plugin::Java, Plugin::Qemu];

    pub fn as_str(self) -> &'static str {
        match self {
            Plugin::Docker => "docker",
            Plugin::Podman => "podman",
            Plugin::Java => "java",
            Plugin::Qemu => "qemu",
        }
    }

    /// Whether tasks are containers of an engine. All others are isolated like those of `exec`.
    pub fn is_engine(self) -> bool {
        matches!(self, Plugin::Docker | Plugin::Podman)
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|plugin| plugin.as_str() == text)
    }

    /// Every key that the driver's `config` may contain.
    pub fn schema(self) -> &'static [ConfigKey] {
        match self {
            Plugin::Docker => DOCKER,
            Plugin::Podman => &podman::SCHEMA,
            Plugin::Java => JAVA,
            Plugin::Qemu => QEMU,
        }
    }
}

/// A value that has the right type but is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidConfig {
    pub key: &'static str,
    pub reason: &'static str,
}

impl PluginConfig {
    /// From values that were read by the driver's schema.
    pub fn read(driver: Plugin, config: BTreeMap<String, ConfigValue>) -> Result<Self, InvalidConfig> {
        let config = if driver == Plugin::Podman { podman::to_docker_config(config)? } else { config };
        Ok(Self { driver, config })
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        self.config.get(key).and_then(ConfigValue::as_text)
    }

    pub fn integer(&self, key: &str) -> Option<i64> {
        match self.config.get(key) {
            Some(ConfigValue::Integer(value)) => Some(*value),
            _ => None,
        }
    }

    /// A boolean; false if it is absent.
    pub fn flag(&self, key: &str) -> bool {
        matches!(self.config.get(key), Some(ConfigValue::Bool(true)))
    }

    pub fn texts(&self, key: &str) -> Vec<&str> {
        match self.config.get(key) {
            Some(ConfigValue::List(items)) => items.iter().filter_map(ConfigValue::as_text).collect(),
            _ => Vec::new(),
        }
    }

    pub fn map(&self, key: &str) -> Vec<(&str, &str)> {
        match self.config.get(key) {
            Some(ConfigValue::Map(fields)) => {
                fields.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_text()?))).collect()
            }
            _ => Vec::new(),
        }
    }
}
