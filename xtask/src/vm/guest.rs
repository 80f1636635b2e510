//! A virtual machine whose network card is on the segment of a lab, with a shell over a serial line.

use anyhow::{Context, Result, ensure};
use netns::{Cluster, Process, wait_for};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Emulation is about ten times slower.
pub const TIMEOUT: Duration = Duration::from_secs(400);

pub struct Guest {
    shell: BufReader<UnixStream>,
    /// Its log is the machine's console.
    pub qemu: Process,
}

impl Guest {
    /// `device` is QEMU's name of the card, with its options. The card's other end is the router's `tap0`.
    pub fn boot(cluster: &Cluster, kernel: &Path, initramfs: &Path, device: &str) -> Result<Self> {
        let socket = cluster.lab.dir().join("shell");
        let queues = if device.contains("mq=on") { ",queues=2" } else { "" };
        let hardware = format!(
            "qemu-system-x86_64 -accel tcg -cpu max,la57=off -smp 2 -m 3G -nodefaults -display none -no-reboot \
             -serial stdio -serial unix:{},server=on -device {device},netdev=lab,romfile= \
             -netdev tap,id=lab,ifname=tap0,script=no,downscript=no,vnet_hdr=on{queues}",
            socket.display()
        );
        let [kernel, initramfs] = [kernel, initramfs].map(Path::to_string_lossy);
        let parameters =
            "console=ttyS0 loglevel=5 panic=-1 mitigations=off no_timer_check cryptomgr.notests remote_shell=1";
        let mut command: Vec<&str> = hardware.split_whitespace().collect();
        command.extend(["-kernel", &kernel, "-initrd", &initramfs, "-append", parameters]);
        let qemu = cluster.lab.spawn(&cluster.router, "console", &command)?;

        let shell = wait_for("the serial line", TIMEOUT, || Ok(Some(UnixStream::connect(&socket)?)))?;
        shell.set_read_timeout(Some(TIMEOUT))?;
        let mut guest = Self { shell: BufReader::new(shell), qemu };
        guest.read_output().context("the machine did not boot")?;
        // A bridge takes the lowest MAC address of its ports.
        cluster.router.sh("ip link set tap0 address fe:ff:ff:ff:ff:ff master br0 up")?;
        Ok(guest)
    }

    /// Runs one line in a shell, and returns its output.
    pub fn sh(&mut self, line: &str) -> Result<String> {
        writeln!(self.shell.get_mut(), "{line}")?;
        self.read_output().with_context(|| format!("`{line}` failed in the virtual machine"))
    }

    fn read_output(&mut self) -> Result<String> {
        let mut output = String::new();
        loop {
            let mut line = String::new();
            ensure!(self.shell.read_line(&mut line)? > 0, "the machine has stopped: {}", self.qemu.log());
            if let Some(status) = line.trim_end().strip_prefix("exit status ") {
                ensure!(status == "0", "exit status {status}: {output}");
                return Ok(output);
            }
            output += &line;
        }
    }
}
