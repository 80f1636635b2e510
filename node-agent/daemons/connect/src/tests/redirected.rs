//! Redirected connections from `web` on one node to `db` on another.

use super::harness::*;
use crate::protocol::*;
use pki::CertificateAuthority;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use tokio::net::{TcpListener, TcpStream};
use traffic::{MeshRefusal, Transport};

const VIP: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 5), 80));
const WEB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
/// The address of the allocation of `db`.
const DB: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 9);

pub struct Cluster {
    pub authority: CertificateAuthority,
    /// Has `web`. Connections over the loopback interface come from its overlay address.
    pub caller: TestNode,
    /// Has `db`.
    pub server: TestNode,
    pub db: SocketAddr,
}

fn instance(address: SocketAddr) -> Instance {
    Instance { address, node: "n1".to_owned(), weight: 1, service: None, sidecar: None, native: false, vip_port: None }
}

pub fn target(address: SocketAddr, service: &str) -> Target {
    Target {
        address,
        service: service.to_owned(),
        to: address,
        to_ipv6: None,
        enforce: false,
        is_published: false,
        is_udp_only: false,
        external: None,
    }
}

fn refusal(source: &str, destination: &str, reason: MeshRefusal) -> (String, String, MeshRefusal, u64) {
    (source.to_owned(), destination.to_owned(), reason, 1)
}

async fn listen_at(port: u16) -> TcpListener {
    TcpListener::bind((DB, port)).await.expect("binds")
}

impl Cluster {
    /// A strict cluster that has not been told anything yet, and the listener of `db`.
    pub async fn new() -> (Self, TcpListener) {
        let authority = isolate();
        let mut caller = TestNode::start(&authority).await;
        let mut server = TestNode::start(&authority).await;
        let db = SocketAddr::from((DB, 5432));
        let nodes = [0, 1].map(|number| Node {
            address: [127, 0, number, 1].into(),
            tunnel_port: Some(TUNNEL_PORT),
            identity: model::node_identity(model::NodeId::from_random(number.into())),
            blocks: vec![([127, 0, number, 0].into(), 24)],
            network: String::new(),
        });
        for (process, own) in [&mut caller, &mut server].into_iter().zip(&nodes) {
            let node_identity = own.identity.clone();
            let pin_dir = Some("pins".into());
            let service = Service { vips: vec![VIP.ip()], instances: vec![instance(db)], ..Service::default() };
            let update = &mut process.update;
            update.settings = Some(Settings { node_identity, pin_dir, ..Settings::default() });
            update.host = Some(HostListeners { tunnel: Some((own.address, TUNNEL_PORT).into()), ..Default::default() });
            update.nodes.entries = ["n0", "n1"].map(str::to_owned).into_iter().zip(nodes.clone().map(Some)).collect();
            update.services.entries.insert("db".to_owned(), Some(service));
        }
        let web = caller.alloc("web");
        (web.address, web.identities, web.redirected) = (Some(WEB.into()), vec!["web".to_owned()], true);
        let alloc = server.alloc("db");
        (alloc.address, alloc.targets) = (Some(DB.into()), vec![target(db, "db")]);
        (Self { authority, caller, server, db }, listen_at(db.port()).await)
    }

    /// One in which `db` answers with [`reverse`].
    pub async fn running() -> Self {
        let (mut cluster, db) = Self::new().await;
        reverse(db);
        cluster.sync().await;
        cluster
    }

    pub async fn sync(&mut self) {
        self.server.sync(&self.authority).await;
        self.caller.sync(&self.authority).await;
    }

    async fn dial(&self) -> TcpStream {
        self.caller.hooks.dial(WEB, VIP, self.db).await
    }

    /// Whether a connection to the VIP gets its answer.
    pub async fn call(&self) -> io::Result<()> {
        exchange(self.dial().await, b"abc").await.map(|answer| assert_eq!(answer, b"cba"))
    }

    async fn call_instance(&self, address: SocketAddr) -> io::Result<()> {
        let stream = self.caller.hooks.dial(WEB, address, address).await;
        exchange(stream, b"abc").await.map(|answer| assert_eq!(answer, b"cba"))
    }

    /// How the connections have travelled that were established since the last call.
    async fn transports(&mut self) -> Vec<Transport> {
        let entries = self.caller.traffic().await;
        entries.iter().filter(|entry| entry.counts.established > 0).map(|entry| entry.transport).collect()
    }
}

pub fn db_on(node: &mut TestNode) -> &mut Service {
    node.update.services.entries.get_mut("db").and_then(Option::as_mut).expect("is listed")
}

