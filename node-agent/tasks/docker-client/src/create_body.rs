//! Converts a [`ContainerSpec`] to the engine's API.

use crate::sandbox::SANDBOX_KIND;
use crate::spec::*;
use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, DeviceMapping, EndpointIpamConfig, EndpointSettings, HealthConfig,
    HostConfig, HostConfigCgroupnsModeEnum, HostConfigLogConfig, Mount as ApiMount, MountBindOptions,
    MountBindOptionsPropagationEnum, MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
    NetworkingConfig, PortBinding, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use std::collections::HashMap;

/// The kernel's largest `cpu.shares`; runtimes fail to start a container with more.
const CPU_SHARES_MAX: u64 = 262_144;

/// The body for creating a container; Podman's Docker-compatible service needs some differences.
pub(crate) fn body(spec: &ContainerSpec, is_podman: bool) -> ContainerCreateBody {
    let ports: Vec<_> = published(&spec.network).iter().flat_map(|port| [tcp(port.to), udp(port.to)]).collect();
    ContainerCreateBody {
        image: Some(spec.image.clone()),
        hostname: spec.hostname.clone(),
        // A sandbox leaves its first namespace at once. The engine would spend half of the start on setting that up.
        network_disabled: spec.labels.get(LABEL_KIND).filter(|kind| *kind == SANDBOX_KIND).map(|_| true),
        user: spec.user.clone(),
        attach_stdin: Some(spec.interactive),
        open_stdin: Some(spec.interactive),
        tty: Some(spec.tty),
        env: Some(spec.env.iter().map(|(key, value)| format!("{key}={value}")).collect()),
        cmd: some(&spec.command),
        entrypoint: some(&spec.entrypoint),
        working_dir: spec.work_dir.clone(),
        labels: Some(map(&spec.labels)),
        exposed_ports: some(&ports),
        healthcheck: spec
            .unchecked
            .then(|| HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() }),
        networking_config: networking(spec),
        host_config: Some(host(spec, is_podman)),
        ..ContainerCreateBody::default()
    }
}

/// Capabilities to drop and to add.
fn capabilities(spec: &ContainerSpec) -> (Vec<String>, Vec<String>) {
    (vec!["ALL".to_owned()], spec.capabilities.clone())
}

/// Capabilities to drop and to add in Podman for a user other than root. Podman grants such a user all
/// added capabilities directly, where Docker only lets programs acquire them.
fn podman_capabilities(spec: &ContainerSpec) -> (Vec<String>, Vec<String>) {
    let is_default = |cap: &&String| CAPABILITIES.contains(&cap.as_str());
    let of_podman = CAPABILITIES.iter().copied().chain(["NET_RAW"]).map(str::to_owned);
    let dropped = of_podman.filter(|cap| !spec.capabilities.contains(cap)).collect();
    (dropped, spec.capabilities.iter().filter(|cap| !is_default(cap)).cloned().collect())
}

/// The body for changing a running container's limits.
pub(crate) fn update(limits: &Limits) -> ContainerUpdateBody {
    ContainerUpdateBody {
        cpu_shares: number(limits.cpu_shares.min(CPU_SHARES_MAX)),
        cpu_quota: limits.cpu_quota_us.map(signed),
        cpu_period: limits.cpu_period_us.map(signed),
        memory: number(limits.memory_bytes),
        memory_swap: number(limits.memory_bytes),
        memory_reservation: limits.memory_reserved_bytes.map(signed),
        ..ContainerUpdateBody::default()
    }
}

