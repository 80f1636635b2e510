//! Two sites, `us` and `eu`, each with two gateways and a node that has `web` and `db`.
//!
//! Site `s` has the nodes `127.s.n.1`: 0 with the allocations, 1 and 2 the gateways.

use super::harness::*;
use super::http::{get, serve};
use super::redirected::target;
use crate::gateway::protocol::*;
use crate::http::protocol::*;
use crate::protocol::*;
use mesh_config::{ChainOptions, ConfigEntries, Entry};
use pki::CertificateAuthority;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;
use traffic::MeshRefusal;
use wait::{Limit, wait_for_async};

const NAMES: [&str; 2] = ["us", "eu"];
const US: usize = 0;
const EU: usize = 1;
const GATEWAYS: [usize; 2] = [1, 2];

struct Sites {
    authorities: [Arc<CertificateAuthority>; 2],
    nodes: [Vec<TestNode>; 2],
}

fn address(site: usize, node: usize, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, site as u8 + 1, node as u8, host)
}

fn db(site: usize) -> SocketAddr {
    (address(site, 0, 9), 5432).into()
}

/// Both regions use it for the other's `db`.
fn remote_endpoint() -> SocketAddr {
    ([10, 96, 0, 7], 5432).into()
}

fn wan(site: usize, node: usize) -> SocketAddr {
    (address(site, node, 1), 8443).into()
}

fn key(site: usize, node: usize) -> String {
    format!("{}{node}", NAMES[site])
}

fn node(site: usize, number: usize, network: &str) -> Node {
    Node {
        address: address(site, number, 1).into(),
        tunnel_port: Some(TUNNEL_PORT),
        identity: model::node_identity(model::NodeId::from_random((10 * site + number) as u128)),
        blocks: vec![(address(site, number, 0), 24)],
        network: network.to_owned(),
    }
}

fn instance(address: SocketAddr, node: String) -> Instance {
    Instance { address, node, weight: 1, service: None, sidecar: None, native: false, vip_port: None }
}

fn role_of(node: &mut TestNode) -> &mut GatewayRole {
    node.update.gateway.gateways.as_mut().and_then(|gateways| gateways.role.as_mut()).expect("is a gateway")
}

/// Drops all packets to and from an address, in the test's own namespace.
fn silence(address: Ipv4Addr) {
    let rules = format!(
        "add table ip t; add chain ip t c {{ type filter hook input priority 0; }}; \
         add rule ip t c ip daddr {address} drop; add rule ip t c ip saddr {address} drop"
    );
    assert!(std::process::Command::new("nft").arg(rules).status().expect("nft").success());
}

impl Sites {
    /// Regions that export `db` to each other, or else networks of one. `us` is behind NAT. Nothing is in effect yet.
    async fn new(are_regions: bool) -> Self {
        let first = Arc::new(isolate());
        let second = if are_regions { Arc::new(CertificateAuthority::create().unwrap()) } else { Arc::clone(&first) };
        let mut sites = Self { authorities: [first, second], nodes: [Vec::new(), Vec::new()] };
        for site in [US, EU] {
            for number in 0..3 {
                let mut process = TestNode::start(&sites.authorities[site]).await;
                sites.configure(&mut process.update, (site, number), are_regions);
                sites.nodes[site].push(process);
            }
            let web = sites.nodes[site][0].alloc("web");
            (web.identities, web.redirected) = (vec!["web".to_owned()], true);
            let alloc = sites.nodes[site][0].alloc("db");
            (alloc.address, alloc.targets) = (Some(db(site).ip()), vec![target(db(site), "db")]);
        }
        sites
    }

