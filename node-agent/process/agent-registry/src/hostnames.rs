//! Addresses of registered services. Host names are resolved again periodically, so that a service follows its machine,
//! or appears once its name resolves.

use super::state::{RegisteredService, State};
use super::{Registry, RegistryError, RequestError};
use agent_core::cluster::client::ServerClient;
use agent_core::util::system::hostname;
use axum::http::StatusCode;
use consul_api::{ServiceRegistration, Style};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;
use usertext::one_line;
use wire::pb::{CheckReply, CheckRequest};

const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Consul does not resolve names, so its clients expect a registration to take no time.
const COMPATIBLE_RESOLVE_TIMEOUT: Duration = Duration::from_millis(500);
const RESOLVE_CONCURRENCY: usize = 16;

/// A request whose address has been resolved.
pub struct ResolvedRegistration {
    /// Has an IP address, or none for the node's own.
    pub request: ServiceRegistration,
    pub(super) name: Option<HostName>,
    /// The address as it was given.
    pub(super) given: String,
}

impl ResolvedRegistration {
    pub(super) fn into_parts(self) -> (ServiceRegistration, Option<HostName>, String) {
        (self.request, self.name, self.given)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostName {
    pub(super) name: String,
    /// Why the name has never resolved. The service is critical until it does.
    #[serde(rename = "lost")]
    pub(super) error: Option<String>,
}

impl Registry {
    /// Replaces the address in the request, which may be a host name, with an IP address, or with
    /// none for the node's own.
    pub async fn resolve_address(&self, request: ServiceRegistration) -> Result<ResolvedRegistration, RegistryError> {
        let mut resolved = self.without_resolving(request);
        let ResolvedRegistration { request, name, given } = &mut resolved;
        let is_unspecified = given.parse().is_ok_and(|address: IpAddr| address.is_unspecified());
        match (name, self.style) {
            (None, Style::Consul) if is_unspecified => {
                return Err(RequestError::UnspecifiedAddress(given.clone()).into());
            }
            (Some(_), Style::Native) if !is_host_name(given) => return Err(RequestError::Address(given.clone()).into()),
            (Some(host), style) if is_host_name(given) => {
                let limit = if style == Style::Consul { COMPATIBLE_RESOLVE_TIMEOUT } else { RESOLVE_TIMEOUT };
                match self.resolve(given, limit).await {
                    Ok(found) => (request.address, host.error) = (self.select_address(&found, ""), None),
                    Err(error) if host.error.is_some() => {
                        host.error = Some(format!("failed to resolve `{given}`: {error}"))
                    }
                    Err(_) => {}
                }
            }
            _ => {}
        }
        Ok(resolved)
    }

    /// As [`Registry::resolve_address`], but a host name stays unresolved until the next refresh.
    pub(super) fn without_resolving(&self, mut request: ServiceRegistration) -> ResolvedRegistration {
        let given = std::mem::take(&mut request.address);
        let mut name = None;
        match given.parse::<IpAddr>().map(|address| address.to_canonical()) {
            // In Consul, this is a service that only its own machine can reach. The servers list it without routing to it.
            Ok(address) if self.style == Style::Consul && address.is_loopback() && address != self.address => {
                request.address = address.to_string();
            }
            Ok(address) => request.address = self.select_address(&[address], ""),
            Err(_) if given.is_empty() => {}
            Err(_) => {
                // Often the machine itself does not know its own name.
                let is_own = given.eq_ignore_ascii_case(&hostname());
                let error = (!is_own).then(|| format!("`{given}` is not resolved yet"));
                name = Some(HostName { name: given.clone(), error });
            }
        }
        ResolvedRegistration { request, name, given }
    }

    async fn resolve(&self, name: &str, limit: Duration) -> std::io::Result<Vec<IpAddr>> {
        let found = timeout(limit, tokio::net::lookup_host((name, 0))).await??;
        Ok(found.map(|found| found.ip().to_canonical()).collect())
    }

    /// One of the addresses, or none if they are this node's own. DNS returns them in changing order, so the current
    /// one is preferred.
    fn select_address(&self, found: &[IpAddr], current: &str) -> String {
        let is_local = |address: &IpAddr| address.is_loopback() || address.is_unspecified() || *address == self.address;
        if found.iter().any(is_local) {
            return String::new();
        }
        let current = found.iter().find(|address| address.to_string() == current);
        current.or_else(|| found.iter().min()).map(ToString::to_string).unwrap_or_default()
    }

    /// Resolves all names periodically for as long as the agent runs. An address stays while its name does not resolve.
    pub fn refresh_hostnames(self, servers: ServerClient) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut ticks = tokio::time::interval(RESOLVE_INTERVAL);
            loop {
                tokio::select! {
                    _ = ticks.tick() => {}
                    () = self.unresolved.notified() => {}
                }
                let names: BTreeSet<(String, String)> =
                    self.lock().services().values().filter_map(RegisteredService::hostname_and_address).collect();
                let refresh = |(name, current)| self.refresh_hostname(&servers, name, current);
                stream::iter(names).for_each_concurrent(RESOLVE_CONCURRENCY, refresh).await;
            }
        })
    }

    async fn refresh_hostname(&self, servers: &ServerClient, name: String, current: String) {
        let Ok(found) = self.resolve(&name, RESOLVE_TIMEOUT).await else { return };
        let address = self.select_address(&found, &current);
        // The servers would drop a service with an invalid address, while the current one may still work.
        let is_valid = check_service_address(servers, &address).await.is_ok();
        if !is_valid || !self.lock().update_address(&name, &current, &address) {
            return;
        }
        if let Err(error) = self.publish().await {
            tracing::warn!(error = one_line(&error), name, "failed to persist the new address of a registered service");
        }
    }
}

