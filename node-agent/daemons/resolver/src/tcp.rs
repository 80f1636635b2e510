//! Serves TCP on one address. Connections are limited in number, per client, in duration and in queries.

use crate::framing::{framed, read_message};
use crate::responder::Responder;
use dns::Transport;
use keyed_limit::KeyedLimit;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;

const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;
const QUERIES_PER_CONNECTION_MAX: usize = 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn serve(listener: TcpListener, responder: Responder, mut stopped: oneshot::Receiver<()>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let clients = KeyedLimit::new(CONNECTIONS_PER_CLIENT_MAX);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await.map_err(io::Error::other)?;
            Ok((permit, listener.accept().await?))
        };
        let accepted: io::Result<_> = tokio::select! {
            accepted = accepted => accepted,
            _ = &mut stopped => break,
        };
        match accepted {
            Ok((permit, (stream, client))) => {
                let Some(client_permit) = clients.try_acquire(client.ip()) else { continue };
                let responder = responder.clone();
                connections.spawn(async move {
                    let _permit = (permit, client_permit);
                    if let Err(error) = serve_connection(stream, client.ip(), &responder).await {
                        tracing::debug!(%client, %error, "failed to serve a DNS connection");
                    }
                });
            }
            Err(error) => back_off(&error).await,
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(mut stream: TcpStream, client: IpAddr, responder: &Responder) -> io::Result<()> {
    let listener = stream.local_addr()?.ip();
    if responder.state_for(0).is_some_and(|state| !responder.admits(&state, listener, client)) {
        return Err(io::Error::other("the client is outside the cluster"));
    }
    for _ in 0..QUERIES_PER_CONNECTION_MAX {
        let Some(request) = with_idle_timeout(read_message(&mut stream)).await? else { return Ok(()) };
        let Some(reply) = responder.reply(responder.state_for(1).as_deref(), &request, client, Transport::Tcp) else {
            return Ok(());
        };
        let response = responder.finish(reply, Transport::Tcp).await;
        with_idle_timeout(stream.write_all(&framed(&response))).await?;
    }
    Ok(())
}

async fn with_idle_timeout<T>(tasks: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(IDLE_TIMEOUT, tasks).await.map_err(io::Error::from)?
}

async fn back_off(error: &io::Error) {
    tracing::debug!(%error, "failed to accept a DNS connection");
    tokio::time::sleep(Duration::from_millis(10)).await;
}
