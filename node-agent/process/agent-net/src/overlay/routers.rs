//! Notices when a router has changed its MAC address without announcing it.
//!
//! The kernel asks a neighbour again only after half a minute or more, and frames that the programs send do not make it
//! ask earlier. So the agent sends each router an ARP request, and a broadcast one if that is not answered. The kernel takes
//! the new address from the reply.

use failover::neighbour::{ETHER_TYPE_ARP, arp_sender, request};
use netlink::{Mac, Uplink};
use nix::sys::socket::bind;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;
use tokio::time::Instant;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);
/// A router that has been silent for longer is left to the kernel, so that it causes no endless broadcasts.
const BROADCAST_FOR: Duration = Duration::from_secs(30);
const BROADCAST: Mac = [0xff; 6];
const READS_MAX: usize = 4096;

#[derive(Default)]
pub struct RouterProbes {
    /// With the index of the uplink that it is bound to.
    socket: Option<(u32, Socket)>,
    routers: BTreeMap<Ipv4Addr, Router>,
    probed_at: Option<Instant>,
    awaits_replies: bool,
}

struct Router {
    mac: Mac,
    answered_at: Instant,
    has_broadcast: bool,
}

impl RouterProbes {
    /// Whether [`Self::tick`] has something to do.
    pub fn is_due(&self) -> bool {
        let wait = if self.awaits_replies { REPLY_TIMEOUT } else { PROBE_INTERVAL };
        self.probed_at.is_none_or(|at| at.elapsed() >= wait)
    }

    /// `routers` are those to watch, with the MAC addresses that the kernel has for them. Returns the former MAC addresses
    /// of those that have answered from another one.
    pub fn tick(&mut self, uplink: &Uplink, own: Ipv4Addr, routers: &BTreeMap<Ipv4Addr, Mac>) -> io::Result<Vec<Mac>> {
        let now = Instant::now();
        let is_new_round = self.probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_new_round {
            self.probed_at = Some(now);
        }
        self.awaits_replies = false;
        self.routers.retain(|address, _| routers.contains_key(address));
        let Some(own_mac) = uplink.mac.filter(|_| !routers.is_empty()) else {
            self.socket = None;
            return Ok(Vec::new());
        };
        if self.socket.as_ref().is_none_or(|(ifindex, _)| *ifindex != uplink.ifindex) {
            self.socket = Some((uplink.ifindex, open(&uplink.name)?));
        }
        let Some((_, socket)) = &self.socket else { return Ok(Vec::new()) };
        let replaced = read_replies(socket, &mut self.routers);

        for (address, mac) in routers {
            let new = Router { mac: *mac, answered_at: now, has_broadcast: false };
            let router = self.routers.entry(*address).or_insert(new);
            let is_silent = Some(router.answered_at) < self.probed_at && router.answered_at.elapsed() < BROADCAST_FOR;
            let to = match (is_new_round, is_silent && !router.has_broadcast) {
                (true, _) => router.mac,
                (false, true) => BROADCAST,
                (false, false) => continue,
            };
            router.has_broadcast = to == BROADCAST;
            socket.send(&request(to, own_mac, own, *address))?;
            self.awaits_replies = true;
        }
        Ok(replaced)
    }
}

fn read_replies(mut socket: &Socket, routers: &mut BTreeMap<Ipv4Addr, Router>) -> Vec<Mac> {
    let mut replaced = Vec::new();
    let mut frame = [0; 64];
    for _ in 0..READS_MAX {
        let Ok(length) = socket.read(&mut frame) else { break };
        if let Some((IpAddr::V4(address), mac)) = arp_sender(&frame[..length])
            && let Some(router) = routers.get_mut(&address)
        {
            replaced.extend(Some(router.mac).filter(|former| *former != mac));
            router.mac = mac;
            router.answered_at = Instant::now();
        }
    }
    replaced
}

fn open(uplink: &str) -> io::Result<Socket> {
    let of_uplink = nix::ifaddrs::getifaddrs()?.filter(|found| found.interface_name == uplink);
    let mut addresses = of_uplink.filter_map(|found| found.address?.as_link_addr().copied());
    let address = addresses.next().ok_or(io::ErrorKind::NotFound)?;
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(ETHER_TYPE_ARP.to_be()).into()))?;
    // The address names no protocol, so the socket keeps its own.
    bind(socket.as_raw_fd(), &address)?;
    Ok(socket)
}