/// Checks whether a service may have this address; empty means the node's own. It may unless a server rejects it.
pub async fn check_service_address(servers: &ServerClient, address: &str) -> Result<(), RegistryError> {
    if address.is_empty() || !servers.has_session() {
        return Ok(());
    }
    match servers.check_access(CheckRequest { address: Some(address.to_owned()), ..CheckRequest::default() }).await {
        // Other statuses are about the token, which this check does not have.
        Ok(CheckReply { status, refusal: Some(reason) }) if status == u32::from(StatusCode::BAD_REQUEST.as_u16()) => {
            Err(RequestError::AddressRejected(reason).into())
        }
        _ => Ok(()),
    }
}

impl RegisteredService {
    /// The service's host name and its address.
    fn hostname_and_address(&self) -> Option<(String, String)> {
        Some((self.name.as_ref().filter(|host| is_host_name(&host.name))?.name.clone(), self.request.address.clone()))
    }
}

impl State {
    /// Keeps the address of a service that registers again while its host name does not resolve.
    pub(super) fn keep_address(&self, request: &mut ServiceRegistration, name: &mut Option<HostName>) {
        let Some(unresolved) = name.as_mut().filter(|name| name.error.is_some()) else { return };
        let Some(current) = self.services().get(&request.id) else { return };
        if let Some(before) = current.name.as_ref().filter(|before| before.name == unresolved.name) {
            request.address.clone_from(&current.request.address);
            unresolved.error.clone_from(&before.error);
        }
    }

    /// Moves the services with this host name from one address to another. Returns whether anything has changed.
    pub(super) fn update_address(&mut self, name: &str, from: &str, to: &str) -> bool {
        let moves = |current: &&RegisteredService| {
            let host = current.name.as_ref().filter(|host| host.name == name && current.request.address == from);
            host.is_some_and(|host| host.error.is_some() || from != to)
        };
        let ids: Vec<String> = self.services().values().filter(moves).map(|moved| moved.request.id.clone()).collect();
        for id in &ids {
            let Ok(moved) = self.service_mut(id) else { continue };
            moved.name = Some(HostName { name: name.to_owned(), error: None });
            to.clone_into(&mut moved.request.address);
            moved.service.address = to.parse().ok();
        }
        !ids.is_empty()
    }
}

/// Whether the text can be a host name. Underscores are common in names of containers.
fn is_host_name(text: &str) -> bool {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(usable);
    text.len() <= 253 && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}
