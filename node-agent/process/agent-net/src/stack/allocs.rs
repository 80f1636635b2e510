//! Creates and removes the networks of allocations.

use super::egress::RESOLVER_TIMEOUT;
use super::{ALLOC_LINK, OWN_NETNS, Stack, send_reply};
use crate::Reply;
use crate::allocs::endpoints::{LocalAlloc, SetUp};
use crate::connections::orphans;
use agent_core::datapath::{AllocNetwork, NetError, NetworkRequest};
use agent_daemons::resolver::DnsClient;
use model::{AllocId, AllocatedPort, namespace};
use netlink::KernelState;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::timeout;
use usertext::one_line;

/// How long a request waits for the first routing, which brings the node its address block.
const ADDRESS_BLOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// A request for an allocation's network.
pub struct CreateRequest {
    since: Instant,
    id: AllocId,
    spec: NetworkRequest,
    reply: Reply<AllocNetwork>,
}

impl CreateRequest {
    pub fn new(id: AllocId, spec: NetworkRequest, reply: Reply<AllocNetwork>) -> Self {
        Self { since: Instant::now(), id, spec, reply }
    }
}

impl Stack {
    pub(super) async fn on_create(&mut self, request: CreateRequest) {
        if self.overlay.address().is_none() {
            return self.pending_creates.push(request);
        }
        match self.create(request.id, request.spec).await {
            Ok(network) => self.reply_after_publish(request.reply, network),
            Err(error) => send_reply(request.reply, Err(error)),
        }
    }

    pub(super) async fn create_pending(&mut self) {
        for request in
            std::mem::take(&mut self.pending_creates).into_iter().filter(|request| !request.reply.is_closed())
        {
            self.on_create(request).await;
        }
    }

    /// Refuses requests that have waited too long.
    pub(super) fn expire_pending(&mut self) {
        for expired in self.pending_creates.extract_if(.., |request| request.since.elapsed() > ADDRESS_BLOCK_TIMEOUT) {
            send_reply(expired.reply, Err(NetError::NoAddressBlock));
        }
    }

    async fn create(&mut self, id: AllocId, mut spec: NetworkRequest) -> Result<AllocNetwork, NetError> {
        // Such a node serves the ports of its own address at its overlay address.
        if self.is_loopback_only() {
            for port in &mut spec.ports {
                port.address.take_if(|address| *address == self.config.address);
            }
        }
        self.check_ports(id, &spec)?;
        self.remove_nat_network(&spec).await?;
        let address = self.address_for(id, spec.address).await?;
        let attachment = self.overlay.attachment(id, address, &spec, &self.uplink).ok_or(NetError::NoAddressBlock)?;
        let attached = self.network.attach(&attachment).await?;
        self.repair.on_adopted(&attachment, &attached);
        self.ensure_masquerade();
        self.limit_egress(id, address, &attached, spec.egress.clone()).await?;
        let namespace = spec.namespace.clone().unwrap_or_else(|| namespace::DEFAULT.to_owned());
        self.add_dns_client(DnsClient { network_id: id, address, namespace }).await?;
        self.close_unpublished_ports(id, &spec).await?;
        // Frames that XDP sends into a veth are received through its peer's NAPI, which needs GRO.
        bpf_loader::set_gro(&attached.netns, ALLOC_LINK, true)?;
        self.datapath.attach_veth(attached.ifindex)?;
        bpf_loader::enable_tx_offloads(&attached.netns, ALLOC_LINK)?;
        let cookie = bpf_loader::netns_cookie(&attached.netns)?;
        // Without an uplink the programs on veths do nothing, so redirecting sockets is the only way to reach
        // services.
        if spec.disable_socket_lb && self.uplink.get().is_some() {
            self.datapath.allow_netns_in_mesh(cookie, address)?
        } else {
            self.datapath.allow_netns(cookie, address)?
        }
        let netns = Some(attached.netns.clone());
        let alloc = LocalAlloc::new(SetUp { request: spec, attachment, attached }, cookie);
        let before = self.allocs.get(&id.short());
        self.publisher.changed.intentions |= [Some(&alloc), before].into_iter().flatten().any(LocalAlloc::is_enforcing);
        if alloc.guards.iter().any(|guard| !guard.allow.is_empty()) {
            self.review_allowlists();
        }
        if self.allocs.set(id, alloc) {
            self.publisher.changed.endpoints.insert(address);
        }
        self.publish_ports();
        Ok(AllocNetwork { netns, address: Some(address), resolver: self.overlay.address(), dns: None })
    }

