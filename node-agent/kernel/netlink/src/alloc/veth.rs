//! Creates an allocation's network: namespace, veth pair, addresses, routes and neighbours. Every step
//! accepts an existing result, so that repeating it completes what a crash has interrupted.

use crate::address::v4;
use crate::dump;
use crate::error::{Error, is_errno, unless_exists};
use crate::ipv6::{self, AllocIpv6};
use crate::neighbours::set_neighbour;
use crate::route::{output_interface, route_address, with_mtu};
use crate::{CONTAINER_MARK, INNER_LINK, Mac, Network, alloc::netns, link_alias, link_mac, link_name, open_handle};
use futures::TryStreamExt;
use model::AllocId;
use nix::errno::Errno;
use ordered::CollectMap;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteScope};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// For a container with a network of its own, its [`model::Allocation::network_id`].
    pub alloc_id: AllocId,
    pub address: IpAddr,
    /// The node's overlay address.
    pub gateway: IpAddr,
    /// Largest incoming packet: the uplink's MTU.
    pub mtu: u32,
    /// Largest outgoing packet: the MTU without the tunnel's headers.
    pub path_mtu: u32,
    /// IPv6 addresses; `None` for IPv4 only.
    pub ipv6: Option<AllocIpv6>,
}

/// An allocation's existing network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    pub netns: PathBuf,
    /// Name of the veth's host side.
    pub link: String,
    pub ifindex: u32,
    pub host_mac: Mac,
    /// MAC address of the allocation's side.
    pub mac: Mac,
}

/// Network objects of this node with an allocation's short id in their names.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ExistingNetwork {
    /// The first eight digits of the allocation's id, or a [`crate::nat_container_key`].
    pub short_id: String,
    /// The complete id, which is stored as the link's alias.
    pub owner: Option<AllocId>,
    pub netns: Option<PathBuf>,
    /// Name and index of the veth's host side.
    pub link: Option<(String, u32)>,
    /// The address in the host's route to the veth or, without that route, in the namespace.
    pub address: Option<IpAddr>,
}

impl Network {
    /// Creates an allocation's network, or completes an existing one.
    pub async fn attach(&self, attachment: &Attachment) -> Result<Attached, Error> {
        let address = v4(attachment.address)?;
        let gateway = v4(attachment.gateway)?;
        let netns = self.netns_path(attachment.alloc_id);
        let name = self.link_name(attachment.alloc_id);
        // A veth without a namespace file means that the file was removed, and tasks still run in the namespace.
        if !netns::is_namespace(&netns)
            && let Some(link) = self.find_link(&name).await?
        {
            netns::mount_again(&netns, address, link_mac(&link).unwrap_or_default())?;
        }
        netns::create(&netns)?;
        let link = self.create_veth(&name, &netns, attachment).await?;
        self.claim(&name, &link, attachment.alloc_id).await?;
        let host_mac = link_mac(&link).unwrap_or_default();
        let inner = PeerConfig { address, gateway, gateway_mac: host_mac, attachment: attachment.clone() };
        let mac = configure_peer(&netns, inner).await?;
        let ifindex = link.header.index;
        self.set_up_host_side(&name, ifindex, mac, attachment).await?;
        Ok(Attached { netns, link: name, ifindex, host_mac, mac })
    }

    /// Removes an allocation's network, as far as it exists.
    pub async fn detach(&self, alloc_id: AllocId) -> Result<(), Error> {
        self.remove_link(&self.link_name(alloc_id)).await?;
        netns::remove(&self.netns_path(alloc_id))
    }

    /// Removes what `list` has found.
    pub async fn remove_existing(&self, existing: &ExistingNetwork) -> Result<(), Error> {
        if existing.is_behind_nat() {
            self.remove_ip_table(&existing.short_id)?;
        }
        if let Some((name, _)) = &existing.link {
            self.remove_link(name).await?;
        }
        existing.netns.as_deref().map_or(Ok(()), netns::remove)
    }

