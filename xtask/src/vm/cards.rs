//! `cargo xtask vm --cards`: sends traffic through the drivers of emulated network cards.
//!
//! ```text
//!   client ── router ─┬─ s1, n1    namespaces
//!                     └─ n2        the virtual machine
//! ```

use super::guest::{Guest, TIMEOUT};
use super::{Kernel, XZ, archive_tree, copy_modules, create_tree, only, strip};
use crate::{build, setup};
use anyhow::{Context, Result, ensure};
use netns::traffic::probe;
use netns::{Cluster, Lab, app, artifacts, ipv6_counterpart, mesh, paths, wait_for};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

const ADDRESS: &str = "10.77.0.12";
/// The longest that the agent may hold up one of the machine's own connections, with the emulator's stalls.
const PAUSE_MAX: Duration = Duration::from_secs(8);

struct Card {
    name: &'static str,
    /// QEMU's `-device`.
    device: &'static str,
    /// The MTUs that the running node goes through, each with the mode that it must choose.
    mtus: &'static [(u32, &'static str)],
}

const CARDS: [Card; 5] = [
    Card { name: "virtio", device: "virtio-net-pci", mtus: &[(1500, "native"), (3000, "native"), (9000, "tc")] },
    Card { name: "virtio-queues", device: "virtio-net-pci,mq=on,vectors=10", mtus: &[(9000, "tc"), (1500, "native")] },
    Card { name: "virtio-fixed-offloads", device: "virtio-net-pci,ctrl_guest_offloads=off", mtus: &[(1500, "tc")] },
    Card { name: "e1000e", device: "e1000e", mtus: &[(1500, "tc")] },
    Card { name: "vmxnet3", device: "vmxnet3", mtus: &[(1500, "native")] },
];

const MODULES: [&str; 14] = [
    "net/core",
    "net/ipv4",
    "net/ipv6",
    "net/netfilter/nf",
    "net/sched/sch_ingress",
    "net/sched/cls_bpf",
    "lib",
    "crypto/crc32c",
    "drivers/virtio",
    "drivers/net/veth",
    "drivers/net/virtio_net",
    "drivers/net/net_failover",
    "drivers/net/vmxnet3",
    "drivers/net/ethernet/intel/e1000e",
];

const AGENT_SETTINGS: &str = r#"
addresses { dns = "0.0.0.0" }
client {
  pressure { max_cpu_wait_percent = 0 }
  host_volume "lab" { path = "/lab" }
}
"#;

