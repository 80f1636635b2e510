//! Installs what tests, labs and the eBPF compiler need, and says why. A second run finds nothing to do. Building the
//! binary needs none of this.

pub mod npm;
mod packages;

pub use packages::{Package, as_root, ensure_installed, is_root};

use crate::build::run as call;
use anyhow::{Context, Result, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Debian's compiler. Unlike rustup's, it has a `core` for BPF.
pub const DEBIAN_RUSTC: Package = Package::new("rustc-web", "/usr/bin/rustc", "Debian's Rust compiler");

const EBPF: [Package; 7] = [
    DEBIAN_RUSTC,
    Package::new("libstd-rust-web-dev-bpf", "/usr/lib/rustlib/bpfel-unknown-none", "its core library for BPF"),
    Package::new("llvm-22-dev", "/usr/lib/llvm-22/bin/llvm-objcopy", "bpf-linker links with that compiler's LLVM"),
    Package::new("libpolly-22-dev", "/usr/lib/llvm-22/lib/libPolly.a", "part of that LLVM"),
    Package::new("zlib1g-dev", "/usr/include/zlib.h", "LLVM links to it"),
    Package::new("libzstd-dev", "/usr/include/zstd.h", "LLVM links to it"),
    Package::new("libxml2-dev", "/usr/include/libxml2", "LLVM links to it"),
];

/// What every lab needs.
const LAB: [Package; 8] = [
    Package::new("iproute2", "ip", "lab networks"),
    Package::new("ethtool", "ethtool", "lab links that finish checksums"),
    Package::new("procps", "sysctl", "settings of lab machines"),
    Package::new("tcpdump", "tcpdump", "captures of failed lab runs"),
    Package::new("busybox-static", "/bin/busybox", "the web server of examples/web.nomad.hcl"),
    Package::new("curl", "curl", "HTTP client"),
    Package::new("bind9-dnsutils", "dig", "DNS client"),
    Package::new("git", "git", "artifacts that are repositories"),
];

/// What the tests, the demo and the benchmarks run besides.
const WORKLOADS: [Package; 27] = [
    Package::new("openssh-client", "ssh", "the test of an artifact's sshkey"),
    Package::new("bzip2", "bzip2", "compresses test artifacts"),
    Package::new("xz-utils", "xz", "compresses test artifacts"),
    Package::new("zstd", "zstd", "compresses test artifacts"),
    Package::new("bpftool", "bpftool", "tells a test which programs are attached"),
    Package::new("nginx-light", "nginx", "the web server that the demo's job runs"),
    Package::new("haproxy", "haproxy", "stands in for an Application Load Balancer"),
    Package::new("iperf3", "iperf3", "throughput through the data path"),
    Package::new("nftables", "nft", "firewall rules beside the agent's"),
    Package::new("vde-switch", "vde_switch", "one end of a delayed link between regions"),
    Package::new("vde-wirefilter", "wirefilter", "delays packets between regions"),
    Package::new("iputils-ping", "ping", "echoes through the data path"),
    Package::new("docker.io", "dockerd", "the engine that the docker driver's tests start"),
    Package::new("podman", "podman", "the engine that the podman driver's tests start"),
    Package::new("docker-registry", "docker-registry", "serves images to the built-in runtime"),
    Package::new("libcap2-bin", "getcap", "shows file capabilities inside containers"),
    Package::new("catatonit", "catatonit", "the init of podman's containers"),
    Package::new("openjdk-17-jdk-headless", "javac", "the compiler and runtime of the java driver's tests"),
    Package::new("containernetworking-plugins", "/usr/lib/cni/bridge", "the network of a test's allocation"),
    Package::new("qemu-system-x86", "qemu-system-x86_64", "the emulator of the qemu driver's tests"),
    Package::new("prometheus", "promtool", "runs the rules and the dashboards' queries of deploy/"),
    Package::new("pebble", "pebble", "the ACME server of the certificate tests"),
    Package::new("postgresql", "/usr/lib/postgresql", "the database of the chaos test"),
    Package::new("redis-server", "redis-server", "the cache of the chaos test"),
    Package::new("bird2", "bird", "the lab's router, and a node's routing daemon"),
    Package::new("frr", "vtysh", "another node's routing daemon"),
    Package::new("keepalived", "keepalived", "the baseline of an address's failover"),
];

const BPF_LINKER: &str = "0.13.0";
const CARGO_FUZZ: &str = "0.13.2";
/// `netns::artifacts::prometheus` has it, too.
const PROMETHEUS: &str = "2.34.0";
const VAULT: &str = "2.0.1";

/// Prepares the machine for tests, the demo and benchmarks.
pub fn run() -> Result<()> {
    check_machine()?;
    ensure_installed(&[&LAB[..], &WORKLOADS, &EBPF].concat())?;
    mount_bpffs()?;
    ebpf_compiler()
}

/// Prepares the machine for a lab that runs only meshctl itself.
pub fn lab() -> Result<()> {
    check_machine()?;
    ensure_installed(&LAB)?;
    mount_bpffs()
}

/// Installs the compiler and the linker of the kernel programs.
pub fn ebpf_compiler() -> Result<()> {
    ensure_installed(&EBPF)?;
    if bpf_linker_version().as_deref() == Some(BPF_LINKER) { Ok(()) } else { install_bpf_linker() }
}

/// Fails before a long build instead of after it.
pub fn check_machine() -> Result<()> {
    ensure!(is_root(), "tests make network namespaces and load eBPF programs: run this as root");
    Ok(())
}

fn mount_bpffs() -> Result<()> {
    if is_bpffs("/sys/fs/bpf")? {
        return Ok(());
    }
    println!("mounting bpffs at /sys/fs/bpf: maps and links are pinned there, so that forwarding outlives the agent");
    call(Command::new("mount").args(["-t", "bpf", "bpf", "/sys/fs/bpf"]))
}

/// Builds a tool from crates.io into target/tools unless it is there, and returns its path.
pub fn cargo_tool(name: &str, version: &str) -> Result<PathBuf> {
    let home = crate::build::root().join("target/tools").join(format!("{name}-{version}"));
    let program = home.join("bin").join(name);
    if !program.exists() {
        println!("installing {name} {version} into target/tools (a few minutes)");
        let mut cargo = crate::build::cargo();
        // Unoptimised, it builds in a third of the time; its compression libraries are what it spends its time in.
        cargo.args(["install", name, "--quiet", "--locked", "--debug", "--version", version, "--root"]).arg(&home);
        cargo.args(["--config", "profile.dev.debug=false"]);
        for library in ["lzma-sys", "liblzma-sys", "zstd-sys", "zopfli"] {
            cargo.args(["--config", &format!("profile.dev.package.{library}.opt-level=2")]);
        }
        call(cargo.current_dir("/").env_remove("RUSTC_WORKSPACE_WRAPPER"))?;
    }
    Ok(program)
}

/// Installs a program that Debian lacks from conda-forge into target/tools, and returns its path.
pub fn conda_tool(name: &str, version: &str) -> Result<PathBuf> {
    conda_file(name, version, &format!("bin/{name}"))
}

/// Like [`conda_tool`], for any file or directory of a package.
pub fn conda_file(name: &str, version: &str, file: &str) -> Result<PathBuf> {
    let home = crate::build::root().join("target/tools").join(format!("{name}-{version}"));
    let program = home.join(file);
    if !program.exists() {
        println!("installing {name} {version} into target/tools");
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        call(create.arg(&home).arg(format!("{name}={version}")).stdout(Stdio::null())).with_context(|| {
            format!("failed to install {name}; install micromamba, or put the program at {}", program.display())
        })?;
    }
    Ok(program)
}

/// Installs a program from PyPI into target/tools, and returns its path.
pub fn python_tool(name: &str, version: &str) -> Result<PathBuf> {
    let home = crate::build::root().join("target/tools").join(format!("{name}-{version}"));
    let program = home.join("bin").join(name);
    if !program.exists() {
        ensure_installed(&[Package::new("python3-venv", "/usr/bin/python3", "installs the linter for Python")])?;
        println!("installing {name} {version} into target/tools");
        call(Command::new("/usr/bin/python3").args(["-m", "venv", "--clear"]).arg(&home))?;
        let install = ["install", "--quiet", "--disable-pip-version-check"];
        call(Command::new(home.join("bin/pip")).args(install).arg(format!("{name}=={version}")))?;
    }
    Ok(program)
}

/// Installs third-party API clients for the tests, in the versions given in tests/conformance.
pub fn foreign_clients() -> Result<()> {
    ensure_installed(&[Package::new("python3-venv", "/usr/bin/python3", "runs Python clients of Nomad and Consul")])?;
    let home = crate::build::root().join("target/clients");
    let wanted = crate::build::root().join("tests/conformance/requirements.txt");
    let installed = home.join("requirements.txt");
    if std::fs::read(&installed).ok() == std::fs::read(&wanted).ok() {
        return Ok(());
    }
    println!("installing the Python clients of Nomad and Consul");
    call(Command::new("/usr/bin/python3").args(["-m", "venv", "--clear"]).arg(&home))?;
    call(
        Command::new(home.join("bin/pip"))
            .args(["install", "--quiet", "--disable-pip-version-check", "-r"])
            .arg(&wanted),
    )?;
    std::fs::copy(&wanted, &installed).context("failed to note which clients are installed")?;
    Ok(())
}

/// Installs the server of Vault, from which the tests' jobs get secrets. Debian has none, so this needs micromamba.
pub fn vault() -> Result<()> {
    if netns::artifacts::vault().is_some() {
        return Ok(());
    }
    if !has_micromamba() {
        println!("skipped 1 test: there is no Vault (put `vault` or `bao` on the PATH, or install micromamba)");
        return Ok(());
    }
    println!("installing Vault {VAULT}");
    let home = crate::build::root().join("target/vault");
    let create = ["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"];
    call(Command::new("micromamba").args(create).arg(&home).arg(format!("vault={VAULT}")).stdout(Stdio::null()))
}

/// Installs a Prometheus that has Consul's service discovery, which Debian's lacks. Without one, the tests use Debian's.
pub fn prometheus() -> Result<()> {
    if has_micromamba() { conda_tool("prometheus", PROMETHEUS).map(drop) } else { Ok(()) }
}

/// Unpacks ufw and firewalld for the labs. They are not installed, which would give this machine a firewall.
pub fn firewalls() -> Result<()> {
    ensure_installed(&[
        Package::new("dbus-daemon", "dbus-daemon", "firewalld's bus"),
        Package::new("python3-dbus", "/usr/lib/python3/dist-packages/dbus", "firewalld needs it"),
        Package::new("python3-gi", "/usr/lib/python3/dist-packages/gi", "firewalld needs it"),
        Package::new("python3-nftables", "/usr/lib/python3/dist-packages/nftables", "firewalld needs it"),
    ])?;
    if netns::artifacts::firewalls().is_some() {
        return Ok(());
    }
    println!("unpacking ufw and firewalld into target/tools");
    let work = crate::build::empty_directory(crate::build::root().join("target/tools/firewalls-download"))?;
    let script = "apt-get download -qq ufw firewalld python3-firewall; for deb in *.deb; do dpkg -x $deb root; done; \
                  mv root ../firewalls";
    call(Command::new("sh").args(["-ec", script]).current_dir(&work))?;
    Ok(std::fs::remove_dir_all(work)?)
}

fn has_micromamba() -> bool {
    Command::new("micromamba").arg("--version").stdout(Stdio::null()).status().is_ok_and(|status| status.success())
}

fn bpf_linker_version() -> Option<String> {
    let output = Command::new("bpf-linker").arg("--version").output().ok()?;
    String::from_utf8(output.stdout).ok()?.split_whitespace().nth(1).map(str::to_owned)
}

fn install_bpf_linker() -> Result<()> {
    println!("installing bpf-linker {BPF_LINKER}: links the kernel programs (about a minute)");
    let mut cargo = crate::build::cargo();
    cargo
        .args(["install", "bpf-linker", "--quiet", "--force", "--version", BPF_LINKER])
        .args(["--no-default-features", "--features", "llvm-22"])
        .current_dir("/")
        .env("LLVM_PREFIX", "/usr/lib/llvm-22")
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    call(&mut cargo)
}

/// Installs the command that builds and runs fuzz targets.
pub fn cargo_fuzz() -> Result<()> {
    ensure_installed(&[Package::new("g++", "g++", "compiles the fuzzer")])?;
    let output = crate::build::cargo().args(["fuzz", "--version"]).output()?;
    if String::from_utf8_lossy(&output.stdout).trim().ends_with(CARGO_FUZZ) {
        return Ok(());
    }
    println!("installing cargo-fuzz {CARGO_FUZZ}: builds and runs fuzz targets (about a minute)");
    let install = ["install", "cargo-fuzz", "--quiet", "--force", "--locked", "--version", CARGO_FUZZ];
    call(crate::build::cargo().args(install).current_dir("/"))
}

fn is_bpffs(path: &str) -> Result<bool> {
    if !Path::new(path).is_dir() {
        bail!("no {path}: the kernel lacks BPF (CONFIG_BPF_SYSCALL) or sysfs is not mounted");
    }
    let mounts = std::fs::read_to_string("/proc/mounts").context("failed to read /proc/mounts")?;
    Ok(mounts.lines().any(|line| line.split(' ').nth(1) == Some(path) && line.split(' ').nth(2) == Some("bpf")))
}
