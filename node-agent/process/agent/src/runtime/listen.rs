//! Opens the agent's HTTP listeners.

use super::{Agent, AgentError};
use axum::Router;
use http_util::{ConnectionLimiter, ListenError, Listener, ListenerOptions, Tls, TlsFiles};
use model::acl::Api;
use std::net::SocketAddr;
use std::sync::Arc;
use tracing::Instrument;

impl Agent {
    /// Opens the ports of Nomad's and Consul's API. Connections wait there until [`Self::serve_apis`] is called.
    pub(super) async fn listen(&mut self) -> Result<(), AgentError> {
        self.listen_for_nomad().await?;
        self.listen_for_consul().await?;
        self.listen_for_consul_https().await
    }

    /// Begins to answer at the ports of both APIs.
    pub fn serve_apis(&mut self) {
        for (listener, router) in std::mem::take(&mut self.unserved) {
            self.work.spawn(listener.serve(router, self.connection_limiter()).in_current_span());
        }
    }

    async fn listen_for_nomad(&mut self) -> Result<(), AgentError> {
        let address = self.config.http_bind;
        let options = &self.config.http_options;
        if !has_addresses(address, options) {
            return Ok(());
        }
        let tls = read(self.config.http_tls.as_ref())?;
        let listener = Listener::open(address, tls, options).await.map_err(failed("http_bind"))?;
        // The key is for root, who alone may write it.
        if let Some(address) = listener.tcp_address().filter(|_| nix::unistd::geteuid().is_root()) {
            self.api.authorizer.publish_key(address);
        }
        self.add_listener(listener, Api::Nomad, agent_http::standalone(self.handle()));
        Ok(())
    }

    async fn listen_for_consul(&mut self) -> Result<(), AgentError> {
        let address = self.config.consul_bind;
        let options = &self.config.consul_options;
        if !has_addresses(address, options) {
            return Ok(());
        }
        let tls = read(self.config.consul_tls())?;
        let may_wait = !self.config.compatibility_mode && !has_addresses(None, options);
        match (Listener::open(address, tls.clone(), options).await, address) {
            (Ok(listener), _) => self.add_listener(listener, Api::Consul, agent_http::consul(self.handle())),
            // Consul itself may still be running, with clients of its own.
            (Err(ListenError { source: error, .. }), Some(address)) if may_wait => {
                tracing::warn!(%address, %error, "failed to listen for Consul's API; will retry once the port has been free for a minute, or choose another address with `--consul`");
                let router = agent_http::with_remote_authorization(
                    agent_http::consul(self.handle()),
                    Api::Consul,
                    self.handle(),
                );
                let serve = agent_http::serve_once_free(address, tls, router, self.connection_limiter());
                self.work.spawn(serve.in_current_span());
            }
            (Err(error), _) => return Err(failed("consul_bind")(error)),
        }
        Ok(())
    }

    async fn listen_for_consul_https(&mut self) -> Result<(), AgentError> {
        let Some((address, files)) = &self.config.consul_https else { return Ok(()) };
        let plain = &self.config.consul_options;
        let at_same_port = |more: &SocketAddr| SocketAddr::new(more.ip(), address.port());
        let more_addresses = plain.more_addresses.iter().map(at_same_port).collect();
        let options = ListenerOptions { more_addresses, unix_sockets: Vec::new(), require_tls: true, ..plain.clone() };
        let listener = Listener::open(Some(*address), read(Some(files))?, &options).await;
        self.add_listener(listener.map_err(failed("consul_https"))?, Api::Consul, agent_http::consul(self.handle()));
        Ok(())
    }

    fn add_listener(&mut self, listener: Listener, api: Api, router: Router) {
        let router = agent_http::with_remote_authorization(router, api, self.handle());
        self.unserved.push((listener, router));
    }

    /// Each listener counts its connections separately.
    fn connection_limiter(&self) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter::with_per_client_max(self.config.http_per_client_max))
    }
}

fn has_addresses(address: Option<SocketAddr>, options: &ListenerOptions) -> bool {
    address.is_some() || !options.more_addresses.is_empty() || !options.unix_sockets.is_empty()
}

fn read(files: Option<&TlsFiles>) -> Result<Option<Tls>, AgentError> {
    files.map(TlsFiles::read).transpose().map_err(AgentError::Tls)
}

fn failed(key: &'static str) -> impl Fn(ListenError) -> AgentError {
    move |ListenError { address, source }| AgentError::Listen { key, address, source }
}
