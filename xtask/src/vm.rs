//! Runs tests of the kernel programs, and then `meshctl dev` and two nodes with a job, on the kernels of Debian. The
//! nodes' uplinks are a VLAN and a bond, and they switch to WireGuard: not every kernel has these. On a kernel that is too
//! old, the agent and `meshctl doctor` must name what it lacks.
//!
//! Each kernel boots in a virtual machine without disk or network, from an archive that holds busybox, the kernel's
//! modules, the test programs and `meshctl`, which are all static. The machine is emulated, because KVM fails in many
//! machines that are virtual themselves. That is about ten times slower.

pub mod cards;
pub mod containers;
mod debian;
mod guest;
mod qemu;
pub mod verifier;

pub use debian::Debian;
pub use qemu::Qemu;

use crate::build::arch::Arch;
use crate::build::{self, root, run as call};
use crate::setup::{self, Package};
use crate::{dist::acceptance, suite};
use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Whose kernel it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kernel {
    /// Debian 11, which cannot run the data path
    #[value(name = "5.10")]
    Bullseye,
    /// Debian 12
    #[value(name = "6.1")]
    Bookworm,
    /// Debian 13
    #[value(name = "6.12")]
    Trixie,
}

/// Debian's kernel for virtual machines, which is small, but lacks most drivers.
const CLOUD_IMAGE: &str = "linux-image-cloud-amd64";
const XZ: Package = Package::new("xz-utils", "xz", "unpacks kernel modules");

/// Tests of the crate `bpf-loader` that need nothing but a kernel and `ip`. Few, as each loads all programs, which takes a minute here.
const TESTS: [(&str, &[&str]); 2] = [
    (
        "lab",
        &[
            "http::only_responses_of_declared_ports",
            "dns::the_kernel_answers",
            "egress::a_policy_lets_only",
            "forwarding::jumbo_frames_reach",
        ],
    ),
    (
        "programs",
        &[
            "ipv4::a_remote_backend_is_reached",
            "packets_of_a_cached_flow",
            "ipv6::replies_come_from",
            "ipv4::maps_grow",
        ],
    ),
];

/// Modules that the tests may ask for, as files or directories.
const MODULES: [&str; 9] = [
    "net",
    "lib",
    "crypto",
    "arch",
    "drivers/net/veth",
    "drivers/net/dummy",
    "drivers/net/ifb",
    "drivers/net/bonding",
    "drivers/net/wireguard",
];

/// This machine's programs that set up and watch the nodes' networks. Busybox's shell would prefer its own `ip`.
const PROGRAMS: [&str; 4] = ["/usr/bin/sh", "/usr/sbin/ip", "/usr/sbin/ethtool", "/usr/bin/tcpdump"];

/// Runs the tests on these kernels, or on all.
pub fn run(kernels: &[Kernel]) -> Result<()> {
    setup::run()?;
    setup::ensure_installed(&[XZ])?;
    build::meshctl()?;
    // Naming the binary and `features` keeps the libraries that were compiled for those.
    let mut arguments = vec!["--package", "bpf-loader", "--package", "meshctl", "--package", "features"];
    arguments.extend(TESTS.iter().flat_map(|(name, _)| ["--test", name]));
    let tests = suite::build(&arguments)?;
    ensure!(tests.len() == TESTS.len(), "cargo built {} of {} test programs", tests.len(), TESTS.len());
    tests.iter().try_for_each(check_names)?;
    let kernels = if kernels.is_empty() { Kernel::value_variants() } else { kernels };
    let mut failed = Vec::new();
    for kernel in kernels {
        if !kernel.passes(&tests)? {
            failed.push(kernel.version());
        }
    }
    ensure!(failed.is_empty(), "tests failed on kernel {}", failed.join(", "));
    Ok(())
}

/// Runs the example and its traffic on the arm64 release. The emulator keeps the memory order of the machine that it runs
/// on, so this shows that the programs load and forward, not that their barriers are enough.
pub fn run_arm64(kernels: &[Kernel]) -> Result<()> {
    setup::lab()?;
    setup::ensure_installed(&[XZ])?;
    let binary = build::release(Arch::Arm64)?;
    for kernel in if kernels.is_empty() { &[Kernel::Bookworm] } else { kernels } {
        let system = Debian { arch: Arch::Arm64, suite: kernel.suite() }.unpacked()?;
        let home = root().join("target/vm").join(format!("{}-arm64", kernel.version()));
        let tree = build::empty_directory(home.join("root"))?;
        let without = ["boot", "usr/share", "lib/modules", "usr/lib/modules"].map(|path| format!("--exclude=./{path}"));
        let copy = format!("tar -C '{}' {} -c . | tar -x", system.display(), without.join(" "));
        call(Command::new("sh").args(["-c", &copy]).current_dir(&tree))?;
        copy_modules(&system, &MODULES, &tree)?;
        build::copy(&binary, &tree.join("usr/bin/meshctl"))?;
        acceptance::copy_scripts(&tree.join("acceptance"))?;
        symlink("acceptance/initramfs.sh", tree.join("init"))?;
        let archive = home.join("initramfs");
        archive_tree(&tree, &archive)?;
        let image = only(&system.join("boot"), "vmlinuz-")?;
        let passed = Qemu { arch: Arch::Arm64, kernel: &image, initramfs: &archive, disk: None }.passes()?;
        ensure!(passed, "the example failed on kernel {} for arm64", kernel.version());
    }
    Ok(())
}

