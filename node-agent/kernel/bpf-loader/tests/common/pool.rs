//! Passes loaded programs from one test to the next. The kernel takes two seconds to verify them, and most tests take
//! milliseconds.

use std::{
    fs,
    ops::{Deref, DerefMut},
    path::PathBuf,
    thread,
};

use bpf_loader::{Datapath, UplinkMode};
use dataplane::{MapImage, diff};
use parking_lot::Mutex;

use super::{
    Rig,
    sys::{self, PrivateBpffs},
};

static IDLE: Mutex<Vec<Load>> = Mutex::new(Vec::new());

/// A data path of the default configuration, which starts with empty maps and returns to the pool when dropped. Tests
/// of loading, adopting or events use a [`Rig`] instead.
pub struct Pooled(Option<Load>);

struct Load {
    datapath: Datapath,
    rig: Rig,
    /// Nothing drops the pool, so the pins must vanish with the process.
    _bpffs: PrivateBpffs,
}

/// A data path without an uplink, with this image in its maps.
pub fn published(image: &MapImage) -> Pooled {
    let mut datapath = Pooled::take(None);
    datapath.publish(&diff(&MapImage::default(), image)).unwrap();
    datapath
}

impl Pooled {
    /// `uplink` is an interface in the network namespace of this thread.
    pub fn take(uplink: Option<&str>) -> Self {
        let idle = IDLE.lock().extract_if(.., |load| load.rig.config.uplink.as_deref() == uplink).next();
        let Some(mut load) = idle else { return Self(Some(Load::new(uplink))) };
        load.clear_maps();
        if let Some(uplink) = uplink {
            load.datapath.reattach_uplink(uplink).unwrap();
        }
        Self(Some(load))
    }

    pub fn rig(&self) -> &Rig {
        &self.0.as_ref().unwrap().rig
    }
}

impl Load {
    fn new(uplink: Option<&str>) -> Self {
        let mut rig = Rig::new(uplink);
        let bpffs = PrivateBpffs::new();
        rig.config.pin_root = bpffs.path().join("pins");
        Self { datapath: rig.attach(), rig, _bpffs: bpffs }
    }

    /// Sockets that the socket hooks have translated still count into the maps when they close, and filters cannot be
    /// detached from outside their namespace. A load that has fallen back to TC stays there.
    fn is_reusable(&self) -> bool {
        let has_filters = self.rig.config.uplink.is_some() && !self.rig.config.features.tcx;
        !has_filters
            && self.datapath.uplink_mode() != UplinkMode::Tc
            && self.datapath.allowed_netns().unwrap().is_empty()
    }

    fn detach_interfaces(&self) {
        for prefix in ["uplink-", "veth-", "guard-"] {
            for link in self.pins("links", prefix) {
                sys::detach_link(&link);
                fs::remove_file(link).unwrap();
            }
        }
    }

    fn clear_maps(&mut self) {
        self.datapath.dns_table().clear().unwrap();
        self.datapath.take_unresolved();
        self.datapath.take_events();
        for name in abi::maps::NAMES {
            self.pins("maps", &format!("{name}-")).iter().for_each(|map| sys::clear_map(map));
        }
    }

    fn pins(&self, directory: &str, prefix: &str) -> Vec<PathBuf> {
        let all = fs::read_dir(self.rig.config.pin_root.join(&self.rig.config.node_id).join(directory)).unwrap();
        let matching = all.map(Result::unwrap).filter(|pin| pin.file_name().to_string_lossy().starts_with(prefix));
        matching.map(|pin| pin.path()).collect()
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        if let Some(load) = self.0.take().filter(|load| !thread::panicking() && load.is_reusable()) {
            load.detach_interfaces();
            IDLE.lock().push(load);
        }
    }
}

impl Deref for Pooled {
    type Target = Datapath;

    fn deref(&self) -> &Datapath {
        &self.0.as_ref().unwrap().datapath
    }
}

impl DerefMut for Pooled {
    fn deref_mut(&mut self) -> &mut Datapath {
        &mut self.0.as_mut().unwrap().datapath
    }
}
