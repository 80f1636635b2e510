//! The `qemu` driver: runs a virtual machine from a disk image, in a process that is isolated like `exec`.

use crate::driver::{
    Driver, Exec, Launch, PrepareError, TaskPaths, root_spec, status, task_env_of, task_spec, wrong_driver,
};
use crate::task::spec::{Isolation, TaskSpec};
use model::interpolation::interpolate;
use model::{DriverStatus, Plugin, PluginConfig, TaskDriver};
use ordered::CollectMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::SystemTime;

/// Paths at which tasks find the emulator, within what they see of the node.
const QEMU_PATHS: [&str; 3] = ["/usr/local/bin/qemu-system-x86_64", "/usr/bin/qemu-system-x86_64", "/usr/bin/qemu-kvm"];
const KVM: &str = "/dev/kvm";

/// The `qemu` driver, with the isolation of [`Exec`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Qemu;

impl Driver for Qemu {
    fn name(&self) -> &'static str {
        Plugin::Qemu.as_str()
    }

    fn fingerprint(&self) -> DriverStatus {
        let exec = Exec.fingerprint();
        match program() {
            Some(_) if !exec.healthy => exec,
            Some(found) => status(None, &format!("QEMU at {found}")),
            None => status(Some("QEMU not found; install one such as qemu-system-x86".to_owned()), ""),
        }
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        program().and_then(version).map(|version| ("driver.qemu.version".to_owned(), version)).into_iter().collect_map()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        let config = match &launch.task.driver {
            TaskDriver::Plugin(config) if config.driver == Plugin::Qemu => config,
            _ => return Err(wrong_driver(self, launch)),
        };
        let paths = TaskPaths { alloc: "/alloc".into(), local: "/local".into(), secrets: "/secrets".into() };
        let env = task_env_of(launch, &paths);
        let values = launch.values();
        let resolve = |text: &str| interpolate(text, &env, &values);
        let argv = argv(launch, config, &resolve)?;
        let mut root = root_spec(launch, &resolve)?;
        if config.text("accelerator").map(&resolve).as_deref() == Some("kvm") {
            root.devices.push(KVM.into());
        }
        let needs = config.text("image_path").map(|path| from_root(&resolve(path))).into_iter().collect();
        let spec = TaskSpec { needs, ..task_spec(launch, argv, env.clone(), "SIGTERM", Isolation::Exec(root)) };
        spec.check()?;
        Ok(spec)
    }
}

fn program() -> Option<&'static str> {
    QEMU_PATHS.into_iter().find(|path| Path::new(path).exists())
}

/// Reads the version from the program's file, once for each state of that file. The agent starts no foreign programs
/// but tasks.
fn version(program: &str) -> Option<String> {
    static KNOWN: Mutex<Option<(SystemTime, Option<String>)>> = Mutex::new(None);
    let modified = fs::metadata(program).and_then(|meta| meta.modified()).ok()?;
    let mut known = KNOWN.lock();
    known.take_if(|(at, _)| *at != modified);
    let read = || version_in(BufReader::new(File::open(program).ok()?));
    known.get_or_insert_with(|| (modified, read())).1.clone()
}

/// Finds the text that `--version` prints among the strings of a binary.
fn version_in(binary: impl BufRead) -> Option<String> {
    binary.split(b'Q').map_while(Result::ok).find_map(|text| {
        let rest = text.strip_prefix(b"EMU emulator version ")?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'.');
        Some(digits.map(|byte| char::from(*byte)).collect::<String>()).filter(|version| !version.is_empty())
    })
}

/// Images are named relative to the task's directory, which a task sees as its root.
fn from_root(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

fn argv(
    launch: &Launch<'_>,
    config: &PluginConfig,
    resolve: &dyn Fn(&str) -> String,
) -> Result<Vec<String>, PrepareError> {
    let text = |key: &str, default: &str| config.text(key).map_or_else(|| default.to_owned(), resolve);
    let accelerator = text("accelerator", "tcg");
    // QEMU reads two commas as one that belongs to the value.
    let image = from_root(&text("image_path", "")).replace(',', ",,");
    let resources = launch.task.resources;
    let mut argv: Vec<String> = [
        program().unwrap_or("qemu-system-x86_64"),
        "-machine",
        &format!("type=pc,accel={accelerator}"),
        "-name",
        &launch.task.name.replace(',', ",,"),
        "-m",
        &format!("{}M", guest_mb(resources.memory_ceiling_mb())),
        "-drive",
        &format!("file={image},if={}", text("drive_interface", "ide")),
        "-nographic",
    ]
    .map(str::to_owned)
    .into();
    if accelerator == "kvm" {
        argv.extend(["-cpu", "host"].map(str::to_owned));
    }
    if resources.cores > 0 {
        argv.extend(["-smp".to_owned(), resources.cores.to_string()]);
    }
    if let Some(network) = network(launch, config)? {
        argv.extend(["-netdev".to_owned(), network, "-device".to_owned(), "virtio-net,netdev=user.0".to_owned()]);
    }
    argv.extend(config.texts("args").into_iter().map(resolve));
    Ok(argv)
}

/// The guest's memory: what the task's limit leaves beside QEMU's own needs.
fn guest_mb(limit_mb: u64) -> u64 {
    const OWN_MB: u64 = 64;
    limit_mb.saturating_sub(OWN_MB + limit_mb / 32).max(1)
}

/// The guest's network, which the group's ports lead into.
fn network(launch: &Launch<'_>, config: &PluginConfig) -> Result<Option<String>, PrepareError> {
    let invalid = |problem: String| PrepareError::Config {
        task: launch.task.name.clone(),
        driver: "qemu",
        key: "port_map",
        problem,
    };
    let map = config.map("port_map");
    let mut network = "user,id=user.0".to_owned();
    for (label, guest) in &map {
        let port = launch.alloc.port(label).ok_or_else(|| invalid(format!("the group has no port {label}")))?;
        let guest: u16 = guest
            .parse()
            .map_err(|_| invalid(format!("invalid port `{guest}` for {label}: expected a number up to 65535")))?;
        for protocol in ["tcp", "udp"] {
            let _ = write!(network, ",hostfwd={protocol}::{}-:{guest}", port.to);
        }
    }
    Ok((!map.is_empty()).then_some(network))
}

#[cfg(test)]
mod tests {
    use super::{guest_mb, version_in};

    #[test]
    fn the_version_is_found_in_the_binary() {
        let binary = b"\x7fELF\0Q\0QEMU emulator version %s\0QEMU emulator version 7.2.22 (Debian)\n\0";
        assert_eq!((version_in(&binary[..]).as_deref(), version_in(&b"Q"[..])), (Some("7.2.22"), None));
    }

    #[test]
    fn the_guest_leaves_room_for_its_emulator() {
        assert_eq!([300, 1024, 16_384, 10].map(guest_mb), [227, 928, 15_808, 1]);
    }
}