/// Looks for each chosen test in its program, which would run none for a name that it does not know, and succeed.
fn check_names(test: &suite::Program) -> Result<()> {
    let output = Command::new(&test.path).args(["--list", "--format", "terse"]).output().context("no list of tests")?;
    let known = String::from_utf8(output.stdout)?;
    let (program, chosen) = TESTS.iter().find(|(name, _)| test.is(name)).context("a program that was not asked for")?;
    match chosen.iter().find(|name| !known.contains(**name)) {
        Some(name) => bail!("no test of {program} is named {name}"),
        None => Ok(()),
    }
}

impl Kernel {
    fn version(self) -> &'static str {
        match self {
            Self::Bullseye => "5.10",
            Self::Bookworm => "6.1",
            Self::Trixie => "6.12",
        }
    }

    fn suite(self) -> &'static str {
        match self {
            Self::Bullseye => "bullseye",
            Self::Bookworm => "bookworm",
            Self::Trixie => "trixie",
        }
    }

    fn home(self) -> PathBuf {
        root().join("target/vm").join(self.version())
    }

    /// The directory with the kernel's unpacked packages, which are fetched the first time.
    fn packages(self, image: &str) -> Result<PathBuf> {
        let packages = self.home().join(image);
        if !packages.join("boot").is_dir() {
            println!("fetching kernel {}", self.version());
            self.fetch(image, &self.home(), &packages)?;
        }
        Ok(packages)
    }

    fn passes(self, tests: &[suite::Program]) -> Result<bool> {
        let home = self.home();
        let packages = self.packages(CLOUD_IMAGE)?;
        let kernel = only(&packages.join("boot"), "vmlinuz-")?;
        let archive = home.join("initramfs");
        pack(&packages, tests, &home.join("root"), &archive)?;
        Qemu { arch: Arch::Amd64, kernel: &kernel, initramfs: &archive, disk: None }.passes()
    }

    /// Downloads the kernel's packages and unpacks them, without installing anything.
    fn fetch(self, image: &str, home: &Path, to: &Path) -> Result<()> {
        const KEY: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
        let suite = self.suite();
        let source = format!("deb [signed-by={KEY}] http://deb.debian.org/debian {suite} main\n");
        fs::create_dir_all(home.join("lists/partial"))?;
        fs::write(home.join("sources.list"), source)?;
        let apt = |program: &str| {
            let mut apt = Command::new(program);
            let set = |name: &str, file: &str| format!("{name}={}", home.join(file).display());
            apt.current_dir(home).args(["-o", "Dir::Etc::sourceparts=/dev/null", "-o", "APT::Sandbox::User=root"]);
            apt.args(["-o", &set("Dir::Etc::sourcelist", "sources.list"), "-o", &set("Dir::State::lists", "lists")]);
            apt.args(["-o", &set("Dir::Cache", "cache")]);
            apt
        };
        call(apt("apt-get").args(["update", "-qq"]))?;
        let output = apt("apt-cache").args(["depends", image]).output().context("apt-cache")?;
        let needs = String::from_utf8(output.stdout)?;
        let kernel = needs.lines().find_map(|line| line.trim().strip_prefix("Depends: "));
        call(apt("apt-get").args(["download", "-qq", kernel.with_context(|| format!("{image} names no kernel"))?]))?;
        for package in fs::read_dir(home)?.flatten().map(|entry| entry.path()) {
            if package.extension().is_some_and(|extension| extension == "deb") {
                call(Command::new("dpkg-deb").arg("-x").args([&package, to]))?;
                fs::remove_file(package)?;
            }
        }
        Ok(())
    }
}

/// Creates a root file system with `meshctl` and the usual tools.
fn create_tree(tree: &Path) -> Result<()> {
    if tree.exists() {
        fs::remove_dir_all(tree)?;
    }
    for directory in ["bin", "dev", "proc", "sys", "tmp", "tests", "chosen", "lib/modules", "sbin", "etc", "run"] {
        fs::create_dir_all(tree.join(directory))?;
    }
    fs::copy("/usr/bin/busybox", tree.join("bin/busybox")).context("no busybox")?;
    symlink("/bin/busybox", tree.join("sbin/modprobe"))?;
    fs::write(tree.join("init"), include_str!("vm/init.sh"))?;
    fs::set_permissions(tree.join("init"), fs::Permissions::from_mode(0o755))?;
    strip(Path::new(&netns::artifacts::binary()), &tree.join("bin/meshctl"))?;
    PROGRAMS.iter().try_for_each(|program| copy_program(program, tree))
}

