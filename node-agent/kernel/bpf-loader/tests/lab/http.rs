//! Tests the programs that move HTTP connections, with real sockets in network namespaces.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use bpf_loader::{Features, HookedInterface, HttpHooks, HttpListener, HttpPhase};

use crate::common::{Rig, netns::Netns};

const HEAD: &str = "HTTP/1.1 204 OK\r\nX-Odd: 1\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\r\n";
const CLOSING: &str = "HTTP/1.1 204 OK\r\nX-Odd: 1\r\nConnection: close                  \r\n\r\n";
const CLOSE_ALL: HttpListener = HttpListener { id: 0, close_all: 1, surplus: 0, age_s_max: 0 };
const KEEP_ALL: HttpListener = HttpListener { close_all: 0, ..CLOSE_ALL };

/// Attaches the programs to an interface of the namespace.
fn hook(rig: &Rig, netns: &Netns, name: &str, features: Features) -> HttpHooks {
    let mut hooks = HttpHooks::load(&rig.config.pin_root, &rig.config.node_id, features).unwrap();
    let interface = HookedInterface { netns: netns.path(), name: name.to_owned(), host_index: 1 };
    hooks.attach_to(&[interface].into()).unwrap();
    hooks
}

struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    fn open(from: &Netns, listener: &TcpListener) -> Self {
        let client = from.within(|| TcpStream::connect(listener.local_addr().unwrap())).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Self { client, server: listener.accept().unwrap().0 }
    }

    fn request(&mut self) {
        const REQUEST: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
        self.client.write_all(REQUEST).unwrap();
        self.server.read_exact(&mut [0; REQUEST.len()]).unwrap();
    }

    /// What the client gets when the server sends this.
    fn respond(&mut self, response: &str) -> String {
        let Self { client, server } = self;
        let mut received = vec![0; response.len()];
        thread::scope(|scope| {
            scope.spawn(|| server.write_all(response.as_bytes()).unwrap());
            client.read_exact(&mut received).unwrap();
        });
        String::from_utf8(received).unwrap()
    }

    fn exchange(&mut self, response: &str) -> String {
        self.request();
        self.respond(response)
    }

    fn client_address(&self) -> SocketAddr {
        self.client.local_addr().unwrap()
    }
}

#[test]
#[ignore = "needs ebpf, ip"]
fn only_responses_of_declared_ports_are_rewritten() {
    for features in [Features::probe(), Features { tcx: false, ..Features::probe() }] {
        let rig = Rig::new(None);
        let netns = Netns::new();
        let mut hooks = hook(&rig, &netns, "lo", features);
        for (address, known_as) in [("127.0.0.1:80", [127, 0, 0, 1]), ("[::1]:80", [0, 0, 0, 1])] {
            let instance = SocketAddrV4::new(known_as.into(), 80);
            let listener = netns.within(|| TcpListener::bind(address)).unwrap();
            let mut older = Connection::open(&netns, &listener);
            assert_eq!(older.exchange(HEAD), HEAD, "not declared");
            hooks.set(instance, KEEP_ALL).unwrap();
            let mut connection = Connection::open(&netns, &listener);
            assert_eq!(connection.exchange(HEAD), HEAD, "healthy");

            // The connection is followed while no agent runs, and by the next one.
            drop(hooks);
            assert_eq!(connection.exchange(HEAD), HEAD);
            hooks = hook(&rig, &netns, "lo", features);

            connection.request();
            assert_eq!(hooks.connection(instance, connection.client_address()).phase, HttpPhase::Busy);
            hooks.set(instance, CLOSE_ALL).unwrap();
            assert_eq!(connection.respond(HEAD), CLOSING, "a request that was under way");
            assert_eq!(hooks.connection(instance, connection.client_address()).phase, HttpPhase::Idle);
            assert_eq!(older.exchange(HEAD), HEAD, "its start was not seen");

            hooks.set(instance, HttpListener { surplus: 1, ..KEEP_ALL }).unwrap();
            let responses = [(); 2].map(|()| Connection::open(&netns, &listener).exchange(HEAD));
            assert_eq!(responses, [CLOSING, HEAD]);
            let counters = hooks.counters(instance).unwrap();
            assert_eq!((counters.requests, counters.moved, counters.unmovable, counters.left_alone), (5, 2, 0, 1));
        }
        let listener = netns.within(|| TcpListener::bind("127.0.0.1:81")).unwrap();
        hooks.set(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 81), CLOSE_ALL).unwrap();
        netns.within(|| hooks.attach_to(&[].into())).unwrap();
        // The kernel detaches a link some time after its pin is removed.
        wait::wait_for("the programs to be detached", wait::Limit::secs(20), || {
            Connection::open(&netns, &listener).exchange(HEAD) == HEAD
        });
    }
}

/// The programs are at a bridge between both ends, where checksums are complete and packets can be lost.
#[test]
#[ignore = "needs ebpf, ethtool, ip, nft"]
fn checksums_and_retransmissions_follow_the_rewrite() {
    let [server, bridge, client] = [(); 3].map(|()| Netns::new());
    bridge.sh("ip link add br0 up type bridge");
    for (netns, name, address) in [(&server, "server", "10.0.0.1/24"), (&client, "client", "10.0.0.2/24")] {
        let path = netns.path();
        bridge.sh(&format!("ip link add {name} master br0 up type veth peer name eth0 netns {}", path.display()));
        netns.sh(&format!(
            "ip address add {address} dev eth0; ip link set eth0 up; ethtool -K eth0 tx off rx off >/dev/null 2>&1"
        ));
    }
    let rig = Rig::new(None);
    let mut hooks = hook(&rig, &bridge, "client", Features::probe());
    hooks.set("10.0.0.1:80".parse().unwrap(), CLOSE_ALL).unwrap();
    let listener = server.within(|| TcpListener::bind("10.0.0.1:80")).unwrap();
    let body = "x".repeat(100_000);
    let with_body = |head: &str| head.replace("204 OK", "200 OK\r\nContent-Length: 100000");
    for head in [with_body(HEAD), with_body(HEAD).replace("Odd", "Even")] {
        let mut connection = Connection::open(&client, &listener);
        connection.request();
        // The first transmission is lost behind the programs.
        client.sh("nft 'add table t; add chain t in { type filter hook input priority 0; }
            add rule t in ip length > 1000 numgen inc mod 1000000 0 drop'");
        let received = connection.respond(&format!("{head}{body}"));
        client.sh("nft delete table t");
        assert_eq!(received.strip_suffix(&body).map(|head| head.replace("Even", "Odd")), Some(with_body(CLOSING)));
    }
}
