//! Attaches the programs that lead tunnelled frames through the node's WireGuard device.
//!
//! Their pins have a directory of their own, as in [`super::strict_ingress`].

use std::{fs, io, path::Path};

use abi::programs as name;
use aya::programs::{SchedClassifier, TcAttachType, Xdp, XdpMode};

use super::{
    Datapath,
    attach::attach_xdp,
    clsact::{self, Hook},
    pins, program,
};
use crate::{KernelError, error};

pub(crate) const DIRECTORY: &str = "wireguard";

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
            return match fs::remove_dir_all(&directory) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => Err(failed(source)),
                _ => Ok(()),
            };
        };
        fs::create_dir_all(&directory).map_err(failed)?;
        self.attach_ingress(name::TC_WIREGUARD_SENT, tc_end, &directory)?;
        self.attach_ingress(name::TC_WIREGUARD_PASSED, xdp_end, &directory)?;
        self.attach_xdp_end(xdp_end, &directory.join(name::XDP_UPLINK))?;
        self.attach_ingress(name::TC_WIREGUARD_DECRYPTED, device, &directory)
    }

    fn attach_ingress(&mut self, name: &'static str, ifindex: u32, directory: &Path) -> Result<(), KernelError> {
        let program: &mut SchedClassifier = program(&mut self.object, name)?;
        if program.fd().is_err() {
            program.load().map_err(|source| error::load(name, source))?;
        }
        let (hook, pin) = (Hook { ifindex, direction: TcAttachType::Ingress }, directory.join(name));
        if self.config.features.tcx {
            self.attach_tcx(name, ifindex, hook.direction, &pin)
        } else {
            clsact::attach(program, name, hook, &self.config.node_id, &pin)
        }
    }

    /// Prefers native mode, because recent kernels skip generic XDP for frames that TC has redirected. Those without
    /// multi-buffer XDP do not, and refuse native mode with jumbo frames.
    fn attach_xdp_end(&mut self, ifindex: u32, pin: &Path) -> Result<(), KernelError> {
        const INTERFACE: &str = "the WireGuard veth pair";
        let program: &mut Xdp = program(&mut self.object, name::XDP_UPLINK)?;
        if pins::replace_at(pin, ifindex, program.fd().map_err(|source| error::load(name::XDP_UPLINK, source))?)? {
            return Ok(());
        }
        let link = match attach_xdp(program, ifindex, INTERFACE, XdpMode::Driver) {
            Err(_) if !self.config.features.multi_buffer => attach_xdp(program, ifindex, INTERFACE, XdpMode::Skb),
            attached => attached,
        };
        pins::pin(link?, pin)
    }
}