fn strip(from: &Path, to: &Path) -> Result<()> {
    call(Command::new("strip").arg("-o").args([to, from]))
}

/// Packs everything that the machine needs into the archive from which it boots.
fn pack(packages: &Path, tests: &[suite::Program], tree: &Path, archive: &Path) -> Result<()> {
    create_tree(tree)?;
    for test in tests {
        let (name, _) = TESTS.iter().find(|(name, _)| test.is(name)).context("a program that was not asked for")?;
        strip(&test.path, &tree.join("tests").join(name))?;
    }
    fs::write(tree.join("web.nomad.hcl"), job()?)?;
    fs::write(tree.join("uplinks.sh"), include_str!("vm/uplinks.sh"))?;
    fs::write(tree.join("wireguard.sh"), include_str!("vm/wireguard.sh"))?;
    fs::copy(netns::artifacts::pass_object(), tree.join("pass.bpf.o"))?;
    for (program, chosen) in TESTS {
        fs::write(tree.join("chosen").join(program), chosen.join(" "))?;
    }
    copy_modules(packages, &MODULES, tree)?;
    archive_tree(tree, archive)
}

fn archive_tree(tree: &Path, archive: &Path) -> Result<()> {
    let list = "find . | busybox cpio --quiet -o -H newc";
    let archive = fs::File::create(archive)?;
    call(Command::new("sh").args(["-c", list]).current_dir(tree).stdout(archive).stderr(Stdio::null()))
}

/// The example with a port at the edge, and a page that takes many packets. Its check and its allocations outlast the
/// emulator's stalls.
fn job() -> Result<String> {
    const SERVER: &str = "exec /bin/busybox httpd";
    const TIMEOUT: &str = "timeout  = \"1s\"";
    const COUNT: &str = "count = 2";
    let job = fs::read_to_string(root().join("examples/web.nomad.hcl"))?;
    let is_as_expected = ["\"demo\"", SERVER, TIMEOUT, COUNT].iter().all(|text| job.contains(text));
    ensure!(is_as_expected, "the example has no tag, server, timeout or count as expected");
    let job = job.replace(TIMEOUT, "timeout = \"30s\"");
    let job = job.replace(COUNT, &format!("{COUNT}\ndisconnect {{\nlost_after = \"1h\"\nreplace = false\n}}"));
    let page = format!("head -c 1000000 /dev/zero >/local/www/large\n{SERVER}");
    Ok(job.replace("\"demo\"", "\"urlprefix-:8081 proto=tcp\"").replace(SERVER, &page))
}

/// Copies a program with its libraries.
fn copy_program(program: &str, tree: &Path) -> Result<()> {
    let output = Command::new("ldd").arg(program).output().context("no ldd")?;
    let libraries = String::from_utf8(output.stdout)?;
    let needed = libraries.split_whitespace().filter(|word| word.starts_with('/'));
    for file in needed.chain([program]) {
        let to = tree.join(file.trim_start_matches('/'));
        fs::create_dir_all(to.parent().context("a file without a directory")?)?;
        fs::copy(file, to).with_context(|| format!("no {file}"))?;
    }
    Ok(())
}

fn copy_modules(packages: &Path, modules: &[&str], tree: &Path) -> Result<()> {
    let all = ["usr/lib/modules", "lib/modules"].map(|path| packages.join(path));
    let from = only(all.iter().find(|path| path.is_dir()).context("a kernel without modules")?, "")?;
    let release = from.file_name().context("modules without a release")?;
    let to = tree.join("lib/modules").join(release);
    for module in modules {
        let place = to.join("kernel").join(module);
        let parent = place.parent().context("a module without a directory")?;
        fs::create_dir_all(parent)?;
        let from = from.join("kernel").join(module);
        let copy = format!("cp -r {}* {}", from.display(), parent.display());
        call(Command::new("sh").args(["-c", &copy]))?;
    }
    call(Command::new("find").arg(&to).args(["-name", "*.ko.xz", "-exec", "xz", "-d", "{}", "+"]))?;
    call(Command::new("busybox").args(["depmod", "-b"]).arg(tree).arg(release))
}

/// The one entry of a directory whose name starts like this.
pub fn only(directory: &Path, prefix: &str) -> Result<PathBuf> {
    let mut entries = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let fits = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
    entries.find(fits).with_context(|| format!("no {prefix}* in {}", directory.display()))
}
