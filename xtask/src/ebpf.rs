//! Builds the kernel programs, and keeps the objects in the repository equal to their sources.
//!
//! The objects are checked in so that building and testing meshctl need no BPF compiler. A record beside them has the digest of the
//! sources and the version of the compiler that made them.

use crate::build::arch::Arch;
use crate::build::{cargo, root, run};
use crate::setup;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use sha2::{Digest, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const OBJECTS: &str = "node-agent/kernel/bpf-loader/objects";
/// The programs that tests attach to a lab's links.
const LAB_OBJECTS: &str = "tests/netns/objects";
const RECORD: &str = "node-agent/kernel/bpf-loader/objects/built-from.txt";
const PROGRAMS: &str = "ebpf/programs";
const OBJCOPY: &str = "/usr/lib/llvm-22/bin/llvm-objcopy";
const ADVICE: &str = "run `cargo xtask ebpf` and `cargo xtask kernels`, and commit the result";

/// Everything in the repository that the objects are made of.
const SOURCES: [&str; 8] = [
    "ebpf/Cargo.lock",
    "ebpf/Cargo.toml",
    "ebpf/abi/Cargo.toml",
    "ebpf/abi/src",
    "ebpf/packet/Cargo.toml",
    "ebpf/packet/src",
    "ebpf/programs/Cargo.toml",
    "ebpf/programs/src",
];

/// Instruction set v3 (kernel 5.12) has compare-and-exchange. Packet data are unaligned; without the second
/// feature, each of their words would be read byte by byte. `bpf_target_arch` only selects the registers that tracing
/// programs see, of which there are none.
const FLAGS: [&str; 6] = [
    "-Clinker=bpf-linker",
    "--cfg=bpf_target_arch=\"x86_64\"",
    "-Ctarget-cpu=v3",
    "-Clink-arg=--cpu-features=+allows-misaligned-mem-access",
    "-Clink-arg=--btf",
    "-Cdebuginfo=2",
];

/// Rebuilds the checked-in objects if their sources have changed. Otherwise it needs no compiler.
pub fn update() -> Result<()> {
    if Record::read()?.sources == sources_digest()? { Ok(()) } else { rebuild() }
}

/// Rebuilds the checked-in objects.
pub fn rebuild() -> Result<()> {
    println!("building the kernel programs into {OBJECTS} and {LAB_OBJECTS}; run `cargo xtask kernels`, then commit");
    for (path, object) in fresh_objects()? {
        write_if_changed(&path, &object)?;
    }
    let Record { sources, compiler } = Record::current()?;
    write_if_changed(&root().join(RECORD), format!("{sources}\n{compiler}\n").as_bytes())
}

/// Fails if the sources have changed since the checked-in objects were built. Needs no compiler.
pub fn check_sources() -> Result<()> {
    ensure!(Record::read()?.sources == sources_digest()?, "{OBJECTS} was built from other sources: {ADVICE}");
    Ok(())
}

/// Fails unless the checked-in objects are what their sources compile to. Also lints those.
pub fn check() -> Result<()> {
    check_sources()?;
    setup::ebpf_compiler()?;
    let recorded = Record::read()?;
    let current = Record::current()?;
    lint()?;
    // Another compiler is no excuse: nothing else shows that the objects are made of these sources.
    let mut cause = String::new();
    if recorded.compiler != current.compiler {
        cause = format!(" (it was built by {}, and this is {})", recorded.compiler, current.compiler);
    }
    for (path, object) in fresh_objects()? {
        let stored = fs::read(&path)?;
        let is_equal = stored.len() == object.len() && without_btf(&stored)? == without_btf(&object)?;
        ensure!(is_equal, "{} differs from a fresh build{cause}: {ADVICE}", path.display());
    }
    println!("ebpf: the checked-in objects equal a fresh build");
    Ok(())
}

/// bpf-linker does not write the forward declarations of types in a fixed order, so equal sources give different BTF.
fn without_btf(object: &[u8]) -> Result<Vec<u8>> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), object)?;
    run(Command::new(OBJCOPY).arg("--remove-section=.BTF").arg(file.path()))?;
    Ok(fs::read(file.path())?)
}

/// Builds the data path's object together with the wrappers that benchmark its programs.
pub fn bench_object() -> Result<()> {
    let object = compile("meshctl", &format!("bench,{}", features(Arch::HOST)))?;
    write_if_changed(&root().join("target/bpf/meshctl-bench.bpf.o"), &object)
}

struct Record {
    sources: String,
    compiler: String,
}

impl Record {
    fn read() -> Result<Self> {
        let text = fs::read_to_string(root().join(RECORD)).with_context(|| format!("failed to read {RECORD}"))?;
        let mut lines = text.lines().map(str::to_owned);
        Ok(Self { sources: lines.next().unwrap_or_default(), compiler: lines.next().unwrap_or_default() })
    }

    fn current() -> Result<Self> {
        let packages = ["-W", "-f", "${Package} ${Version}, ", "rustc-web", "llvm-22-dev"];
        let debian = netns::run(Command::new("dpkg-query").args(packages));
        let rustc = debian.or_else(|_| netns::run(Command::new("/usr/bin/rustc").arg("--version")))?;
        let linker = netns::run(Command::new("bpf-linker").arg("--version"))?;
        let compiler = format!("{} {} on {}", rustc.trim(), linker.trim(), Arch::HOST.debian());
        Ok(Self { sources: sources_digest()?, compiler })
    }
}

