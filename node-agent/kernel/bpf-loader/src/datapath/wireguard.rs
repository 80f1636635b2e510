//! Attaches the programs that lead tunnelled frames through the node's WireGuard device.
//!
//! Their pins have a directory of their own, as in [`super::strict_ingress`].

use std::{fs, path::Path};

use abi::programs as name;
use aya::programs::{ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode};

use super::{
    Datapath,
    attach::attach_xdp,
    clsact::{self, Hook},
    pins, program,
};
use crate::{KernelError, UplinkMode, error, loading, sys};

pub(crate) const DIRECTORY: &str = "wireguard";
const INTERFACE: &str = "the WireGuard veth pair";
const PASS: &str = "xdp_pass";

/// The indices of a WireGuard device, and of the veth pair that connects it with XDP. The TC end needs GRO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireguardInterfaces {
    pub device: u32,
    pub tc_end: u32,
    pub xdp_end: u32,
}

impl Datapath {
    /// Attaches or replaces the programs if the node uses WireGuard. Otherwise it removes their pins; the filters of
    /// kernels without tcx end with their interfaces.
    pub(super) fn sync_wireguard(&mut self) -> Result<(), KernelError> {
        let directory = self.pins.directory(DIRECTORY);
        let failed = |source| KernelError::Path { path: directory.clone(), source };
        let Some(WireguardInterfaces { device, tc_end, xdp_end }) = self.config.wireguard else {
            return pins::remove_directory(&directory);
        };
        fs::create_dir_all(&directory).map_err(failed)?;
        self.load_mode(UplinkMode::Native)?;
        self.attach_ingress(name::TC_WIREGUARD_SENT, tc_end, &directory)?;
        self.attach_ingress(name::TC_WIREGUARD_PASSED, xdp_end, &directory)?;
        attach_pass(tc_end, &directory.join(PASS), self.config.features.multi_buffer)?;
        self.attach_xdp_end(xdp_end, &directory.join(name::XDP_UPLINK))?;
        self.attach_ingress(name::TC_WIREGUARD_DECRYPTED, device, &directory)
    }

    fn attach_ingress(&mut self, name: &'static str, ifindex: u32, directory: &Path) -> Result<(), KernelError> {
        let program: &mut SchedClassifier = loading::program(&mut self.object, name)?;
        let hook = Hook { ifindex, direction: TcAttachType::Ingress };
        let pin = directory.join(name);
        if self.config.features.tcx {
            self.attach_tcx(name, ifindex, hook.direction, &pin)
        } else {
            clsact::attach(program, name, hook, &self.config.node_id, &pin)
        }
    }

    /// Prefers native mode, because recent kernels skip generic XDP for frames that TC has redirected. Those without
    /// multi-buffer XDP do not, and refuse native mode with jumbo frames.
    fn attach_xdp_end(&mut self, ifindex: u32, pin: &Path) -> Result<(), KernelError> {
        let program: &mut Xdp = program(&mut self.object, name::XDP_UPLINK)?;
        let fd = program.fd().map_err(|source| error::load(name::XDP_UPLINK, source))?;
        if pins::replace_xdp_at(pin, ifindex, fd, self.config.features)? {
            return Ok(());
        }
        let link = match attach_xdp(program, ifindex, INTERFACE, XdpMode::Driver) {
            Err(_) if !self.config.features.multi_buffer => attach_xdp(program, ifindex, INTERFACE, XdpMode::Skb),
            attached => attached,
        };
        pins::pin(link?, pin)
    }
}

/// Attaches a program that passes everything. A veth wakes its peer for frames that XDP transmits only if the peer has
/// a program, too (`veth_xdp_flush`). An end that refuses it for its jumbo frames has a peer in generic mode, which needs
/// none.
fn attach_pass(ifindex: u32, pin: &Path, multi_buffer: bool) -> Result<(), KernelError> {
    if pins::existing(pin)?.is_some_and(|link| sys::link_ifindex(link).is_ok_and(|attached| attached == ifindex)) {
        return Ok(());
    }
    pins::remove(pin)?;
    let failed = |source| error::attach(PASS, INTERFACE, ProgramError::IOError(source));
    let program = sys::nic::load_xdp_pass(multi_buffer).map_err(failed)?;
    match sys::nic::link_native_xdp(ifindex, program) {
        Err(source) if !multi_buffer && source.raw_os_error() == Some(nix::libc::ERANGE) => Ok(()),
        link => link.and_then(|link| sys::pin_link(link, pin)).map_err(failed),
    }
}

#[cfg(test)]
mod tests {
    use std::{path::PathBuf, process::Command, thread};

    use nix::{
        net::if_::if_nametoindex,
        sched::{CloneFlags, unshare},
    };

    use super::*;

    fn ip(arguments: &str) -> String {
        let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    #[ignore = "needs ebpf, ip"]
    fn the_passing_program_is_attached_again_to_a_new_veth() {
        let in_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let pin = PathBuf::from(format!("/sys/fs/bpf/meshctl-pass-{}", std::process::id()));
            let multi_buffer = crate::Features::probe().multi_buffer;
            let mtu = if multi_buffer { 9_001 } else { 1_500 };
            for _ in 0..2 {
                ip(&format!("link add one mtu {mtu} type veth peer name other mtu {mtu}"));
                let ifindex = if_nametoindex("one").unwrap();
                attach_pass(ifindex, &pin, multi_buffer).unwrap();
                attach_pass(ifindex, &pin, multi_buffer).unwrap();
                assert!(ip("link show one").contains(" xdp "));
                ip("link delete one");
            }
            pins::remove(&pin).unwrap();
        };
        thread::spawn(in_namespace).join().unwrap();
    }
}
