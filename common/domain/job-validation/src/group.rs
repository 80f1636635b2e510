//! Validation of task groups and their tasks.

use crate::names::duplicate;
use crate::paths::task_or_alloc_path;
use crate::{analysis, autoscaling, connect, egress};
use model::interpolation::{has_references, with_datacenter};
use model::job::driver::validation::ulimit;
use model::service::balancing;
use model::validation::{NAME_BYTES_MAX, Rule, invalid};
use model::{
    AddressMode, CniNetwork, Network, NetworkMode, Plugin, PluginConfig, Resources, SecretProvider, Service, Task,
    TaskDriver, TaskGroup, WorkloadIdentity,
};
use std::collections::BTreeSet;

/// Directories that are mounted from the host or the kernel into `exec` and `java` tasks.
const HOST_MOUNTED_DIRS: [&str; 11] =
    ["bin", "dev", "etc", "lib", "lib32", "lib64", "proc", "run", "sbin", "sys", "usr"];

/// Validates the combination of `network`, `lifecycle`, `leader`, volumes, disk and `update` of a group and
/// its tasks.
pub fn tasks(group: &TaskGroup) -> Rule {
    if let Some(network) = &group.network {
        self::network(network, &group.tasks)?;
    }
    analysis::canaries_get_traffic(group)?;
    autoscaling::group(group)?;
    let starts_first = group.starts_first();
    if starts_first && (group.disk_sticky || group.disk_migrate) {
        let reason = "order \"start-first\" cannot be combined with a sticky or migrating ephemeral_disk: the old \
                      allocation still writes to its disk when the new one starts; remove one of them";
        return invalid(reason);
    }

    meta_keys(group)?;
    crate::data::caches(group)?;
    socket_lb(group)?;
    enforced_intentions(group)?;
    vip_ports(group)?;
    address_modes(group)?;
    mesh_references(group)?;
    connect::check(group)?;
    egress::check(group)?;

    group.tasks.iter().try_for_each(missing_token)?;
    group.tasks.iter().try_for_each(identities)?;
    group.tasks.iter().try_for_each(actions)?;
    group.tasks.iter().try_for_each(secrets)?;
    group.tasks.iter().try_for_each(destinations)?;
    let labels = group.ports().iter().map(|port| port.label.as_str()).collect();
    group.tasks.iter().try_for_each(|task| limits_and_ports(&labels, task))?;
    let leaders = group.tasks.iter().filter(|task| task.leader).count();
    if leaders > 1 {
        return invalid("only one task of a group can be its leader");
    }
    volume_mounts(group)
}

fn meta_keys(group: &TaskGroup) -> Rule {
    let known = [balancing::SOCKETS_KEY, model::job::data::CACHE_KEY];
    match group.meta.keys().find(|key| key.starts_with("mesh.") && !known.contains(&key.as_str())) {
        Some(key) => invalid(format!("unknown group key {key}: expected {}", known.join(" or "))),
        None => Ok(()),
    }
}

fn socket_lb(group: &TaskGroup) -> Rule {
    let is_in_overlay = group.network_mode() == NetworkMode::Bridge
        || (!group.tasks.is_empty() && group.default_containers().count() == group.tasks.len());
    if balancing::socket_lb_disabled(&group.meta)? && !is_in_overlay {
        return invalid(
            "meta mesh.sockets = \"off\" requires network mode \"bridge\", or only containers in the default mode: host \
             sockets are not balanced per packet",
        );
    }
    Ok(())
}

/// What a service needs for [`TaskGroup::serves_in_overlay`].
const OVERLAY_PORT: &str =
    "network mode \"bridge\", or a container in the default mode with the service's port in its `ports`";

fn enforced_intentions(group: &TaskGroup) -> Rule {
    for service in group.all_services().filter(|service| service.is_guarded()) {
        let reason = if !group.serves_in_overlay(service) {
            format!("{OVERLAY_PORT}: clients cannot be identified on the host network")
        } else if service.port_label.is_none() {
            "the service's `port`".to_owned()
        } else {
            continue;
        };
        return invalid(format!("service `{}`: mesh.intentions = \"enforce\" requires {reason}", service.name));
    }
    Ok(())
}

fn vip_ports(group: &TaskGroup) -> Rule {
    match group.all_services().find(|service| service.has_every_port() && !group.serves_in_overlay(service)) {
        Some(Service { name, .. }) => invalid(format!(
            "service `{name}`: vip_port = \"any\" requires {OVERLAY_PORT}: a service cannot claim every host port"
        )),
        None => Ok(()),
    }
}