fn node_on<'a>(node: &'a mut TestNode, key: &str) -> &'a mut Node {
    node.update.nodes.entries.get_mut(key).and_then(Option::as_mut).expect("is listed")
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_redirected_connection_is_encrypted_needs_no_intention_and_keeps_its_source() {
    let mut cluster = Cluster::running().await;
    let client = cluster.dial().await;
    let source = SocketAddr::from((WEB, client.local_addr().expect("bound").port()));
    assert_eq!(exchange(client, b"abc").await.expect("an answer"), b"cba");
    assert_eq!(*cluster.server.hooks.callers.lock(), [source]);
    let [entry] = &cluster.caller.traffic().await[..] else { panic!("one edge") };
    assert_eq!((&*entry.source, &*entry.destination, entry.instance), ("web", "db", Some(cluster.db)));
    assert_eq!((entry.transport, entry.counts.established, entry.counts.bytes_in), (Transport::Mtls, 1, 3));
    assert_eq!(cluster.server.traffic().await, []);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_program_that_dials_the_listener_itself_gets_nowhere() {
    let cluster = Cluster::running().await;
    assert!(exchange_at(cluster.caller.hooks.listener(), b"abc").await.is_err());
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_vip_is_retried_at_another_instance_but_an_instances_address_is_not() {
    let mut cluster = Cluster::running().await;
    let down = SocketAddr::from((DB, 5433));
    cluster.server.alloc("db").targets.push(target(down, "db"));
    db_on(&mut cluster.caller).instances.push(instance(down));
    cluster.sync().await;
    let sent = long_message();
    let received = exchange(cluster.caller.hooks.dial(WEB, VIP, down).await, &sent).await.expect("an answer");
    assert!(is_reverse_of(&received, &sent));
    assert!(cluster.call_instance(down).await.is_err());
    let entries = cluster.caller.traffic().await;
    let counts: Vec<_> = entries.iter().map(|one| (one.instance, one.counts.established, one.counts.failed)).collect();
    assert_eq!(counts, [(Some(cluster.db), 1, 0), (Some(down), 0, 2)]);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn no_tunnel_reaches_a_port_that_a_container_does_not_list() {
    let mut cluster = Cluster::running().await;
    let unlisted = SocketAddr::from((DB, 8083));
    reverse(listen_at(unlisted.port()).await);
    cluster.call_instance(unlisted).await.expect("a group in mode bridge has all its ports");
    cluster.server.alloc("db").has_only_listed_ports = true;
    cluster.sync().await;
    assert!(cluster.call_instance(unlisted).await.is_err());
    cluster.server.alloc("db").open_ports.push(unlisted.port());
    cluster.sync().await;
    cluster.call_instance(unlisted).await.expect("the port is listed");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn permissive_falls_back_to_plain_where_a_node_is_not_ready_and_strict_never_does() {
    let unready: [fn(&mut Cluster); 4] = [
        |cluster| node_on(&mut cluster.caller, "n1").tunnel_port = None,
        |cluster| node_on(&mut cluster.caller, "n1").tunnel_port = Some(1),
        |cluster| cluster.server.alloc("db").targets.clear(),
        |cluster| cluster.server.alloc("db").targets[0].address.set_port(1),
    ];
    for (number, make_unready) in unready.into_iter().enumerate() {
        let mut cluster = Cluster::running().await;
        cluster.server.alloc("db").address = None;
        make_unready(&mut cluster);
        cluster.sync().await;
        assert!(cluster.call().await.is_err(), "case {number}");
        db_on(&mut cluster.caller).mode = Mode::Permissive;
        cluster.sync().await;
        cluster.call().await.expect("falls back");
        assert_eq!(cluster.transports().await, [Transport::Plain], "case {number}");
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn intentions_apply_in_pooled_tunnels_and_a_denial_has_no_fallback() {
    let mut cluster = Cluster::running().await;
    db_on(&mut cluster.caller).mode = Mode::Permissive;
    cluster.sync().await;
    cluster.call().await.expect("nothing denies it");
    cluster.server.alloc("db").targets[0].enforce = true;
    cluster.sync().await;
    assert!(cluster.call().await.is_err(), "the default denies");
    assert_eq!(cluster.server.refusals().await, [refusal("web", "db", MeshRefusal::Denied)]);

    cluster.caller.alloc("web").identities.push("admin".to_owned());
    for node in [&mut cluster.caller, &mut cluster.server] {
        node.allow("admin", "db", true);
    }
    cluster.sync().await;
    cluster.call().await.expect("one of its services may connect");
    cluster.caller.alloc("web").identities = vec![model::INGRESS_IDENTITY.to_owned()];
    cluster.sync().await;
    cluster.call().await.expect("the ingress may always connect");
    assert!(cluster.transports().await.iter().all(|transport| *transport == Transport::Mtls));
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn audit_mode_counts_what_no_intention_allows_and_lets_it_through() {
    let mut cluster = Cluster::running().await;
    db_on(&mut cluster.server).audit = true;
    for (intention, is_counted) in [(None, true), (Some(false), true), (Some(true), false)] {
        if let Some(allow) = intention {
            cluster.server.allow("web", "db", allow);
        }
        cluster.sync().await;
        cluster.call().await.expect("is let through");
        let expected = Vec::from_iter(is_counted.then(|| refusal("web", "db", MeshRefusal::WouldDeny)));
        assert_eq!(cluster.server.refusals().await, expected, "{intention:?}");
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn audit_mode_can_keep_denials() {
    let mut cluster = Cluster::running().await;
    db_on(&mut cluster.server).audit = true;
    db_on(&mut cluster.server).audit_keeps_denials = true;
    cluster.sync().await;
    cluster.call().await.expect("the default allows it");
    assert_eq!(cluster.server.refusals().await, [refusal("web", "db", MeshRefusal::WouldDeny)]);
    cluster.server.allow("web", "db", false);
    cluster.sync().await;
    assert!(cluster.call().await.is_err());
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_withdrawn_intention_ends_open_connections_only_if_that_is_asked_for() {
    let (mut cluster, db) = Cluster::new().await;
    let cache = listen_at(6379).await;
    let address = SocketAddr::from((DB, 6379));
    cluster.server.alloc("db").targets.push(target(address, "cache"));
    db_on(&mut cluster.server).close_denied = true;
    cluster.sync().await;
    let mut lasting = cluster.caller.hooks.dial(WEB, address, address).await;
    let mut lasting_server = accept(&cache).await;
    let mut client = cluster.dial().await;
    let mut server = accept(&db).await;
    assert_connected(&mut client, &mut server).await;
    cluster.server.allow("web", "*", false);
    cluster.sync().await;
    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    assert_connected(&mut lasting, &mut lasting_server).await;
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn connections_end_with_their_instance_but_not_when_the_mesh_is_turned_off() {
    let (mut cluster, db) = Cluster::new().await;
    let cache = listen_at(6379).await;
    let address = SocketAddr::from((DB, 6379));
    cluster.server.alloc("db").targets.push(target(address, "cache"));
    let service = Service { instances: vec![instance(address)], ..Service::default() };
    cluster.caller.update.services.entries.insert("cache".to_owned(), Some(service));
    cluster.sync().await;
    let mut lasting = cluster.caller.hooks.dial(WEB, address, address).await;
    let mut lasting_server = accept(&cache).await;
    let mut client = cluster.dial().await;
    let mut server = accept(&db).await;
    assert_connected(&mut client, &mut server).await;
    db_on(&mut cluster.caller).instances.clear();
    cluster.caller.update.services.entries.insert("cache".to_owned(), None);
    for node in [&mut cluster.caller, &mut cluster.server] {
        (node.update.allocs, node.update.host) = (Default::default(), Some(HostListeners::default()));
        node.send().await;
    }
    assert_reset(&mut client).await;
    assert_connected(&mut lasting, &mut lasting_server).await;
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_node_answers_for_ports_of_no_service_without_opening_those_of_services() {
    let mut cluster = Cluster::running().await;
    reverse(listen_at(9000).await);
    cluster.caller.update.services.entries.insert("db".to_owned(), None);
    cluster.server.allow("*", "db", false);
    cluster.sync().await;
    cluster.call_instance((DB, 9000).into()).await.expect("no intention applies");
    assert_eq!(cluster.transports().await, [Transport::Mtls]);
    assert!(cluster.call_instance(cluster.db).await.is_err());
    assert_eq!(cluster.server.refusals().await, [refusal("web", "db", MeshRefusal::Denied)]);

    let on_the_node = TcpListener::bind("127.0.1.1:9000").await.expect("binds");
    let address = on_the_node.local_addr().expect("bound");
    reverse(on_the_node);
    assert!(cluster.call_instance(address).await.is_err(), "only allocations are reached");

    cluster.server.alloc("db").targets.push(target((DB, 0).into(), "db"));
    cluster.sync().await;
    assert!(cluster.call_instance((DB, 9000).into()).await.is_err(), "the service has every port");
    cluster.server.alloc("db").targets.push(target((DB, 9000).into(), "open"));
    cluster.sync().await;
    assert!(cluster.call_instance((DB, 9000).into()).await.is_err(), "another service at the port does not open it");
    cluster.server.allow("web", "db", true);
    cluster.sync().await;
    cluster.call_instance((DB, 9000).into()).await.expect("is allowed");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_port_is_open_if_another_service_of_the_allocation_publishes_it() {
    let mut cluster = Cluster::running().await;
    cluster.server.allow("*", "db", false);
    let published = Target { is_published: true, ..target(cluster.db, "db-5432") };
    cluster.server.alloc("db").targets.push(published);
    cluster.sync().await;
    cluster.call().await.expect("the port is published");
    cluster.server.allow("*", "db-5432", false);
    cluster.sync().await;
    assert!(cluster.call().await.is_err(), "both of its services deny the caller");
    let for_udp = Target { is_published: true, is_udp_only: true, ..target(cluster.db, "db-udp") };
    cluster.server.alloc("db").targets.push(for_udp);
    cluster.sync().await;
    assert!(cluster.call().await.is_err(), "a port that is published for UDP opens no tunnel");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_instance_of_another_service_is_refused() {
    let mut cluster = Cluster::running().await;
    let other = SocketAddr::from((DB, 6379));
    reverse(listen_at(other.port()).await);
    cluster.server.alloc("db").targets.push(target(other, "cache"));
    *db_on(&mut cluster.caller) =
        Service { mode: Mode::Permissive, instances: vec![instance(other)], ..Default::default() };
    cluster.sync().await;
    assert!(cluster.call_instance(other).await.is_err());
    assert_eq!(cluster.server.refusals().await, [refusal("web", "db", MeshRefusal::WrongIdentity)]);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_node_cannot_name_an_address_of_another_as_the_source() {
    let mut cluster = Cluster::running().await;
    let blocks = vec![(WEB, 32)];
    let owner = Node {
        address: [127, 0, 2, 1].into(),
        tunnel_port: None,
        identity: "other".to_owned(),
        blocks,
        network: String::new(),
    };
    cluster.server.update.nodes.entries.insert("n2".to_owned(), Some(owner));
    cluster.sync().await;
    assert!(cluster.call().await.is_err());
    assert_eq!(cluster.server.refusals().await, [refusal("web", "db", MeshRefusal::ForgedSource)]);
    let established = std::process::Command::new("ss")
        .args(["-Htn", "state", "established", &format!("dport = :{TUNNEL_PORT}")])
        .output();
    assert_eq!(established.unwrap().stdout, b"", "the tunnel is not used again, because its own address may be wrong");

    cluster.server.update.nodes.entries.extend(["n0", "n2"].map(|key| (key.to_owned(), None)));
    cluster.sync().await;
    cluster.call().await.expect("the routing may just be late");
    assert_eq!(cluster.server.hooks.callers.lock()[0].ip(), IpAddr::from([127, 0, 0, 1]));
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_instance_on_the_callers_node_is_reached_without_a_tunnel_and_with_intentions() {
    let mut cluster = Cluster::running().await;
    let db = cluster.db;
    cluster.caller.alloc("db").targets.push(target(db, "db"));
    db_on(&mut cluster.caller).instances[0].node = "n0".to_owned();
    cluster.sync().await;
    let sent = long_message();
    assert!(is_reverse_of(&exchange(cluster.dial().await, &sent).await.expect("an answer"), &sent));
    assert_eq!(cluster.transports().await, [Transport::SameNode]);
    assert_eq!(connections_to((DB, TUNNEL_PORT).into()), 0);
    cluster.caller.allow("web", "db", false);
    cluster.sync().await;
    assert!(cluster.call().await.is_err());
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn replacing_either_process_under_load_fails_no_connection() {
    let mut cluster = Cluster::running().await;
    for node in [&mut cluster.caller, &mut cluster.server] {
        node.update.host.get_or_insert_default().callers.insert(7, vec![model::INGRESS_IDENTITY.to_owned()]);
    }
    cluster.sync().await;
    let hooks = std::sync::Arc::clone(&cluster.caller.hooks);
    let db = cluster.db;
    let (answered, mut answers) = tokio::sync::watch::channel(0);
    let load = async {
        loop {
            let call = async || exchange(hooks.dial(WEB, VIP, db).await, b"abc").await.expect("an answer");
            let answers: [Vec<u8>; 3] = tokio::join!(call(), call(), call()).into();
            assert_eq!(answers, [b"cba"; 3]);
            answered.send_modify(|count| *count += 1);
        }
    };
    let replacements = async {
        for _ in 0..2 {
            for node in [&mut cluster.server, &mut cluster.caller] {
                node.replace().await;
                let before = *answers.borrow();
                drop(answers.wait_for(|count| *count > before + 5).await);
            }
        }
    };
    tokio::select! {
        () = load => {}
        () = replacements => {}
    }
}
