//! The instance's side of the mesh: accepts tunnels at the node's listener and at sidecar ports, and leads their
//! connections to instances.
//!
//! ```text
//! TLS handshake ─> Open or Forward ─> identify the caller ─> admit ─> Answer ─> relay ─> settle ─┐
//!                        ^─────────────────────────── idle ──────────────────────────────────────┘
//! ```

mod admission;

pub use admission::{LocalInstance, Request};

use crate::gateway::{self, Forward};
use crate::http::FirstConnection;
use crate::net::{self, socket};
use crate::protocol::{Exposed, Inbound};
use crate::tls::{ClientHello, HandshakeError, Identity, Protocol, Session};
use crate::tunnel::{self, Answer, Frame, Open, Tunnel, TunnelStream};
use crate::worker::{Accepted, Activity, Connection, Listener, Worker};
use ingress::log_failure;
use model::mesh::identity::node_of_gateway;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use traffic::MeshRefusal;

/// The time limit for the TLS handshake and the first frame together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for connecting a health check to its service.
const EXPOSED_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The accepting end of one tunnel.
///
/// Its methods take the tunnel by value, and return it if it can still be used. `own` is always the certificate that
/// this end has presented, and so names the service that the caller has asked for.
struct TunnelServer<'a> {
    worker: &'a Worker,
    listener: &'a Listener,
    /// The sidecar port at which the tunnel has arrived, or `None` at the node's listener.
    sidecar: Option<&'a Inbound>,
    peer: SocketAddr,
    connection: &'a Connection,
}

/// A caller that has been let through, and whose instance has accepted a connection.
struct Admitted {
    instance: LocalInstance,
    upstream: FirstConnection,
    /// Whether the connection is read as HTTP, so that intentions are applied to each of its requests.
    is_http: bool,
}

/// Serves the connections of a tunnel, one after another, until the tunnel is closed.
pub async fn serve_tunnel(worker: &Worker, accepted: Accepted<'_>, sidecar: Option<&Inbound>) {
    let Accepted { socket, peer, listener, connection } = accepted;
    let server = TunnelServer { worker, listener, sidecar, peer, connection };

    // The handshake is boxed, so that an open tunnel does not keep its large state.
    let Some((own, mut tunnel, mut frame)) = Box::pin(server.establish(socket)).await else { return };

    // A node that checks whether this gateway is alive uses the tunnel for heartbeats only.
    if let Frame::Signal(first) = frame
        && node_of_gateway(&own.name).is_some()
    {
        return Box::pin(gateway::answer_node(tunnel, first, connection)).await;
    }

    loop {
        tunnel = match server.serve_connection(&own, tunnel, frame).await {
            Some(tunnel) => tunnel,
            None => return,
        };

        // Wait for the next connection. An idle tunnel holds a permit, so none is kept while permits are scarce.
        if !tunnel.is_reusable() || listener.is_closed() || listener.is_near_connection_limit() {
            return;
        }
        connection.set(Activity::Idle { seconds: 0 }, None);
        frame = match tunnel.next_frame().await {
            Ok(frame) => frame,
            // The client has closed its idle tunnel. The tunnel itself logs any other error.
            Err(_) => return,
        };

        // Close an outdated tunnel. The client then makes a new one, with the current certificate, CAs and listener.
        if listener.is_closed() || !worker.shared.tables.borrow().identities.is_current(&own) {
            return;
        }
    }
}

/// Connects one of the node's health checks to the service, without TLS.
pub async fn serve_exposed(accepted: Accepted<'_>, exposed: &Exposed) {
    let Accepted { socket: client, peer, listener, .. } = accepted;
    if !exposed.clients.contains(&peer.ip()) {
        log_failure!("refused {peer} at {}: the port is exposed only to the node's health checks", exposed.listen);
        return socket::reset_on_close(&client);
    }
    match timeout(EXPOSED_CONNECT_TIMEOUT, listener.netns.connect(exposed.to)).await {
        Ok(Ok(service)) => return net::relay(client, service, None).await,
        Ok(Err(error)) => log_failure!("failed to connect a health check to {}: {error}", exposed.to),
        Err(_) => log_failure!("timed out connecting a health check to {}", exposed.to),
    }
    socket::reset_on_close(&client);
}

