//! Reverse connections: every server keeps a call open to each server of a linked region that it can reach, and serves
//! HTTP/2 inside it. So a link works in both directions while one side can open connections.
//!
//! The open calls also tell which servers are reachable. One that is not used carries nothing.

use super::transport::{ATTEMPT_TIMEOUT, Path};
use super::{CHUNKS_MAX, Regions, when_removed};
use crate::config::is_valid_name;
use cluster_state::RegionLink;
use futures::StreamExt;
use futures::future::ready;
use model::LinkId;
use server_core::clock;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::DuplexStream;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use wire::pb::TunnelPart;
use wire::pb::region_gossip_client::RegionGossipClient;

/// The metadata with the name of the server that sends it.
const SERVER_KEY: &str = "meshctl-server";
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(4);
/// How long a connection outlives its link, so that the response to the call that removed the link arrives.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// A connection that this server has opened, and on which it serves the other region.
pub(crate) struct ReverseConnection {
    pub link: LinkId,
    /// The server there, whose certificate the link's authorities have verified.
    pub address: SocketAddr,
    pub stream: DuplexStream,
}

/// The connections that wait for the RPC server.
pub(super) struct ReverseQueue(mpsc::Sender<ReverseConnection>, Mutex<mpsc::Receiver<ReverseConnection>>);

impl Default for ReverseQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Self(sender, Mutex::new(receiver))
    }
}

impl Regions {
    pub(crate) async fn next_reverse_connection(&self) -> Option<ReverseConnection> {
        self.reverse_queue.1.lock().await.recv().await
    }

    /// Keeps a reverse connection open to one server of the region.
    pub(super) async fn offer_reverse(&self, link: &RegionLink, address: SocketAddr) {
        let mut delay = RETRY_MIN;
        loop {
            let began = Instant::now();
            delay = match self.offer_once(link, address).await {
                // A connection that ends at once counts as a failure, or a flapping link would keep both sides busy.
                Ok(()) if began.elapsed() > RETRY_MAX => RETRY_MIN,
                Ok(()) | Err(_) => (delay * 2).min(RETRY_MAX),
            };
            // The jitter keeps the servers from retrying all at once.
            sleep(delay.mul_f64(0.5 + clock::random_fraction() / 2.0)).await;
        }
    }

    async fn offer_once(&self, link: &RegionLink, address: SocketAddr) -> Result<(), Status> {
        // Open the call. Each side names its server in the metadata.
        let lease = self.lease(link, &Path::Direct(address)).map_err(|error| Status::internal(error.to_string()))?;
        let (to, parts) = mpsc::channel(CHUNKS_MAX);
        let mut request = Request::new(ReceiverStream::new(parts));
        self.put_server_name(request.metadata_mut());
        let mut client = RegionGossipClient::new(Channel::clone(&lease.0));
        let response = timeout(ATTEMPT_TIMEOUT, client.reverse(request)).await;
        let response = response.map_err(|_| Status::deadline_exceeded("timed out"))??;
        let server = server_name(response.metadata())?;

        // Hand the byte stream to the RPC server. While the call is open, the address also counts as a direct path.
        let (stream, mut tunnel) = Tunnel::open(response.into_inner(), to);
        let _ = self.reverse_queue.0.send(ReverseConnection { link: link.id, address, stream }).await;
        self.contacts.with(link.id, |contact| contact.paths.direct.insert(address, server));
        tunnel.closed().await;
        self.contacts.with(link.id, |contact| contact.paths.direct.remove(&address));
        Ok(())
    }

    /// Accepts a reverse connection, and makes calls over it until it closes or `until` resolves. Returns what to send.
    pub(crate) fn accept_reverse(
        self: &Arc<Self>,
        id: LinkId,
        request: Request<Streaming<TunnelPart>>,
        until: impl Future<Output = ()> + Send + 'static,
    ) -> Result<mpsc::Receiver<TunnelPart>, Status> {
        let server = server_name(request.metadata())?;
        let (to, parts) = mpsc::channel(CHUNKS_MAX);
        let (stream, mut tunnel) = Tunnel::open(request.into_inner(), to);
        let channel = Arc::new(channel_over(stream));

        // An earlier connection of that server closes with the last of its calls.
        self.contacts.with(id, |contact| {
            let known = &mut contact.paths.reverse;
            if known.len() >= gossip::SERVERS_MAX && !known.contains_key(&server) {
                return Err(Status::resource_exhausted("too many servers of this region are connected"));
            }
            known.insert(server, Arc::clone(&channel));
            Ok(())
        })?;

        // Remove the path when the connection ends. It is found by its channel and not by the server's name, because a
        // newer connection of that server may have replaced it.
        let regions = Arc::clone(self);
        let channel = Arc::downgrade(&channel);
        tokio::spawn(async move {
            tokio::select! {
                () = tunnel.closed() => {}
                () = until => {}
                () = when_removed(Arc::clone(&regions.replica), id) => sleep(LINGER).await,
            }
            let is_other = |other: &Arc<Channel>| !Arc::downgrade(other).ptr_eq(&channel);
            regions.contacts.with(id, |contact| contact.paths.reverse.retain(|_, other| is_other(other)));
        });
        Ok(parts)
    }

    pub(crate) fn put_server_name(&self, metadata: &mut MetadataMap) {
        if let Ok(name) = self.server.parse() {
            metadata.insert(SERVER_KEY, name);
        }
    }
}

fn server_name(metadata: &MetadataMap) -> Result<String, Status> {
    let name = metadata.get(SERVER_KEY).and_then(|name| name.to_str().ok()).filter(|name| is_valid_name(name));
    name.map(str::to_owned).ok_or_else(|| Status::invalid_argument("missing or invalid name of the server"))
}

/// The call that carries a byte stream. Dropping it ends the call.
struct Tunnel {
    closed: oneshot::Receiver<()>,
    _cancel: oneshot::Sender<()>,
}

impl Tunnel {
    fn open(inbound: Streaming<TunnelPart>, to: mpsc::Sender<TunnelPart>) -> (DuplexStream, Self) {
        let (open, closed) = oneshot::channel::<()>();
        let (cancel, cancelled) = oneshot::channel::<()>();
        // The stream owns `open`, so `closed` resolves when the stream is dropped.
        let inbound = inbound.take_until(cancelled).map(move |part| {
            let _held = &open;
            part
        });
        (http_util::byte_stream(inbound, to), Self { closed, _cancel: cancel })
    }

    async fn closed(&mut self) {
        let _ = (&mut self.closed).await;
    }
}

/// It needs no pings, because the connection around it has them.
fn channel_over(stream: DuplexStream) -> Channel {
    let endpoint = Endpoint::from_static("http://region")
        .initial_stream_window_size(pki::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(pki::SHARED_CALLS_MAX * pki::STREAM_WINDOW_BYTES);
    // There is no second stream to reconnect with.
    let mut stream = Some(stream);
    let open = move || ready(stream.take().ok_or_else(|| io::ErrorKind::NotConnected.into()));
    pki::Connector::new(open).connect_lazy(&endpoint)
}
