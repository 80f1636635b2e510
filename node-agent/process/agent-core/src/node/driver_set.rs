//! The node's drivers according to its configuration, and operations on all of them.

use crate::config::AgentConfig;
use config::{ContainerConfig, ContainerRuntime, GcLimits};
use drivers::{
    BuiltIn, BuiltInOptions, Docker, DockerOptions, Driver, Exec, IsLive, Java, NAMED_VOLUMES_DIR, Qemu, RawExec,
    RawExecWithoutCgroup,
};
use model::{AllocId, Allocation, DriverStatus, Plugin};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use usertext::one_line;

pub type Drivers = Vec<Box<dyn Driver>>;

/// The drivers that the node offers.
pub fn from_config(config: &AgentConfig) -> Drivers {
    if !config.mode.runs_tasks() {
        return Drivers::new();
    }
    let raw_exec = RawExec { enabled: config.raw_exec };
    let has_cgroups = config.mode.has_data_path() || cgroups::unusable_reason().is_none();
    let mut all: Drivers = vec![
        Box::new(Exec),
        if has_cgroups { Box::new(raw_exec) } else { Box::new(RawExecWithoutCgroup(raw_exec)) },
        container_driver(config, Plugin::Docker),
        container_driver(config, Plugin::Podman),
        Box::new(Java),
        Box::new(Qemu),
    ];
    all.retain(|driver| config.tasks.drivers.allows(driver.name()));
    all
}

fn container_driver(config: &AgentConfig, plugin: Plugin) -> Box<dyn Driver> {
    match builtin(config, plugin) {
        Some(builtin) => Box::new(builtin),
        None => Box::new(Docker::new(plugin, engine_options(config, plugin))),
    }
}

fn engine_options(config: &AgentConfig, plugin: Plugin) -> DockerOptions {
    let options = if plugin == Plugin::Podman { &config.podman } else { &config.docker };
    DockerOptions { images: config.data_dir.join("images"), ..options.clone() }
}

/// The driver with the built-in runtime, unless the configuration turns that off.
pub fn builtin(config: &AgentConfig, plugin: Plugin) -> Option<BuiltIn> {
    let runtime = config.tasks.containers.runtime;
    let options = BuiltInOptions {
        store: image_store(config),
        volumes: config.data_dir.join(NAMED_VOLUMES_DIR).join(plugin.as_str()),
        prefers_engine: runtime == ContainerRuntime::Auto,
        has_data_path: config.mode.has_data_path(),
        allows_new_privileges: config.tasks.containers.allows_new_privileges,
    };
    (runtime != ContainerRuntime::Engine).then(|| BuiltIn::new(plugin, engine_options(config, plugin), options))
}

/// The images of the built-in runtime.
pub fn image_store(config: &AgentConfig) -> images::Store {
    let ContainerConfig { image_size_mb_max, registries, .. } = &config.tasks.containers;
    let settings = |(host, registry): (&String, &config::Registry)| {
        let config::Registry { mirrors, ca_file, insecure } = registry.clone();
        (host.clone(), images::RegistrySettings { mirrors, ca_file, insecure })
    };
    images::Store::new(images::Settings {
        root: config.data_dir.join("image_store"),
        image_bytes_max: image_size_mb_max << 20,
        registries: registries.iter().map(settings).collect_map(),
    })
}

/// Maintains the images of the built-in runtime, and removes unused ones while the disk is above the thresholds for
/// garbage collection. Never returns.
pub async fn collect_images(config: AgentConfig) {
    let GcLimits { interval, disk_usage_max, inode_usage_max, .. } = config.tasks.gc;
    let thresholds = images::Thresholds { disk_usage_max, inode_usage_max };
    // Both drivers share the images. Of two settings the longer delay applies, and either can turn removal off.
    let set = [&config.docker, &config.podman].into_iter().filter(|driver| driver.is_image_unused_set);
    let longest = set.map(|driver| driver.image_unused).max_by_key(|delay| delay.unwrap_or(Duration::MAX));
    let unused_for = longest.unwrap_or(config.docker.image_unused);
    loop {
        let store = image_store(&config);
        match tokio::task::spawn_blocking(move || store.collect_garbage(thresholds, unused_for)).await {
            Ok(Ok(removed)) => {
                for listed in removed.images {
                    tracing::info!(
                        image = listed.image.name,
                        "removed an unused image, because the disk is filling up"
                    );
                }
            }
            Ok(Err(error)) => tracing::warn!(error = one_line(&error), "failed to remove unused images; will retry"),
            Err(error) => tracing::error!(%error, "failed to remove unused images; will retry"),
        }
        tokio::time::sleep(interval.max(Duration::from_secs(1))).await;
    }
}

/// The state of each driver, and the node attributes that the available ones add.
pub type DriverFingerprints = (BTreeMap<String, DriverStatus>, BTreeMap<String, String>);

/// Fingerprints all drivers concurrently, because an engine that hangs takes seconds to time out.
pub fn fingerprint_all(drivers: &[Box<dyn Driver>]) -> DriverFingerprints {
    let one = |driver: &dyn Driver| {
        let status = driver.fingerprint();
        let attributes = if status.detected { driver.attributes() } else { BTreeMap::new() };
        (driver.name().to_owned(), status, attributes)
    };
    let results = std::thread::scope(|scope| {
        let threads: Vec<_> = drivers.iter().map(|driver| scope.spawn(|| one(&**driver))).collect();
        threads.into_iter().filter_map(|threads| threads.join().ok()).collect::<Vec<_>>()
    });
    let mut found = DriverFingerprints::default();
    for (name, status, attributes) in results {
        found.0.insert(name, status);
        found.1.extend(attributes);
    }
    found
}

/// Names of the drivers that the allocations' tasks use.
pub fn used_by<'a>(allocs: impl Iterator<Item = &'a Allocation>) -> BTreeSet<&'static str> {
    let tasks = allocs.filter_map(Allocation::task_group).flat_map(|group| &group.tasks);
    tasks.map(|task| task.driver.name()).collect()
}

/// Disk space that allocations use outside of their directories. Queries only the drivers in `used`.
pub async fn disk_usage(drivers: &[Box<dyn Driver>], used: &BTreeSet<&str>, node: &str) -> BTreeMap<AllocId, u64> {
    let mut all = BTreeMap::new();
    for driver in drivers.iter().filter(|driver| used.contains(driver.name())) {
        for (alloc, bytes) in driver.disk_usage(node).await {
            *all.entry(alloc).or_default() += bytes;
        }
    }
    all
}

/// Removes what a driver keeps for the allocation after its tasks have ended.
pub async fn release(drivers: &[Box<dyn Driver>], alloc: &Allocation) {
    let names = used_by([alloc].into_iter());
    for driver in drivers.iter().filter(|driver| names.contains(driver.name())) {
        for network in alloc.network_ids() {
            if let Err(error) = driver.release(network).await {
                tracing::warn!(
                    driver = driver.name(),
                    error = one_line(&error),
                    "failed to release the allocation's driver resources; will retry"
                );
            }
        }
    }
}

/// Removes driver resources that no live allocation owns; returns log lines.
pub async fn remove_leaks(drivers: &[Box<dyn Driver>], node: &str, is_live: IsLive<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for driver in drivers {
        lines.extend(driver.collect_garbage(node, is_live).await);
    }
    lines
}
