//! Runs the tests of the built-in container runtime, and its comparison with Docker, on what most users have: cgroup
//! version 2 under systemd. Root has all capabilities there, so Docker can also start a privileged container.

use super::{Debian, Qemu, only};
use crate::build::arch::Arch;
use crate::build::{copy, empty_directory, root, run as call};
use crate::setup::{self, Package};
use crate::suite;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

const UNIT: &str = "containers.service";

pub fn run() -> Result<()> {
    setup::run()?;
    setup::ensure_installed(&[Package::new("e2fsprogs", "mke2fs", "makes the virtual machine's disk")])?;
    // With the other two packages, the libraries have the features of every other build.
    let packages = ["drivers", "meshctl", "features"].map(|name| ["--package", name]).concat();
    let programs = suite::build(&[&packages[..], &["--test", "tasks"]].concat())?;
    let tests = programs.iter().find(|program| program.is("tasks")).context("cargo built no tests of the drivers")?;
    let system = Debian { arch: Arch::HOST, suite: "bookworm" }.with_docker()?;

    let work = empty_directory(root().join("target/vm/containers"))?;
    let tree = work.join("root");
    call(Command::new("cp").arg("-a").args([&system, &tree]))?;
    copy(&tests.path, &tree.join("tests"))?;
    // The tests know their helper by its path on this machine.
    let helper = tests.path.ancestors().nth(2).context("no target directory")?.join("meshctl-task");
    copy(&helper, &tree.join(helper.strip_prefix("/")?))?;
    set_up_units(&tree.join("etc/systemd/system"))?;

    let disk = work.join("disk");
    call(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d"]).args([&tree, &disk]).arg("4G"))?;
    let kernel = only(&system.join("boot"), "vmlinuz-")?;
    let initramfs = only(&system.join("boot"), "initrd.img-")?;
    let passed = Qemu { arch: Arch::HOST, kernel: &kernel, initramfs: &initramfs, disk: Some(&disk) }.passes()?;
    fs::remove_dir_all(work)?;
    ensure!(passed, "the tests of containers failed under systemd");
    Ok(())
}

fn set_up_units(units: &Path) -> Result<()> {
    fs::write(units.join(UNIT), include_str!("containers.service"))?;
    symlink(format!("../{UNIT}"), units.join("multi-user.target.wants").join(UNIT))?;
    // The tests start an engine of their own, and a login prompt would take the console from them.
    for unused in ["docker.service", "docker.socket", "containerd.service", "serial-getty@.service"] {
        symlink("/dev/null", units.join(unused))?;
    }
    Ok(())
}