    fn configure(&self, update: &mut Update, (site, number): (usize, usize), are_regions: bool) {
        let network = |site: usize| if are_regions { "" } else { NAMES[site] };
        let other = 1 - site;
        let own = node(site, number, network(site));
        let node_identity = own.identity;
        let pin_dir = Some("pins".into());
        update.settings = Some(Settings { node_identity, pin_dir, network: own.network, ..Settings::default() });
        update.host = Some(HostListeners { tunnel: Some((own.address, TUNNEL_PORT).into()), ..Default::default() });
        for known in [site, other].into_iter().filter(|known| *known == site || !are_regions) {
            update.nodes.entries.extend((0..3).map(|at| (key(known, at), Some(node(known, at, network(known))))));
        }
        let name = NAMES[other].to_owned();
        let peer = Peer {
            site: if are_regions { Site::Region(name.clone()) } else { Site::Network(name.clone()) },
            authorities: if are_regions { self.authorities[other].certificate_pem() } else { String::new() },
            addresses: GATEWAYS.into_iter().filter(|_| other == EU).map(|at| wan(other, at)).collect(),
        };
        let listen = (site == EU).then(|| wan(site, number));
        let role = (number > 0).then(|| GatewayRole { region: NAMES[site].to_owned(), listen, peers: vec![peer] });
        update.gateway.gateways = Some(Gateways { local: GATEWAYS.map(|at| key(site, at)).into(), role });
        if are_regions {
            let instance = instance(db(site), key(site, 0));
            let datacenter = "dc1".to_owned();
            let instances = vec![ExportedInstance { instance, datacenter, tags: Vec::new(), port: 5432 }];
            update
                .gateway
                .exports
                .entries
                .insert("db".into(), Some(Export { regions: [name.clone()].into(), instances }));
            let remote = Remote { region: name, service: "db".to_owned(), port: Some(5432), ..Remote::default() };
            update.gateway.remotes.entries.insert(remote_endpoint().to_string(), Some(remote));
        }
    }

    /// Regions in which `db` answers with [`reverse`].
    async fn running() -> Self {
        let mut sites = Self::new(true).await;
        for site in [US, EU] {
            reverse(TcpListener::bind(db(site)).await.unwrap());
        }
        sites.connect().await;
        sites
    }

    async fn sync(&mut self) {
        for (nodes, authority) in self.nodes.iter_mut().zip(&self.authorities) {
            for node in nodes {
                node.sync(authority).await;
            }
        }
    }

    /// Returns when all gateways see both of the other site.
    async fn connect(&mut self) {
        self.sync().await;
        for (site, number) in [US, EU].into_iter().flat_map(|site| GATEWAYS.map(|number| (site, number))) {
            self.wait_for(site, number, |status| status.gateways.iter().filter(|one| one.is_up).count() == 2).await;
        }
    }

