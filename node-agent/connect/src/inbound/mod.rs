//! The destination's side: accepts tunnels at the node's listener and at sidecar ports, and leads their connections to
//! instances.

mod admission;

pub use admission::{LocalInstance, Request};

use crate::gateway::{self, Forward};
use crate::http::FirstConnection;
use crate::net::{self, socket};
use crate::protocol::{Exposed, Inbound};
use crate::tables::Verdict;
use crate::tls::{ClientHello, HandshakeError, Identity, Protocol, Session};
use crate::tunnel::{self, Answer, Frame, Open, Tunnel, TunnelStream};
use crate::worker::{Accepted, Activity, Connection, Listener, Worker};
use model::mesh::identity::node_of_gateway;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use traffic::Refusal;

/// For the TLS handshake and the first frame.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// For connecting a health check to its service.
const EXPOSED_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A tunnel's server.
struct Server<'a> {
    worker: &'a Worker,
    listener: &'a Listener,
    /// `None` at the node's listener.
    sidecar: Option<&'a Inbound>,
    peer: SocketAddr,
    connection: &'a Connection,
}

/// Serves the connections of a tunnel, one after another, until it is closed.
pub async fn serve_tunnel(worker: &Worker, accepted: Accepted<'_>, sidecar: Option<&Inbound>) {
    let Accepted { socket, peer, listener, connection } = accepted;
    let server = Server { worker, listener, sidecar, peer, connection };
    // Handshakes are rare, and their state is large.
    let Some((own, mut tunnel, mut open)) = Box::pin(server.establish(socket)).await else { return };
    if let (Frame::Signal(first), Some(_)) = (&open, node_of_gateway(&own.name)) {
        return Box::pin(gateway::answer_node(tunnel, *first, connection)).await;
    }
    loop {
        let Some(returned) = server.serve(&own, tunnel, open).await else { return };
        tunnel = returned;
        if !tunnel.is_reusable() || listener.is_crowded() {
            return;
        }
        connection.set(Activity::Idle { seconds: 0 }, None);
        let Ok(next) = tunnel.next_frame().await else { return };
        // The client then makes a new tunnel, with the current certificate, CAs and listener.
        if listener.is_closed() || !worker.shared.tables.borrow().identities.is_current(&own) {
            return;
        }
        open = next;
    }
}

/// Connects one of the node's health checks to the service.
pub async fn serve_exposed(accepted: Accepted<'_>, exposed: &Exposed) {
    let Accepted { socket: client, peer, listener, .. } = accepted;
    if exposed.clients.contains(&peer.ip())
        && let Ok(Ok(service)) = timeout(EXPOSED_CONNECT_TIMEOUT, listener.netns.connect(exposed.to)).await
    {
        return net::relay(client, service, None).await;
    }
    socket::reset_on_close(&client);
}

