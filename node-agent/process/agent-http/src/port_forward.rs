//! Carries one TCP connection to a port of an allocation over a websocket, in binary frames. An empty frame ends its
//! direction.

use super::exec::{CLOSE_TIMEOUT, PING_INTERVAL, check_enabled, serve};
use super::params::{HttpResult, QueryParams, alloc_id};
use crate::ApiState;
use axum::Extension;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http_util::{HttpError, Revocation};
use model::{AllocId, Allocation};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;
use tokio::time::{interval, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CHUNK_BYTES: usize = 64 << 10;

/// Where a port of an allocation may be.
struct Target {
    /// `None` is the node's own.
    netns: Option<PathBuf>,
    addresses: Vec<SocketAddr>,
}

pub async fn open(
    State(agent): State<ApiState>,
    Path(id): Path<String>,
    params: QueryParams,
    until: Option<Extension<Revocation>>,
    upgrade: WebSocketUpgrade,
) -> HttpResult {
    check_enabled(&agent)?;
    let port = params.get("port").ok_or_else(|| HttpError::bad_request("`?port` is required"))?;
    let permit = agent.acquire_reader_permit()?;
    let id = alloc_id(&id)?;
    let stream = find_target(&agent, id, port).await?.connect().await.map_err(|error| {
        tracing::info!(alloc = %id, port, %error, "failed to connect to a forwarded port");
        HttpError::new(StatusCode::CONFLICT, format!("failed to connect to port {port} of the allocation: {error}"))
    })?;
    Ok(serve(upgrade, until, permit, |socket| relay(socket, stream)))
}

/// `port` is a number or a label.
async fn find_target(agent: &ApiState, id: AllocId, port: &str) -> Result<Target, HttpError> {
    let not_running = || HttpError::new(StatusCode::NOT_FOUND, "the allocation has no running task on this node");
    let listed = agent.allocs.list().await.into_iter().find(|listed| listed.alloc.id == id).ok_or_else(not_running)?;
    let mut networks = Vec::new();
    for task in listed.alloc.task_group().into_iter().flat_map(|group| &group.tasks) {
        if let Ok(handle) = agent.allocs.task(id, Some(task.name.clone())).await
            && let Ok(Some(spec)) = handle.spec()
        {
            networks.push(spec.netns);
        }
    }
    if networks.is_empty() {
        return Err(not_running());
    }

    let alloc = &listed.alloc;
    let allocated = alloc.ports.iter().find(|one| one.label == port || port.parse() == Ok(one.to));
    // Without a network of its own, only the ports that the node has given it are the allocation's.
    let shared =
        networks.into_iter().flatten().next().filter(|_| allocated.is_none() || listed.report.address.is_some());
    let Some(netns) = shared else {
        let allocated = allocated.or_else(|| alloc.ports.iter().find(|one| port.parse() == Ok(one.host_port)));
        let undeclared = format!("the allocation is in the node's network, and its job does not declare port {port}");
        let address =
            allocated.ok_or_else(|| HttpError::bad_request(undeclared))?.socket_addr(agent.description.node().address);
        return Ok(Target { netns: None, addresses: vec![address] });
    };
    let number = allocated.map(|one| one.to).or(port.parse().ok());
    let number = number.ok_or_else(|| HttpError::bad_request(format!("the allocation has no port `{port}`")))?;
    if is_upstream(alloc, number) {
        return Err(HttpError::bad_request(format!("port {number} is an upstream, which leads to another service")));
    }
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
    let addresses = listed.report.address.into_iter().chain(loopback).map(|address| SocketAddr::new(address, number));
    Ok(Target { netns: Some(netns), addresses: addresses.collect() })
}

fn is_upstream(alloc: &Allocation, port: u16) -> bool {
    let services = alloc.task_group().into_iter().flat_map(|group| group.all_services());
    let mut upstreams = services.flat_map(|service| &service.connect).flat_map(|connect| &connect.upstreams);
    upstreams.any(|upstream| upstream.bind_port == port)
}

impl Target {
    async fn connect(self) -> io::Result<TcpStream> {
        let (reply, connected) = oneshot::channel();
        // The thread stays in the namespace, so it must not be one of a pool.
        std::thread::Builder::new().spawn(move || reply.send(self.connect_here()))?;
        let stream = connected.await.map_err(io::Error::other)??;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream)
    }

    /// Fails with the error of the first address.
    fn connect_here(self) -> io::Result<std::net::TcpStream> {
        if let Some(netns) = &self.netns {
            setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
        }
        let mut first_error = None;
        for address in &self.addresses {
            match std::net::TcpStream::connect_timeout(address, CONNECT_TIMEOUT) {
                Ok(stream) => return Ok(stream),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
    }
}

async fn relay(socket: WebSocket, stream: TcpStream) {
    let (to_client, mut from_client) = socket.split();
    let (from_port, to_port) = stream.into_split();
    // The client closes the websocket when both directions have ended.
    tokio::select! {
        _ = send(from_port, to_client) => {}
        _ = receive(&mut from_client, to_port) => return,
    }
    // Closing a connection with unread data resets it, and the client would lose the last frames.
    let _ = timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = from_client.next().await {} }).await;
}

/// Returns when either connection has failed. The pings find a client that has vanished.
async fn send(mut from: OwnedReadHalf, mut to: SplitSink<WebSocket, Message>) -> Result<(), axum::Error> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut pings = interval(PING_INTERVAL);
    let mut is_open = true;
    loop {
        let message = tokio::select! {
            read = from.read(&mut buffer), if is_open => {
                let Ok(length) = read else { return to.close().await };
                is_open = length > 0;
                Message::Binary(Bytes::copy_from_slice(&buffer[..length]))
            }
            _ = pings.tick() => Message::Ping(Bytes::new()),
        };
        to.send(message).await?;
    }
}

async fn receive(from: &mut SplitStream<WebSocket>, mut to: OwnedWriteHalf) {
    while let Some(Ok(message)) = from.next().await {
        // A program that has closed the connection takes nothing more, but its last words are still on their way.
        let _ = match message {
            Message::Binary(bytes) if bytes.is_empty() => to.shutdown().await,
            Message::Binary(bytes) => to.write_all(&bytes).await,
            Message::Close(_) | Message::Text(_) => return,
            Message::Ping(_) | Message::Pong(_) => Ok(()),
        };
    }
}
