//! Creates and removes the networks of allocations.

use super::{ALLOC_LINK, OWN_NETNS, Stack, answer};
use crate::datapath::{Needs, Place};
use crate::net::endpoints::LocalAlloc;
use crate::net::{NetError, Reply, orphans};
use kernel::one_line;
use model::AllocId;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// How long a request waits for the first routing, which brings the node its address block.
const BLOCK_WAIT: Duration = Duration::from_secs(15);

/// A request for an allocation's network.
pub struct CreateRequest {
    since: Instant,
    id: AllocId,
    needs: Needs,
    reply: Reply<Place>,
}

impl CreateRequest {
    pub fn new(id: AllocId, needs: Needs, reply: Reply<Place>) -> Self {
        Self { since: Instant::now(), id, needs, reply }
    }
}

impl Stack {
    pub(super) async fn on_create(&mut self, request: CreateRequest) {
        if self.mesh.address().is_none() {
            return self.waiting.push(request);
        }
        match self.create(request.id, request.needs).await {
            Ok(place) => self.answer_after_publish(request.reply, place),
            Err(error) => answer(request.reply, Err(error)),
        }
    }

    pub(super) async fn create_waiting(&mut self) {
        for request in std::mem::take(&mut self.waiting).into_iter().filter(|request| !request.reply.is_closed()) {
            self.on_create(request).await;
        }
    }

    /// Refuses requests that have waited too long.
    pub(super) fn refuse_late(&mut self) {
        for late in self.waiting.extract_if(.., |request| request.since.elapsed() > BLOCK_WAIT) {
            answer(late.reply, Err(NetError::NoBlock));
        }
    }

    async fn create(&mut self, id: AllocId, needs: Needs) -> Result<Place, NetError> {
        self.check_ports(id, &needs)?;
        let address = self.address_for(id).await?;
        let attachment = self.mesh.attachment(id, address, &self.uplink).ok_or(NetError::NoBlock)?;
        let attached = self.network.attach(&attachment).await?;
        // Frames that XDP sends into a veth are received through its peer's NAPI, which needs GRO; and
        // rewriting packets requires completed checksums.
        kernel::set_gro(&attached.netns, ALLOC_LINK, true)?;
        kernel::set_tx_checksum_offload(&attached.netns, ALLOC_LINK, false)?;
        self.datapath.attach_veth(attached.ifindex)?;
        let cookie = kernel::netns_cookie(&attached.netns)?;
        // Without an uplink the programs on veths do nothing, so redirecting sockets is the only way to reach
        // services.
        match needs.keeps_sockets && self.uplink.get().is_some() {
            true => self.datapath.forbid_netns(cookie)?,
            false => self.datapath.allow_netns(cookie, address)?,
        }
        let netns = Some(attached.netns.clone());
        let alloc = LocalAlloc::new(id, address, attached, cookie, needs);
        let before = self.allocs.get(&id.short());
        self.publisher.changed.intentions |= [Some(&alloc), before].into_iter().flatten().any(LocalAlloc::is_enforcing);
        if self.allocs.set(id, alloc) {
            self.publisher.changed.endpoints.insert(address);
        }
        Ok(Place { netns, address: Some(address), resolver: self.mesh.address(), dns: None })
    }

    /// Refuses host ports on which another program listens, because packets to them would go to the
    /// allocation instead. An allocation that already runs keeps its ports.
    fn check_ports(&self, id: AllocId, needs: &Needs) -> Result<(), NetError> {
        if self.uplink.get().is_none() || needs.ports.is_empty() || self.allocs.get(&id.short()).is_some() {
            return Ok(());
        }
        self.ports.conflict(&needs.ports).map_or(Ok(()), |port| Err(NetError::PortInUse(port)))
    }

    /// The allocation's existing address, if anything of its network exists, or a free one.
    async fn address_for(&mut self, id: AllocId) -> Result<IpAddr, NetError> {
        if let Some(alloc) = self.allocs.get(&id.short()) {
            return Ok(alloc.address);
        }
        let found = self.network.list().await?;
        self.allocs.choose_address(id, &found, &self.mesh.blocks).ok_or(NetError::AddressesExhausted)
    }

    pub(super) async fn seclude(&mut self, id: AllocId) -> Result<Place, NetError> {
        let netns = Some(self.network.seclude(id).await?);
        Ok(Place { netns, ..Place::default() })
    }

