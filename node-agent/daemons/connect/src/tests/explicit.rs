//! Upstreams and sidecar ports that jobs declare, and how connections behave in a tunnel.

use super::harness::*;
use crate::protocol::TrafficCounts;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use traffic::MeshRefusal;

/// A node on which `web` may connect to `db`: with the listener of `db`, and the upstream's address.
async fn web_and_db() -> (TestNode, TcpListener, SocketAddr) {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let db = node.sidecar("db").await;
    let at = node.upstream("web", "db");
    node.allow("web", "db", true);
    assert_eq!(node.sync(&authority).await.uncertified.len(), 0);
    (node, db, at)
}

async fn pair(at: SocketAddr, listener: &TcpListener) -> (TcpStream, TcpStream) {
    (TcpStream::connect(at).await.expect("connects"), accept(listener).await)
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn an_upstream_gets_everything_and_may_answer_after_its_clients_end() {
    let (_node, db, at) = web_and_db().await;
    reverse(db);
    let sent = long_message();
    for length in [0, 1, 16_383, 16_384, 8 * 16_383, 8 * 16_383 + 1, sent.len()] {
        let received = exchange_at(at, &sent[..length]).await.expect("an answer");
        assert!(is_reverse_of(&received, &sent[..length]), "{} of {length} bytes came back", received.len());
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_server_may_speak_first_and_end_first() {
    let (_node, db, at) = web_and_db().await;
    let (client, server) = pair(at, &db).await;
    let (received, _) = tokio::join!(exchange(server, b"220 ready"), soon(reverse_one(client)));
    assert_eq!(received.expect("an answer"), b"ydaer 022");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn resets_arrive_as_resets_after_the_data_and_leave_nothing_for_the_next_connection() {
    let (_node, db, at) = web_and_db().await;
    for round in 0..20 {
        let (client, server) = pair(at, &db).await;
        let (mut resetting, mut other) = if round % 2 == 0 { (client, server) } else { (server, client) };
        assert_connected(&mut other, &mut resetting).await;
        resetting.set_nodelay(true).expect("a socket");
        resetting.write_u8(round).await.expect("sends");
        crate::net::socket::reset_on_close(&resetting);
        drop(resetting);
        assert_eq!(soon(other.read_u8()).await.expect("the data"), round);
        assert_reset(&mut other).await;
    }
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_sender_learns_that_its_receiver_has_closed() {
    let (_node, db, at) = web_and_db().await;
    let (client, mut server) = pair(at, &db).await;
    drop(client);
    soon(async { while server.write_all(&[0; 1 << 16]).await.is_ok() {} }).await;
    reverse(db);
    assert_eq!(exchange_at(at, b"abc").await.expect("an answer"), b"cba");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn successive_connections_share_tunnels() {
    let (mut node, db, at) = web_and_db().await;
    reverse(db);
    for _ in 0..200 {
        assert_eq!(exchange_at(at, b"abc").await.expect("an answer"), b"cba");
    }
    let tunnels = connections_to(node.alloc("db").inbound[0].listen);
    assert!((1..=50).contains(&tunnels), "{tunnels} tunnels");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn traffic_is_counted_once_by_instance_also_while_a_connection_is_open() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    let db = node.sidecar("db").await;
    reverse(node.sidecar("secret").await);
    node.add_endpoint("down", free());
    let [to_db, others @ ..] = ["db", "secret", "down", "absent"].map(|name| node.upstream("web", name));
    node.allow("web", "db", true);
    node.sync(&authority).await;
    for at in others {
        exchange_at(at, b"hello").await.expect_err("is reset");
    }
    let (mut client, mut server) = pair(to_db, &db).await;
    assert_connected(&mut client, &mut server).await;
    assert_connected(&mut server, &mut client).await;
    assert_connected(&mut client, &mut server).await;

    let taken = node.traffic().await;
    let found: Vec<_> = taken
        .iter()
        .map(|entry| (&*entry.destination, entry.instance.is_some(), TrafficCounts { connect_us: 0, ..entry.counts }))
        .collect();
    let none = TrafficCounts::default();
    let expected = [
        ("absent", false, TrafficCounts { no_instance: 1, ..none }),
        ("db", true, TrafficCounts { established: 1, bytes_in: 8, bytes_out: 4, ..none }),
        ("down", true, TrafficCounts { failed: 1, ..none }),
        ("secret", true, TrafficCounts { denied: 1, ..none }),
    ];
    assert_eq!(found, expected);
    assert_eq!(node.traffic().await, []);
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn denied_clients_and_wrong_identities_get_a_reset() {
    let authority = isolate();
    let mut node = TestNode::start(&authority).await;
    reverse(node.sidecar("db").await);
    reverse(node.sidecar("other").await);
    let denied = node.upstream("web", "db");
    let deceived = node.upstream("web", "cache");
    node.allow("web", "cache", true);
    node.allow("web", "other", true);
    let address = node.alloc("other").inbound[0].listen;
    node.add_endpoint("cache", address);
    node.sync(&authority).await;
    for at in [denied, deceived] {
        assert!(exchange_at(at, b"hello").await.is_err(), "a FIN instead of a reset");
    }
    let counts = node.send().await.counts;
    let of = |destination: &str, outbound| {
        let mut found = counts.iter().filter(|count| count.destination == destination && count.outbound == outbound);
        found.next().cloned().unwrap_or_default()
    };
    assert_eq!((of("db", true).denied, of("db", false).denied), (1, 1), "{counts:?}");
    assert!(of("cache", true).reason.contains("expected `cache`, found `other`"), "{counts:?}");
    let refused = |destination: &str, reason| ("web".to_owned(), destination.to_owned(), reason, 1);
    assert_eq!(
        node.refusals().await,
        [refused("cache", MeshRefusal::WrongIdentity), refused("db", MeshRefusal::Denied)]
    );
    node.allow("web", "db", true);
    node.send().await;
    assert_eq!(exchange_at(denied, b"abc").await.expect("allowed now"), b"cba");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn connections_survive_a_handover() {
    let (mut node, db, at) = web_and_db().await;
    let (mut client, mut server) = pair(at, &db).await;
    reverse(db);
    exchange_at(at, b"abc").await.expect("an answer");
    node.replace().await;
    for _ in 0..20 {
        assert_eq!(exchange_at(at, b"abc").await.expect("the successor serves"), b"cba");
    }
    assert_connected(&mut client, &mut server).await;
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn a_taken_port_is_reported_and_listened_on_once_it_is_free() {
    let (mut node, db, _) = web_and_db().await;
    reverse(db);
    let at = node.upstream("web", "db");
    let taken = TcpListener::bind(at).await.expect("binds");
    assert!(node.send().await.problems["web"].starts_with(&format!("failed to listen on {at}")));
    drop(taken);
    assert_eq!(node.send().await.problems.len(), 0);
    assert_eq!(exchange_at(at, b"abc").await.expect("an answer"), b"cba");
}

#[tokio::test]
#[ignore = "needs root, ip"]
async fn listeners_outlast_the_removal_of_their_namespaces_name() {
    let (mut node, db, at) = web_and_db().await;
    reverse(db);
    let directory = tempfile::tempdir().expect("a directory");
    let name = directory.path().join("netns");
    let restore_name = || std::os::unix::fs::symlink("/proc/thread-self/ns/net", &name).expect("a link");
    restore_name();
    node.alloc("web").netns.clone_from(&name);
    node.send().await;

    std::fs::remove_file(&name).expect("is removed");
    node.send().await;
    assert_eq!(exchange_at(at, b"abc").await.expect("an answer"), b"cba");

    // A successor cannot open the namespace at first, and gets no further update.
    node.replace().await;
    restore_name();
    soon(async {
        while exchange_at(at, b"abc").await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
}
