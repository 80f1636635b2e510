//! Information about this machine: its addresses, and what Nomad's `/v1/agent/host` shows.

use nix::ifaddrs::getifaddrs;
use nix::sys::statvfs::statvfs;
use serde_json::{Map, Value, json};
use std::fs;
use std::net::IpAddr;

/// Variables whose values are shown. Any other may hold a secret.
const PUBLIC_VARIABLES: [&str; 12] =
    ["HOME", "LANG", "LC_", "LOGNAME", "NOTIFY_SOCKET", "PATH", "PWD", "RUST_", "SHELL", "TERM", "TZ", "USER"];

/// Describes the machine. Blocks on disk I/O.
pub fn describe() -> Value {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    json!({
        "OS": read("/proc/version").trim(),
        "Network": addresses(),
        "ResolvConf": read("/etc/resolv.conf"),
        "Hosts": read("/etc/hosts"),
        "Environment": std::env::vars_os().map(|(name, value)| {
            let name = name.to_string_lossy().into_owned();
            let value = redact(&name, &value.to_string_lossy());
            (name, value)
        }).collect::<Map<_, _>>(),
        "Disk": disks(&read("/proc/self/mounts")),
    })
}

/// The section `runtime` of the statistics in `agent/self`. Every value is a string.
pub fn runtime_stats(version: &str) -> Value {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    let tasks = tokio::runtime::Handle::try_current().map_or(0, |runtime| runtime.metrics().num_alive_tasks());
    json!({
        "arch": arch,
        "os": std::env::consts::OS,
        "kernel.name": std::env::consts::OS,
        "cpu_count": cores,
        "max_procs": cores,
        "goroutines": tasks.to_string(),
        "version": format!("meshctl {version}"),
    })
}

fn redact(name: &str, value: &str) -> Value {
    let is_plain =
        PUBLIC_VARIABLES.iter().any(|known| name == *known || known.ends_with('_') && name.starts_with(known));
    json!(if is_plain { value } else { "<redacted>" })
}

/// Whether the address is on loopback or belongs to an interface of this machine.
pub fn is_own_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || interfaces().any(|(_, own)| own == address)
}

fn addresses() -> Vec<Value> {
    interfaces().map(|(name, address)| json!({ "name": name, "address": address.to_string() })).collect()
}

fn interfaces() -> impl Iterator<Item = (String, IpAddr)> {
    getifaddrs().into_iter().flatten().filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        let address = v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
        Some((entry.interface_name, address))
    })
}

/// Sizes of the file systems on block devices, by mount point. Network file systems are skipped, as they may hang.
fn disks(mounts: &str) -> Map<String, Value> {
    let on_disk = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let device = words.next()?;
        let mount_point = words.next()?;
        device.starts_with("/dev/").then_some(mount_point)
    });
    let sized = on_disk.filter_map(|mount_point| {
        let found = statvfs(mount_point).ok()?;
        let mb = |blocks: u64| blocks.saturating_mul(found.fragment_size()) >> 20;
        let all = mb(found.blocks());
        let free = mb(found.blocks_free());
        Some((mount_point.to_owned(), json!({ "DiskMB": all, "UsedMB": all.saturating_sub(free) })))
    });
    sized.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_described_without_secrets() {
        let description = describe();
        assert!(description["OS"].as_str().unwrap().starts_with("Linux"));
        let addresses = description["Network"].as_array().unwrap();
        assert!(addresses.iter().any(|one| one["address"] == "127.0.0.1"), "{addresses:?}");
        for (name, is_shown) in [("PATH", true), ("LC_ALL", true), ("PATHS", false), ("DATABASE_URL", false)] {
            assert_eq!(redact(name, "x") == "x", is_shown, "{name}");
        }
        assert!(disks("/dev/nothing /nowhere ext4 rw 0 0\nserver:/a /proc nfs rw 0 0\n").is_empty());
    }
}
