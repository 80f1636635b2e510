use super::*;
use daemon::{DaemonDir, is_running};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use model::{Generation, RoutedService, RoutingSnapshot};
use resolver::Recursion;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;
use wait::{Limit, wait_for_async};

/// Settings with a port that was just free for both transports.
fn settings() -> Settings {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let probe = || TcpListener::bind(UdpSocket::bind(any)?.local_addr()?)?.local_addr();
    let free = (0..50).find_map(|_| probe().ok()).expect("an address");
    Settings {
        domain: "cluster".to_owned(),
        datacenter: "dc1".to_owned(),
        server: Ipv4Addr::LOCALHOST.into(),
        addresses: [free].into(),
        allocs: Default::default(),
        consul: Vec::new(),
        recursion: Recursion::default(),
        has_ingress: true,
        ttls: Default::default(),
    }
}

#[test]
fn the_resolver_does_not_forward_to_itself() {
    let settings = settings();
    let own = *settings.addresses.first().expect("an address");
    let other = SocketAddr::from(([192, 0, 2, 1], 53));
    assert_eq!(settings.without_self(&[own, other]), [other]);
}

fn names(generation: u64, services: &[(&str, u8)]) -> RoutingSnapshot {
    let service = |(name, vip): &(&str, u8)| RoutedService::new(*name, [10, 43, 0, *vip], []);
    let services = RoutedService::by_name(services.iter().map(service));
    RoutingSnapshot { generation: Generation(generation), services, ..RoutingSnapshot::default() }
}

/// Whether the name exists; `None` if there is no usable answer.
fn ask(server: SocketAddr, name: &str) -> Option<bool> {
    let mut request = Message::query();
    request.add_query(Query::query(Name::from_ascii(format!("{name}.cluster.")).expect("a name"), RecordType::A));
    let socket = UdpSocket::bind("127.0.0.1:0").expect("binds");
    socket.set_read_timeout(Some(Duration::from_secs(2))).expect("sets");
    socket.send_to(&request.to_vec().expect("encodes"), server).ok()?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).ok()?;
    let answer = Message::from_vec(&buffer[..length]).expect("decodes");
    let codes = [hickory_proto::op::ResponseCode::NoError, hickory_proto::op::ResponseCode::NXDomain];
    codes.contains(&answer.metadata.response_code).then(|| answer.metadata.response_code == codes[0])
}

async fn until(server: SocketAddr, name: &str, known: bool) {
    let what = format!("{name} to be {}", if known { "known" } else { "unknown" });
    wait_for_async(&what, Limit::secs(10).every_ms(5), async || ask(server, name) == Some(known)).await;
}

#[tokio::test]
async fn names_resolve_while_the_agent_is_down_and_update_when_it_is_back() {
    let dir = tempfile::tempdir().expect("dir");
    let daemon_dir = DaemonDir {
        directory: dir.path().join("resolver"),
        node: "0a0b0c0d".to_owned(),
        program: None,
        crashes: Default::default(),
    };
    let settings = settings();
    let local = IpAddr::from(Ipv4Addr::LOCALHOST);
    let server = *settings.addresses.first().expect("one");
    let (agent, refused) = Resolver::start(daemon_dir.clone(), settings.clone()).await.expect("starts");
    assert_eq!((refused.len(), ask(server, "web")), (0, None), "{refused:?}: it has no names yet");
    agent.set_names(names(1, &[("web", 1)]), local);
    until(server, "web", true).await;
    agent.set_names(names(2, &[("web", 1), ("db", 2)]), local);
    until(server, "db", true).await;
    assert!(stats(dir.path()).await.is_some_and(|stats| stats.queries >= 3));
    drop(agent);
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!((ask(server, "web"), ask(server, "api")), (Some(true), Some(false)));

    let (agent, _) = Resolver::start(daemon_dir.clone(), settings).await.expect("is there");
    assert_eq!(ask(server, "web"), Some(true), "the old names stay until the next update");
    agent.set_names(names(3, &[("api", 3)]), local);
    until(server, "web", false).await;
    DAEMON.stop(&daemon_dir.directory, None).expect("ends");
    // The running agent starts another resolver and sends it everything.
    until(server, "api", true).await;
    drop(agent);
    DAEMON.stop(&daemon_dir.directory, None).expect("ends");
    assert!(!is_running(&daemon_dir.directory));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_loses_no_query() {
    let dir = tempfile::tempdir().expect("dir");
    let daemon_dir = DaemonDir {
        directory: dir.path().to_owned(),
        node: "0a0b0c0d".to_owned(),
        program: None,
        crashes: Default::default(),
    };
    let settings = settings();
    let server = *settings.addresses.first().expect("one");
    let (agent, _) = Resolver::start(daemon_dir.clone(), settings).await.expect("starts");
    agent.set_names(names(1, &[("web", 1)]), Ipv4Addr::LOCALHOST.into());
    until(server, "web", true).await;
    drop(agent);
    let querying = tokio::task::spawn_blocking(move || (0..2_000).filter(|_| ask(server, "web") != Some(true)).count());
    for _ in 0..3 {
        let directory = daemon_dir.directory.clone();
        std::thread::spawn(move || (DAEMON.run)(&directory, ""));
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    assert_eq!(querying.await.expect("asks"), 0, "unanswered queries");
    DAEMON.stop(&daemon_dir.directory, None).expect("ends");
}

#[tokio::test]
async fn an_address_in_use_is_reported_and_bound_once_free() {
    let dir = tempfile::tempdir().expect("dir");
    let daemon_dir = DaemonDir {
        directory: dir.path().to_owned(),
        node: "0a0b0c0d".to_owned(),
        program: None,
        crashes: Default::default(),
    };
    let settings = settings();
    let server = *settings.addresses.first().expect("one");
    let other = UdpSocket::bind(server).expect("binds");
    let (agent, refused) = Resolver::start(daemon_dir.clone(), settings).await.expect("starts");
    assert_eq!(refused.get(&server).copied(), Some(nix::errno::Errno::EADDRINUSE as i32));
    agent.set_names(names(1, &[("web", 1)]), Ipv4Addr::LOCALHOST.into());
    drop(other);
    until(server, "web", true).await;
    drop(agent);
    DAEMON.stop(&daemon_dir.directory, None).expect("ends");
}
