//! TLS to the HTTP API, with the flags and variables of Nomad's client.

use crate::client::env_var;
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use pki::external;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use ureq::Error;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport, TransportAdapter,
};

#[derive(Args, Clone, Debug, Default)]
pub struct TlsOptions {
    /// A file with the authorities that may have signed the API's certificate [env: NOMAD_CACERT, then CONSUL_CACERT]
    /// [default: those that this machine trusts]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Connection")]
    ca_cert: Option<PathBuf>,
    /// A certificate to show to the API, if it demands one [env: NOMAD_CLIENT_CERT, then CONSUL_CLIENT_CERT]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Connection")]
    client_cert: Option<PathBuf>,
    /// The certificate's key [env: NOMAD_CLIENT_KEY, then CONSUL_CLIENT_KEY]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Connection")]
    client_key: Option<PathBuf>,
    /// The name that the API's certificate must have [env: NOMAD_TLS_SERVER_NAME, then CONSUL_TLS_SERVER_NAME]
    /// [default: the one in the address]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection")]
    tls_server_name: Option<String>,
    /// Accept any certificate. Whoever is in between can then read the token [env: NOMAD_SKIP_VERIFY]
    #[arg(long, global = true, help_heading = "Connection")]
    tls_skip_verify: bool,
}

impl TlsOptions {
    /// What a TLS client for this host needs: `name` or `name:port`.
    pub fn client(&self, authority: &str) -> Result<Tls> {
        let file = |flag: &Option<PathBuf>, name: &str| {
            let named = || env_var(&format!("NOMAD_{name}")).or_else(|| env_var(&format!("CONSUL_{name}")));
            flag.clone().or_else(|| named().map(PathBuf::from))
        };
        let (certificate, key) = (file(&self.client_cert, "CLIENT_CERT"), file(&self.client_key, "CLIENT_KEY"));
        ensure!(certificate.is_some() == key.is_some(), "client-cert and client-key belong together: give both");
        let client_identity = certificate.zip(key);
        let is_true = |value: String| {
            let flag = usertext::scalar::go_bool(&value.to_ascii_lowercase());
            flag.inspect_err(|error| eprintln!("Warning: ignoring NOMAD_SKIP_VERIFY={value}: {error}")) == Ok(true)
        };
        let config = match self.tls_skip_verify || env_var("NOMAD_SKIP_VERIFY").is_some_and(is_true) {
            true => external::insecure_client_config_with(client_identity.as_ref()),
            false => external::client_config(file(&self.ca_cert, "CACERT").as_deref(), client_identity.as_ref()),
        };
        let named = || env_var("NOMAD_TLS_SERVER_NAME").or_else(|| env_var("CONSUL_TLS_SERVER_NAME"));
        let name = self.tls_server_name.clone().or_else(named).unwrap_or_else(|| host(authority).to_owned());
        Ok(Tls {
            config: Arc::new(config.map_err(|reason| anyhow!(reason))?),
            name: ServerName::try_from(name.clone()).with_context(|| format!("{name} is no name of a machine"))?,
        })
    }
}

/// The host without its port and brackets.
fn host(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    }
}

/// Whom to expect, and how to verify that.
#[derive(Clone, Debug)]
pub struct Tls {
    pub config: Arc<ClientConfig>,
    pub name: ServerName<'static>,
}

impl<In: Transport> Connector<In> for Tls {
    type Out = TlsTransport;

    fn connect(&self, details: &ConnectionDetails<'_>, below: Option<In>) -> Result<Option<TlsTransport>, Error> {
        let Some(below) = below else { return Ok(None) };
        let connection = ClientConnection::new(Arc::clone(&self.config), self.name.clone());
        let connection = connection.map_err(std::io::Error::other)?;
        let stream =
            StreamOwned::new(connection, TransportAdapter::new(below.boxed(), Arc::clone(&details.current_time)));
        let buffers = LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(TlsTransport { stream, buffers }))
    }
}

pub struct TlsTransport {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for TlsTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stream.conn.fmt(f)
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.get_mut().set_timeout(timeout);
        Ok(self.stream.write_all(&self.buffers.output()[..amount])?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.get_mut().set_timeout(timeout);
        let count = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(count);
        Ok(count > 0)
    }

    /// Each command opens connections of its own.
    fn is_open(&mut self) -> bool {
        false
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_to_verify_has_no_port() {
        for (authority, name) in [("s1.example:4646", "s1.example"), ("10.0.0.1", "10.0.0.1"), ("[::1]:4646", "::1")] {
            assert_eq!(host(authority), name);
        }
    }
}
