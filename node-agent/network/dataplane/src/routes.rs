//! The compiled routes by service, for reports. Shares and counters are looked up by `ring` and `id`.

use crate::image::MapImage;
use crate::tags::Proto;
use abi::VipKey;
use model::{AllocId, Health, Instance};
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRoutes {
    pub name: String,
    pub vip: IpAddr,
    /// Does not contain host ports of single instances; [`crate::Compilation::frontends_of`]
    /// does.
    pub frontends: Vec<FrontendRoute>,
    pub backends: Vec<BackendRoute>,
    /// The service's keys in the table of frontends, with their rings.
    pub(crate) vip_keys: Vec<(VipKey, u32)>,
}

/// An address at which clients reach the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontendRoute {
    pub address: IpAddr,
    pub port: u16,
    pub proto: Proto,
    pub source: FrontendSource,
    pub ring: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontendSource {
    Vip,
    KernelPort,
    HostPort,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendRoute {
    /// [`abi::BACKEND_NONE`] if it is down.
    pub id: u32,
    pub alloc_id: AllocId,
    pub node: String,
    pub address: IpAddr,
    pub port: u16,
    pub proto: Proto,
    pub weight: u16,
    pub state: BackendState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendState {
    Active,
    /// New, with a share of new flows that still grows.
    SlowStart,
    Critical,
    Draining,
    /// See [`crate::Failing`].
    Avoided,
    /// Its node is down.
    Down,
}

impl ServiceRoutes {
    /// Proportion of new flows that a backend gets through the service's first frontend for its protocol.
    /// Virtual addresses come before kernel ports.
    pub fn ring_share(&self, backend: &BackendRoute, image: &MapImage) -> f64 {
        let frontend = self.frontends.iter().find(|frontend| frontend.proto == backend.proto);
        let ring = frontend.and_then(|frontend| image.rings.get(&frontend.ring));
        let Some(slots) = ring.map(|ring| &ring.slots).filter(|slots| !slots.is_empty()) else { return 0.0 };
        slots.iter().filter(|slot| **slot == backend.id).count() as f64 / slots.len() as f64
    }
}

impl FrontendSource {
    pub fn as_str(self) -> &'static str {
        match self {
            FrontendSource::Vip => "vip",
            FrontendSource::KernelPort => "kernel port",
            FrontendSource::HostPort => "port",
        }
    }
}

impl BackendState {
    pub fn of(instance: &Instance) -> Self {
        match instance.health {
            _ if !instance.is_active() && crate::Failing::of(instance).is_some() => BackendState::Avoided,
            _ if instance.draining => BackendState::Draining,
            Health::Passing | Health::Warning => BackendState::Active,
            Health::Critical => BackendState::Critical,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            BackendState::Active => "active",
            BackendState::SlowStart => "slow-start",
            BackendState::Critical => "critical",
            BackendState::Draining => "draining",
            BackendState::Avoided => "avoided",
            BackendState::Down => "down",
        }
    }
}
