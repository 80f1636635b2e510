//! The node's drivers according to its configuration, and operations on all of them.

use crate::config::AgentConfig;
use drivers::{Docker, DockerOptions, Driver, Exec, IsLive, Java, Qemu, RawExec, RawExecWithoutCgroup};
use model::{AllocId, Allocation, DriverStatus, Plugin};
use std::collections::{BTreeMap, BTreeSet};
use usertext::one_line;

pub type Drivers = Vec<Box<dyn Driver>>;

/// The drivers that the node offers.
pub fn from_config(config: &AgentConfig) -> Drivers {
    if !config.mode.runs_tasks() {
        return Drivers::new();
    }
    let images = config.data_dir.join("images");
    let engine = |options: &DockerOptions| DockerOptions { images: images.clone(), ..options.clone() };
    let raw_exec = RawExec { enabled: config.raw_exec };
    let has_cgroups = config.mode.has_data_path() || cgroups::unusable_reason().is_none();
    let mut all: Drivers = vec![
        Box::new(Exec),
        if has_cgroups { Box::new(raw_exec) } else { Box::new(RawExecWithoutCgroup(raw_exec)) },
        Box::new(Docker::new(Plugin::Docker, engine(&config.docker))),
        Box::new(Docker::new(Plugin::Podman, engine(&config.podman))),
        Box::new(Java),
        Box::new(Qemu),
    ];
    all.retain(|driver| config.tasks.drivers.allows(driver.name()));
    all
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
        if let Err(error) = driver.release(alloc.id).await {
            tracing::warn!(
                driver = driver.name(),
                error = one_line(&error),
                "failed to release the allocation's driver resources; will retry"
            );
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
