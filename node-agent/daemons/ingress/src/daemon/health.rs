//! What `/health` and `/health/SERVICE` tell load balancers.

use crate::probe_port;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Allows for one lost SYN, and is below two seconds, the shortest timeout of an ALB's health checks.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_millis(200);
/// The first probe nearly always succeeds, so the others start only after this time.
const HEAD_START: Duration = Duration::from_millis(50);
const PROBES_MAX: usize = 128;

/// What the agent knows about the instances of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceHealth {
    pub has_healthy_instance: bool,
    /// Closed ports at the addresses of some healthy instances. A refused connection shows that the path works, and no
    /// application sees it. Empty if the path to some healthy instance cannot be tested this way.
    pub probes: Vec<SocketAddr>,
    /// The TCP ports of some healthy instances, which take the place of `probes` while `is_failing` or the routes may be stale.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<SocketAddr>,
    /// The agent finds all healthy instances failing.
    #[serde(default)]
    pub is_failing: bool,
    /// Whether it has an HTTP route or a kernel port, and is not scaled to zero.
    #[serde(default)]
    pub is_published: bool,
    /// It has a kernel port, which works without the mesh proxy, and that may lack its keys. `ports` go through the proxy.
    #[serde(default)]
    pub bypasses_proxy: bool,
    /// A port that its instances ask for, and that does not lead to them on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_port: Option<u16>,
    /// None of its routes is open on this node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_closed: bool,
    /// It has only kernel ports, and those refuse the clients of this family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_family: Option<Family>,
    /// Set if this is the check of a slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<SlotInstances>,
}

/// Where the instances of a slot's service are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlotInstances {
    HereOrNowhere,
    Elsewhere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Family {
    Ipv4,
    Ipv6,
}

/// Whether the routes still follow the instances and their checks. They do not without an agent or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    Current,
    Stale,
}

#[derive(Clone, Copy)]
enum Probe {
    /// Any answer will do.
    Path(SocketAddr),
    /// With a closed port at the same address, whose answer shows that a silent listener's accept queue is only full.
    Listener(SocketAddr, Option<SocketAddr>),
}

/// The probes of which one has to succeed, if there are any.
pub struct HealthCheck {
    probes: Vec<Probe>,
    failure: Unhealthy,
}

/// Why a health check fails. The text is the body of the response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unhealthy {
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("no routes yet: waiting for the agent to get them from a server")]
    NoRoutes,
    #[error("the node is drained; `meshctl node eligibility -enable` puts it back into service")]
    Drained,
    #[error("the kernel has had no routes since the machine started: waiting for a server")]
    NoKernelRoutes,
    #[error("the ingress failed to start serving HTTP routes; `meshctl route` on this node shows why")]
    HttpNotServed,
    #[error("unknown service; outside the default namespace, use /health/SERVICE@NAMESPACE")]
    UnknownService,
    #[error("the slot's service has its instances on other nodes")]
    Elsewhere,
    #[error("the service has no healthy instance")]
    NoHealthyInstance,
    #[error("the service has healthy instances, but this node cannot reach them; check the network between the nodes")]
    Unreachable,
    #[error("port {0} does not lead to the service on this node; see `meshctl route` on this node")]
    PortClosed(u16),
    #[error("this node serves none of the service's tags; see `meshctl route` on this node")]
    RoutesClosed,
    #[error("no instance listens in the address family of this check, so the kernel port refuses its clients")]
    WrongFamily,
    #[error("no route leads to an instance that this node can reach; see `meshctl route` on this node")]
    NoRouteWorks,
    #[error(
        "the instances that this node knows are gone or unreachable, and it has no agent or no server to learn of others"
    )]
    StaleRoutes,
    #[error("the ingress process is not responding; check whether it is stopped or gets no CPU time")]
    Stalled,
}

impl ServiceHealth {
    /// A load balancer checks in the family in which it connects. A check from the node itself stands for no family.
    pub fn check_family(&self, peer: IpAddr) -> Result<(), Unhealthy> {
        let peer = peer.to_canonical();
        let family = if peer.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
        if self.refused_family == Some(family) && !peer.is_loopback() { Err(Unhealthy::WrongFamily) } else { Ok(()) }
    }

