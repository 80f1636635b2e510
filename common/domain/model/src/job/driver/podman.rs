//! The `config` keys of Nomad's Podman driver. They are translated into Docker's, because agents only know
//! those.

use crate::config_value::ConfigValue;
use crate::job::driver::{ConfigKey, ConfigKind, DOCKER, DOCKER_DEVICE, InvalidConfig, key};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::sync::LazyLock;

type Config = BTreeMap<String, ConfigValue>;

const NO_SWAP: ConfigKind = ConfigKind::Unsupported("is not supported: containers have no swap; remove it");

const PODMAN: &[ConfigKey] = &[
    key("apparmor_profile", ConfigKind::Text),
    key("auth", ConfigKind::Block(AUTH)),
    key("devices", ConfigKind::BlocksOrList(DOCKER_DEVICE)),
    key("entrypoint", ConfigKind::TextOrList),
    key("init_path", ConfigKind::Unsupported("is not supported: the engine chooses it; remove it")),
    key("logging", ConfigKind::Block(LOGGING)),
    key("memory_reservation", ConfigKind::Text),
    key("memory_swap", NO_SWAP),
    key("memory_swappiness", NO_SWAP),
    key("selinux_opts", ConfigKind::TextList),
    key("shm_size", ConfigKind::Text),
    key("socket", ConfigKind::Unsupported("is not supported: a node has one Podman socket; remove it")),
    key("tmpfs", ConfigKind::TextList),
    key("userns", ConfigKind::Text),
    key("working_dir", ConfigKind::Text),
];

const AUTH: &[ConfigKey] = &[
    key("username", ConfigKind::Text),
    key("password", ConfigKind::Text),
    key("email", ConfigKind::Text),
    key("server_address", ConfigKind::Text),
    key(
        "tls_verify",
        ConfigKind::Unsupported("is not supported in jobs; set it in Podman's registries.conf on the node"),
    ),
];

const LOGGING: &[ConfigKey] = &[
    key("type", ConfigKind::Text),
    key("driver", ConfigKind::Text),
    key("config", ConfigKind::TextMap),
    key("options", ConfigKind::TextMap),
];

/// Podman's own keys, and Docker's for all other names.
pub(super) static SCHEMA: LazyLock<Vec<ConfigKey>> = LazyLock::new(|| {
    let of_docker = DOCKER.iter().filter(|docker| PODMAN.iter().all(|own| own.name != docker.name));
    PODMAN.iter().chain(of_docker).copied().collect()
});

/// The configuration with Docker's keys.
pub(super) fn to_docker_config(mut config: Config) -> Result<Config, InvalidConfig> {
    for (own, docker_key) in [("userns", "userns_mode"), ("working_dir", "work_dir")] {
        if let Some(value) = config.remove(own) {
            config.insert(docker_key.to_owned(), value);
        }
    }
    if let Some(ConfigValue::List(devices)) = config.get_mut("devices") {
        for written in devices {
            parse_device(written);
        }
    }
    for key in ["shm_size", "memory_reservation"] {
        if let Some(ConfigValue::Text(size)) = config.get(key) {
            let invalid =
                InvalidConfig { key, reason: "must be a number of bytes, optionally with a unit such as \"64m\"" };
            let size = bytes(size).ok_or(invalid)?;
            config.insert(key.to_owned(), ConfigValue::Integer(size));
        }
    }
    for text in texts(config.remove("tmpfs")) {
        let invalid = InvalidConfig { key: "tmpfs", reason: "must be \"/path\" or \"/path:size=64m,mode=1777\"" };
        append(&mut config, "mount", tmpfs(&text).ok_or(invalid)?);
    }
    let labels = texts(config.remove("selinux_opts")).into_iter().map(|label| format!("label={label}"));
    let profile = config.remove("apparmor_profile").and_then(|value| Some(format!("apparmor={}", value.as_text()?)));
    for option in labels.chain(profile) {
        append(&mut config, "security_opt", ConfigValue::Text(option));
    }
    logging(&mut config);
    Ok(config)
}

/// Podman's log driver `nomad` means the log that every task has anyway.
fn logging(config: &mut Config) {
    let Some(ConfigValue::Map(logging)) = config.get_mut("logging") else { return };
    if let Some(options) = logging.remove("options") {
        logging.insert("config".to_owned(), options);
    }
    if logging.get("driver").and_then(ConfigValue::as_text) == Some("nomad") {
        config.remove("logging");
    }
}

