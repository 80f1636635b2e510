//! Installs the programs that the test needs, below target/aws.

use crate::build::{root, run as call};
use crate::setup::{self, Package};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const CONDA_PACKAGES: [&str; 3] = ["opentofu=1.11.5", "terraform-provider-aws=6.46.0", "tflint=0.62.1"];

const DEBIAN_PACKAGES: [Package; 5] = [
    setup::needs::PYTHON_VENV,
    Package::new("haproxy", "haproxy", "stands in for the ALB"),
    Package::new("nftables", "nft", "stands in for security groups"),
    Package::new("openssl", "openssl", "makes the servers' certificates"),
    Package::new("shellcheck", "shellcheck", "checks the rendered user data"),
];

pub fn conda() -> PathBuf {
    root().join("target/aws/tools")
}

pub fn python() -> PathBuf {
    root().join("target/aws/python")
}

/// A file beside this one.
pub fn fixture(name: &str) -> PathBuf {
    root().join("xtask/src/aws").join(name)
}

pub fn install() -> Result<()> {
    setup::ensure_installed(&DEBIAN_PACKAGES)?;
    unless_installed(&conda(), &CONDA_PACKAGES.join("\n"), install_conda_packages)
}

/// Installs moto and the AWS CLI, which the lints do not need.
pub fn install_moto() -> Result<()> {
    unless_installed(&python(), &fs::read_to_string(fixture("requirements.txt"))?, install_python_packages)
}

/// The AWS provider's directory for this platform: `…/VERSION/OS_ARCH`.
pub fn provider() -> Result<PathBuf> {
    let mut find = Command::new("find");
    let found = netns::run(find.arg(conda().join("plugins")).args(["-name", "terraform-provider-aws*"]))?;
    let directory = found.lines().next().and_then(|file| Path::new(file).parent());
    directory.map(Path::to_owned).context("the AWS provider is missing: remove target/aws/tools and try again")
}

fn unless_installed(directory: &Path, versions: &str, install: fn() -> Result<()>) -> Result<()> {
    let record = directory.join("versions.txt");
    if fs::read_to_string(&record).is_ok_and(|installed| installed == versions) {
        return Ok(());
    }
    install()?;
    fs::write(&record, versions).with_context(|| format!("failed to write {}", record.display()))
}

fn install_conda_packages() -> Result<()> {
    ensure!(
        netns::sh("micromamba --version").is_ok(),
        "micromamba is not on the PATH: install it and try again; it fetches OpenTofu, the AWS provider and tflint"
    );
    if conda().exists() {
        fs::remove_dir_all(conda()).context("failed to remove target/aws/tools")?;
    }
    let create = ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"];
    call(Command::new("micromamba").args(create).arg(conda()).args(CONDA_PACKAGES).stdout(Stdio::null()))
}

fn install_python_packages() -> Result<()> {
    call(Command::new("/usr/bin/python3").args(["-m", "venv", "--clear"]).arg(python()))?;
    let install = ["install", "--quiet", "--disable-pip-version-check", "--requirement"];
    call(Command::new(python().join("bin/pip")).args(install).arg(fixture("requirements.txt")))
}
