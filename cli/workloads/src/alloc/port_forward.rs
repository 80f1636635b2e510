//! `meshctl port-forward`: lets programs on this machine reach one instance. Each connection has a websocket of its own.

use super::websocket::{Socket, connect};
use super::{pick_from_job, resolve};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::host::runtime;
use futures::{SinkExt, StreamExt};
use nomad_api::Allocation;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::Message;

const CHUNK_BYTES: usize = 64 << 10;

#[derive(Args)]
pub struct Options {
    /// Treat the name as the ID of an allocation, or a prefix of it
    #[arg(long)]
    alloc: bool,
    /// Pick an allocation of this group of the job
    #[arg(long, value_name = "NAME", conflicts_with = "alloc")]
    group: Option<String>,
    /// A job, or a service of the Compose file in this directory
    name: String,
    /// The instance's TCP port, as a number or a label, after another local port if you like; 0 is any free one
    #[arg(value_name = "[LOCAL:]PORT")]
    port: String,
}

struct Target {
    endpoint: Endpoint,
    /// With the group. `None` if the user has named the allocation.
    job: Option<(String, Option<String>)>,
    alloc_id: Mutex<String>,
    port: String,
}

/// Runs until it is interrupted.
pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let (local, port) = match options.port.split_once(':') {
        Some((local, port)) => (local.parse().ok().with_context(|| format!("invalid local port `{local}`"))?, port),
        None => (options.port.parse().unwrap_or(0_u16), options.port.as_str()),
    };
    let of_project = if options.alloc { None } else { crate::compose::job_of_service(endpoint, &options.name)? };
    let (endpoint, name) = of_project.unwrap_or_else(|| (endpoint.clone(), options.name.clone()));
    let alloc: Allocation = if options.alloc {
        resolve(&endpoint, &name)?.decode()?
    } else {
        pick_from_job(&endpoint, &name, options.group.as_deref())?
    };
    let job = (!options.alloc).then(|| (name, options.group.clone()));
    let target = Arc::new(Target { endpoint, job, alloc_id: Mutex::new(alloc.id.clone()), port: port.to_owned() });

    runtime()?.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
        let listener =
            listener.with_context(|| format!("failed to bind 127.0.0.1:{local}; write another as LOCAL:{port}"))?;
        // Fail now if the token may not connect, or if nothing listens there.
        target.open(&alloc.id).await?.close(None).await?;
        println!(
            "Forwarding {} to port {port} of allocation {:.8} (job {} in namespace {}); press Ctrl-C to stop",
            listener.local_addr()?,
            alloc.id,
            alloc.job_id,
            alloc.namespace
        );
        loop {
            let (client, _) = listener.accept().await.context("failed to accept a connection")?;
            let target = Arc::clone(&target);
            tokio::spawn(async move {
                if let Err(error) = target.forward(client).await {
                    eprintln!("Warning: {error:#}");
                }
            });
        }
    })
}

impl Target {
    async fn forward(&self, client: TcpStream) -> Result<()> {
        let id = self.alloc_id.lock().await.clone();
        let socket = match self.open(&id).await {
            Ok(socket) => socket,
            Err(error) => self.open(&self.successor_of(&id).await?.ok_or(error)?).await?,
        };
        client.set_nodelay(true)?;
        relay(client, socket).await
    }

    async fn open(&self, id: &str) -> Result<Socket> {
        connect(&self.endpoint, &format!("/v1/client/allocation/{id}/port-forward?port={}", encode(&self.port))).await
    }

    /// Another allocation of the job, if this one has ended.
    async fn successor_of(&self, id: &str) -> Result<Option<String>> {
        let Some((job, group)) = self.job.clone() else { return Ok(None) };
        let endpoint = self.endpoint.clone();
        let path = format!("/v1/allocation/{id}");
        let find = move || -> Result<Option<String>> {
            if endpoint.get_optional::<Allocation>(&path)?.is_some_and(|alloc| alloc.client_status == "running") {
                return Ok(None);
            }
            let next = pick_from_job(&endpoint, &job, group.as_deref())?;
            ensure!(next.client_status == "running", "job {job} has no running allocation");
            Ok(Some(next.id))
        };
        let next = tokio::task::spawn_blocking(find).await??;
        if let Some(next) = &next {
            println!("Allocation {id:.8} has ended; forwarding to {next:.8}");
            self.alloc_id.lock().await.clone_from(next);
        }
        Ok(next)
    }
}

/// An empty frame ends its direction.
async fn relay(client: TcpStream, socket: Socket) -> Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut to_node, mut from_node) = socket.split();
    let send = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let length = from_client.read(&mut buffer).await?;
            to_node.send(Message::binary(buffer[..length].to_vec())).await?;
            if length == 0 {
                return anyhow::Ok(());
            }
        }
    };
    let receive = async {
        while let Some(message) = from_node.next().await {
            match message.context("lost the connection to the node")? {
                Message::Binary(bytes) if bytes.is_empty() => return Ok(to_client.shutdown().await?),
                Message::Binary(bytes) => to_client.write_all(&bytes).await?,
                Message::Close(_) => break,
                _ => {}
            }
        }
        bail!("the instance has reset a connection")
    };
    let relayed = tokio::try_join!(send, receive);
    // The node may have closed it first.
    let _ = to_node.close().await;
    relayed.map(drop)
}