    async fn wait_for(&mut self, site: usize, number: usize, is_done: impl Fn(&SiteStatus) -> bool) -> SiteStatus {
        let what = format!("the status of {}", key(site, number));
        wait_for_async(&what, Limit::secs(30).every_ms(30), async || {
            match self.nodes[site][number].send().await.sites.pop() {
                Some(status) if is_done(&status) => Ok(status),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    async fn dial(&self, site: usize, to: SocketAddr) -> TcpStream {
        self.nodes[site][0].hooks.dial(Ipv4Addr::LOCALHOST, to, to).await
    }

    /// Whether `web` gets an answer.
    async fn call(&self, site: usize, to: SocketAddr) -> io::Result<()> {
        exchange(self.dial(site, to).await, b"abc").await.map(|answer| assert_eq!(answer, b"cba"))
    }

    fn gateways(&mut self, site: usize) -> &mut [TestNode] {
        &mut self.nodes[site][1..]
    }

    /// Why the last connection of `web` has failed.
    async fn reason(&mut self, site: usize) -> String {
        let counts = self.nodes[site][0].send().await.counts;
        counts.into_iter().find(|pair| pair.outbound).expect("is counted").reason
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn calls_cross_in_both_directions_although_one_side_only_dials_out() {
    let mut sites = Sites::running().await;
    let message = long_message();
    for site in [US, EU] {
        assert!(is_reverse_of(&exchange(sites.dial(site, remote_endpoint()).await, &message).await.unwrap(), &message));
        let mut burst = JoinSet::new();
        for _ in 0..60 {
            burst.spawn(exchange(sites.dial(site, remote_endpoint()).await, b"abc"));
        }
        for answer in burst.join_all().await {
            assert_eq!(answer.unwrap(), b"cba");
        }
        let traffic = sites.nodes[site][0].traffic().await;
        let counted: Vec<_> = traffic.iter().map(|one| (&*one.region, one.counts.established)).collect();
        assert_eq!(counted, [(NAMES[1 - site], 61)]);
        let arrived = sites.nodes[1 - site][0].send().await.counts;
        assert!(arrived.iter().any(|pair| pair.source == format!("{}/web", NAMES[site]) && pair.connections == 61));
    }
    let mut established = 0;
    let mut bytes = 0;
    for number in GATEWAYS {
        let status = sites.wait_for(EU, number, |status| status.gateways.iter().all(|one| one.round_trip_us > 0)).await;
        assert!(status.gateways.iter().all(|one| one.is_reverse), "{status:?}");
        (established, bytes) = (established + status.inbound.established, bytes + status.bytes_received);
    }
    assert!(established >= 61 && bytes > 2 * message.len() as u64, "{established} {bytes}");
    let tunnels = || GATEWAYS.iter().map(|number| connections_to(wan(EU, *number))).max().unwrap();
    let before = tunnels();
    for site in [US, EU].repeat(100) {
        sites.call(site, remote_endpoint()).await.unwrap();
    }
    assert!(tunnels() < before + 100, "tunnels are used again");
    // An explicit upstream of an allocation on a gateway, to an instance on a gateway.
    let on_gateway = SocketAddr::from((address(EU, 1, 9), 80));
    reverse(TcpListener::bind(on_gateway).await.unwrap());
    sites.nodes[EU][1].alloc("db").targets = vec![target(on_gateway, "db")];
    for gateway in sites.gateways(EU) {
        let export = gateway.update.gateway.exports.entries.get_mut("db").unwrap().as_mut().unwrap();
        export.instances[0].instance = instance(on_gateway, key(EU, 1));
    }
    let caller = &mut sites.nodes[US][1];
    let named = caller.upstream("web", "db");
    let unnamed = caller.upstream("web", "db");
    caller.alloc("web").outbound[0].datacenter = Some("dc1".to_owned());
    caller.add_endpoint("db", remote_endpoint()).named_only = true;
    sites.sync().await;
    for _ in 0..10 {
        assert_eq!(exchange_at(named, b"abc").await.unwrap(), b"cba");
    }
    assert!(exchange_at(unnamed, b"abc").await.is_err());
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_region_reaches_only_what_is_exported_and_allowed_to_it() {
    let mut sites = Sites::new(true).await;
    let listener = TcpListener::bind(db(EU)).await.unwrap();
    sites.connect().await;
    let open = async |sites: &Sites| {
        let mut client = sites.dial(US, remote_endpoint()).await;
        let mut server = accept(&listener).await;
        assert_connected(&mut client, &mut server).await;
        (client, server)
    };
    let (mut client, server) = open(&sites).await;
    crate::net::socket::reset_on_close(&server);
    drop(server);
    assert_reset(&mut client).await;

    // Intentions for the local `web` and `*` grant nothing.
    sites.nodes[EU][0].alloc("db").targets[0].enforce = true;
    for source in ["web", "*", "asia/web"] {
        sites.nodes[EU][0].allow(source, "db", true);
    }
    sites.sync().await;
    assert!(sites.call(US, remote_endpoint()).await.is_err());
    assert_eq!(sites.nodes[EU][0].refusals().await, [("us/web".to_owned(), "db".to_owned(), MeshRefusal::Denied, 1)]);
    sites.nodes[EU][0].allow("us/*", "db", true);
    sites.sync().await;
    let (mut client, mut server) = open(&sites).await;

    let export_to = |sites: &mut Sites, region: &str| {
        for gateway in sites.gateways(EU) {
            let export = gateway.update.gateway.exports.entries.get_mut("db").unwrap().as_mut().unwrap();
            export.regions = [region.to_owned()].into();
        }
    };
    export_to(&mut sites, "asia");
    sites.sync().await;
    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    assert!(sites.call(US, remote_endpoint()).await.is_err());
    assert!(sites.reason(US).await.contains("not exported"));

    export_to(&mut sites, "*");
    sites.sync().await;
    let (mut client, mut server) = open(&sites).await;
    // `us` is removed, and its gateways then try under the name of a region that has another CA.
    let authorities = CertificateAuthority::create().unwrap().certificate_pem();
    let asia = Peer { site: Site::Region("asia".to_owned()), authorities, addresses: Vec::new() };
    for gateway in sites.gateways(EU).iter_mut() {
        role_of(gateway).peers = vec![asia.clone()];
    }
    for gateway in sites.gateways(US).iter_mut() {
        "asia".clone_into(&mut role_of(gateway).region);
    }
    sites.sync().await;
    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    let status = sites.wait_for(EU, 1, |status| status.problem.contains("current CA")).await;
    assert_eq!(status.gateways, []);
    sites.wait_for(US, 1, |status| status.problem.contains("current CA")).await;
    assert!(sites.call(US, remote_endpoint()).await.is_err());
    assert!(sites.reason(US).await.contains("region `eu`"));
}

#[tokio::test]
#[ignore = "needs root, ip, nft"]
async fn the_second_gateway_takes_over_from_one_that_is_silent_or_killed() {
    let mut sites = Sites::running().await;
    let call_both_ways = async |sites: &Sites| {
        for site in [US, EU].repeat(8) {
            sites.call(site, remote_endpoint()).await.unwrap();
        }
    };
    call_both_ways(&sites).await;
    silence(address(EU, 1, 1));
    call_both_ways(&sites).await;
    let status = sites.wait_for(US, 1, |status| !status.gateways[0].is_up && status.gateways[1].is_up).await;
    assert_eq!(status.problem, "");
    drop(sites.nodes[US].remove(1));
    call_both_ways(&sites).await;
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn no_call_fails_while_cas_are_replaced_and_gateways_upgraded() {
    let mut sites = Sites::running().await;
    let is_done = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicUsize::new(0));
    let mut callers = JoinSet::new();
    for site in [US, EU] {
        let hooks = Arc::clone(&sites.nodes[site][0].hooks);
        let is_done = is_done.clone();
        let calls = calls.clone();
        callers.spawn(async move {
            while !is_done.load(SeqCst) {
                let stream = hooks.dial(Ipv4Addr::LOCALHOST, remote_endpoint(), remote_endpoint()).await;
                assert_eq!(exchange(stream, b"abc").await.unwrap(), b"cba");
                calls.fetch_add(1, SeqCst);
            }
        });
    }
    let mut some_calls = async || {
        let enough = calls.load(SeqCst) + 30;
        while calls.load(SeqCst) < enough {
            assert!(callers.try_join_next().is_none(), "a call has failed");
            sleep(Duration::from_millis(10)).await;
        }
    };
    let mut lasting = sites.dial(EU, remote_endpoint()).await;
    tokio::io::AsyncWriteExt::write_all(&mut lasting, b"c").await.unwrap();
    for site in [US, EU] {
        let old = Arc::clone(&sites.authorities[site]);
        let new = Arc::new(sites.authorities[site].successor().unwrap());
        sites.authorities[site] = Arc::clone(&new);
        for trusted in [new.certificate_pem() + &old.certificate_pem(), new.certificate_pem()] {
            for node in sites.nodes[site].iter_mut() {
                node.update.authorities.clone_from(&trusted);
            }
            sites.sync().await;
            some_calls().await;
            for one in sites.gateways(1 - site).iter_mut() {
                role_of(one).peers[0].authorities.clone_from(&trusted);
            }
            sites.sync().await;
            some_calls().await;
        }
    }
    for (site, number) in [(US, 1), (EU, 2), (US, 2), (EU, 1)] {
        sites.nodes[site][number].replace().await;
        sites.connect().await;
        some_calls().await;
    }
    is_done.store(true, SeqCst);
    callers.join_all().await;
    assert_eq!(exchange(lasting, b"ba").await.unwrap(), b"abc");
}

#[tokio::test]
#[ignore = "needs root, ip, nft"]
async fn requests_to_another_region_are_decided_by_path_at_the_instance() {
    let mut sites = Sites::new(true).await;
    serve(TcpListener::bind(db(EU)).await.unwrap());
    let vip = SocketAddr::from(([10, 96, 0, 5], 80));
    let defaults = r#"{"Kind": "service-defaults", "Name": "db", "Protocol": "http"}"#;
    let intentions = r#"{"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Peer": "us",
        "Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
                        {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}]}"#;
    for (site, texts) in [(US, &[defaults][..]), (EU, &[defaults, intentions])] {
        let add = |all: ConfigEntries, text: &&str| all.with(Entry::parse(text, None).unwrap()).unwrap();
        let entries = texts.iter().fold(ConfigEntries::default(), add);
        let chain = entries.chain("db", &ChainOptions::default()).unwrap();
        let datacenter = "dc1".to_owned();
        let remote =
            HttpInstance { address: remote_endpoint(), weight: 1, datacenter, vip_port: None, named_only: false };
        let service = HttpService { chain, instances: vec![vec![remote]], is_declared: true };
        let update = &mut sites.nodes[site][0].update;
        update.http.entries = Some(entries);
        update.http.services.entries.insert("db".to_owned(), Some(service));
        update.services.entries.insert("db".to_owned(), Some(Service { vips: vec![vip.ip()], ..Service::default() }));
    }
    sites.connect().await;
    let request = async |path| {
        get(sites.nodes[US][0].hooks.dial(Ipv4Addr::LOCALHOST, vip, remote_endpoint()).await, "db", path).await
    };
    assert_eq!([request("/").await.0, request("/admin").await.0], [200, 403]);
    // The engine's pooled connections must not keep leading to gateways that are gone.
    silence(address(EU, 1, 1));
    silence(address(US, 1, 1));
    soon(async { while request("/").await.0 != 200 {} }).await;
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn another_network_is_reached_through_gateways_under_the_callers_own_name() {
    let mut sites = Sites::new(false).await;
    for site in [US, EU] {
        reverse(TcpListener::bind(db(site)).await.unwrap());
        let instances = vec![instance(db(1 - site), key(1 - site, 0))];
        let service = Service { mode: Mode::Off, instances, ..Service::default() };
        sites.nodes[site][0].update.services.entries.insert("db".to_owned(), Some(service));
    }
    sites.connect().await;
    for site in [US, EU] {
        sites.call(site, db(1 - site)).await.unwrap();
    }
    let other_port = SocketAddr::from((db(EU).ip(), 9000));
    reverse(TcpListener::bind(other_port).await.unwrap());
    sites.call(US, other_port).await.unwrap();
    let mut crossed = 0;
    for number in GATEWAYS {
        crossed += sites.wait_for(EU, number, |_| true).await.inbound.established;
    }
    assert!(crossed >= 2, "{crossed}");
    sites.nodes[EU][0].allow("web", "db", false);
    sites.sync().await;
    assert!(sites.call(US, db(EU)).await.is_err());
    assert_eq!(sites.nodes[EU][0].refusals().await, [("web".to_owned(), "db".to_owned(), MeshRefusal::Denied, 1)]);
    // A node believes only the gateways that it is told of.
    sites.nodes[US][0].update.gateway.gateways = Some(Gateways::default());
    sites.sync().await;
    assert!(sites.call(EU, db(US)).await.is_err());
    // A client that speaks no TLS gets nothing from the listener.
    let mut stranger = TcpStream::connect(wan(EU, 1)).await.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut stranger, b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(!soon(stranger.read(&mut [0])).await.is_ok_and(|length| length > 0));
}