fn address_modes(group: &TaskGroup) -> Rule {
    for service in group.all_services() {
        let needs_address = service.address_mode == AddressMode::Alloc
            || service.checks.iter().any(|check| check.address_mode == AddressMode::Alloc);
        if needs_address && !group.network_mode().has_address() {
            let name = &service.name;
            return invalid(format!(
                "service `{name}`: address_mode = \"alloc\" requires network mode \"bridge\", which gives allocations \
                 an address; set that mode or use \"host\""
            ));
        }
    }
    Ok(())
}

/// Limits the `${…}` references in the names of mesh services and in the datacenters of upstreams.
fn mesh_references(group: &TaskGroup) -> Rule {
    for service in group.all_services() {
        let is_identity = service.connect.is_some() || service.gateway.is_some() || service.is_guarded();
        if is_identity && has_references(&service.name) {
            return invalid(format!(
                "service `{}`: with `connect` or mesh.intentions, all allocations must share the name, because \
                 intentions refer to it",
                service.name
            ));
        }
    }
    for upstream in group.connect_services().flat_map(|(_, connect, _)| &connect.upstreams) {
        if let Some(text) = &upstream.datacenter
            && has_references(&with_datacenter(text, ""))
        {
            return invalid(format!(
                "an upstream's datacenter `{text}` may refer only to names, meta, ${{node.datacenter}} and \
                 ${{NOMAD_DC}}"
            ));
        }
    }
    Ok(())
}

fn volume_mounts(group: &TaskGroup) -> Rule {
    let volumes: BTreeSet<&String> = group.volumes.iter().map(|volume| &volume.name).collect();
    let mut mounts = group.tasks.iter().flat_map(|task| &task.volume_mounts);
    if let Some(mount) = mounts.find(|mount| !volumes.contains(&mount.volume)) {
        return invalid(format!("`{}` is not a volume of the group", mount.volume));
    }
    if let Some(source) = duplicate(group.csi_volumes().map(|volume| volume.source.as_str())) {
        return invalid(format!("two volumes have the CSI source `{source}`; declare it once and mount it twice"));
    }
    for task in &group.tasks {
        if matches!(task.driver, TaskDriver::RawExec(_)) && !task.volume_mounts.is_empty() {
            return invalid(format!("task `{}` mounts a volume, which raw_exec does not support; use exec", task.name));
        }
    }
    Ok(())
}

/// Refuses files where the task would not see them.
fn destinations(task: &Task) -> Rule {
    let is_isolated = match &task.driver {
        TaskDriver::Exec(_) => true,
        TaskDriver::RawExec(_) => false,
        TaskDriver::Plugin(config) => !config.driver.is_engine(),
    };
    if !is_isolated {
        return Ok(());
    }
    let templates = task.templates.iter().map(|template| &template.destination);
    let artifacts = task.artifacts.iter().map(|artifact| &artifact.destination);
    for path in templates.chain(artifacts) {
        let Some(top_dir) = path.split('/').find(|part| !matches!(*part, "" | ".")) else { continue };
        if HOST_MOUNTED_DIRS.contains(&top_dir) {
            return invalid(format!(
                "task `{}`: `{path}` is in a directory that is mounted from the host; use a path in local/ instead",
                task.name
            ));
        }
    }
    Ok(())
}

fn identities(task: &Task) -> Rule {
    match duplicate(task.identities.iter().map(|identity| identity.name.as_str())) {
        Some(name) => invalid(format!("task `{}` has two identities named `{name}`", task.name)),
        None => Ok(()),
    }
}

fn actions(task: &Task) -> Rule {
    match duplicate(task.actions.iter().map(|action| action.name.as_str())) {
        Some(name) => invalid(format!("task `{}` has two actions named `{name}`", task.name)),
        None => Ok(()),
    }
}

fn secrets(task: &Task) -> Rule {
    for secret in &task.secrets {
        let is_plain = secret.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        let reason = if !(1..=NAME_BYTES_MAX).contains(&secret.name.len()) || !is_plain {
            "needs a name of letters, digits, `-` and `_`"
        } else if secret.path.is_empty() {
            "needs `path`"
        } else if secret.provider == SecretProvider::Vault && task.vault.is_none() {
            "requires access to Vault; add a `vault` block"
        } else {
            continue;
        };
        return invalid(format!("secret `{}` of task `{}` {reason}", secret.name, task.name));
    }
    match duplicate(task.secrets.iter().map(|secret| secret.name.as_str())) {
        Some(name) => invalid(format!("task `{}` has two secrets named `{name}`", task.name)),
        None => Ok(()),
    }
}

