//! Host names that programs give as their addresses. They are looked up again from time to time, so that a service
//! follows its machine, or appears once its name is known.

use super::{RegisteredService, Registry, RegistryError, ServiceRequest, State};
use crate::http::Authorizer;
use crate::node::fingerprint::hostname;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
const RESOLVE_CONCURRENCY: usize = 16;

/// A request whose address has been looked up.
pub struct ResolvedRegistration {
    /// Has an IP address, or none for the node's own.
    pub request: ServiceRequest,
    pub(super) name: Option<HostName>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostName {
    pub(super) name: String,
    /// Why the name has never had an address. The service is critical until it has one.
    pub(super) lost: Option<String>,
}

impl Registry {
    /// Replaces the address in the request, which may be a host name, with an IP address, or with
    /// none for the node's own.
    pub async fn resolve_address(&self, mut request: ServiceRequest) -> Result<ResolvedRegistration, RegistryError> {
        let address = std::mem::take(&mut request.address);
        if address.is_empty() {
            return Ok(ResolvedRegistration { request, name: None });
        }
        let is_name = address.parse::<IpAddr>().is_err();
        if is_name && !is_host_name(&address) {
            let hint = "say an IP address or a host name, or leave it out for this node's own";
            return Err(RegistryError::Invalid(format!("Address: `{address}` is neither; {hint}")));
        }
        let lost = match self.resolve(&address).await {
            Ok(found) => {
                request.address = self.select_address(&found, "");
                None
            }
            // Often the machine itself does not know its own name.
            Err(_) if address.eq_ignore_ascii_case(&hostname()) => None,
            Err(error) => Some(format!("`{address}` cannot be looked up: {error}")),
        };
        Ok(ResolvedRegistration { request, name: is_name.then_some(HostName { name: address, lost }) })
    }

    async fn resolve(&self, name: &str) -> std::io::Result<Vec<IpAddr>> {
        let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((name, 0))).await??;
        Ok(found.map(|found| found.ip().to_canonical()).collect())
    }

    /// One of the addresses, or none if they are this node's own. A name with several has them in changing order,
    /// so the known one stays.
    fn select_address(&self, found: &[IpAddr], current: &str) -> String {
        let is_local = |address: &IpAddr| address.is_loopback() || address.is_unspecified() || *address == self.address;
        if found.iter().any(is_local) {
            return String::new();
        }
        let current = found.iter().find(|address| address.to_string() == current);
        current.or_else(|| found.iter().min()).map(ToString::to_string).unwrap_or_default()
    }

    /// Looks all names up again for as long as the agent runs. An address stays while its name has none.
    pub async fn refresh_hostnames(self, authorizer: Arc<Authorizer>) {
        let mut ticks = tokio::time::interval(RESOLVE_INTERVAL);
        loop {
            ticks.tick().await;
            let names: BTreeSet<(String, String)> =
                self.lock().services.values().filter_map(RegisteredService::hostname_and_address).collect();
            let ticks = stream::iter(names);
            ticks
                .for_each_concurrent(RESOLVE_CONCURRENCY, |(name, current)| {
                    self.refresh_hostname(&authorizer, name, current)
                })
                .await;
        }
    }

    async fn refresh_hostname(&self, authorizer: &Authorizer, name: String, current: String) {
        let Ok(found) = self.resolve(&name).await else { return };
        let address = self.select_address(&found, &current);
        // The servers leave out a service with a wrong address, while the known one may still be right.
        if authorizer.check_service_address(&address).await.is_err()
            || !self.lock().update_address(&name, &current, &address)
        {
            return;
        }
        if let Err(error) = self.publish().await {
            tracing::warn!(%error, name, "the new address of a registered service is not written down");
        }
    }
}

impl RegisteredService {
    /// The service's host name and its address.
    fn hostname_and_address(&self) -> Option<(String, String)> {
        Some((self.name.as_ref()?.name.clone(), self.request.address.clone()))
    }
}

impl State {
    /// Keeps a service where it is if it registers again while its host name cannot be looked up.
    pub(super) fn keep_address(&self, request: &mut ServiceRequest, name: &mut Option<HostName>) {
        let Some(lost) = name.as_mut().filter(|name| name.lost.is_some()) else { return };
        let Some(current) = self.services.get(&request.id) else { return };
        if let Some(before) = current.name.as_ref().filter(|before| before.name == lost.name) {
            request.address.clone_from(&current.request.address);
            lost.lost.clone_from(&before.lost);
        }
    }

    /// Moves the services with this host name from one address to another. Returns whether anything has changed.
    pub(super) fn update_address(&mut self, name: &str, from: &str, to: &str) -> bool {
        let mut has_changed = false;
        for current in self.services.values_mut() {
            let Some(host) = current.name.as_mut().filter(|host| host.name == name && current.request.address == from)
            else {
                continue;
            };
            if host.lost.take().is_some() || from != to {
                to.clone_into(&mut current.request.address);
                current.service.address = to.parse().ok();
                has_changed = true;
            }
        }
        has_changed
    }
}

/// Whether the text can be a host name. Underscores are common in names of containers.
fn is_host_name(text: &str) -> bool {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(usable);
    text.len() <= 253 && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}
