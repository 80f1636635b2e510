//! Shared by the tests: a data path with separate pins, frames, map images.
#![allow(dead_code, clippy::allow_attributes, reason = "each test binary uses a part of it")]

pub mod lab;
pub mod model;
pub mod netns;
mod pool;
pub mod sys;

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    process,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use abi::{Alias, AliasKey, Backend, Be16, Be32, Node, Reason, RingHead, UPLINK_READY, Uplink, VipKey, VipValue};
use aya::maps::{HashMap, Map, MapData};
use bpf_loader::{Config, Datapath};
use dataplane::{MapImage, Ring};
#[allow(unused_imports, reason = "each test binary uses a part of it")]
pub use pool::{Pooled, published};

pub const TCP: u8 = 6;
pub const NODE: [u8; 4] = [10, 77, 0, 11];
pub const PEER: [u8; 4] = [10, 77, 0, 12];
pub const CLIENT: [u8; 4] = [10, 78, 0, 2];
pub const VIP: [u8; 4] = [10, 43, 0, 1];
pub const LOCAL: [u8; 4] = [10, 64, 0, 2];
pub const REMOTE: [u8; 4] = [10, 64, 0, 66];

static NEXT: AtomicU32 = AtomicU32::new(0);

/// A configuration with separate pins, which are removed at the end.
pub struct Rig {
    pub config: Config,
}

impl Rig {
    pub fn new(uplink: Option<&str>) -> Self {
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let config = Config {
            pin_root: format!("/sys/fs/bpf/meshctl-test-{}-{n}", process::id()).into(),
            node_id: "node".into(),
            uplink: uplink.map(str::to_owned),
            interfaces: bpf_loader::Interfaces::default(),
            cgroup_root: cgroup2(),
            sizes: bpf_loader::Sizes::default(),
            snat_port_min: bpf_loader::SNAT_PORT_MIN,
            dns: None,
            counting: bpf_loader::Counting::Packets,
            wireguard: None,
            features: bpf_loader::Features::default(),
        };
        Self { config }
    }

    pub fn attach(&self) -> Datapath {
        Datapath::attach(&self.config).expect("these tests need root and a bpffs at /sys/fs/bpf")
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        let _ = bpf_loader::detach_all(&self.config.pin_root, &self.config.node_id);
        let _ = fs::remove_dir_all(&self.config.pin_root);
    }
}

fn cgroup2() -> PathBuf {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2")).expect("a cgroup2 mount");
    mount.split(' ').nth(1).unwrap().into()
}

pub fn addr(a: [u8; 4]) -> Be32 {
    Be32::from_bytes(a)
}

pub fn key(a: [u8; 4], port: u16) -> VipKey {
    VipKey { addr: addr(a), port: Be16::new(port), proto: TCP, pad: 0 }
}

pub fn backend(a: [u8; 4], port: u16, node: u32) -> Backend {
    let flags = if node == 0 { abi::BACKEND_LOCAL } else { 0 };
    Backend { addr: addr(a), port: Be16::new(port), proto: TCP, flags, node, service: 1 }
}

pub fn ring_of(base: u32, generation: u32, ids: &[u32]) -> Ring {
    if ids.is_empty() {
        return Ring { head: RingHead::new(0, 0, generation), slots: Arc::from([]) };
    }
    let slots: Vec<u32> = (0..251).map(|i| ids[i % ids.len()]).collect();
    Ring { head: RingHead::new(base, 1, generation), slots: slots.into() }
}

/// An image with this node and a peer, to which services can be added.
pub fn image() -> MapImage {
    let uplink = Uplink {
        addr: addr(NODE),
        overlay_addr: addr([10, 64, 0, 1]),
        ifindex: 1,
        flags: UPLINK_READY,
        mac: [2, 0, 0, 0, 0, 11],
        mtu: 1500,
        ..Uplink::default()
    };
    let mut image = MapImage { uplink, ..MapImage::default() };
    image.nodes.insert(1, Node { addr: addr(PEER), dmac: [2, 0, 0, 0, 0, 12], flags: 0 });
    image.node_by_addr.insert(addr(PEER), 1);
    image.blocks.insert(addr([10, 64, 0, 0]), 0);
    image.blocks.insert(addr([10, 64, 0, 64]), 1);
    image
}

/// Adds a service with its own ring of backends.
pub fn add_service(image: &mut MapImage, vip: VipKey, ring: u32, ids: &[u32]) {
    image.vips.insert(vip, VipValue { frontend: ring as u16, flags: 0, ring });
    image.rings.insert(ring, ring_of(ring * 1000, 1, ids));
}

