//! Real namespaces for the data path, and servers and clients to run in them.
//!
//! ```text
//! client 10.78.0.2 ── router ── bridge 10.77.0.0/24 ┬── n1 .11 ── a1 10.64.0.2
//!                                                   └── n2 .12 ── a2 10.64.0.66
//! ```

use std::{
    fmt::Display,
    fs::File,
    io::{Read, Write},
    net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    path::PathBuf,
    process::Command,
    thread::{self, JoinHandle},
    time::Duration,
};

use abi::{Backend, Endpoint, Node, Reason, UPLINK_READY, Uplink};
use bpf_loader::{Datapath, Features, UplinkMode};
use dataplane::{MapImage, diff};
use nix::{
    ifaddrs::getifaddrs,
    net::if_::if_nametoindex,
    sched::{CloneFlags, setns},
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket},
};

use super::{LOCAL, NODE, PEER, Pooled, REMOTE, Rig, addr, backend, key};

pub const MTU: u16 = 1500;
pub const JUMBO: u16 = 9000;
pub const ALLOC_MTU: u16 = MTU - 62;
pub const IPV6_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd12, 0x3456, 0x789a, 0, 0, 0, 0, 0);

/// How long a socket waits for its peer.
pub const DEADLINE: Duration = Duration::from_secs(5);

/// The network namespaces in the picture above. Their names are unique, and they are removed at the end.
pub struct DatapathLab {
    pub prefix: String,
    lab: netns::Lab,
}

impl DatapathLab {
    pub fn new() -> Self {
        let lab = netns::Lab::in_process("dpath", &["c", "r", "n1", "n2", "a1", "a2"]).unwrap();
        let lab = Self { prefix: lab.namespace_prefix(), lab };
        lab.wire();
        lab
    }

    pub fn ns(&self, ns: &str) -> PathBuf {
        format!("/run/netns/{}{ns}", self.prefix).into()
    }

    /// Connects two namespaces by a veth pair without checksum offload, like a physical link.
    pub fn veth(&self, (a, name_a): (&str, &str), (b, name_b): (&str, &str)) {
        let p = &self.prefix;
        sh(&format!("ip -n {p}{a} link add {name_a} type veth peer name {name_b} netns {p}{b}"));
        for (ns, name) in [(a, name_a), (b, name_b)] {
            bpf_loader::set_tx_checksum_offload(&self.ns(ns), name, false).unwrap();
            sh(&format!("ip -n {p}{ns} link set {name} up"));
        }
    }

    pub fn wire(&self) {
        let p = &self.prefix;
        self.veth(("c", "eth0"), ("r", "client"));
        sh(&format!(
            "ip -n {p}c addr add 10.78.0.2/24 dev eth0; ip -n {p}c route add default via 10.78.0.1
             ip -n {p}r addr add 10.78.0.1/24 dev client; ip -n {p}r link add br0 type bridge
             ip -n {p}r link set br0 up; ip -n {p}r addr add 10.77.0.1/24 dev br0
             ip -n {p}r route add 10.43.0.0/16 via 10.77.0.11"
        ));
        self.forward("r");
        for (node, alloc, host, block) in [("n1", "a1", 11, 0), ("n2", "a2", 12, 64)] {
            self.veth((node, "eth0"), ("r", node));
            sh(&format!(
                "ip -n {p}r link set {node} master br0; ip -n {p}{node} addr add 10.77.0.{host}/24 dev eth0
                 ip -n {p}{node} route add default via 10.77.0.1
                 ip -n {p}{node} addr add 10.64.0.{}/32 dev lo",
                block + 1
            ));
            bpf_loader::set_gro(&self.ns("r"), node, true).unwrap();
            self.pass_everything("r", node);
            self.forward(node);
            self.allocation(node, alloc, block);
        }
    }

    /// In most kernels, a veth wakes its peer for frames that XDP transmits only if the peer has a program, too.
    fn pass_everything(&self, ns: &str, interface: &'static str) {
        let pin = self.lab.pin_root().join(format!("pass-{interface}"));
        within(self.ns(ns), move || {
            let program = syscalls::nic::load_xdp_pass(true).unwrap();
            let link = syscalls::nic::link_native_xdp(if_nametoindex(interface).unwrap(), program).unwrap();
            syscalls::pin_link(link, &pin).unwrap();
        });
    }

