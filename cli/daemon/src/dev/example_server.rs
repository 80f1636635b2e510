//! `meshctl example-server`: the program of the example jobs, so that they need nothing but this binary.

use super::example_client::fetch;
use anyhow::{Context, Result};
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use clap::Args;
use cli_base::client::env_var;
use cli_base::output::short_id;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::TcpListener;

#[derive(Args)]
pub struct Options {
    /// The port to listen on
    #[arg(long)]
    port: u16,
    /// The IP address to listen on [default: all]
    #[arg(long, value_name = "IP")]
    bind: Option<IpAddr>,
    /// Call this URL for each request, and include its response
    #[arg(long, value_name = "URL")]
    upstream: Option<String>,
}

pub fn run(options: Options) -> Result<()> {
    let port = options.port;
    let addresses: Vec<SocketAddr> = match options.bind {
        Some(ip) => vec![(ip, port).into()],
        // Both address families, or IPv4 alone on a kernel without IPv6.
        None => vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()],
    };
    let router =
        Router::new().route("/health", get(async || "ok\n")).fallback(move || respond(options.upstream.clone()));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener =
            TcpListener::bind(&addresses[..]).await.with_context(|| format!("failed to bind port {port}"))?;
        println!("{} listens on port {port}", instance());
        Ok(axum::serve(listener, router).await?)
    })
}

async fn respond(upstream: Option<String>) -> (StatusCode, String) {
    let Some(url) = upstream else { return (StatusCode::OK, format!("hello from {}\n", instance())) };
    match fetch(url.clone()).await {
        Ok(body) => (StatusCode::OK, format!("{} called {url} and got: {body}", instance())),
        Err(error) => (StatusCode::BAD_GATEWAY, format!("{} failed to call {url}: {error:#}\n", instance())),
    }
}

/// Such as `web[0] (allocation 1a2b3c4d)`.
fn instance() -> String {
    let [group, index, id] =
        ["NOMAD_GROUP_NAME", "NOMAD_ALLOC_INDEX", "NOMAD_ALLOC_ID"].map(|name| env_var(name).unwrap_or_default());
    format!("{group}[{index}] (allocation {})", short_id(&id))
}