    /// Lists everything that exists of this node's allocations, by short id.
    pub async fn list(&self) -> Result<BTreeMap<String, ExistingNetwork>, Error> {
        let mut found: BTreeMap<String, ExistingNetwork> = BTreeMap::new();
        for (alloc, path) in self.namespaces() {
            let existing = ExistingNetwork { short_id: alloc.clone(), netns: Some(path), ..ExistingNetwork::default() };
            found.insert(alloc, existing);
        }
        let addresses = self.host_routes().await?;
        for (alloc, owner, name, ifindex) in self.links().await? {
            let existing = found
                .entry(alloc.clone())
                .or_insert_with(|| ExistingNetwork { short_id: alloc, ..ExistingNetwork::default() });
            existing.owner = owner;
            existing.address = match (addresses.get(&ifindex), &existing.netns) {
                (Some(address), _) => Some(*address),
                (None, Some(netns)) => address_inside(netns).await,
                (None, None) => None,
            };
            existing.link = Some((name, ifindex));
        }
        Ok(found)
    }

    /// Runs a closure on a thread inside an allocation's namespace, for operations that rtnetlink does not
    /// offer.
    pub async fn run_in_netns<T: Send + 'static>(
        &self,
        alloc_id: AllocId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let path = self.netns_path(alloc_id);
        blocking(move || netns::run_in(&path, move |_| work())).await
    }

    async fn create_veth(&self, name: &str, netns: &Path, attachment: &Attachment) -> Result<LinkMessage, Error> {
        if let Some(link) = self.find_link(name).await? {
            return Ok(link);
        }
        let failed = |source| Error::EnterNamespace { path: netns.to_owned(), source };
        let file = File::open(netns).map_err(failed)?;
        let mtu = attachment.mtu;
        let peer = LinkMessageBuilder::<LinkUnspec>::new().name(INNER_LINK).mtu(mtu).setns_by_fd(file.as_raw_fd());
        let peer = InfoData::Veth(vec![InfoVeth::Peer(peer.build())]);
        let mac = host_mac(attachment.alloc_id).to_vec();
        let veth = LinkVeth::new(name, INNER_LINK).set_info_data(peer).mtu(mtu).address(mac).build();
        let created = self.handle.link().add(veth).execute().await;
        unless_exists(created).map_err(Error::netlink(format!("create veth {name}")))?;
        if let Some(link) = self.find_link(name).await? {
            return Ok(link);
        }
        // The namespace has its end of a veth already, so another program has renamed the node's end.
        let renamed =
            self.find_renamed(attachment.alloc_id).await?.ok_or_else(|| Error::NoInterface(name.to_owned()))?;
        let link = || LinkUnspec::new_with_ifindex(renamed.header.index);
        for change in [link().down().build(), link().name(name.to_owned()).build()] {
            self.handle
                .link()
                .set(change)
                .execute()
                .await
                .map_err(Error::netlink(format!("rename a veth to {name}")))?;
        }
        Ok(renamed)
    }

    /// The only link that has the allocation's id as its alias, and none of our names.
    async fn find_renamed(&self, alloc_id: AllocId) -> Result<Option<LinkMessage>, Error> {
        let mut links: Vec<LinkMessage> = dump::links(&self.handle).await?;
        let id = alloc_id.to_string();
        links.retain(|link| {
            link_alias(link) == Some(&id) && link_name(link).is_some_and(|name| !name.starts_with(&self.link_prefix()))
        });
        Ok(links.pop().filter(|_| links.is_empty()))
    }

    /// Verifies by its alias that the link belongs to this allocation: its name contains only the short id,
    /// which may be ambiguous.
    async fn claim(&self, name: &str, link: &LinkMessage, alloc_id: AllocId) -> Result<(), Error> {
        let id = alloc_id.to_string();
        match link_alias(link) {
            Some(owner) if owner == id => Ok(()),
            Some(owner) => Err(Error::NameConflict { link: name.to_owned(), owner: owner.to_owned() }),
            None => {
                let alias = LinkUnspec::new_with_ifindex(link.header.index);
                let alias = alias.append_attribute(LinkAttribute::IfAlias(id)).build();
                self.handle
                    .link()
                    .set(alias)
                    .execute()
                    .await
                    .map_err(Error::netlink(format!("set the alias of {name}")))
            }
        }
    }

    async fn set_up_host_side(&self, name: &str, ifindex: u32, mac: Mac, attachment: &Attachment) -> Result<(), Error> {
        let address = v4(attachment.address)?;
        set_ipv6(name, attachment.ipv6.is_some())?;
        crate::node::forward_from(name)?;
        let up = LinkUnspec::new_with_ifindex(ifindex).mtu(attachment.mtu).up().build();
        self.handle.link().set(up).execute().await.map_err(Error::netlink(format!("set {name} up")))?;
        let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(address, 32)
            .output_interface(ifindex)
            .scope(RouteScope::Link)
            .build();
        let routed = self.handle.route().replace(route).execute().await;
        routed.map_err(Error::netlink(format!("route {address} to {name}")))?;
        set_neighbour(&self.handle, ifindex, attachment.address, mac).await?;
        match attachment.ipv6 {
            Some(ipv6) => ipv6::set_up_host_side(&self.handle, (name, ifindex), ipv6.address, mac).await,
            // The setting has no effect without IPv6, but the check for drift expects it at every veth.
            None => ipv6::forward_ipv6_from(name),
        }
    }

    pub(crate) async fn find_link(&self, name: &str) -> Result<Option<LinkMessage>, Error> {
        find_link(&self.handle, name).await
    }

    pub(crate) async fn remove_link(&self, name: &str) -> Result<(), Error> {
        let Some(link) = self.find_link(name).await? else { return Ok(()) };
        match self.handle.link().del_ifindex(link.header.index).execute().await {
            Err(error) if !is_errno(&error, Errno::ENODEV) => Err(Error::netlink(format!("remove {name}"))(error)),
            _ => Ok(()),
        }
    }

    fn namespaces(&self) -> Vec<(String, PathBuf)> {
        let prefix = self.netns_prefix();
        let entries = std::fs::read_dir(&self.netns_dir).into_iter().flatten().flatten();
        let ours = entries.filter_map(|entry| {
            let name = entry.file_name();
            let alloc = name.to_str()?.strip_prefix(&prefix)?.to_owned();
            Some((alloc, entry.path()))
        });
        ours.collect()
    }

    async fn links(&self) -> Result<Vec<(String, Option<AllocId>, String, u32)>, Error> {
        let prefix = self.link_prefix();
        let links = dump::links(&self.handle).await?;
        let ours = links.iter().filter_map(|link| {
            let name = link_name(link)?;
            let alloc =
                name.strip_prefix(&prefix).filter(|key| key.strip_prefix(CONTAINER_MARK).unwrap_or(key).len() == 8)?;
            let owner = link_alias(link).and_then(|alias| alias.parse().ok());
            Some((alloc.to_owned(), owner, name.to_owned(), link.header.index))
        });
        Ok(ours.collect())
    }

    /// Addresses of host routes, by their output interface.
    async fn host_routes(&self) -> Result<BTreeMap<u32, IpAddr>, Error> {
        let routes = dump::routes(&self.handle, AddressFamily::Inet).await?;
        let hosts = routes.iter().filter(|route| route.header.destination_prefix_length == 32);
        Ok(hosts
            .filter_map(|route| Some((output_interface(&route.attributes)?, destination(&route.attributes)?)))
            .collect_map())
    }
}