    /// A task must not start before the resolver knows its namespace, or its first lookup would find a service of `default`.
    /// An entry for `default` only replaces that of an allocation which had the address while no agent ran.
    pub(super) async fn add_dns_client(&self, client: DnsClient) -> Result<(), NetError> {
        self.resolver.add_client(client.clone());
        if client.namespace == namespace::DEFAULT {
            return Ok(());
        }
        timeout(RESOLVER_TIMEOUT, self.resolver.client_applied(&client)).await.or(Err(NetError::DnsNamespace))
    }

    /// Refuses host ports on which another program listens, because packets to them would go to the
    /// allocation instead. An allocation that already runs keeps its ports, and so does its job: the program came later.
    fn check_ports(&self, id: AllocId, spec: &NetworkRequest) -> Result<(), NetError> {
        let takes_ports = self.uplink.get().is_some() || spec.container.is_some();
        if !takes_ports || spec.ports.is_empty() || self.allocs.get(&id.short()).is_some() {
            return Ok(());
        }
        let siblings = self.allocs.all().filter_map(LocalAlloc::request).filter(|other| other.job == spec.job);
        let served: Vec<&AllocatedPort> = siblings.flat_map(|other| &other.ports).collect();
        let mut new_ports = spec.ports.clone();
        if let Some(job) = &spec.job {
            new_ports.retain(|port| {
                !served.iter().any(|other| other.as_host_port() == port.as_host_port())
                    && !self.ports.was_jobs(port, job)
            });
        }
        self.ports.conflict(&new_ports).map_or(Ok(()), |port| Err(NetError::PortInUse(port)))
    }

    /// Completes an allocation's network again. A new veth also needs its programs, and another entry in the maps.
    pub(super) async fn restore_alloc(&mut self, id: AllocId, state: &KernelState) -> Result<(), NetError> {
        let Some(before) = self.allocs.get(&id.short()).and_then(|alloc| alloc.set_up.clone()) else { return Ok(()) };
        if state.has_link(before.attached.ifindex) && self.network.attach(&before.attachment).await? == before.attached
        {
            return Ok(());
        }
        self.create(id, before.request).await?;
        if self.allocs.get(&id.short()).is_some_and(|alloc| alloc.ifindex != before.attached.ifindex) {
            // Only after the new veth's are in force, because these include the enforcement of intentions.
            self.publish_changes();
            self.restore_published_ports();
            self.datapath.detach_veth(before.attached.ifindex)?;
        }
        Ok(())
    }

    /// Attaches the programs of all allocations again.
    pub(super) async fn create_all_again(&mut self) -> Result<(), NetError> {
        let all: Vec<SetUp> = self.allocs.all().filter_map(|alloc| alloc.set_up.clone()).collect();
        for set_up in all {
            self.create(set_up.attachment.alloc_id, set_up.request).await?;
        }
        Ok(())
    }

    /// The address in the agent's records; else the one in what exists of the allocation's network; else a free one.
    async fn address_for(&mut self, id: AllocId, recorded: Option<IpAddr>) -> Result<IpAddr, NetError> {
        if let Some(address) = recorded.filter(|address| self.allocs.may_have(id, *address, &self.overlay.blocks)) {
            return Ok(address);
        }
        if let Some(alloc) = self.allocs.get(&id.short()) {
            return Ok(alloc.address);
        }
        let found = self.network.list().await?;
        let retired = self.retired_addresses();
        self.allocs.choose_address(id, &found, &self.overlay.blocks, &retired).ok_or(NetError::AddressesExhausted)
    }

    pub(super) async fn create_netns(&mut self, id: AllocId) -> Result<AllocNetwork, NetError> {
        let netns = Some(self.network.create_isolated_netns(id).await?);
        Ok(AllocNetwork { netns, ..AllocNetwork::default() })
    }

    pub(super) async fn remove(&mut self, id: AllocId) -> Result<(), NetError> {
        for cancelled in self.pending_creates.extract_if(.., |request| request.id == id) {
            send_reply(cancelled.reply, Err(NetError::Cancelled));
        }
        self.resolver.remove_client(id);
        let short_id = &id.short();
        let found = self.network.list().await?;
        self.remove_nat_networks(&found, |container| container.owner == Some(id)).await?;
        let known = self.allocs.get(short_id).and_then(|alloc| alloc.id);
        let owner = known.or_else(|| found.get(short_id).and_then(|existing| existing.owner));
        if owner.is_some_and(|owner| owner != id) {
            // It belongs to a container, or to another allocation whose id begins with the same characters.
            return Ok(());
        }
        self.unregister(short_id)?;
        self.publish_changes();
        if let Some(existing) = found.get(short_id) {
            self.delete_network(existing).await?;
        }
        self.remove_egress(|other| other == short_id)
    }