    pub(super) async fn remove(&mut self, id: AllocId) -> Result<(), NetError> {
        for withdrawn in self.waiting.extract_if(.., |request| request.id == id) {
            answer(withdrawn.reply, Err(NetError::Withdrawn));
        }
        let short = &id.short();
        let found = self.network.list().await?;
        let known = self.allocs.get(short).and_then(|alloc| alloc.id);
        let owner = known.or_else(|| found.get(short).and_then(|leftover| leftover.owner));
        if owner.is_some_and(|owner| owner != id) {
            // It belongs to another allocation whose id begins with the same characters.
            return Ok(());
        }
        self.forget(short)?;
        self.publish_changes();
        if let Some(leftover) = found.get(short) {
            self.take_down(leftover).await?;
        }
        Ok(())
    }

    /// Removes the networks of all other allocations. One that cannot be removed does not keep the rest. Returns the first
    /// error.
    pub(super) async fn retain(&mut self, ids: &BTreeSet<String>) -> Result<(), NetError> {
        let mut done = Ok(());
        for short in self.allocs.others(ids) {
            done = done.and(self.forget(&short));
        }
        self.publish_changes();
        for (_, leftover) in self.network.list().await?.iter().filter(|(short, _)| !ids.contains(*short)) {
            tracing::info!(alloc = leftover.alloc, "removing the network of an allocation that is no more");
            done = done.and(self.take_down(leftover).await);
        }
        done.and(self.forbid_others())
    }

    fn forget(&mut self, short: &str) -> Result<(), NetError> {
        let Some(alloc) = self.allocs.remove(short) else { return Ok(()) };
        self.publisher.changed.endpoints.insert(alloc.address);
        self.publisher.changed.intentions |= alloc.is_enforcing();
        let cookie = alloc.cookie.or_else(|| kernel::netns_cookie(&alloc.netns).ok());
        cookie.map_or(Ok(()), |cookie| Ok(self.datapath.forbid_netns(cookie)?))
    }

    async fn take_down(&mut self, leftover: &network::Leftover) -> Result<(), NetError> {
        if let Some((_, ifindex)) = &leftover.link {
            self.datapath.detach_veth(*ifindex)?;
        }
        Ok(self.network.remove_leftover(leftover).await?)
    }

    /// Revokes the access of namespaces that no longer belong to this node's allocations or containers.
    fn forbid_others(&mut self) -> Result<(), NetError> {
        let ours: BTreeSet<u64> = self.namespaces().filter_map(|netns| kernel::netns_cookie(netns).ok()).collect();
        for cookie in self.datapath.allowed_netns()?.difference(&ours) {
            self.datapath.forbid_netns(*cookie)?;
        }
        Ok(())
    }

    /// Closes or reconnects sockets whose backends are gone. If another service has the same instance, they stay.
    pub(super) fn handle_orphans(&mut self) {
        let backends = self.orphans.take_due(|backend| {
            let (present, gone) = self.publisher.indices().backends_at(backend);
            self.datapath.pass_sockets_on(&gone, &present).unwrap_or(true) && present.is_empty()
        });
        let peers = self.orphans.take_udp_peers(self.publisher.image());
        if !peers.is_empty() {
            self.orphans.reconnect_udp(self.namespaces().map(PathBuf::from).collect(), peers);
        }
        if backends.is_empty() {
            return;
        }
        match self.datapath.socket_ender() {
            Ok(ender) => orphans::end(ender, self.namespaces().map(PathBuf::from).collect(), backends),
            Err(error) => tracing::warn!(error = one_line(&error), "sockets of gone backends stay"),
        }
    }

    /// Network namespaces whose sockets reach services: the allocations', the containers' and the node's own.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = &Path> {
        let own = [Path::new(OWN_NETNS)];
        self.allocs.all().map(|alloc| alloc.netns.as_path()).chain(self.guests.namespaces()).chain(own)
    }

    /// Applies the uplink's new MTU to running allocations, whose packets could otherwise be too large for
    /// the tunnel. Adopted ones that were not requested again since the restart get it when they are.
    pub(super) async fn resize_allocs(&self) {
        for alloc in self.allocs.all() {
            let attachment = alloc.id.and_then(|id| self.mesh.attachment(id, alloc.address, &self.uplink));
            if let Some(attachment) = attachment
                && let Err(error) = self.network.attach(&attachment).await
            {
                tracing::error!(error = one_line(&error), address = %alloc.address, "an allocation keeps its old MTU");
            }
        }
    }
}
