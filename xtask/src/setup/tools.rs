//! Programs that Debian lacks. They are installed into target/tools, or where `cargo install` puts them, and need no root.

use super::packages::{Package, ensure_installed, exists};
use crate::build::{cargo, empty_directory, root, run as call};
use anyhow::{Context, Result, ensure};
use netns::artifacts;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const CARGO_FUZZ: &str = "0.13.2";
/// `netns::artifacts` has these two, too.
const PROMETHEUS: &str = "2.34.0";
const VAULT: &str = "2.0.1";

/// A program that tests need, and that comes from another source than the system's packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Download {
    DockerCompose,
    Firewalls,
    OidcProvider,
    OldStack,
    /// Unlike Debian's, it has Consul's service discovery.
    Prometheus,
    SeaweedFs,
    PythonClients,
    Vault,
}

impl Download {
    pub fn name(self) -> &'static str {
        match self {
            Self::DockerCompose => "Docker Compose",
            Self::SeaweedFs => "SeaweedFS",
            Self::OldStack => "Nomad, Consul and Traefik",
            Self::Firewalls => "ufw and firewalld",
            Self::OidcProvider => "oidc-provider",
            Self::Prometheus => "Prometheus with Consul's service discovery",
            Self::PythonClients => "the Python clients of Nomad and Consul",
            Self::Vault => "Vault",
        }
    }

    /// Does nothing if it is there. Installs no system package.
    pub fn install(self) -> Result<()> {
        match self {
            Self::DockerCompose => conda_tool("docker-compose", netns::compose::DOCKER_COMPOSE).map(drop),
            Self::SeaweedFs => conda_file("seaweedfs", netns::s3::SEAWEEDFS, "bin/weed").map(drop),
            Self::OldStack => {
                artifacts::OLD_STACK.iter().try_for_each(|(name, version)| conda_tool(name, version).map(drop))
            }
            Self::Firewalls => firewalls(),
            Self::OidcProvider => super::npm::oidc_provider(),
            Self::Prometheus => conda_tool("prometheus", PROMETHEUS).map(drop),
            Self::PythonClients => python_clients(),
            Self::Vault if artifacts::vault().is_some() => Ok(()),
            Self::Vault => conda_tool("vault", VAULT).map(drop).context("no `vault` or `bao` is on the PATH"),
        }
    }
}

/// Builds a tool from crates.io into target/tools unless it is there, and returns its path.
pub fn cargo_tool(name: &str, version: &str) -> Result<PathBuf> {
    let home = artifacts::tool(&format!("{name}-{version}"));
    let program = home.join("bin").join(name);
    if !program.exists() {
        println!("installing {name} {version} into target/tools (a few minutes)");
        let mut cargo = cargo();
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
    let home = artifacts::tool(&format!("{name}-{version}"));
    let program = home.join(file);
    if !program.exists() {
        ensure!(exists("micromamba"), "install micromamba, or put the program at {}", program.display());
        println!("installing {name} {version} into target/tools");
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        call(create.arg(&home).arg(format!("{name}={version}")).stdout(Stdio::null()))
            .with_context(|| format!("failed to install {name}"))?;
    }
    Ok(program)
}

/// The Python of `.python-version`: the machine's, or else conda-forge's. The path is absolute, because `sudo` has another PATH.
pub fn python() -> Result<PathBuf> {
    let version = include_str!("../../../.python-version").trim();
    match netns::run(Command::new(format!("python{version}")).args(["-c", "import sys; print(sys.executable)"])) {
        Ok(path) => Ok(path.trim().into()),
        Err(_) => conda_tool("python", version).with_context(|| format!("no python{version} is on the PATH")),
    }
}

/// Installs a program from PyPI into target/tools, and returns its path.
pub fn python_tool(name: &str, version: &str) -> Result<PathBuf> {
    let home = artifacts::tool(&format!("{name}-{version}"));
    let program = home.join("bin").join(name);
    if !program.exists() {
        println!("installing {name} {version} into target/tools");
        call(pip_in_new_environment(&home)?.arg(format!("{name}=={version}")))?;
    }
    Ok(program)
}

/// Installs the command that builds and runs fuzz targets.
pub fn cargo_fuzz() -> Result<()> {
    ensure_installed(&[Package::new("g++", "g++", "compiles the fuzzer")])?;
    let output = cargo().args(["fuzz", "--version"]).output()?;
    if String::from_utf8_lossy(&output.stdout).trim().ends_with(CARGO_FUZZ) {
        return Ok(());
    }
    println!("installing cargo-fuzz {CARGO_FUZZ}: builds and runs fuzz targets (about a minute)");
    let install = ["install", "cargo-fuzz", "--quiet", "--force", "--locked", "--version", CARGO_FUZZ];
    call(cargo().args(install).current_dir("/"))
}

/// Installs third-party API clients for the tests, in the versions given in tests/conformance.
fn python_clients() -> Result<()> {
    let home = artifacts::tool("python-clients");
    let wanted = root().join("tests/conformance/requirements.txt");
    let installed = home.join("requirements.txt");
    if std::fs::read(&installed).ok() == std::fs::read(&wanted).ok() {
        return Ok(());
    }
    println!("installing the Python clients of Nomad and Consul into target/tools");
    call(pip_in_new_environment(&home)?.arg("--requirement").arg(&wanted))?;
    std::fs::copy(&wanted, &installed).context("failed to note which clients are installed")?;
    Ok(())
}

/// Creates an empty Python environment, and returns its `pip install`.
fn pip_in_new_environment(home: &Path) -> Result<Command> {
    call(Command::new(python()?).args(["-m", "venv", "--clear"]).arg(home))?;
    let mut pip = Command::new(home.join("bin/pip"));
    pip.args(["install", "--quiet", "--disable-pip-version-check"]);
    Ok(pip)
}

/// Unpacks ufw and firewalld for the labs. They are not installed, which would give this machine a firewall.
fn firewalls() -> Result<()> {
    if artifacts::firewalls().is_some() {
        return Ok(());
    }
    ensure!(exists("apt-get"), "they are unpacked from Debian's packages; run this on Debian 12");
    println!("unpacking ufw and firewalld into target/tools");
    let work = empty_directory(artifacts::tool("firewalls-download"))?;
    let script = "apt-get download -qq ufw firewalld python3-firewall; for deb in *.deb; do dpkg -x $deb root; done; \
                  mv root ../firewalls";
    call(Command::new("sh").args(["-ec", script]).current_dir(&work))?;
    Ok(std::fs::remove_dir_all(work)?)
}