/// Removes what the kernel knows of replaced source ports, as it does when many others have been replaced since.
pub fn forget_aliases(rig: &Rig) {
    let maps = rig.config.pin_root.join(&rig.config.node_id).join("maps");
    let mut pins = fs::read_dir(maps).unwrap().map(|entry| entry.unwrap().path());
    let pin = pins.find(|pin| pin.file_name().unwrap().to_string_lossy().starts_with("aliases-")).unwrap();
    let map = Map::LruHashMap(MapData::from_pin(pin).unwrap());
    let mut aliases = HashMap::<_, AliasKey, Alias>::try_from(map).unwrap();
    let keys: Vec<_> = aliases.keys().map(Result::unwrap).collect();
    assert!(!keys.is_empty());
    keys.iter().for_each(|key| aliases.remove(key).unwrap());
}

pub fn count(datapath: &Datapath, reason: Reason) -> u64 {
    datapath.drop_counters().unwrap()[&reason]
}

/// A TCP segment in a frame with correct checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub src: ([u8; 4], u16),
    pub dst: ([u8; 4], u16),
    pub flags: u8,
    pub ttl: u8,
    pub payload: usize,
}

pub const FIN: u8 = 1;
pub const SYN: u8 = 2;
pub const ACK: u8 = 16;
pub const RST: u8 = 4;

impl Segment {
    pub fn new(src: ([u8; 4], u16), dst: ([u8; 4], u16), flags: u8) -> Self {
        Self { src, dst, flags, ttl: 64, payload: 0 }
    }

    pub fn frame(&self) -> Vec<u8> {
        let mut f = vec![0_u8; 54 + self.payload];
        f[0..14].copy_from_slice(&[2, 0, 0, 0, 0, 11, 2, 0, 0, 0, 0, 1, 8, 0]);
        f[14] = 0x45;
        let total = (f.len() - 14) as u16;
        f[16..18].copy_from_slice(&total.to_be_bytes());
        f[20] = 0x40;
        f[22] = self.ttl;
        f[23] = TCP;
        f[26..30].copy_from_slice(&self.src.0);
        f[30..34].copy_from_slice(&self.dst.0);
        f[34..36].copy_from_slice(&self.src.1.to_be_bytes());
        f[36..38].copy_from_slice(&self.dst.1.to_be_bytes());
        f[46] = 0x50;
        f[47] = self.flags;
        finish(&mut f);
        f
    }

    /// Parses a frame; fails if a checksum is wrong.
    pub fn read(f: &[u8]) -> Self {
        assert_eq!(sum(&f[14..34], 0), 0xffff, "IPv4 header checksum");
        assert_eq!(tcp_sum(f), 0xffff, "TCP checksum");
        let quad = |at: usize| [f[at], f[at + 1], f[at + 2], f[at + 3]];
        let port = |at: usize| u16::from_be_bytes([f[at], f[at + 1]]);
        let payload = u16::from_be_bytes([f[16], f[17]]) as usize - 40;
        Self { src: (quad(26), port(34)), dst: (quad(30), port(36)), flags: f[47], ttl: f[22], payload }
    }
}

/// Sets both checksums.
pub fn finish(f: &mut [u8]) {
    f[24..26].fill(0);
    let ip = !sum(&f[14..34], 0);
    f[24..26].copy_from_slice(&ip.to_be_bytes());
    f[50..52].fill(0);
    let tcp = !tcp_sum(f);
    f[50..52].copy_from_slice(&tcp.to_be_bytes());
}

/// Sets only the checksum of the IPv4 header.
pub fn finish_header(f: &mut [u8]) {
    let end = 14 + usize::from(f[14] & 0xf) * 4;
    f[24..26].fill(0);
    let total = !sum(&f[14..end], 0);
    f[24..26].copy_from_slice(&total.to_be_bytes());
}

/// An ICMP message of a router between node and client.
pub fn icmp(to: [u8; 4], kind: [u8; 2], behind: &[u8]) -> Vec<u8> {
    let mut f = Segment { payload: behind.len() + 8 - 20, ..Segment::new(([10, 77, 0, 1], 0), (to, 0), 0) }.frame();
    f[23] = abi::PROTO_ICMP;
    f[34..42].copy_from_slice(&[kind[0], kind[1], 0, 0, 0, 0, 5, 0]);
    f[42..].copy_from_slice(behind);
    let total = !sum(&f[34..], 0);
    f[36..38].copy_from_slice(&total.to_be_bytes());
    finish_header(&mut f);
    f
}

fn tcp_sum(f: &[u8]) -> u16 {
    let total = u16::from_be_bytes([f[16], f[17]]) as usize;
    sum(&f[34..14 + total], 6 + (total - 20) as u32 + u32::from(sum(&f[26..34], 0)))
}

pub fn sum(bytes: &[u8], start: u32) -> u16 {
    let mut sum = start;
    for pair in bytes.chunks(2) {
        sum += u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

pub fn ip(a: [u8; 4]) -> Ipv4Addr {
    a.into()
}