/// Parses `/dev/a:/dev/b:rw`. Only the first part is required.
fn parse_device(written: &mut ConfigValue) {
    let ConfigValue::Text(text) = written else { return };
    let name = |(at, part): (usize, &str)| match at {
        0 => "host_path",
        _ if part.starts_with('/') => "container_path",
        _ => "cgroup_permissions",
    };
    let parts = text.split(':').enumerate().map(|part| (name(part).to_owned(), ConfigValue::Text(part.1.to_owned())));
    *written = ConfigValue::Map(parts.collect_map());
}

fn tmpfs(text: &str) -> Option<ConfigValue> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut read = Config::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=')?;
        let value = match name {
            "size" => bytes(value)?,
            "mode" => i64::from_str_radix(value, 8).ok()?,
            _ => return None,
        };
        read.insert(name.to_owned(), ConfigValue::Integer(value));
    }
    let text = |text: &str| ConfigValue::Text(text.to_owned());
    let fields = [("type", text("tmpfs")), ("target", text(target)), ("tmpfs_options", ConfigValue::Map(read))];
    Some(ConfigValue::Map(fields.map(|(key, value)| (key.to_owned(), value)).into()))
}

fn bytes(text: &str) -> Option<i64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix('b').unwrap_or(&text);
    let units = [("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30)];
    let with_unit = units.into_iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)));
    let (number, factor) = with_unit.unwrap_or((text, 1));
    number.parse::<u32>().ok().map(|number| i64::from(number) * factor)
}

fn texts(value: Option<ConfigValue>) -> Vec<String> {
    let Some(ConfigValue::List(items)) = value else { return Vec::new() };
    items.iter().filter_map(|item| item.as_text().map(str::to_owned)).collect()
}

fn append(config: &mut Config, key: &str, value: ConfigValue) {
    if let ConfigValue::List(items) = config.entry(key.to_owned()).or_insert(ConfigValue::List(Vec::new())) {
        items.push(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> ConfigValue {
        ConfigValue::Text(text.to_owned())
    }

    fn map<const N: usize>(fields: [(&str, ConfigValue); N]) -> ConfigValue {
        ConfigValue::Map(fields.map(|(key, value)| (key.to_owned(), value)).into())
    }

    fn check(key: &str, value: ConfigValue, docker_key: &str, expected: ConfigValue) {
        let read = to_docker_config(Config::from([(key.to_owned(), value)])).expect("is read");
        assert_eq!(read, Config::from([(docker_key.to_owned(), expected)]), "{key}");
        assert!(DOCKER.iter().any(|known| known.name == docker_key));
    }

    #[test]
    fn podman_keys_translate_to_docker_keys() {
        let list = |items: &[ConfigValue]| ConfigValue::List(items.to_vec());
        check("userns", text("keep-id"), "userns_mode", text("keep-id"));
        let device = map([("host_path", text("/dev/a")), ("cgroup_permissions", text("r"))]);
        check("devices", list(&[text("/dev/a:r"), device.clone()]), "devices", list(&[device.clone(), device]));
        let size = map([("size", ConfigValue::Integer(64 << 20)), ("mode", ConfigValue::Integer(0o1777))]);
        let mount = map([("type", text("tmpfs")), ("target", text("/run")), ("tmpfs_options", size)]);
        check("tmpfs", list(&[text("/run:size=64m,mode=1777")]), "mount", list(&[mount]));
        check("selinux_opts", list(&[text("disable")]), "security_opt", list(&[text("label=disable")]));
        check("shm_size", text("1gb"), "shm_size", ConfigValue::Integer(1 << 30));
        let tag = || map([("tag", text("x"))]);
        let own = map([("driver", text("journald")), ("options", tag())]);
        check("logging", own, "logging", map([("driver", text("journald")), ("config", tag())]));
    }

    #[test]
    fn an_invalid_value_names_its_key() {
        let invalid =
            |key: &str, value| to_docker_config(Config::from([(key.to_owned(), value)])).expect_err("is wrong").key;
        assert_eq!(invalid("shm_size", text("much")), "shm_size");
        assert_eq!(invalid("tmpfs", ConfigValue::List(vec![text("/run:noexec")])), "tmpfs");
        let log = map([("driver", text("nomad"))]);
        assert_eq!(
            to_docker_config(Config::from([("logging".to_owned(), log)])),
            Ok(Config::new()),
            "the default log driver needs no config"
        );
    }
}
