//! Veth links that behave like real wires: complete checksums on both ends, and a peer that accepts frames
//! transmitted by XDP.

use crate::artifacts;
use crate::machine::Machine;
use crate::sh;
use anyhow::Result;

/// Connects the interface `inside` of `machine` to the interface `port` of `switch`, and sets both up.
pub fn wire(machine: &Machine, inside: &str, switch: &Machine, port: &str) -> Result<()> {
    sh(&format!(
        "ip link add {port} netns {} type veth peer name {inside} netns {}",
        switch.namespace(),
        machine.namespace()
    ))?;
    for (end, name) in [(machine, inside), (switch, port)] {
        // A veth leaves checksums to hardware that does not exist, so the receiver would drop rewritten packets. It takes
        // frames that its peer transmits by XDP if it has GRO or, at the cost of copying most packets, a program.
        end.sh(&format!("ethtool -K {name} tx off gro on"))?;
        end.sh(&format!("ip link set {name} up"))?;
    }
    Ok(())
}

/// Attaches an XDP program that passes everything.
pub(crate) fn pass_everything(machine: &Machine, interface: &str) -> Result<()> {
    attach(machine, interface, &artifacts::pass_object())
}

/// Attaches the XDP program of an object, in place of another one. The loader creates directories in the bpffs that it
/// finds, so it gets one of its own, which disappears with its mount namespace.
pub(crate) fn attach(machine: &Machine, interface: &str, object: &str) -> Result<()> {
    let attach = format!(
        "mount -t bpf bpf /sys/fs/bpf && ip -force link set dev {interface} xdp object {object} section xdp.frags"
    );
    machine.run(&["unshare", "--mount", "sh", "-c", &attach]).map(drop)
}

pub(crate) fn detach(machine: &Machine, interface: &str) -> Result<()> {
    machine.sh(&format!("ip link set dev {interface} xdp off")).map(drop)
}
