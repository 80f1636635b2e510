//! Binds the server's ports.

use super::StartError;
use crate::config::ServerConfig;
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpListener;

pub(super) struct Listeners {
    pub(super) rpc: TcpListener,
    pub(super) rpc_address: SocketAddr,
    pub(super) http: Option<http_util::Listener>,
}

impl Listeners {
    pub(super) async fn bind(config: &ServerConfig) -> Result<Self, StartError> {
        let rpc = bind("rpc_bind", config.rpc_bind).await?;
        let tls = config.http_tls.as_ref().map(http_util::TlsFiles::read).transpose().map_err(StartError::Tls)?;
        let http = match config.http_bind {
            Some(address) => {
                let bound = http_util::Listener::bind(address, tls).await;
                Some(bound.map_err(|error| bind_error("http_bind", address, error))?)
            }
            None => None,
        };
        Ok(Self {
            rpc_address: rpc.local_addr().map_err(|error| bind_error("rpc_bind", config.rpc_bind, error))?,
            rpc,
            http,
        })
    }
}

pub(super) async fn bind(key: &'static str, address: SocketAddr) -> Result<TcpListener, StartError> {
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
