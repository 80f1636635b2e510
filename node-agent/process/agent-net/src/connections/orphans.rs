//! Sockets whose backends are gone: TCP connections are closed, and UDP sockets are connected to another backend.

use bpf_loader::{Reconnected, SocketTerminator, StaleUdpPeers};
use dataplane::{Failing, MapDelta, MapImage, Proto};
use model::{Instance, RoutedService, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;
use usertext::one_line;

/// How long connections stay open after their backend has gone, so that pending FINs and RSTs still arrive.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct OrphanedSockets {
    /// Removed backends whose clients' sockets have not been dealt with, and when they were removed.
    backends: BTreeMap<(Proto, SocketAddrV4), Instant>,
    udp: StaleUdpPeers,
    /// The outcome of the search for UDP sockets that is running. There is one at a time.
    reconnecting: Option<oneshot::Receiver<Reconnected>>,
}

impl OrphanedSockets {
    /// An earlier agent may have been stopped before it had dealt with them.
    pub fn adopt(image: &MapImage) -> Self {
        let backends = image.removed_backends().map(|backend| (backend, Instant::now())).collect_map();
        Self { backends, udp: StaleUdpPeers::adopt(image), reconnecting: None }
    }

    pub fn on_write(&mut self, delta: &MapDelta) {
        self.backends.extend(delta.removed_backends().map(|backend| (backend, Instant::now())));
        self.udp.on_write(delta);
    }

    /// UDP sockets also leave an instance that this node avoids as gone, although its backend stays.
    pub fn on_routing(&mut self, before: &RoutingSnapshot, routing: &RoutingSnapshot) {
        for (old, new) in before.services_changed(routing) {
            for backend in gone_udp_instances(new).difference(&gone_udp_instances(old)) {
                self.udp.on_backend_gone(*backend);
            }
        }
    }

    /// Returns the TCP backends whose connections are to be closed now, and notes the UDP backends for
    /// [`Self::reconnect_udp`]. Both only if `may_have_orphans`.
    pub fn take_due(
        &mut self,
        mut may_have_orphans: impl FnMut((Proto, SocketAddrV4)) -> bool,
    ) -> BTreeSet<SocketAddrV4> {
        let due =
            self.backends.extract_if(.., |(proto, _), since| *proto == Proto::Udp || since.elapsed() > CLOSE_GRACE);
        let mut tcp = BTreeSet::new();
        for (proto, address) in due.map(|(backend, _)| backend).filter(|backend| may_have_orphans(*backend)) {
            match proto {
                Proto::Tcp => tcp.extend([address]),
                Proto::Udp => self.udp.on_backend_gone(address),
            }
        }
        tcp
    }

    /// The peers of UDP sockets that are to be connected again now.
    pub fn take_udp_peers(&mut self, image: &MapImage) -> BTreeSet<SocketAddrV4> {
        match self.reconnecting.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return BTreeSet::new(),
            Some(Ok(outcome)) => self.udp.on_reconnected(outcome),
            Some(Err(TryRecvError::Closed)) | None => {}
        }
        self.reconnecting = None;
        self.udp.take(image)
    }

    /// Works on a separate thread, because there may be many namespaces and processes.
    pub fn reconnect_udp(&mut self, namespaces: Vec<PathBuf>, peers: BTreeSet<SocketAddrV4>) {
        let (done, outcome) = oneshot::channel();
        self.reconnecting = Some(outcome);
        tokio::task::spawn_blocking(move || {
            let outcome = bpf_loader::reconnect_udp(&namespaces, &peers);
            if outcome.sockets > 0 {
                tracing::info!(sockets = outcome.sockets, "reconnected UDP sockets: their service has changed");
            }
            done.send(outcome).ok();
        });
    }
}

fn gone_udp_instances(service: Option<&RoutedService>) -> BTreeSet<SocketAddrV4> {
    let mut gone = BTreeSet::new();
    for instance in service.iter().flat_map(|service| &service.instances).filter(|instance| !instance.is_active()) {
        if let Instance { address: IpAddr::V4(address), port, .. } = &**instance
            && matches!(Failing::of(instance), Some(Failing::Gone | Failing::CutOff))
            && dataplane::tags::accepts_udp(instance)
        {
            gone.insert(SocketAddrV4::new(*address, *port));
        }
    }
    gone
}

/// Closes the TCP connections to these backends, on a separate thread because there may be many namespaces.
pub fn close_tcp(closer: SocketTerminator, namespaces: Vec<PathBuf>, backends: BTreeSet<SocketAddrV4>) {
    tokio::task::spawn_blocking(move || {
        for netns in namespaces {
            match closer.terminate(&netns, &backends) {
                Ok(0) => {}
                Ok(closed) => {
                    tracing::info!(closed, netns = %netns.display(), "closed sockets whose backend was removed")
                }
                Err(error) => {
                    tracing::debug!(
                        error = one_line(&error),
                        netns = %netns.display(),
                        "failed to close sockets whose backend was removed"
                    )
                }
            }
        }
    });
}