fn host(spec: &ContainerSpec, is_podman: bool) -> HostConfig {
    let limits = &spec.limits;
    let (dropped, added) =
        if is_podman && !spec.runs_as_root() { podman_capabilities(spec) } else { capabilities(spec) };
    HostConfig {
        cpu_shares: number(limits.cpu_shares.min(CPU_SHARES_MAX)),
        cpu_quota: limits.cpu_quota_us.map(signed),
        cpu_period: limits.cpu_period_us.map(signed),
        cpuset_cpus: limits.cpuset.clone(),
        memory: number(limits.memory_bytes),
        // Memory and swap together: the same as the memory limit, so that the container cannot exceed it by
        // swapping.
        memory_swap: number(limits.memory_bytes),
        memory_reservation: limits.memory_reserved_bytes.map(signed),
        pids_limit: number(limits.pids_max),
        oom_score_adj: spec.oom_score_adj,
        devices: some(&spec.devices.iter().map(device).collect::<Vec<_>>()),
        ulimits: some(&spec.ulimits.iter().map(ulimit).collect::<Vec<_>>()),
        log_config: Some(log_config(spec.logging.as_ref())),
        network_mode: network_mode(&spec.network),
        port_bindings: port_bindings(&spec.network),
        // The agent decides about restarts.
        restart_policy: Some(RestartPolicy { name: Some(RestartPolicyNameEnum::NO), maximum_retry_count: None }),
        mounts: some(&spec.mounts.iter().map(mount).collect::<Vec<_>>()),
        binds: some(&spec.volumes.iter().map(listed).collect::<Vec<_>>()),
        volume_driver: spec.volume_driver.clone(),
        cap_drop: (!spec.privileged).then_some(dropped),
        cap_add: (!spec.privileged).then_some(added),
        cgroupns_mode: spec.cgroupns.as_deref().map(|mode| match mode {
            "host" => HostConfigCgroupnsModeEnum::HOST,
            _ => HostConfigCgroupnsModeEnum::PRIVATE,
        }),
        cgroup_parent: spec.cgroup_parent.clone(),
        dns: some(&spec.dns.servers),
        dns_search: some(&spec.dns.searches),
        dns_options: some(&spec.dns.options),
        extra_hosts: some(&spec.extra_hosts),
        group_add: some(&spec.group_add),
        ipc_mode: spec.ipc_mode.clone(),
        pid_mode: spec.pid_mode.clone(),
        uts_mode: spec.uts_mode.clone(),
        userns_mode: spec.userns_mode.clone(),
        privileged: Some(spec.privileged),
        readonly_rootfs: Some(spec.readonly_rootfs),
        init: spec.init.then_some(true),
        security_opt: some(&spec.security_opt),
        storage_opt: (!spec.storage_opt.is_empty()).then(|| map(&spec.storage_opt)),
        shm_size: spec.shm_bytes.map(signed),
        sysctls: (!spec.sysctls.is_empty()).then(|| map(&spec.sysctls)),
        runtime: spec.runtime.clone(),
        ..HostConfig::default()
    }
}

/// Without a log driver of the engine, only the supervisor stores the output.
fn log_config(requested: Option<&Logging>) -> HostConfigLogConfig {
    HostConfigLogConfig {
        typ: Some(requested.map_or("none", |logging| &logging.driver).to_owned()),
        config: requested.map(|logging| map(&logging.options)),
    }
}

fn networking(spec: &ContainerSpec) -> Option<NetworkingConfig> {
    let Network::Named(name, _) = &spec.network else { return None };
    let Endpoint { aliases, ipv4, ipv6, mac } = &spec.endpoint;
    let settings = EndpointSettings {
        aliases: some(aliases),
        mac_address: mac.clone(),
        ipam_config: (ipv4.is_some() || ipv6.is_some()).then(|| EndpointIpamConfig {
            ipv4_address: ipv4.clone(),
            ipv6_address: ipv6.clone(),
            ..EndpointIpamConfig::default()
        }),
        ..EndpointSettings::default()
    };
    Some(NetworkingConfig { endpoints_config: Some(HashMap::from([(name.clone(), settings)])) })
}

fn network_mode(network: &Network) -> Option<String> {
    match network {
        Network::None => Some("none".to_owned()),
        Network::Host => Some("host".to_owned()),
        Network::Engine(_) => None,
        Network::Named(name, _) => Some(name.clone()),
        Network::Namespace(path) => Some(format!("ns:{}", path.display())),
        Network::Sandbox(sandbox) => Some(format!("container:{}", sandbox.name)),
    }
}

fn published(network: &Network) -> &[Published] {
    match network {
        Network::Engine(ports) | Network::Named(_, ports) => ports,
        Network::None | Network::Host | Network::Namespace(_) | Network::Sandbox(_) => &[],
    }
}

fn port_bindings(network: &Network) -> Option<HashMap<String, Option<Vec<PortBinding>>>> {
    let mut bound: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for port in published(network) {
        let from = PortBinding { host_ip: Some(port.address.clone()), host_port: Some(port.host_port.to_string()) };
        for own in [tcp(port.to), udp(port.to)] {
            // Several ports of the node may lead to the same port of the container.
            bound.entry(own).or_default().get_or_insert_default().push(from.clone());
        }
    }
    (!bound.is_empty()).then_some(bound)
}

fn mount(mount: &Mount) -> ApiMount {
    let plain =
        ApiMount { target: Some(mount.target.clone()), read_only: Some(mount.read_only), ..ApiMount::default() };
    match &mount.kind {
        MountKind::Bind { source, propagation } => ApiMount {
            typ: Some(MountType::BIND),
            source: Some(source.display().to_string()),
            bind_options: propagation.as_deref().map(|name| MountBindOptions {
                propagation: name.parse::<MountBindOptionsPropagationEnum>().ok(),
                ..MountBindOptions::default()
            }),
            ..plain
        },
        MountKind::Volume { name, options } => ApiMount {
            typ: Some(MountType::VOLUME),
            source: (!name.is_empty()).then(|| name.clone()),
            volume_options: (*options != VolumeOptions::default()).then(|| volume_options(options)),
            ..plain
        },
        MountKind::Tmpfs { bytes, mode } => ApiMount {
            typ: Some(MountType::TMPFS),
            tmpfs_options: Some(MountTmpfsOptions {
                size_bytes: bytes.map(signed),
                // Set explicitly, because engines have different defaults.
                mode: Some(i64::from(mode.unwrap_or(0o1777))),
                ..MountTmpfsOptions::default()
            }),
            ..plain
        },
    }
}

