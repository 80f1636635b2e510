//! Idle and half-open connections at the RPC port.

use crate::fixtures::{agent, allocations, node_status, refused, register};
use crate::support::{FakeAgent, enrol, eventually, init, node, token};
use model::Role;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use wire::session::ServerMessage;

#[tokio::test]
async fn idle_connections_do_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap();
    let files: Vec<&str> =
        limits.lines().find(|line| line.starts_with("Max open files")).unwrap().split_whitespace().collect();
    assert_eq!(files[3], files[4], "the soft limit is the hard one");

    let token = token(&server, Role::Agent).await;
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(tokio::net::TcpStream::connect(server.rpc_address()).await.unwrap());
    }
    // Connections above the limit per address are closed at once. When the others time out, new ones are accepted
    // again.
    let mut received = 0;
    for connection in &silent {
        let closed = tokio::time::timeout(Duration::from_millis(20), connection.readable()).await.is_ok();
        received += usize::from(closed);
    }
    assert!((200..300).contains(&received), "{received}");
    assert_eq!(refused(&server, "too_many_handshakes").await, received as u64);
    let ca = pki::Token::parse(&token).unwrap().ca_digest;
    let is_let_in = || async { pki::fetch_ca(server.rpc_address(), ca).await.ok() };
    eventually("connections are accepted again", is_let_in).await;
    assert!(refused(&server, "handshake_too_slow").await > 0);
    eventually("an agent joins", || async { enrol(server.rpc_address(), &token, "n1", None).await.ok() }).await;
    server.shutdown().await;
}

/// Anonymous clients at hundreds of addresses start handshakes, send single bytes, and never finish.
#[tokio::test]
async fn ten_thousand_half_open_handshakes_harm_nobody() {
    const ANONYMOUS_CLIENTS: u32 = 10_000;
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let address = server.rpc_address();
    let (credentials, id) = agent(&server, "n1").await;
    let mut session = FakeAgent::open(address, &credentials, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));
    let mut anonymous = Vec::new();
    for number in 0..ANONYMOUS_CLIENTS {
        let from = std::net::Ipv4Addr::from(0x7f01_0000 + number % 500);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let mut tcp = socket.connect(address).await.unwrap();
        // The header of a TLS record that is longer than what is sent.
        let _ = tcp.write_all(&[0x16, 3, 1, 2, 0]).await;
        anonymous.push(tcp);
        if number % 1000 == 999 {
            for slow in &mut anonymous[number as usize - 500..] {
                let _ = slow.write_all(&[1]).await;
            }
            // Agents with a token can still join.
            let token = token(&server, Role::Agent).await;
            enrol(address, &token, &format!("n{number}"), None).await.unwrap();
        }
    }
    let turned_away = refused(&server, "too_many_handshakes").await + refused(&server, "handshake_too_slow").await;
    assert!(turned_away > u64::from(ANONYMOUS_CLIENTS) / 2, "{turned_away}");
    assert_eq!(node_status(&server, id).await, "ready");
    register(&server).await;
    session.expect(allocations).await;
    server.shutdown().await;
}