    pub fn check(&self, freshness: Freshness) -> Result<HealthCheck, Unhealthy> {
        if let Some(port) = self.closed_port {
            return Err(Unhealthy::PortClosed(port));
        }
        if self.slot == Some(SlotInstances::Elsewhere) {
            return Err(Unhealthy::Elsewhere);
        }
        if self.is_closed {
            return Err(Unhealthy::RoutesClosed);
        }
        // The agent runs in that case, and sets `is_failing` by probes of its own.
        self.check_routes(if self.bypasses_proxy { Freshness::Current } else { freshness })
    }

    fn check_routes(&self, freshness: Freshness) -> Result<HealthCheck, Unhealthy> {
        if !self.has_healthy_instance {
            return Err(Unhealthy::NoHealthyInstance);
        }
        Ok(if (freshness == Freshness::Stale || self.is_failing) && !self.ports.is_empty() {
            let closed_at = |port: &SocketAddr| {
                self.probes.iter().find(|closed| !self.is_failing && closed.ip() == port.ip()).copied()
            };
            let probes = self.ports.iter().map(|port| Probe::Listener(*port, closed_at(port))).collect();
            let failure = if freshness == Freshness::Stale { Unhealthy::StaleRoutes } else { Unhealthy::Unreachable };
            HealthCheck { probes, failure }
        } else {
            HealthCheck {
                probes: self.probes.iter().copied().map(Probe::Path).collect(),
                failure: Unhealthy::Unreachable,
            }
        })
    }
}

impl HealthCheck {
    /// A node is healthy while any published service works through it. A service that is down for all nodes does not count
    /// against one that knows so from the servers.
    pub fn of_node<'a>(
        services: impl Iterator<Item = &'a ServiceHealth>,
        freshness: Freshness,
    ) -> Result<Self, Unhealthy> {
        let mut probes = Vec::new();
        let mut has_down = false;
        let mut has_closed = false;
        let mut without_proxy = None;
        for service in services.filter(|service| service.is_published) {
            match service.check_routes(freshness) {
                Ok(_) if service.is_closed => has_closed = true,
                Ok(check) if freshness == Freshness::Current && !service.is_failing => {
                    return Ok(Self { probes: Vec::new(), ..check });
                }
                Ok(check) if service.bypasses_proxy && service.ports.is_empty() => without_proxy = Some(check),
                Ok(check) if check.probes.is_empty() => return Ok(check),
                Ok(check) => probes.extend(check.probes),
                Err(_) => has_down = true,
            }
        }
        // A kernel port must not hide that no HTTP route works.
        if let Some(check) = without_proxy.filter(|_| probes.is_empty()) {
            return Ok(check);
        }
        match freshness {
            _ if has_closed && probes.is_empty() => Err(Unhealthy::NoRouteWorks),
            Freshness::Current => Ok(Self { probes, failure: Unhealthy::NoRouteWorks }),
            Freshness::Stale if has_down && probes.is_empty() => Err(Unhealthy::StaleRoutes),
            Freshness::Stale => Ok(Self { probes, failure: Unhealthy::StaleRoutes }),
        }
    }

    /// Succeeds as soon as one of the probes does.
    pub async fn run(self) -> Result<(), Unhealthy> {
        let Some((first, others)) = self.probes.split_first() else { return Ok(()) };
        let mut running = JoinSet::from_iter([first.succeeds()]);
        if let Ok(Some(Ok(true))) = timeout(HEAD_START, running.join_next()).await {
            return Ok(());
        }
        for probe in others.iter().step_by(self.probes.len().div_ceil(PROBES_MAX)) {
            running.spawn(probe.succeeds());
        }
        while let Some(outcome) = running.join_next().await {
            if outcome.unwrap_or(false) {
                return Ok(());
            }
        }
        Err(self.failure)
    }
}

