//! Boots a virtual machine without a network, and reads its verdict from its console.

use crate::build::arch::Arch;
use crate::setup::{self, Package};
use anyhow::{Context, Result};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

pub struct Qemu<'a> {
    pub arch: Arch,
    pub kernel: &'a Path,
    pub initramfs: &'a Path,
    /// The root file system. A machine that has one may reboot.
    pub disk: Option<&'a Path>,
}

impl Qemu<'_> {
    /// Prints what the machine prints, and returns whether that included the line `ended 0`.
    pub fn passes(&self) -> Result<bool> {
        let mut machine = self.command()?.spawn().context("failed to start the virtual machine")?;
        let output = machine.stdout.take().context("a machine without a console")?;
        let mut passed = false;
        for line in BufReader::new(output).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            println!("{}", line.trim_end());
            passed |= line.trim_end() == "ended 0";
        }
        machine.wait()?;
        Ok(passed)
    }

    /// The machine is emulated, because KVM fails in many machines that are virtual themselves.
    fn command(&self) -> Result<Command> {
        let (package, hardware, console): (_, &[&str], _) = match self.arch {
            Arch::Amd64 => {
                (Package::new("qemu-system-x86", "qemu-system-x86_64", "emulator"), &["-cpu", "max"], "ttyS0")
            }
            Arch::Arm64 => (
                Package::new("qemu-system-arm", "qemu-system-aarch64", "emulator"),
                &["-machine", "virt", "-cpu", "neoverse-n1"], // Graviton 2
                "ttyAMA0",
            ),
        };
        setup::ensure_installed(&[package])?;
        let mut qemu = Command::new("timeout");
        qemu.args(["--foreground", "3600", &format!("qemu-system-{}", self.arch.machine())]).args(hardware);
        qemu.args(["-accel", "tcg", "-smp", "2", "-m", "3G"]);
        qemu.args(["-nodefaults", "-display", "none", "-serial", "stdio"]);
        qemu.arg("-kernel").arg(self.kernel).arg("-initrd").arg(self.initramfs);
        match self.disk {
            Some(disk) => qemu
                .args(["-drive", &format!("file={},format=raw,if=virtio,cache=unsafe", disk.display())])
                .args(["-append", &format!("console={console} quiet root=/dev/vda rw systemd.show_status=no")]),
            None => qemu.args(["-no-reboot", "-append", &format!("console={console} quiet panic=-1")]),
        };
        qemu.stdin(Stdio::null()).stdout(Stdio::piped());
        Ok(qemu)
    }
}
