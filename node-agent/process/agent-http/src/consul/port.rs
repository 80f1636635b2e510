//! Takes over Consul's port if another program was listening on it when the agent started.

use axum::Router;
use futures::future::BoxFuture;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How many connections in a row must be refused before the port counts as free. A minute outlasts a restart of Consul.
const REFUSALS_MIN: u32 = 6;

/// Serves the API once the other program has stopped for good.
pub fn serve_once_free(
    address: SocketAddr,
    tls: Option<http_util::Tls>,
    router: Router,
    clients: Arc<http_util::ConnectionLimiter>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let listener = loop {
            wait_until_free(address).await;
            if let Ok(listener) = http_util::Listener::bind(address, tls.clone()).await {
                break listener;
            }
        };
        tracing::info!(%address, "the Consul port is free; serving the Consul API");
        listener.serve(router, clients).await;
    })
}

async fn wait_until_free(address: SocketAddr) {
    let mut refusals = 0;
    while refusals < REFUSALS_MIN {
        sleep(POLL_INTERVAL).await;
        let is_refused =
            TcpStream::connect(address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        refusals = if is_refused { refusals + 1 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_consul_that_restarts_keeps_its_port() {
        let consul = TcpListener::bind("127.85.0.1:0").await.unwrap();
        let address = consul.local_addr().unwrap();
        let restart = async {
            drop(consul);
            sleep(3 * POLL_INTERVAL).await;
            let restarted = TcpListener::bind(address).await.unwrap();
            sleep(REFUSALS_MIN * POLL_INTERVAL).await;
            drop(restarted);
            Instant::now()
        };
        let (stopped_at, ()) = tokio::join!(restart, wait_until_free(address));
        assert!(stopped_at.elapsed() >= 3 * POLL_INTERVAL, "{:?}", stopped_at.elapsed());
    }
}
