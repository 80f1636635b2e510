//! Both variants of the uplink's program, loaded over a node's pinned maps.

use std::{fs, path::PathBuf};

use abi::{maps, programs};
use aya::{
    Ebpf, EbpfLoader,
    maps::{MapData, ProgramArray},
    programs::{ProgramFd, SchedClassifier, TcAttachType, Xdp, XdpMode, tc::SchedClassifierLinkId, xdp::XdpLinkId},
};
use nix::time::ClockId;

use crate::Result;

const OBJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bpf/meshctl-bench.bpf.o");
const TC_INGRESS: &str = "bench_tc_ingress";
const UPLINK: &str = "eth0";

#[derive(Clone, Copy)]
pub enum Hook {
    GenericXdp,
    TcIngress,
}

enum Link {
    Xdp(XdpLinkId),
    Tc(SchedClassifierLinkId),
}

pub struct Hooks {
    object: Ebpf,
    link: Option<Link>,
}

impl Hooks {
    /// Loads the programs, and attaches the uplink's egress program. The thread must be in the node's namespace.
    pub fn load(config: &bpf_loader::Config) -> Result<Self> {
        let bytes = fs::read(OBJECT).map_err(|error| format!("{OBJECT}: {error}: run `cargo xtask bench uplink`"))?;
        let mask = |name| -> Result<u32> { Ok(MapData::from_pin(pin(config, name)?)?.info()?.max_entries() - 1) };
        let (entry_mask, flow_mask) = (mask(maps::ENTRY_FLOWS)?, mask(maps::FLOWS)?);
        let unit_bits = abi::Stamp::bits(ClockId::CLOCK_MONOTONIC_COARSE.res()?.tv_nsec().try_into()?);
        let mut loader = EbpfLoader::new();
        loader.override_global("ENTRY_MASK", &entry_mask, true).override_global("FLOW_MASK", &flow_mask, true);
        loader.override_global("UNIT_BITS", &unit_bits, true);
        for name in maps::NAMES.iter().filter(|name| ![maps::PROGRAMS, maps::TC_PROGRAMS].contains(name)) {
            loader.map_pin_path(name, pin(config, name)?);
        }
        let mut hooks = Self { object: loader.load(&bytes)?, link: None };
        for (index, name) in programs::XDP_TAIL_CALLS {
            hooks.xdp(name)?.load()?;
            let fd = hooks.xdp(name)?.fd()?.try_clone()?;
            hooks.set_tail_call(maps::PROGRAMS, index, &fd)?;
        }
        for (index, name) in programs::TC_TAIL_CALLS {
            hooks.classifier(name)?.load()?;
            let fd = hooks.classifier(name)?.fd()?.try_clone()?;
            hooks.set_tail_call(maps::TC_PROGRAMS, index, &fd)?;
        }
        hooks.classifier(TC_INGRESS)?.load()?;
        hooks.classifier(programs::TC_UPLINK)?.load()?;
        aya::programs::tc::qdisc_add_clsact(UPLINK)?; // for kernels without tcx
        hooks.classifier(programs::TC_UPLINK)?.attach(UPLINK, TcAttachType::Egress)?;
        Ok(hooks)
    }

    /// Replaces the uplink's ingress program. The thread must be in the node's namespace.
    pub fn switch_to(&mut self, hook: Hook) -> Result<()> {
        match self.link.take() {
            Some(Link::Xdp(link)) => self.xdp(programs::XDP_UPLINK)?.detach(link)?,
            Some(Link::Tc(link)) => self.classifier(TC_INGRESS)?.detach(link)?,
            None => {}
        }
        self.link = Some(match hook {
            Hook::GenericXdp => Link::Xdp(self.xdp(programs::XDP_UPLINK)?.attach(UPLINK, XdpMode::Skb)?),
            Hook::TcIngress => Link::Tc(self.classifier(TC_INGRESS)?.attach(UPLINK, TcAttachType::Ingress)?),
        });
        Ok(())
    }

    fn xdp(&mut self, name: &str) -> Result<&mut Xdp> {
        Ok(self.object.program_mut(name).ok_or_else(|| format!("no program {name} in {OBJECT}"))?.try_into()?)
    }

    fn classifier(&mut self, name: &str) -> Result<&mut SchedClassifier> {
        Ok(self.object.program_mut(name).ok_or_else(|| format!("no program {name} in {OBJECT}"))?.try_into()?)
    }

    fn set_tail_call(&mut self, array: &str, index: u32, program: &ProgramFd) -> Result<()> {
        let map = self.object.map_mut(array).ok_or_else(|| format!("no map {array} in {OBJECT}"))?;
        Ok(ProgramArray::try_from(map)?.set(index, program, 0)?)
    }
}

/// A map's pin is named after the map and the hash of its layout.
fn pin(config: &bpf_loader::Config, map: &str) -> Result<PathBuf> {
    let is_of_map = |name: &str| name.rsplit_once('-').is_some_and(|(start, _)| start == map);
    let mut pins = fs::read_dir(config.pin_root.join(&config.node_id).join("maps"))?.flatten();
    let pin = pins.find(|pin| is_of_map(&pin.file_name().to_string_lossy()) && !pin.path().is_symlink());
    Ok(pin.ok_or_else(|| format!("the map {map} is not pinned"))?.path())
}