impl Probe {
    async fn succeeds(self) -> bool {
        match self {
            Self::Path(address) => match probe_port(address, PROBE_TIMEOUT).await {
                Ok(_) => true,
                // Kernel ports work while the socket hooks refuse for lack of a mesh proxy.
                Err(error) => error.kind() == std::io::ErrorKind::ConnectionRefused,
            },
            Self::Listener(address, closed) => match (probe_port(address, PROBE_TIMEOUT).await, closed) {
                (Err(error), Some(closed)) if error.kind() == std::io::ErrorKind::TimedOut => {
                    probe_port(closed, CLOSED_PORT_TIMEOUT).await.is_ok()
                }
                (outcome, _) => outcome.unwrap_or(false),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_keys_the_node_is_judged_by_http_routes_and_a_kernel_port_by_its_path() {
        let kernel_port = ServiceHealth {
            has_healthy_instance: true,
            is_published: true,
            bypasses_proxy: true,
            probes: vec!["10.64.0.2:6081".parse().unwrap()],
            ..ServiceHealth::default()
        };
        let both = ServiceHealth { ports: vec!["10.64.0.2:80".parse().unwrap()], ..kernel_port.clone() };
        let of_node = |services: &[ServiceHealth]| HealthCheck::of_node(services.iter(), Freshness::Stale).unwrap();
        assert!(matches!(both.check(Freshness::Stale).unwrap().probes[..], [Probe::Path(_)]));
        assert!(matches!(of_node(&[kernel_port.clone(), both]).probes[..], [Probe::Listener(..)]));
        assert!(matches!(of_node(&[kernel_port]).probes[..], [Probe::Path(_)]));
    }

    #[test]
    fn a_closed_port_fails_its_service_and_a_node_without_another_route() {
        let open = ServiceHealth { has_healthy_instance: true, is_published: true, ..ServiceHealth::default() };
        let closed = ServiceHealth { closed_port: Some(80), is_closed: true, ..open.clone() };
        assert!(matches!(closed.check(Freshness::Current), Err(Unhealthy::PortClosed(80))));
        let of_node = |services: &[&ServiceHealth]| HealthCheck::of_node(services.iter().copied(), Freshness::Current);
        assert!(matches!(of_node(&[&closed]), Err(Unhealthy::NoRouteWorks)));
        assert!(of_node(&[&closed, &open]).is_ok());
    }

    #[test]
    fn a_check_fails_in_the_family_that_the_kernel_port_refuses() {
        let health = ServiceHealth { refused_family: Some(Family::Ipv6), ..ServiceHealth::default() };
        let passes = |peer: &str| health.check_family(peer.parse().unwrap()).is_ok();
        assert_eq!(["2001:db8::1", "192.0.2.1", "::ffff:192.0.2.1", "::1"].map(passes), [false, true, true, true]);
    }

    #[tokio::test]
    async fn a_full_accept_queue_does_not_fail_a_stale_node() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let port = listener.local_addr().unwrap();
        let _queued = tokio::net::TcpStream::connect(port).await.unwrap();
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        for (probes, is_healthy) in [(vec![closed.local_addr().unwrap()], true), (Vec::new(), false)] {
            let health = ServiceHealth { has_healthy_instance: true, probes, ports: vec![port], ..Default::default() };
            assert_eq!(health.check(Freshness::Stale).unwrap().run().await.is_ok(), is_healthy);
        }
    }

    #[test]
    fn a_slot_keeps_its_share_while_its_agent_is_away() {
        let slot = ServiceHealth {
            has_healthy_instance: true,
            slot: Some(SlotInstances::HereOrNowhere),
            ..Default::default()
        };
        assert_eq!(slot.check(Freshness::Current).err(), None);
        assert_eq!(slot.check(Freshness::Stale).err(), None);
        let elsewhere = ServiceHealth { slot: Some(SlotInstances::Elsewhere), ..slot };
        assert_eq!(elsewhere.check(Freshness::Stale).err(), Some(Unhealthy::Elsewhere));
    }
}