    /// Removes the networks of all other allocations. One that cannot be removed does not block the rest. Returns the
    /// first error.
    pub(super) async fn retain(&mut self, ids: &BTreeSet<String>) -> Result<(), NetError> {
        let mut done = Ok(());
        for short_id in self.allocs.others(ids) {
            done = done.and(self.unregister(&short_id));
        }
        self.publish_changes();
        let found = self.network.list().await?;
        let is_orphan =
            |container: &netlink::ExistingNetwork| container.owner.is_none_or(|id| !ids.contains(&id.short()));
        done = done.and(self.remove_nat_networks(&found, is_orphan).await);
        for existing in found.values().filter(|existing| !existing.is_behind_nat() && !ids.contains(&existing.short_id))
        {
            tracing::info!(alloc = existing.short_id, "removing the network of a deleted allocation");
            done = done.and(self.delete_network(existing).await);
        }
        let done = done.and_then(|()| self.remove_egress(|short_id| !ids.contains(short_id)));
        done.and(self.revoke_stale_namespaces(&found))
    }

    fn unregister(&mut self, short_id: &str) -> Result<(), NetError> {
        let Some(alloc) = self.allocs.remove(short_id) else { return Ok(()) };
        if let Some(job) = alloc.request().and_then(|request| request.job.as_ref()) {
            self.ports.release(&alloc.ports, job);
        }
        self.publisher.changed.endpoints.insert(alloc.address);
        self.publisher.changed.intentions |= alloc.is_enforcing();
        let cookie = alloc.cookie.or_else(|| bpf_loader::netns_cookie(&alloc.netns).ok());
        cookie.map_or(Ok(()), |cookie| Ok(self.datapath.forbid_netns(cookie)?))
    }

    async fn delete_network(&mut self, existing: &netlink::ExistingNetwork) -> Result<(), NetError> {
        if let Some((_, ifindex)) = &existing.link {
            self.datapath.detach_veth(*ifindex)?;
        }
        Ok(self.network.remove_existing(existing).await?)
    }

    /// Revokes the access of namespaces that no longer belong to this node's allocations or containers.
    fn revoke_stale_namespaces(&mut self, found: &BTreeMap<String, netlink::ExistingNetwork>) -> Result<(), NetError> {
        // What an earlier agent has set up may not have been adopted yet. The namespaces of deleted allocations are gone.
        let existing = found.values().filter_map(|existing| existing.netns.as_deref());
        let ours: BTreeSet<u64> =
            self.namespaces().chain(existing).filter_map(|netns| bpf_loader::netns_cookie(netns).ok()).collect();
        for cookie in self.datapath.allowed_netns()?.difference(&ours) {
            self.datapath.forbid_netns(*cookie)?;
        }
        Ok(())
    }

    /// Closes or reconnects sockets whose backends are gone. If another service has the same instance, they stay.
    pub(super) fn handle_orphans(&mut self) {
        let backends = self.orphans.take_due(|backend| {
            let (present, gone) = self.publisher.indices().backends_at(backend);
            self.datapath.reassign_sockets(&gone, &present).unwrap_or(true) && present.is_empty()
        });
        let peers = self.orphans.take_udp_peers(self.publisher.image());
        if !peers.is_empty() {
            self.orphans.reconnect_udp(self.namespaces().map(PathBuf::from).collect(), peers);
        }
        if backends.is_empty() {
            return;
        }
        match self.datapath.socket_terminator() {
            Ok(closer) => orphans::close_tcp(closer, self.namespaces().map(PathBuf::from).collect(), backends),
            Err(error) => tracing::warn!(error = one_line(&error), "failed to close sockets whose backend was removed"),
        }
    }

    /// Network namespaces whose sockets reach services: the allocations', the containers' and the node's own.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = &Path> {
        let own = [Path::new(OWN_NETNS)];
        self.allocs.all().map(|alloc| alloc.netns.as_path()).chain(self.containers.namespaces()).chain(own)
    }

    /// Applies the uplink's new MTU to running allocations, whose packets could otherwise be too large for
    /// the tunnel. Adopted ones that were not requested again since the restart get it when they are.
    pub(super) async fn update_alloc_mtus(&mut self) {
        let attachment = |alloc: &LocalAlloc| {
            self.overlay.attachment(alloc.id?, alloc.address, &alloc.set_up.as_ref()?.request, &self.uplink)
        };
        for attachment in self.allocs.all().filter_map(attachment).collect::<Vec<_>>() {
            if let Err(error) = self.network.attach(&attachment).await {
                tracing::error!(
                    error = one_line(&error),
                    address = %attachment.address,
                    "failed to update an allocation's MTU; will retry"
                );
            }
            self.allocs.set_attachment(attachment);
        }
    }
}