    pub fn forward(&self, ns: &str) {
        within(self.ns(ns), || std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    }

    pub fn allocation(&self, node: &str, alloc: &str, block: u8) {
        let p = &self.prefix;
        let address = block + 2;
        let mesh = block + 1;
        self.veth((alloc, "eth0"), (node, "v0"));
        bpf_loader::set_gro(&self.ns(alloc), "eth0", true).unwrap();
        bpf_loader::enable_tx_offloads(&self.ns(alloc), "eth0").unwrap();
        sh(&format!(
            "ip -n {p}{alloc} addr add 10.64.0.{address}/32 dev eth0; ip -n {p}{alloc} link set eth0 mtu {ALLOC_MTU}
             ip -n {p}{node} link set v0 mtu {ALLOC_MTU}
             ip -n {p}{alloc} route add default via 10.64.0.{mesh} dev eth0 onlink
             ip -n {p}{node} route add 10.64.0.{address}/32 dev v0"
        ));
    }

    /// Raises the MTU of every link so that frames do not fit into a single driver buffer.
    pub fn widen(&self) {
        self.set_mtu(JUMBO);
    }

    pub fn set_mtu(&self, outer: u16) {
        let links =
            [("c", "eth0"), ("r", "client"), ("r", "n1"), ("r", "n2"), ("r", "br0"), ("n1", "eth0"), ("n2", "eth0")];
        let inside = [("n1", "v0"), ("n2", "v0"), ("a1", "eth0"), ("a2", "eth0")];
        for ((ns, link), mtu) in
            links.map(|link| (link, outer)).into_iter().chain(inside.map(|link| (link, outer - 62)))
        {
            sh(&format!("ip -n {}{ns} link set {link} mtu {mtu}", self.prefix));
        }
    }

    pub fn mac(&self, ns: &str, interface: &str) -> [u8; 6] {
        let output = Command::new("ip")
            .args(["-n", &format!("{}{ns}", self.prefix), "-o", "link", "show", interface])
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let mac = text.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap();
        let bytes: Vec<u8> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
        bytes.try_into().unwrap()
    }

    /// The image that an agent on the node would publish.
    pub fn image(&self, own: &str, peer: &str) -> MapImage {
        let number = |node: &str| if node == "n1" { (11, 0, "a1") } else { (12, 64, "a2") };
        let (host, block, alloc) = number(own);
        let (peer_host, peer_block, _) = number(peer);
        let index = |interface: &'static str| within(self.ns(own), move || if_nametoindex(interface).unwrap());
        let uplink = Uplink {
            addr: addr([10, 77, 0, host]),
            overlay_addr: addr([10, 64, 0, block + 1]),
            ifindex: index("eth0"),
            flags: UPLINK_READY,
            mac: self.mac(own, "eth0"),
            mtu: MTU,
            ..Uplink::default()
        };
        let mut image = MapImage { uplink, ..MapImage::default() };
        let peer_node = Node { addr: addr([10, 77, 0, peer_host]), dmac: self.mac(peer, "eth0"), flags: 0 };
        image.nodes.insert(1, peer_node);
        image.node_by_addr.insert(peer_node.addr, 1);
        image.blocks.insert(addr([10, 64, 0, block]), 0);
        image.blocks.insert(addr([10, 64, 0, peer_block]), 1);
        let endpoint = Endpoint { ifindex: index("v0"), mac: self.mac(alloc, "eth0"), host_mac: self.mac(own, "v0") };
        image.endpoints.insert(addr([10, 64, 0, block + 2]), endpoint);
        for (id, block_of, node) in [(1, block, 0), (2, peer_block, 1)] {
            let backend: Backend = backend([10, 64, 0, block_of + 2], 8080, node);
            image.backends.insert(id, backend);
        }
        image
    }

    pub fn attach(&self, node: &'static str, image: &MapImage) -> Pooled {
        let veth = image.endpoints.values().next().unwrap().ifindex;
        let mut datapath = self.attach_link(node, within(self.ns(node), || Pooled::take(Some("eth0"))), veth);
        datapath.publish(&diff(&MapImage::default(), image)).unwrap();
        let fits_driver = image.uplink.mtu < JUMBO || Features::probe().multi_buffer;
        assert_eq!(datapath.uplink_mode() == UplinkMode::Native, fits_driver, "{:?}", datapath.uplink_mode());
        datapath
    }

    /// Like [`Self::attach`], with programs that are loaded for this test.
    pub fn attach_over(&self, rig: Rig, node: &'static str, image: &MapImage) -> (Rig, Datapath) {
        let config = rig.config.clone();
        let veth = image.endpoints.values().next().unwrap().ifindex;
        let mut datapath = within(self.ns(node), move || {
            let mut datapath = Datapath::attach(&config).unwrap();
            datapath.attach_veth(veth).unwrap();
            datapath
        });
        datapath.publish(&diff(&MapImage::default(), image)).unwrap();
        assert_eq!(datapath.uplink_mode(), UplinkMode::Native);
        (rig, datapath)
    }

    /// Creates the host veth pair, as an agent does. Returns the end that [`Self::attach_link`] takes.
    pub fn host_veth_pair(&self, node: &'static str, image: &mut MapImage) -> u32 {
        self.veth((node, "m0"), (node, "m1"));
        bpf_loader::set_gro(&self.ns(node), "m1", true).unwrap();
        let [inlet, exit] = ["m0", "m1"].map(|link| within(self.ns(node), move || if_nametoindex(link).unwrap()));
        (image.uplink.host_veth, image.uplink.host_veth_peer) = (inlet, exit);
        exit
    }

    pub fn attach_link(&self, node: &str, mut datapath: Pooled, exit: u32) -> Pooled {
        within(self.ns(node), move || {
            datapath.attach_veth(exit).unwrap();
            datapath
        })
    }

    /// Gives all machines IPv6 addresses, and the overlay its IPv6 prefix.
    pub fn speak_ipv6(&self, images: [&mut MapImage; 2]) {
        let p = &self.prefix;
        let overlay_prefix = abi::Ip6::from(IPV6_PREFIX);
        let mapped = |address: [u8; 4]| Ipv6Addr::from(overlay_prefix.map_ipv4(addr(address)));
        for ns in ["r", "n1", "n2"] {
            within(self.ns(ns), || std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").unwrap());
        }
        sh(&format!(
            "ip -n {p}c addr add 2001:db8:78::2/64 dev eth0 nodad; ip -n {p}r addr add 2001:db8:78::1/64 dev client nodad
             ip -6 -n {p}c route add default via 2001:db8:78::1; ip -n {p}r addr add {}/64 dev br0 nodad",
            external_ipv6(1)
        ));
        let nodes = [("n1", "a1", 11, NODE, LOCAL), ("n2", "a2", 12, PEER, REMOTE)];
        for ((node, alloc, host, own, inside), image) in nodes.into_iter().zip(images) {
            (image.uplink.ipv6_prefix, image.uplink.external_ipv6, image.uplink.seed) =
                (overlay_prefix, external_ipv6(host).into(), host.into());
            let own = mapped(own);
            let inside = mapped(inside);
            sh(&format!(
                "ip -n {p}{node} addr add {}/64 dev eth0 nodad; ip -6 -n {p}{node} route add default via {}
                 ip -n {p}{node} addr add {own}/128 dev lo nodad; ip -n {p}{node} addr add fe80::1/64 dev v0 nodad
                 ip -n {p}{node} route add {inside}/128 dev v0
                 ip -n {p}{alloc} addr add {inside}/128 dev eth0 nodad
                 ip -6 -n {p}{alloc} route add default via fe80::1 dev eth0
                 ip netns exec {p}{node} ping -6 -qc 1 -W 5 {}",
                external_ipv6(host),
                external_ipv6(1),
                external_ipv6(1)
            ));
        }
    }

    /// Bytes that a machine has received from its network.
    pub fn received(&self, ns: &str) -> usize {
        let text = within(self.ns(ns), || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
        let line = text.lines().find_map(|line| line.trim().strip_prefix("eth0:")).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    }
}

/// Repeats `attempt` until it succeeds, and returns its result. After [`DEADLINE`], it fails with the last error.
#[track_caller]
pub fn wait_for<T, E: Display>(attempt: impl FnMut() -> Result<T, E>) -> T {
    wait::wait_for("the data path", wait::Limit::secs(DEADLINE.as_secs()).every_ms(5), attempt)
}

pub fn sh(command: &str) {
    let output = Command::new("sh").arg("-ec").arg(command).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

pub fn within<T: Send + 'static>(netns: PathBuf, work: impl FnOnce() -> T + Send + 'static) -> T {
    let thread = thread::spawn(move || {
        setns(File::open(&netns).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
        work()
    });
    thread.join().unwrap()
}

/// A node's external IPv6 address.
pub fn external_ipv6(host: u8) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 77, 0, 0, 0, 0, host.into())
}

/// The address of a frontend for datagrams.
pub fn udp(vip: [u8; 4], port: u16) -> abi::VipKey {
    abi::VipKey { proto: abi::PROTO_UDP, ..key(vip, port) }
}

/// Returns everything that it reads, after a line with the client's address.
pub fn serve(netns: PathBuf) -> JoinHandle<()> {
    serve_at(netns, "0.0.0.0:8080")
}

pub fn serve_at(netns: PathBuf, address: &'static str) -> JoinHandle<()> {
    let listener = within(netns, move || TcpListener::bind(address).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            thread::spawn(move || {
                let peer = stream.peer_addr().unwrap();
                let _ = writeln!(stream, "{peer}");
                let mut reader = stream.try_clone().unwrap();
                let _ = std::io::copy(&mut reader, &mut stream);
                let _ = stream.shutdown(Shutdown::Write);
            });
        }
    })
}