impl TunnelServer<'_> {
    /// Performs the TLS handshake, and reads the first frame. Returns `None` after a failure, which it has reported.
    async fn establish(&self, mut socket: TcpStream) -> Option<(Arc<Identity>, Box<Tunnel>, Frame)> {
        let peer = self.peer;
        let is_known_node = self.worker.shared.tables.borrow().nodes.is_overlay_address(peer.ip());
        let limit = if is_known_node { &self.listener.node_handshakes } else { &self.listener.other_handshakes };
        let establishing = async {
            let (own, session) = self.handshake(&mut socket).await?;
            let mut tunnel = Tunnel::new(socket, session);
            // The tunnel logs its own errors.
            let first_frame = tunnel.next_frame().await.ok()?;
            Some((own, tunnel, first_frame))
        };
        match timeout(HANDSHAKE_TIMEOUT, limit.run(establishing)).await {
            Ok(Some(established)) => established,
            Ok(None) => {
                log_failure!("dropped the TLS handshake with {peer}: too many handshakes are in progress");
                None
            }
            Err(_) => {
                log_failure!("timed out waiting for the TLS handshake and first frame of {peer}");
                None
            }
        }
    }

    /// Performs the server's side of mutual TLS, which keeps out every client without a certificate of the mesh.
    async fn handshake(&self, socket: &mut TcpStream) -> Option<(Arc<Identity>, Session)> {
        let peer = self.peer;
        let hello = match ClientHello::read(socket).await {
            Ok(hello) => hello,
            Err(error) if error.is_closed_by_peer() => return None,
            Err(error) => {
                log_failure!("failed to read the TLS ClientHello from {peer}: {error}");
                return None;
            }
        };

        // Choose the certificate. A sidecar port has one service; at the node's listener, the client names a service.
        let identities = Arc::clone(&self.worker.shared.tables.borrow().identities);
        let own = match self.sidecar {
            Some(sidecar) => identities.get(&sidecar.service),
            None => hello.server_name.as_deref().and_then(|name| identities.by_server_name(name)),
        };
        let Some(own) = own else {
            log_failure!("declined TLS from {peer}: this node has no certificate for the service that it asks for");
            hello.decline(socket).await;
            return None;
        };
        let Some(protocol) = hello.choose(self.protocols()) else {
            log_failure!("declined TLS from {peer}: it offers no protocol that this listener speaks");
            hello.decline(socket).await;
            return None;
        };

        match hello.accept(socket, own, protocol).await {
            Ok(session) => Some((Arc::clone(own), session)),
            Err(error) => {
                self.on_failed_handshake(own, &error);
                None
            }
        }
    }

    /// The protocols that this listener speaks, the preferred one first.
    fn protocols(&self) -> &'static [Protocol] {
        match self.sidecar {
            None => &[Protocol::Tunnel],
            // Reusable tunnels are not offered here, because idle ones would count against the job's connection limit.
            Some(sidecar) if sidecar.settings.max_connections.is_some() => &[Protocol::Single, Protocol::Native],
            Some(_) => &[Protocol::Tunnel, Protocol::Single, Protocol::Native],
        }
    }

    fn on_failed_handshake(&self, own: &Identity, error: &HandshakeError) {
        if let Some(reason) = error.refusal() {
            // The source is left empty, because a rejected certificate proves no name.
            self.worker.shared.refusals.lock().record("", &own.name, reason, Some(self.peer.ip()), &error.to_string());
        } else if !error.is_closed_by_peer() {
            log_failure!("the TLS handshake with {} for `{}` failed: {error}", self.peer, own.name);
        }
    }

    /// Serves the connection that `first_frame` begins, until that connection has ended.
    async fn serve_connection(
        &self,
        own: &Identity,
        mut tunnel: Box<Tunnel>,
        first_frame: Frame,
    ) -> Option<Box<Tunnel>> {
        self.connection.set(Activity::Busy, None);

        // A tunnel can outlive the certificate that its handshake has checked.
        if tunnel.peer.valid_until < SystemTime::now() {
            self.record_refusal(own, &tunnel, MeshRefusal::ExpiredCertificate, "expired while its tunnel was open");
            let _ = tunnel.answer(Answer::Expired).await;
            return None;
        }

        // Find out who calls, and for which instance.
        let identified = match first_frame {
            // The peer calls for itself, so its certificate names the caller.
            Frame::Open(open) => Ok((Arc::clone(&tunnel.peer.identity), open)),
            // The peer has asked for this node's gateway, which passes the connection on to another site.
            Frame::Forward(json) if node_of_gateway(&own.name).is_some() => {
                let call = Forward::decode(&json)?;
                Box::pin(gateway::serve_local(self.worker, &mut tunnel, call, self.connection)).await;
                return Some(tunnel);
            }
            // The peer claims to be a gateway that brings a caller from another site.
            Frame::Forward(json) if self.sidecar.is_none() => {
                self.forwarded_identity(own, &tunnel, Forward::decode(&json)?)
            }
            _ => {
                log_failure!("closed the tunnel from {}: its frame cannot begin a connection here", self.peer);
                return None;
            }
        };
        match identified {
            Ok((source, open)) => self.serve_caller(own, tunnel, source, open).await,
            Err(answer) => refuse(tunnel, answer).await,
        }
    }

    /// Returns the identity that the peer forwards, and what that caller asks for. Only the gateways of this network
    /// may forward an identity: any other peer could use that to pass as any service.
    fn forwarded_identity(&self, own: &Identity, tunnel: &Tunnel, call: Forward) -> Result<(Arc<str>, Open), Answer> {
        let Forward { caller, instance: target, is_ipv6, is_http, .. } = call;
        let forwarder = &tunnel.peer.identity;
        if self.worker.shared.tables.borrow().gateways.may_forward_identity(forwarder) {
            return Ok((caller.into(), Open { target, source: None, is_ipv6, is_http }));
        }
        // A gateway's certificate is no sign of forgery: this node may not have learnt of the gateway yet.
        if node_of_gateway(forwarder).is_some() {
            log_failure!("refused a connection from `{forwarder}`: it is not known as a gateway of this network");
            return Err(Answer::NotReady);
        }
        self.record_refusal(own, tunnel, MeshRefusal::ForgedSource, "named another caller, and is no gateway");
        Err(Answer::ForgedSource)
    }

    fn record_refusal(&self, own: &Identity, tunnel: &Tunnel, reason: MeshRefusal, detail: &str) {
        let mut refusals = self.worker.shared.refusals.lock();
        refusals.record(&tunnel.peer.identity, &own.name, reason, Some(self.peer.ip()), detail);
    }

    /// Admits or refuses a caller whose identity is `source`, and carries its connection to the end.
    async fn serve_caller(
        &self,
        own: &Identity,
        mut tunnel: Box<Tunnel>,
        source: Arc<str>,
        open: Open,
    ) -> Option<Box<Tunnel>> {
        // Connect to the instance before answering, so that the caller can still try another instance.
        let Admitted { instance, upstream, is_http } = match self.admit(own, &source, open).await {
            Ok(admitted) => admitted,
            Err(answer) => return refuse(tunnel, answer).await,
        };
        if tunnel.answer(Answer::Accepted).await.is_err() {
            // The instance must not take the lost caller for one that connected and regularly sent nothing.
            if let FirstConnection::Local(upstream) = &upstream {
                socket::reset_on_close(upstream);
            }
            return None;
        }

        // From now on, the worker ends the connection if intentions come to deny it, or if the allocation goes away.
        let activity = Activity::Admitted { source: Arc::clone(&source), protection: instance.protection.clone() };
        self.connection.set(activity, Some(&instance.netns));
        match upstream {
            FirstConnection::Local(upstream) if !is_http => {
                drop(instance);
                tunnel::relay(upstream, &mut tunnel, None).await;
            }
            upstream => tunnel = Box::pin(self.serve_as_stream(tunnel, source, instance, upstream, is_http)).await?,
        }

        // Wait until both sides have ended the connection, so that the tunnel is clean for the next one.
        self.connection.set(Activity::Busy, None);
        tunnel.settle().await;
        Some(tunnel)
    }

    /// Finds the instance, applies the intentions, and connects to the instance.
    async fn admit(&self, own: &Identity, source: &str, open: Open) -> Result<Admitted, Answer> {
        let shared = &self.worker.shared;
        let instance = match self.sidecar {
            Some(sidecar) => LocalInstance::of_sidecar(shared, sidecar, &self.listener.netns, self.peer.ip()),
            None => {
                let request = Request { source, destination: &own.name, peer: self.peer, open };
                LocalInstance::find(shared, &shared.tables(), &request)?
            }
        };

        // HTTP is authorized request by request. Its connection is refused only if no request could be allowed.
        let is_http = open.is_http || self.worker.http.authorizes(&instance.protection.service, &instance.settings);
        if !is_http || instance.denies_every_request(source) {
            instance.authorize(source)?;
        }

        let upstream = self.worker.http.accept(&instance, source).await?;
        Ok(Admitted { instance, upstream, is_http })
    }

    /// Lends the tunnel out as a byte stream, for the HTTP engine or a terminating gateway.
    async fn serve_as_stream(
        &self,
        tunnel: Box<Tunnel>,
        source: Arc<str>,
        instance: LocalInstance,
        upstream: FirstConnection,
        is_http: bool,
    ) -> Option<Box<Tunnel>> {
        // The stream sends the tunnel back when it is dropped.
        let (give_back, returned) = oneshot::channel();
        let client = TunnelStream::new(tunnel, |tunnel| drop(give_back.send(tunnel)));
        self.worker.http.serve_inbound(client, source, instance, upstream, is_http).await;
        returned.await.ok()
    }
}

/// Refuses one connection. The tunnel stays usable for the next one, unless sending the answer fails.
async fn refuse(mut tunnel: Box<Tunnel>, answer: Answer) -> Option<Box<Tunnel>> {
    tunnel.answer(answer).await.ok()?;
    Some(tunnel)
}
