//! Binds the server's ports.

use super::StartError;
use crate::config::ServerConfig;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;

pub(super) struct Listeners {
    /// The RPC port and its aliases.
    pub(super) rpc: Arc<[TcpListener]>,
    pub(super) rpc_address: SocketAddr,
    pub(super) http: Option<http_util::Listener>,
}

impl Listeners {
    pub(super) async fn bind(config: &ServerConfig) -> Result<Self, StartError> {
        let main = bind("rpc_bind", config.rpc_bind).await?;
        let rpc_address = main.local_addr().map_err(|error| bind_error("rpc_bind", config.rpc_bind, error))?;
        let http = bind_http(config).await?;
        let aliases = bind_aliases(rpc_address, &config.rpc_aliases).await;
        Ok(Self { rpc: [main].into_iter().chain(aliases).collect(), rpc_address, http })
    }
}

/// Checks and binds the HTTP port as a start does, for a caller that serves it itself.
pub async fn open_http(config: &ServerConfig) -> Result<Option<http_util::Listener>, StartError> {
    config.check()?;
    bind_http(config).await
}

async fn bind_http(config: &ServerConfig) -> Result<Option<http_util::Listener>, StartError> {
    let tls = match &config.http_tls {
        // A certificate that the server issues itself does not exist before its first start.
        Some(files) if config.auto_tls_names.is_some() => Some(files.read_later().map_err(StartError::Tls)?),
        Some(files) => Some(files.read().map_err(StartError::Tls)?),
        None => None,
    };

    if config.http_bind.is_none() && config.http_options.unix_sockets.is_empty() {
        return Ok(None);
    }
    match http_util::Listener::open(config.http_bind, tls, &config.http_options).await {
        Ok(listener) => Ok(Some(listener)),
        // Only TCP addresses get the hint about ports. The path of a Unix socket does not parse as one.
        Err(error) => Err(match error.address.parse() {
            Ok(address) => bind_error("http_bind", address, error.source),
            Err(_) => error.into(),
        }),
    }
}

/// An alias that is in use is no reason not to start: the program that meshctl replaces may still be running.
async fn bind_aliases(main: SocketAddr, aliases: &[SocketAddr]) -> Vec<TcpListener> {
    let mut addresses = vec![main];
    let mut listeners = Vec::new();
    for alias in aliases {
        if addresses.iter().any(|bound| http_util::covers(*bound, *alias)) {
            continue;
        }
        addresses.push(*alias);
        match TcpListener::bind(alias).await {
            Ok(listener) => listeners.push(listener),
            Err(error) => tracing::warn!(%alias, %error, "failed to listen on an RPC alias; peers cannot join there"),
        }
    }
    listeners
}

async fn bind(key: &'static str, address: SocketAddr) -> Result<TcpListener, StartError> {
    TcpListener::bind(address).await.map_err(|error| bind_error(key, address, error))
}

fn bind_error(key: &'static str, address: SocketAddr, source: io::Error) -> StartError {
    let hint = match source.kind() {
        io::ErrorKind::AddrNotAvailable => "no interface of this machine has this address; see `ip address`".to_owned(),
        _ => format!(
            "if another process uses the port, stop it, or choose another port with `-{}` or `ports` in the configuration",
            key.trim_end_matches("_bind")
        ),
    };
    StartError::Bind { key, address, hint, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    pub(super) async fn bind_errors_suggest_a_fix() {
        let error = bind("rpc_bind", ([192, 0, 2, 1], 0).into()).await.unwrap_err();
        assert!(error.to_string().contains("no interface of this machine"), "{error}");
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let error = bind("rpc_bind", taken.local_addr().unwrap()).await.unwrap_err();
        assert!(error.to_string().contains("`-rpc` or `ports`"), "{error}");
    }
}