/// Tests the named cards on these kernels. An empty list stands for all.
pub fn run(kernels: &[Kernel], names: &[String]) -> Result<()> {
    let known = CARDS.map(|card| card.name);
    for name in names {
        ensure!(known.contains(&name.as_str()), "unknown card `{name}`: choose among {}", known.join(", "));
    }
    ensure!(!kernels.contains(&Kernel::Bullseye), "Linux 5.10 cannot run the data path: choose 6.1 or 6.12");
    setup::lab_with(&["qemu"])?;
    setup::ensure_installed(&[XZ])?;
    build::meshctl()?;
    build::lab_programs()?;
    Lab::reap_dead()?;

    let mut failed = Vec::new();
    for kernel in if kernels.is_empty() { &[Kernel::Bookworm, Kernel::Trixie] } else { kernels } {
        let (image, initramfs) = pack(*kernel)?;
        for card in CARDS.iter().filter(|card| names.is_empty() || names.iter().any(|name| name == card.name)) {
            let title = format!("{} on {}", card.name, kernel.version());
            let began = Instant::now();
            match test(card, *kernel, &image, &initramfs) {
                Ok(pause) => {
                    println!("{title}: passed in {:.0?}; the host's longest pause: {pause:.1?}", began.elapsed())
                }
                Err(error) => {
                    println!("{title}: failed: {error:#}");
                    failed.push(title);
                }
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Returns the kernel's image, and the archive from which it boots.
fn pack(kernel: Kernel) -> Result<(PathBuf, PathBuf)> {
    let packages = kernel.packages("linux-image-amd64")?;
    let tree = kernel.home().join("cards");
    create_tree(&tree)?;
    fs::create_dir(tree.join("lab"))?;
    strip(Path::new(&artifacts::lab_app()), &tree.join("lab/lab-app"))?;
    fs::write(tree.join("agent.hcl"), AGENT_SETTINGS)?;
    copy_modules(&packages, &MODULES, &tree)?;
    let archive = kernel.home().join("cards.cpio");
    archive_tree(&tree, &archive)?;
    Ok((only(&packages.join("boot"), "vmlinuz-")?, archive))
}

/// Returns the longest pause of a connection of the machine itself.
fn test(card: &Card, kernel: Kernel, image: &Path, initramfs: &Path) -> Result<Duration> {
    let mut cluster = app::start_without_agents("cards", 1)?;
    let _world = paths::serve(&cluster, &cluster.client)?;
    let is_virtio = card.device.starts_with("virtio");
    if is_virtio {
        cluster.enable_offloads(&cluster.client)?;
        cluster.enable_offloads(&cluster.nodes[0].machine)?;
    }
    let mut guest = Guest::boot(&cluster, image, initramfs, card.device)?;
    let own_server = set_up_network(&cluster, &mut guest, card.mtus[0].0)?;
    set_tap_offloads(&cluster, "off");

    let mut held = probe::hold(&cluster.client, own_server)?;
    let mut pause = Duration::ZERO;
    start_agents(&mut cluster, &mut guest)?;
    let edges: [IpAddr; 3] = [cluster.nodes[0].address.parse()?, ADDRESS.parse()?, ipv6_counterpart(ADDRESS).parse()?];
    paths::deploy(&cluster, &edges)?;
    for &(mtu, mode) in card.mtus {
        // This driver got XDP in Linux 6.6.
        let mode = if (card.name, kernel) == ("vmxnet3", Kernel::Bookworm) { "tc" } else { mode };

        // A lower MTU stalls open connections, with or without an agent.
        pause = pause.max(held.finish()?);
        set_mtu(&cluster, &mut guest, mtu)?;
        // XDP drops frames above its limit until the programs for TC are loaded, which takes the emulator a minute.
        if mode == "tc" {
            paths::wait_for_mode(mode, "", || guest.sh("meshctl route --json"))?;
        }
        held = probe::hold(&cluster.client, own_server)?;

        let reason = if mode == "native" { "passed its test" } else { "" };
        paths::wait_for_mode(mode, reason, || guest.sh("meshctl route --json"))?;
        // The card gets single frames as from a wire, and then merged ones as from a neighbour on its hypervisor. QEMU's
        // other cards do not finish a checksum inside a tunnel.
        for offloads in if is_virtio { &["off", "on"][..] } else { &["off"] } {
            set_tap_offloads(&cluster, offloads);
            send_traffic(&cluster, &edges, own_server).with_context(|| format!("MTU {mtu}, offloads {offloads}"))?;
        }
    }
    pause = pause.max(held.finish()?);
    ensure!(pause < PAUSE_MAX, "a connection of the machine itself paused for {pause:.0?}");
    let messages = guest.sh("dmesg | grep -A 20 -E 'WARNING: CPU|BUG:|csum failure' || true")?;
    ensure!(messages.trim().is_empty(), "the kernel has complained:\n{messages}");
    cluster.lab.passed();
    Ok(pause)
}

/// Returns the address of a server on the machine that has nothing to do with the cluster.
fn set_up_network(cluster: &Cluster, guest: &mut Guest, mtu: u32) -> Result<SocketAddr> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    guest.sh(&format!("date -s @{}", now + 1))?;
    // Some kernels have some of these built in.
    guest.sh(
        "for module in crc32c_generic virtio_pci virtio_net e1000e vmxnet3; do modprobe -q $module || true; done",
    )?;
    set_mtu(cluster, guest, mtu)?;
    guest.sh(&format!(
        "ip addr add {ADDRESS}/24 dev eth0; ip addr add {}/64 dev eth0 nodad",
        ipv6_counterpart(ADDRESS)
    ))?;
    guest.sh("ip route add default via 10.77.0.1; ip route add default via 2001:db8:77::1")?;
    guest.sh("NOMAD_ALLOC_ID=- NOMAD_TASK_DIR=/tmp LAB_UDP=1 /lab/lab-app abrupt >/dev/console 2>&1 &")?;
    let server = SocketAddr::new(ADDRESS.parse()?, 8080);
    mesh::wait_for_status(&cluster.client, server, "/", 200)?;
    Ok(server)
}

/// They stay off while the guest's driver declines them, which ethtool reports as a failure.
fn set_tap_offloads(cluster: &Cluster, state: &str) {
    cluster.router.sh(&format!("ethtool -K tap0 tx {state}")).ok();
}

fn set_mtu(cluster: &Cluster, guest: &mut Guest, mtu: u32) -> Result<()> {
    for machine in [&cluster.client, &cluster.nodes[0].machine, &cluster.servers[0].machine] {
        machine.sh(&format!("ip link set eth0 mtu {mtu}"))?;
        cluster.router.sh(&format!("ip link set {} mtu {mtu}", machine.name()))?;
    }
    cluster.router.sh(&format!("ip link set tap0 mtu {mtu}"))?;
    guest.sh(&format!("ip link set eth0 mtu {mtu} up")).map(drop)
}

fn start_agents(cluster: &mut Cluster, guest: &mut Guest) -> Result<()> {
    let flags = format!("--servers {}:4647 --token {}", cluster.servers[0].address, cluster.token("agent")?);
    guest.sh(&format!(
        "meshctl agent run --name n2 --data-dir /tmp/n2 --uplink eth0 --config /agent.hcl {flags} >/dev/console 2>&1 &"
    ))?;
    cluster.start_agents()?;
    wait_for("the guest's data path", TIMEOUT, || Ok(guest.qemu.log().contains("data path attached").then_some(())))
}

fn send_traffic(cluster: &Cluster, edges: &[IpAddr], own_server: SocketAddr) -> Result<()> {
    paths::wait_until_served(cluster, edges)?;
    paths::check(cluster, edges)?;
    probe::from_machine(&cluster.client, own_server)?;
    // The kernel answers all queries but the first.
    let names = "bridge-1.cluster ".repeat(4);
    let answers = cluster.client.sh(&format!("dig +short +noedns @{ADDRESS} -p 8600 {names}"))?;
    ensure!(answers.matches("10.43.").count() == 4, "DNS: {answers}");
    Ok(())
}