pub fn identity(identity: &WorkloadIdentity) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&identity.name.len()) || !identity.name.bytes().all(is_plain) {
        return invalid(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`"));
    }
    identity.file.as_ref().map_or(Ok(()), |file| task_or_alloc_path(file))?;
    match identity.ttl {
        Some(_) if identity.name == WorkloadIdentity::DEFAULT => {
            invalid("cannot have a `ttl`; give it a name, or remove the `ttl`")
        }
        Some(ttl) if ttl < WorkloadIdentity::TTL_MIN => {
            invalid(format!("needs a `ttl` of at least {:?}", WorkloadIdentity::TTL_MIN))
        }
        _ => Ok(()),
    }
}

/// Checks a task's memory limit, and the ports that its container publishes.
fn limits_and_ports(port_labels: &BTreeSet<&str>, task: &Task) -> Rule {
    let name = &task.name;
    let Resources { memory_mb, memory_max_mb, .. } = task.resources;
    if memory_max_mb != 0 && memory_max_mb < memory_mb {
        return invalid(format!(
            "task `{name}`: memory_max ({memory_max_mb}) must not be less than memory ({memory_mb})"
        ));
    }
    let TaskDriver::Plugin(plugin) = &task.driver else { return Ok(()) };
    // Labels with references are resolved on the node.
    match plugin.texts("ports").into_iter().find(|label| !label.contains("${") && !port_labels.contains(label)) {
        Some(label) => invalid(format!("task `{name}`: the group's network has no port `{label}`")),
        None => Ok(()),
    }
}

/// Refuses a reference to the task's token if it has none. It would stay unresolved.
fn missing_token(task: &Task) -> Rule {
    let has_token = task.identity(WorkloadIdentity::DEFAULT).is_some_and(|identity| identity.env);
    let is_set =
        has_token || task.env.contains_key("NOMAD_TOKEN") || task.templates.iter().any(|template| template.env);
    if !is_set && format!("{:?} {:?}", task.env.values(), task.driver).contains("${NOMAD_TOKEN}") {
        invalid(format!(
            "task `{}` refers to NOMAD_TOKEN, which is not set; add `identity {{ env = true }}`",
            task.name
        ))
    } else {
        Ok(())
    }
}

fn network(network: &Network, tasks: &[Task]) -> Rule {
    if network.mode == NetworkMode::None && !network.ports.is_empty() {
        return invalid("network mode \"none\" has only loopback, so its ports are unreachable; remove them");
    }
    network.cni.as_ref().map_or(Ok(()), cni)?;
    let names = network.hostname.is_some() || network.dns.is_some();
    let plain = tasks.iter().find(|task| matches!(task.driver, TaskDriver::RawExec(_)));
    match plain.filter(|_| names) {
        Some(task) => invalid(format!(
            "`hostname` and `dns` have no effect on task `{}`: raw_exec uses the host's /etc; use exec, or remove them",
            task.name
        )),
        None => Ok(()),
    }
}

fn cni(network: &CniNetwork) -> Rule {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if !(1..=NAME_BYTES_MAX).contains(&network.name.len()) || !network.name.bytes().all(is_plain) {
        return invalid("network mode \"cni/NAME\" requires a valid CNI network name");
    }
    let texts = network.args.iter().flat_map(|(key, value)| [key, value]);
    if texts.into_iter().any(|text| text.contains([';', '=', '\0'])) {
        return invalid("`args` for CNI plugins cannot contain `;` or `=`, which separate them");
    }
    Ok(())
}

/// Validates a driver's `config` as a whole.
pub fn plugin(config: &PluginConfig) -> Rule {
    let has = |key: &str| config.text(key).is_some_and(|text| !text.is_empty());
    match config.driver {
        Plugin::Java if has("jar_path") == has("class") => {
            invalid("the java driver requires exactly one of `jar_path` and `class`")
        }
        Plugin::Java => {
            for (name, text) in config.map("ulimit") {
                ulimit(name, text)?;
            }
            if config.integer("pids_limit").is_some_and(|most| most < 0) {
                return invalid("`pids_limit` must not be negative");
            }
            for key in ["pid_mode", "ipc_mode"] {
                private_namespace(key, config.text(key).unwrap_or_default())?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Refuses other namespaces than the task's own: tasks of `exec` and `java` always have separate PID and IPC
/// namespaces.
pub fn private_namespace(key: &str, mode: &str) -> Rule {
    match mode {
        "" | "private" => Ok(()),
        _ => invalid(format!("`{key}` must be \"private\" for this driver; use `raw_exec` for the host's namespace")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::EVERY_PORT;
    use model::service::validation::requested_vip_port;
    use model::service::validation::service_meta;
    use std::collections::BTreeMap;

    #[test]
    fn a_group_takes_only_its_own_keys_and_the_names_of_its_volumes() {
        let is_valid = |key: &str, value: &str| {
            let meta = BTreeMap::from([(key.to_owned(), value.to_owned())]);
            tasks(&TaskGroup { meta, ..TaskGroup::named("g") }).is_ok()
        };
        assert!(is_valid("mesh.cache", "VOLUME, ephemeral_disk") && is_valid("team", "shop"));
        assert!(!is_valid("mesh.cache", "typo") && !is_valid("mesh.mode", "direct"));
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