impl Server<'_> {
    async fn establish(&self, mut socket: TcpStream) -> Option<(Arc<Identity>, Box<Tunnel>, Frame)> {
        let is_node = self.worker.shared.tables.borrow().nodes.is_overlay_address(self.peer.ip());
        let first_open = async {
            let (own, session) = self.handshake(&mut socket).await?;
            let mut tunnel = Tunnel::new(socket, session);
            let open = tunnel.next_frame().await.ok()?;
            Some((own, tunnel, open))
        };
        timeout(HANDSHAKE_TIMEOUT, self.listener.handshakes(is_node).run(first_open)).await.ok()??
    }

    /// This rejects port scanners and clients without a service's certificate.
    async fn handshake(&self, socket: &mut TcpStream) -> Option<(Arc<Identity>, Session)> {
        let hello = ClientHello::read(socket).await.ok()?;
        let identities = Arc::clone(&self.worker.shared.tables.borrow().identities);
        let own = match self.sidecar {
            Some(sidecar) => identities.get(&sidecar.service),
            None => hello.server_name.as_deref().and_then(|name| identities.by_server_name(name)),
        };
        let (Some(own), Some(protocol)) = (own, hello.choose(self.protocols())) else {
            hello.decline(socket).await;
            return None;
        };
        let session = hello.accept(socket, own, protocol).await;
        Some((Arc::clone(own), session.inspect_err(|error| self.on_failed_handshake(own, error)).ok()?))
    }

    fn protocols(&self) -> &'static [Protocol] {
        match self.sidecar {
            None => &[Protocol::Tunnel],
            // Idle tunnels would count against the limit.
            Some(sidecar) if sidecar.settings.max_connections.is_some() => &[Protocol::Single, Protocol::Native],
            Some(_) => &[Protocol::Tunnel, Protocol::Single, Protocol::Native],
        }
    }

    fn on_failed_handshake(&self, own: &Identity, error: &HandshakeError) {
        if let Some(reason) = error.refusal() {
            self.worker.shared.refusals.lock().record("", &own.name, reason, Some(self.peer.ip()), &error.to_string());
        }
    }

    /// Serves one connection. Returns the tunnel when that has ended.
    async fn serve(&self, own: &Identity, mut tunnel: Box<Tunnel>, first: Frame) -> Option<Box<Tunnel>> {
        self.connection.set(Activity::Busy, None);
        if self.has_expired(own, &tunnel) {
            drop(tunnel.answer(Answer::Expired).await);
            return None;
        }
        let requested = match first {
            Frame::Open(open) => Ok((Arc::clone(&tunnel.peer.identity), open)),
            Frame::Forward(json) if node_of_gateway(&own.name).is_some() => {
                let call = Forward::decode(&json)?;
                Box::pin(gateway::serve_local(self.worker, &mut tunnel, call, self.connection)).await;
                return Some(tunnel);
            }
            Frame::Forward(json) if self.sidecar.is_none() => self.vouched(own, &tunnel, Forward::decode(&json)?),
            _ => return None,
        };
        match requested {
            Ok((source, open)) => self.serve_caller(own, tunnel, source, open).await,
            Err(answer) => tunnel.answer(answer).await.ok().map(|()| tunnel),
        }
    }

    fn has_expired(&self, own: &Identity, tunnel: &Tunnel) -> bool {
        let has_expired = tunnel.peer.valid_until < SystemTime::now();
        if has_expired {
            self.record(own, tunnel, Refusal::ExpiredCertificate, "expired while its tunnel was open");
        }
        has_expired
    }

    /// The caller that a gateway of this network names.
    fn vouched(&self, own: &Identity, tunnel: &Tunnel, call: Forward) -> Result<(Arc<str>, Open), Answer> {
        let Forward { caller, instance: target, is_ipv6, is_http, .. } = call;
        if self.worker.shared.tables.borrow().gateways.is_voucher(&tunnel.peer.identity) {
            return Ok((caller.into(), Open { target, source: None, is_ipv6, is_http }));
        }
        // This node may not have learnt of the gateway yet.
        if node_of_gateway(&tunnel.peer.identity).is_some() {
            return Err(Answer::NotReady);
        }
        self.record(own, tunnel, Refusal::ForgedSource, "named another caller, and is no gateway");
        Err(Answer::ForgedSource)
    }

    fn record(&self, own: &Identity, tunnel: &Tunnel, reason: Refusal, detail: &str) {
        self.worker.shared.refusals.lock().record(
            &tunnel.peer.identity,
            &own.name,
            reason,
            Some(self.peer.ip()),
            detail,
        );
    }

    async fn serve_caller(
        &self,
        own: &Identity,
        mut tunnel: Box<Tunnel>,
        source: Arc<str>,
        open: Open,
    ) -> Option<Box<Tunnel>> {
        let (instance, service, is_http) = match self.admit(own, &source, open).await {
            Ok(admitted) => admitted,
            Err(answer) => return tunnel.answer(answer).await.ok().map(|()| tunnel),
        };
        if tunnel.answer(Answer::Accepted).await.is_err() {
            if let FirstConnection::Local(service) = &service {
                socket::reset_on_close(service);
            }
            return None;
        }
        let admitted = Activity::Admitted { source: Arc::clone(&source), protection: instance.protection.clone() };
        self.connection.set(admitted, Some(&instance.netns));
        match service {
            FirstConnection::Local(service) if !is_http => {
                drop(instance);
                tunnel::relay(service, &mut tunnel, None).await;
            }
            first => tunnel = Box::pin(self.serve_stream(tunnel, source, instance, first, is_http)).await?,
        }
        self.connection.set(Activity::Busy, None);
        tunnel.settle().await;
        Some(tunnel)
    }

    /// Returns the instance, a connection to it, and whether intentions are applied to each of its requests.
    async fn admit(
        &self,
        own: &Identity,
        source: &str,
        open: Open,
    ) -> Result<(LocalInstance, FirstConnection, bool), Answer> {
        let shared = &self.worker.shared;
        let instance = match self.sidecar {
            Some(sidecar) => LocalInstance::of_sidecar(shared, sidecar, &self.listener.netns, self.peer.ip()),
            None => {
                let request = Request { source, destination: &own.name, peer: self.peer, open };
                LocalInstance::find(shared, &shared.tables(), &request)?
            }
        };
        let is_http = open.is_http || self.worker.http.authorizes(&instance.protection.service, &instance.settings);
        let has_path_intention = || shared.tables.borrow().has_path_intention(source, &instance.protection.service);
        if !is_http || (instance.verdict(source) == Verdict::Deny && !has_path_intention()) {
            instance.authorize(source)?;
        }
        let service = self.worker.http.accept(&instance, source).await?;
        Ok((instance, service, is_http))
    }

    async fn serve_stream(
        &self,
        tunnel: Box<Tunnel>,
        source: Arc<str>,
        instance: LocalInstance,
        first: FirstConnection,
        is_http: bool,
    ) -> Option<Box<Tunnel>> {
        let (give_back, returned) = oneshot::channel();
        let client = TunnelStream::new(tunnel, |tunnel| drop(give_back.send(tunnel)));
        self.worker.http.serve_inbound(client, source, instance, first, is_http).await;
        returned.await.ok()
    }
}