fn listed(volume: &ListedVolume) -> String {
    let ListedVolume { source, target, options, .. } = volume;
    if options.is_empty() { format!("{source}:{target}") } else { format!("{source}:{target}:{options}") }
}

fn volume_options(options: &VolumeOptions) -> MountVolumeOptions {
    MountVolumeOptions {
        no_copy: Some(options.no_copy),
        labels: Some(map(&options.labels)),
        driver_config: (options.driver.is_some() || !options.driver_options.is_empty()).then(|| {
            MountVolumeOptionsDriverConfig { name: options.driver.clone(), options: Some(map(&options.driver_options)) }
        }),
        ..MountVolumeOptions::default()
    }
}

fn device(device: &Device) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(device.host.clone()),
        path_in_container: Some(device.container.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    }
}

fn ulimit(ulimit: &Ulimit) -> ResourcesUlimits {
    ResourcesUlimits { name: Some(ulimit.name.clone()), soft: Some(ulimit.soft), hard: Some(ulimit.hard) }
}

fn tcp(port: u16) -> String {
    format!("{port}/tcp")
}

fn udp(port: u16) -> String {
    format!("{port}/udp")
}

fn some<T: Clone>(items: &[T]) -> Option<Vec<T>> {
    (!items.is_empty()).then(|| items.to_vec())
}

fn map(pairs: &std::collections::BTreeMap<String, String>) -> HashMap<String, String> {
    pairs.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn number(value: u64) -> Option<i64> {
    (value > 0).then(|| signed(value))
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_capabilities_are_granted() {
        let spec = ContainerSpec { capabilities: vec!["CHOWN".into()], ..ContainerSpec::default() };
        let host = body(&spec, false).host_config.expect("has one");
        assert_eq!((host.cap_drop, host.cap_add), (Some(vec!["ALL".into()]), Some(vec!["CHOWN".into()])));
        assert_eq!((host.privileged, host.network_mode.as_deref()), (Some(false), Some("none")));
    }

    #[test]
    fn podman_gives_a_user_only_what_its_job_added() {
        let capabilities = ["CHOWN", "SYS_PTRACE"].map(str::to_owned).into();
        let spec = ContainerSpec { capabilities, user: Some("web".into()), ..ContainerSpec::default() };
        let capabilities_of = |spec: &ContainerSpec| {
            let host = body(spec, true).host_config.expect("has one");
            (host.cap_drop.unwrap_or_default(), host.cap_add.unwrap_or_default())
        };
        let (dropped, added) = capabilities_of(&spec);
        assert_eq!(added, ["SYS_PTRACE"]);
        assert!(dropped.contains(&"NET_RAW".to_owned()) && !dropped.contains(&"CHOWN".to_owned()), "{dropped:?}");
        for root in [None, Some("root:web".to_owned()), Some("0".to_owned())] {
            assert_eq!(capabilities_of(&ContainerSpec { user: root, ..spec.clone() }).0, ["ALL"]);
        }
    }

    #[test]
    fn published_ports_bind_the_nodes_address() {
        let port = |host_port| Published { address: "10.0.0.1".into(), host_port, to: 80 };
        let network = Network::Engine(vec![port(20_001), port(20_002)]);
        let body = body(&ContainerSpec { network, ..ContainerSpec::default() }, false);
        let exposed = body.exposed_ports.expect("exposes");
        assert!(["80/tcp", "80/udp"].iter().all(|port| exposed.contains(&(*port).to_owned())));
        let bound = body.host_config.and_then(|host| host.port_bindings).expect("binds");
        let from = bound["80/tcp"].iter().flatten().filter_map(|port| port.host_port.as_deref());
        assert_eq!(from.collect::<Vec<_>>(), ["20001", "20002"]);
    }

    #[test]
    fn a_limit_of_memory_is_one_of_swap_too() {
        let limits = Limits { memory_bytes: 64 << 20, ..Limits::default() };
        let host = body(&ContainerSpec { limits, ..ContainerSpec::default() }, false).host_config.expect("has one");
        assert_eq!((host.memory, host.memory_swap, host.pids_limit), (Some(64 << 20), Some(64 << 20), None));
    }

    #[test]
    fn cpu_shares_are_capped() {
        for (requested, expected) in [(500, 500), (400_000, 262_144)] {
            let spec =
                ContainerSpec { limits: Limits { cpu_shares: requested, ..Limits::default() }, ..Default::default() };
            assert_eq!([host(&spec, false).cpu_shares, update(&spec.limits).cpu_shares], [Some(expected); 2]);
        }
    }

    #[test]
    fn volume_driver_options_need_no_driver_name() {
        let driver_options = [("type".to_owned(), "nfs".to_owned())].into();
        let config = volume_options(&VolumeOptions { driver_options, ..VolumeOptions::default() }).driver_config;
        assert_eq!(config.and_then(|config| config.options).expect("has options")["type"], "nfs");
    }
}