/// Connects from a namespace, sends `megabytes` and reads them back. Returns the client's address as
/// seen by the server, and its own.
pub fn ask(netns: PathBuf, to: &str, megabytes: usize) -> std::io::Result<(SocketAddr, SocketAddr)> {
    let to: SocketAddr = to.parse().unwrap();
    within(netns, move || {
        let stream = TcpStream::connect_timeout(&to, Duration::from_secs(10))?;
        exchange(stream, megabytes)
    })
}

pub fn exchange(mut stream: TcpStream, megabytes: usize) -> std::io::Result<(SocketAddr, SocketAddr)> {
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    let own = stream.local_addr()?;
    let mut writer = stream.try_clone()?;
    let sender = thread::spawn(move || {
        let data: Vec<u8> = (0..1_048_576_u32).map(|i| ((i * 31) >> 3) as u8).collect();
        for _ in 0..megabytes {
            writer.write_all(&data).unwrap();
        }
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let mut all = Vec::new();
    stream.read_to_end(&mut all)?;
    sender.join().unwrap();
    let line = all.iter().position(|b| *b == b'\n').expect("a line with the peer's address");
    assert_eq!(all.len() - line - 1, megabytes * 1_048_576, "everything came back");
    let right = all[line + 1..].iter().enumerate().all(|(i, b)| *b == (((i as u32 % 1_048_576) * 31) >> 3) as u8);
    assert!(right, "nothing was damaged");
    Ok((String::from_utf8_lossy(&all[..line]).parse().unwrap(), own))
}

/// Sends a raw frame through an interface.
pub fn send_raw(netns: PathBuf, interface: &'static str, frame: Vec<u8>) {
    within(netns, move || {
        let wires = getifaddrs().unwrap().filter(|entry| entry.interface_name == interface);
        let wire = wires.filter_map(|entry| entry.address?.as_link_addr().copied()).next().unwrap();
        let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None).unwrap();
        sendto(socket.as_raw_fd(), &frame, &wire, MsgFlags::empty()).unwrap();
    });
}

pub fn udp_socket(netns: PathBuf) -> UdpSocket {
    udp_socket_at(netns, "0.0.0.0:0")
}

pub fn udp_socket_at(netns: PathBuf, address: &'static str) -> UdpSocket {
    let socket = within(netns, move || UdpSocket::bind(address).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    socket
}

/// Returns every datagram unchanged.
pub fn echo_udp(netns: PathBuf, port: u16) {
    echo_udp_at(netns, (Ipv4Addr::UNSPECIFIED, port).into());
}

pub fn echo_udp_at(netns: PathBuf, address: SocketAddr) {
    let socket = within(netns, move || UdpSocket::bind(address).unwrap());
    thread::spawn(move || {
        let mut buffer = [0; 16_384];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..length], peer);
        }
    });
}

pub fn comes_back_whole(client: &UdpSocket, to: &str, size: u32) -> bool {
    let sent: Vec<u8> = (0..size).map(|i| ((i * 7) >> 2) as u8).collect();
    let mut back = vec![0; 16_384];
    (0..10).any(|_| {
        client.send_to(&sent, to).unwrap();
        client.recv_from(&mut back).is_ok_and(|(length, _)| back[..length] == sent)
    })
}

pub fn dropped(datapath: &Datapath) -> Vec<(&'static str, u64)> {
    let drops = datapath.drop_counters().unwrap();
    let dropped = |reason: &Reason| reason.kind() == abi::Kind::Dropped && *reason != Reason::NeighbourUnresolved;
    drops.iter().filter(|(reason, n)| dropped(reason) && **n > 0).map(|(reason, n)| (reason.name(), *n)).collect()
}
