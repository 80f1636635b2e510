//! Small Debian systems for virtual machines, kept under target/vm/.

use crate::build::arch::Arch;
use crate::build::{empty_directory, root, run};
use crate::setup::{self, Package};
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;

/// What the acceptance scripts run.
const TOOLS: &str = "iproute2,ethtool,curl,bind9-dnsutils";
const SYSTEMD: &str = "systemd-sysv,udev,dbus,initramfs-tools";

pub struct Debian {
    pub arch: Arch,
    pub suite: &'static str,
}

impl Debian {
    /// The files of a kernel, busybox and the tools. No program of theirs is run, so this works for any architecture.
    pub fn unpacked(&self) -> Result<PathBuf> {
        self.bootstrap("extract", "extract", "busybox-static,dash")
    }

    /// A configured system that boots with systemd.
    pub fn installed(&self) -> Result<PathBuf> {
        self.bootstrap("systemd", "essential", &format!("{SYSTEMD},systemd-resolved,dnsmasq,apparmor,busybox-static"))
    }

    /// The same with Docker, and with the programs that the tests' images are made of.
    pub fn with_docker(&self) -> Result<PathBuf> {
        self.bootstrap("docker", "essential", &format!("{SYSTEMD},docker.io,apparmor,busybox-static,libcap2-bin"))
    }

    fn bootstrap(&self, name: &str, variant: &str, packages: &str) -> Result<PathBuf> {
        let arch = self.arch.debian();
        let suite = self.suite;
        let system = root().join(format!("target/vm/debian-{suite}-{arch}-{name}"));
        if !system.exists() {
            println!("fetching Debian {suite} for {arch}");
            setup::ensure_installed(&[Package::new("mmdebstrap", "mmdebstrap", "makes a virtual machine's system")])?;
            let partial = empty_directory(system.with_extension("partial"))?;
            let mut bootstrap = Command::new("mmdebstrap");
            bootstrap.args(["--quiet", &format!("--variant={variant}"), &format!("--architectures={arch}")]);
            bootstrap.arg(format!("--include=linux-image-cloud-{arch},{TOOLS},{packages}"));
            run(bootstrap.args(["--dpkgopt=force-unsafe-io", suite]).arg(&partial))?;
            std::fs::rename(partial, &system)?;
        }
        Ok(system)
    }
}