fn sources_digest() -> Result<String> {
    let mut digest = Sha256::new();
    digest.update(FLAGS.join(" "));
    let mut open: Vec<PathBuf> = SOURCES.iter().map(PathBuf::from).collect();
    while let Some(path) = open.pop() {
        if let Ok(entries) = fs::read_dir(root().join(&path)) {
            open.extend(entries.flatten().map(|entry| path.join(entry.file_name())).filter(|path| is_source(path)));
            open.sort();
        } else {
            digest.update(path.as_os_str().as_encoded_bytes());
            digest.update(fs::read(root().join(&path)).with_context(|| format!("failed to read {}", path.display()))?);
        }
    }
    Ok(format!("sources {}", hex::encode(digest.finalize())))
}

/// Leaves out tests, and what editors put beside the sources.
fn is_source(path: &Path) -> bool {
    path.file_stem().is_some_and(|name| name != "tests" && !name.as_encoded_bytes().starts_with(b"."))
        && path.extension().is_none_or(|extension| extension == "rs")
}

/// Compiles the objects that are checked in, and returns them with their paths. Only the data path's programs need barriers,
/// and so an object for each architecture.
fn fresh_objects() -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let path = |name: &str| root().join(OBJECTS).join(format!("{name}.bpf.o"));
    let mut objects = Vec::new();
    for name in ["egress", "http", "masquerade", "syn"] {
        objects.push((path(name), compile(name, "")?));
    }
    for name in ["cramped", "pass", "wheel"] {
        objects.push((root().join(LAB_OBJECTS).join(format!("{name}.bpf.o")), compile(name, "")?));
    }
    for &arch in Arch::value_variants() {
        objects.push((path(arch.machine()), compile("meshctl", features(arch))?));
    }
    Ok(objects)
}

fn features(arch: Arch) -> &'static str {
    match arch {
        Arch::Amd64 => "",
        Arch::Arm64 => "weak-ordering",
    }
}

/// Compiles one object, without the sections that only debuggers read: they are three quarters of it. Types and line
/// numbers for the kernel stay.
fn compile(name: &str, features: &str) -> Result<Vec<u8>> {
    setup::ebpf_compiler()?;
    run(bpf_cargo("build")?.args(["--bin", name, "--features", features]))?;
    let linked = root().join("target/bpf/build/bpfel-unknown-none/release").join(name);
    let stripped = linked.with_extension("stripped");
    run(Command::new(OBJCOPY).arg("--strip-debug").args([&linked, &stripped]))?;
    Ok(fs::read(stripped)?)
}

fn lint() -> Result<()> {
    setup::ensure_installed(&[setup::Package::new("rust-web-clippy", "/usr/bin/clippy-driver", "lints eBPF code")])?;
    for features in ["bench", "weak-ordering"] {
        let mut check = bpf_cargo("check")?;
        check
            .env("RUSTC_WORKSPACE_WRAPPER", "/usr/bin/clippy-driver")
            .env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings");
        run(check.args(["--bins", "--features", features]))?;
    }
    Ok(())
}

/// Debian's rustc has a `core` for bpfel-unknown-none that matches its own LLVM, with which bpf-linker was built.
/// RUSTC_BOOTSTRAP enables the unstable features that aya-ebpf needs.
fn bpf_cargo(subcommand: &str) -> Result<Command> {
    let flags: Vec<String> = FLAGS.map(str::to_owned).into_iter().chain(path_remappings()?).collect();
    let mut cargo = cargo();
    cargo
        .current_dir(root().join(PROGRAMS))
        .args([subcommand, "--quiet", "--locked", "--release", "--target", "bpfel-unknown-none", "--target-dir"])
        .arg(root().join("target/bpf/build"))
        // `abi` and `packet` have the `rust-version` of the main workspace, which Debian's compiler is behind.
        .arg("--ignore-rust-version")
        .env("RUSTC", "/usr/bin/rustc")
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\u{1f}"))
        .env_remove("RUSTFLAGS")
        .env_remove("RUSTC_WORKSPACE_WRAPPER");
    Ok(cargo)
}

/// Line information names source files. These flags keep the paths of the machine out of it.
fn path_remappings() -> Result<Vec<String>> {
    run(cargo().current_dir(root().join(PROGRAMS)).args(["fetch", "--quiet", "--locked"]))?;
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let registries = fs::read_dir(home.context("no home directory: set CARGO_HOME")?.join("registry/src"))?;
    let mut prefixes: Vec<_> = registries.flatten().map(|registry| (registry.path(), "crates")).collect();
    prefixes.sort();
    prefixes.insert(0, (root(), "."));
    Ok(prefixes.iter().map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display())).collect())
}

/// A file that has not changed keeps its time, so that nothing that embeds it is rebuilt.
fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).ok().as_deref() != Some(content) {
        fs::create_dir_all(path.parent().context("a file without a directory")?)?;
        fs::write(path, content).with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}
