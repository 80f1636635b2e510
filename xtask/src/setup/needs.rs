//! What tests can need. A test names its needs in `#[ignore = "needs root, nginx"]`; this is the table of those names.

use super::packages::Package;
use super::tools::Download;
use anyhow::{Result, bail};
use std::collections::BTreeSet;

/// One thing that a machine has or lacks. The order is that in which they are prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Root with its capabilities, and writable cgroups.
    Root,
    /// A kernel that runs the data path, and bpffs.
    Ebpf,
    /// The freezer of cgroup version 1. Most machines boot without it.
    V1Freezer,
    Package(Package),
    Download(Download),
    /// The `meshctl` binary and the other programs of this workspace that tests start.
    Binaries,
}

pub const PYTHON_VENV: Package =
    Package::with_check("python3-venv", "/usr/bin/python3 -c 'import ensurepip'", "installs programs from PyPI");

/// What `lab` stands for.
const LAB: [&str; 10] = ["ebpf", "meshctl", "ip", "ethtool", "sysctl", "tcpdump", "busybox", "curl", "dig", "git"];

/// A name may stand on several rows.
const NEEDS: &[(&str, Need)] = &[
    ("root", Need::Root),
    ("ebpf", Need::Root),
    ("ebpf", Need::Ebpf),
    ("v1-freezer", Need::V1Freezer),
    ("meshctl", Need::Binaries),
    ("bird", package("bird2", "bird", "the lab's router, and a node's routing daemon")),
    ("bpftool", package("bpftool", "bpftool", "tells a test which programs are attached")),
    ("busybox", package("busybox-static", "/bin/busybox", "the web server of examples and test images")),
    ("bzip2", package("bzip2", "bzip2", "compresses test artifacts")),
    ("chromium", package("chromium-driver", "chromedriver", "tests the web interface")),
    ("cni-plugins", package("containernetworking-plugins", "/usr/lib/cni/bridge", "the network of an allocation")),
    ("curl", package("curl", "curl", "HTTP client")),
    ("dig", package("bind9-dnsutils", "dig", "DNS client")),
    ("dnsmasq", package("dnsmasq-base", "dnsmasq", "a nameserver beside the cluster's")),
    ("docker", package("docker.io", "dockerd", "the engine that the docker driver's tests start")),
    ("docker-compose", Need::Download(Download::DockerCompose)),
    ("ethtool", package("ethtool", "ethtool", "lab links that finish checksums")),
    ("firewalls", package("dbus-daemon", "dbus-daemon", "firewalld's bus")),
    ("firewalls", package("python3-dbus", "/usr/lib/python3/dist-packages/dbus", "firewalld needs it")),
    ("firewalls", package("python3-gi", "/usr/lib/python3/dist-packages/gi", "firewalld needs it")),
    ("firewalls", package("python3-nftables", "/usr/lib/python3/dist-packages/nftables", "firewalld needs it")),
    ("firewalls", Need::Download(Download::Firewalls)),
    ("frr", package("frr", "vtysh", "another node's routing daemon")),
    ("getcap", package("libcap2-bin", "getcap", "shows file capabilities inside containers")),
    ("git", package("git", "git", "artifacts that are repositories")),
    ("haproxy", package("haproxy", "haproxy", "stands in for an Application Load Balancer")),
    ("ip", package("iproute2", "ip", "lab networks")),
    ("iperf3", package("iperf3", "iperf3", "throughput through the data path")),
    ("ipset", package("ipset", "ipset", "lists of addresses in a firewall")),
    ("iptables", package("iptables", "iptables-legacy", "firewall rules beside the agent's")),
    ("java", package("openjdk-17-jdk-headless", "javac", "the compiler and runtime of the java driver's tests")),
    ("keepalived", package("keepalived", "keepalived", "the baseline of an address's failover")),
    ("nft", package("nftables", "nft", "firewall rules beside the agent's")),
    ("nginx", package("nginx-light", "nginx", "the web server of test jobs")),
    ("oidc-provider", Need::Download(Download::OidcProvider)),
    ("old-stack", Need::Download(Download::OldStack)),
    ("openssl", package("openssl", "openssl", "makes and reads certificates")),
    ("pebble", package("pebble", "pebble", "the ACME server of the certificate tests")),
    ("ping", package("iputils-ping", "ping", "echoes through the data path")),
    ("podman", package("podman", "podman", "the engine that the podman driver's tests start")),
    ("podman", package("catatonit", "catatonit", "the init of podman's containers")),
    ("postgresql", Need::Package(POSTGRESQL)),
    ("prometheus", package("prometheus", "promtool", "runs the rules and the dashboards' queries of deploy/")),
    ("prometheus-consul", Need::Download(Download::Prometheus)),
    ("python", package("python3", "/usr/bin/python3", "runs test scripts")),
    ("python-clients", Need::Download(Download::PythonClients)),
    ("qemu", package("qemu-system-x86", "qemu-system-x86_64", "the emulator of the qemu driver's tests")),
    ("redis", package("redis-server", "redis-server", "the cache of the chaos test")),
    ("registry", package("docker-registry", "docker-registry", "serves images to the built-in runtime")),
    ("restic", package("restic", "restic", "reads the backups of volumes, and is their baseline")),
    ("rpm", package("rpm", "rpmbuild", "builds and reads an .rpm")),
    ("seaweedfs", Need::Download(Download::SeaweedFs)),
    ("socat", package("socat", "socat", "stands in for a VPN with a tun device")),
    ("ssh", package("openssh-client", "ssh", "the test of an artifact's sshkey")),
    ("sysctl", package("procps", "sysctl", "settings and processes of lab machines")),
    ("tcpdump", package("tcpdump", "tcpdump", "captures of lab traffic")),
    ("vault", Need::Download(Download::Vault)),
    ("vde", package("vde-switch", "vde_switch", "one end of a delayed link between regions")),
    ("vde", package("vde-wirefilter", "wirefilter", "delays packets between regions")),
    ("xz", package("xz-utils", "xz", "compresses test artifacts")),
    ("zstd", package("zstd", "zstd", "compresses test artifacts")),
];

const POSTGRESQL: Package =
    Package::with_check("postgresql", "ls /usr/lib/postgresql/*/bin/postgres", "the database of the chaos test");

const fn package(name: &'static str, provides: &'static str, reason: &'static str) -> Need {
    Need::Package(Package::new(name, provides, reason))
}

/// Everything that these names stand for.
pub fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<BTreeSet<Need>> {
    let mut needs = BTreeSet::new();
    for name in names {
        if name == "lab" {
            needs.extend(named(LAB)?);
        } else if NEEDS.iter().any(|(known, _)| *known == name) {
            needs.extend(NEEDS.iter().filter(|(known, _)| *known == name).map(|(_, need)| *need));
        } else {
            bail!("unknown need `{name}`: correct it, or add it to {}", file!());
        }
    }
    Ok(needs)
}

/// The packages among some needs.
pub fn packages<'a>(needs: impl IntoIterator<Item = &'a Need>) -> Vec<Package> {
    let mut packages = Vec::new();
    for need in needs {
        if let Need::Package(package) = need {
            packages.push(*package);
        }
    }
    packages
}