/// A locally administered MAC address for an allocation's host side. It is not left to the kernel,
/// because udev replaces generated addresses a moment later, when the allocation already has a
/// permanent neighbour entry for it.
fn host_mac(alloc_id: AllocId) -> Mac {
    let [a, b, c, d, e, ..] = *alloc_id.0.as_bytes();
    [2, a, b, c, d, e]
}

/// Settings inside the allocation's namespace.
struct PeerConfig {
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    gateway_mac: Mac,
    attachment: Attachment,
}

/// The IPv4 address of a namespace's interface. `None` also if a crash has left the network incomplete.
async fn address_inside(netns: &Path) -> Option<IpAddr> {
    let read = |_: &tokio::runtime::Runtime| {
        let own = nix::ifaddrs::getifaddrs().ok()?.filter(|found| found.interface_name == INNER_LINK);
        own.filter_map(|found| Some(IpAddr::V4(found.address?.as_sockaddr_in()?.ip()))).next()
    };
    let netns = netns.to_owned();
    blocking(move || netns::run_in(&netns, read)).await.ok().flatten()
}

async fn configure_peer(netns: &Path, inner: PeerConfig) -> Result<Mac, Error> {
    let netns = netns.to_owned();
    blocking(move || netns::run_in(&netns, move |runtime| runtime.block_on(inner.set_up()))?).await
}

