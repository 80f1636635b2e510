//! What nodes know about a service whose group is scaled by its traffic.

use super::RoutedService;
use ipnet::IpNet;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ServiceScaling {
    /// No autoscaler looks at the service's traffic.
    #[default]
    Fixed,
    /// Nodes report its load every second.
    ByLoad,
    /// The same, and it stops when it is idle.
    ToZero(Arc<Standby>),
}

/// What a job declares about a service, so that its routes stay while it has no instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    pub tags: Vec<String>,
    /// The clients that `mesh.allow` lists; empty for all.
    pub allow: Vec<IpNet>,
    /// How long a proxy holds a request.
    pub wake_timeout: Duration,
}

impl RoutedService {
    pub fn scales_to_zero(&self) -> bool {
        matches!(self.scaling, ServiceScaling::ToZero(_))
    }

    /// `Some` while a service that scales to zero has no instance that takes new clients. They then wait for one.
    pub fn standby(&self) -> Option<&Standby> {
        match &self.scaling {
            ServiceScaling::ToZero(standby) if !self.instances.iter().any(|one| one.is_active()) => Some(standby),
            _ => None,
        }
    }
}