impl PeerConfig {
    async fn set_up(self) -> Result<Mac, Error> {
        let handle = open_handle()?;
        crate::node::set_loopback_up(&handle).await?;
        set_ipv6(INNER_LINK, self.attachment.ipv6.is_some())?;
        crate::node::set_namespace_sysctls();
        let link = find_link(&handle, INNER_LINK).await?.ok_or_else(|| Error::NoInterface(INNER_LINK.to_owned()))?;
        let index = link.header.index;
        let up = LinkUnspec::new_with_ifindex(index).mtu(self.attachment.mtu).up().build();
        handle.link().set(up).execute().await.map_err(Error::netlink("set eth0 up"))?;
        let added = handle.address().add_ip(index, IpAddr::V4(self.address), 32).execute().await;
        unless_exists(added).map_err(Error::netlink(format!("add address {} to eth0", self.address)))?;
        self.add_default_route(&handle, index).await?;
        set_neighbour(&handle, index, IpAddr::V4(self.gateway), self.gateway_mac).await?;
        if let Some(ipv6) = self.attachment.ipv6 {
            ipv6::set_up_peer(&handle, index, (ipv6, self.attachment.path_mtu), self.gateway_mac).await?;
        }
        link_mac(&link).ok_or_else(|| Error::NotEthernet(INNER_LINK.to_owned()))
    }

    async fn add_default_route(&self, handle: &Handle, index: u32) -> Result<(), Error> {
        let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(Ipv4Addr::UNSPECIFIED, 0)
            .gateway(self.gateway)
            .output_interface(index)
            .onlink()
            .build();
        let added = handle.route().replace(with_mtu(route, self.attachment.path_mtu)).execute().await;
        added.map_err(Error::netlink(format!("set the default route to {}", self.gateway)))
    }
}

/// Enables IPv6 on a link, or disables it if only IPv4 is used.
fn set_ipv6(link: &str, enabled: bool) -> Result<(), Error> {
    if enabled {
        return ipv6::enable(link);
    }
    crate::node::disable_ipv6(link);
    Ok(())
}

pub(crate) async fn find_link(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, Error> {
    match handle.link().dump().match_name(name).execute().try_next().await {
        Ok(link) => Ok(link),
        Err(error) if is_errno(&error, Errno::ENODEV) => Ok(None),
        Err(error) => Err(Error::netlink(format!("look up {name}"))(error)),
    }
}

/// Runs work that waits for a thread in another namespace, without blocking the runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => Err(Error::EnterNamespace { path: PathBuf::new(), source: std::io::Error::other(error) }),
    }
}

fn destination(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => route_address(address),
        _ => None,
    })
}
