//! Forming, growing and shrinking a cluster, servers that move, and autopilot.

use crate::fixtures::{delete, free_ports, put_empty, register, three, voters, wait_for_voters};
use crate::support::{config, eventually, get, init, join, put, raw};
use cluster_state::Autopilot;
use serde_json::json;
use server::{ClusterSecret, Mode, Server};
use std::time::Duration;

#[tokio::test]
async fn a_cluster_grows_from_one_server_to_five_and_back_under_writes() {
    let dir = tempfile::tempdir().unwrap();
    let first = init(dir.path()).await;
    eventually("the cluster knows of keys", || async {
        (raw(&first, "PUT", "/v1/kv/begin", b"").await.0 == 200).then_some(())
    })
    .await;
    let (done, mut is_done) = tokio::sync::watch::channel(false);
    let change = async {
        let mut others = Vec::new();
        for count in [3, 5] {
            while others.len() + 1 < count {
                others.push(join(dir.path(), &format!("s{}", others.len() + 2), &first).await);
            }
            wait_for_voters(&first, count).await;
        }
        // Each time, the server to be removed is made the leader first.
        while !others.is_empty() {
            let goes = others.remove(0);
            // A leader whose disk stalls for half a second hands over by itself, so one transfer may not last.
            eventually("it leads", || async {
                if goes.is_leader() {
                    return Some(());
                }
                let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", goes.id());
                let reply = put_empty(&first, transfer).await;
                assert!(reply.status == 200 || reply.body.contains("already the leader"), "{}", reply.body);
                None
            })
            .await;
            let reply = delete(&first, &format!("/v1/operator/raft/peer?id={}", goes.id())).await;
            assert_eq!(reply.status, 200, "{}", reply.body);
            goes.shutdown().await;
        }
        done.send_replace(true);
    };
    let write = async {
        let mut written = 0_u32;
        while !*is_done.borrow_and_update() {
            let (status, body) = raw(&first, "PUT", &format!("/v1/kv/n/{written}"), &written.to_be_bytes()).await;
            assert_eq!(status, 200, "write {written}: {}", String::from_utf8_lossy(&body));
            written += 1;
        }
        written
    };
    let ((), written) = tokio::join!(change, write);
    assert_eq!(voters(&first).await, Some(1));
    assert!(written > 50, "{written} writes are no load");
    let kept = get(&first, "/v1/kv/n/?keys").await.json();
    assert_eq!(kept.as_array().map(Vec::len), Some(written as usize));
    first.shutdown().await;
}

#[tokio::test]
async fn of_two_servers_either_can_be_removed_though_both_have_to_agree() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..4 {
        let dir = dir.path().join(round.to_string());
        let s1 = init(&dir).await;
        let s2 = join(&dir, "s2", &s1).await;
        wait_for_voters(&s1, 2).await;
        // The removed server is the leader in every other round. The request goes to it in the first two
        // rounds, and to the other server after that.
        let (goes, stays) = if round % 2 == 0 { (&s1, &s2) } else { (&s2, &s1) };
        let request = if round < 2 { goes } else { stays };
        let reply = delete(request, &format!("/v1/operator/raft/peer?id={}", goes.id())).await;
        assert_eq!(reply.status, 200, "round {round}: {}", reply.body);
        tokio::time::timeout(Duration::from_secs(10), goes.removed()).await.expect("the event arrives");
        register(stays).await;
        assert_eq!(voters(stays).await, Some(1));
        s1.shutdown().await;
        s2.shutdown().await;
    }
}

fn forming(
    dir: &std::path::Path,
    name: &str,
    port: u16,
    ports: &[u16],
    secret: &ClusterSecret,
) -> server::ServerConfig {
    let at = |port: u16| std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let Mode::Init { alloc_range, vip_range } = Mode::init() else { unreachable!("it is the mode of init") };
    let mut config = config(dir, name, Mode::Form { expect: 3, alloc_range, vip_range });
    config.retry_join = ports.iter().map(|port| at(*port).to_string()).collect();
    config.rpc_bind = at(port);
    config.cluster_secret = Some(secret.clone());
    config
}

#[tokio::test]
async fn servers_form_a_cluster_by_themselves_and_later_ones_join_it() {
    let dir = tempfile::tempdir().unwrap();
    let ports: [u16; 5] = free_ports();
    let secret = ClusterSecret::generate().unwrap();
    // All servers are configured with the address of only one, and learn of the others from it.
    let start = |name: &'static str, at: usize| {
        Server::start(forming(dir.path(), name, ports[at], &ports[..1], &secret), http_api::new)
    };
    let (s1, s2, s3) = tokio::join!(start("s1", 0), start("s2", 1), start("s3", 2));
    let s1 = s1.unwrap();
    let s2 = s2.unwrap();
    let s3 = s3.unwrap();
    assert_eq!(s1.id().0, 1, "the first by name founds");
    for server in [&s1, &s2, &s3] {
        wait_for_voters(server, 3).await;
    }

    // A later server joins the existing cluster.
    let s4 = start("s4", 3).await.unwrap();
    eventually("the fourth belongs", || async {
        let servers = get(&s1, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.len();
        (servers == 4).then_some(())
    })
    .await;

    // The same configuration also restarts a server.
    s4.shutdown().await;
    let s4 = start("s4", 3).await.unwrap();
    register(&s4).await;

    // A server that was removed while it ran does not undo that by its next start, but returns after a while.
    let was = s4.id();
    assert_eq!(delete(&s1, &format!("/v1/operator/raft/peer?id={was}")).await.status, 200);
    tokio::time::timeout(Duration::from_secs(10), s4.removed()).await.expect("the event arrives");
    s4.shutdown().await;
    // Meanwhile, a server without the secret tries to join.
    let anonymous = forming(dir.path(), "s5", ports[4], &ports[..3], &ClusterSecret::generate().unwrap());
    let (removed, anonymous) = tokio::join!(
        tokio::time::timeout(Duration::from_secs(3), start("s4", 3)),
        tokio::time::timeout(Duration::from_secs(3), Server::start(anonymous, http_api::new)),
    );
    assert!(removed.is_err(), "it stays out");
    assert!(anonymous.is_err(), "it must not get in, nor found a cluster of its own");
    let mut patient = forming(dir.path(), "s4", ports[3], &ports[..1], &secret);
    patient.timing.stay_out = Duration::ZERO;
    let s4 = Server::start(patient, http_api::new).await.unwrap();
    assert!(s4.id() > was, "it is a new server");
    register(&s4).await;
    for server in [s4, s3, s2, s1] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn moved_or_rebuilt_servers_rejoin() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    let was = (s3.id(), s3.rpc_address());
    let places = [s2.rpc_address(), s3.rpc_address()];
    // Most servers move at once. Until they find each other, they cannot elect a leader that could announce
    // their new addresses.
    tokio::join!(s2.shutdown(), s3.shutdown());
    let _held = places.map(|place| std::net::TcpListener::bind(place).unwrap());
    let start = async |name| Server::start(config(dir.path(), name, Mode::Resume), http_api::new).await.unwrap();
    let (s2, s3) = tokio::join!(start("s2"), start("s3"));
    let address = s3.rpc_address().to_string();
    assert_ne!(address, was.1.to_string());
    eventually("the others know where it is", || async {
        let servers = get(&s1, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.clone();
        servers.iter().any(|server| server["Address"] == address.as_str()).then_some(())
    })
    .await;
    register(&s3).await;

    // The server's machine is lost. Its replacement has only the same name.
    s3.shutdown().await;
    let elsewhere = tempfile::tempdir().unwrap();
    let s3 = join(elsewhere.path(), "s3", &s1).await;
    assert!(s3.id() > was.0);
    eventually("three vote, and the lost one is gone", || async {
        let servers = get(&s3, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.clone();
        (servers.len() == 3 && servers.iter().all(|server| server["Voter"] == true)).then_some(())
    })
    .await;

    // A server stops before the newest one becomes a voter, and restarts at another address when a server
    // that joined in the meantime leads. Of the servers it knows, only the newest is left, and without it
    // there is no majority.
    let s5 = join(dir.path(), "s5", &s2).await;
    let place = s2.rpc_address();
    s2.shutdown().await;
    let _held = std::net::TcpListener::bind(place).unwrap();
    let soon = json!({ "ServerStabilizationTime": "1ms" });
    assert_eq!(put(&s1, "/v1/operator/autopilot/configuration", &soon).await.status, 200);
    let s4 = join(dir.path(), "s4", &s1).await;
    wait_for_voters(&s1, 5).await;
    let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", s4.id());
    eventually("the new one leads", || async {
        (s4.is_leader() || put_empty(&s1, transfer.clone()).await.status == 200).then_some(())
    })
    .await;
    tokio::join!(s1.shutdown(), s3.shutdown());
    let s2 = start("s2").await;
    eventually("they take commands", || async {
        (put(&s2, "/v1/operator/autopilot/configuration", &soon).await.status == 200).then_some(())
    })
    .await;
    tokio::join!(s2.shutdown(), s4.shutdown(), s5.shutdown());
}

#[tokio::test]
async fn servers_that_have_all_moved_find_each_other_by_retry_join() {
    let dir = tempfile::tempdir().unwrap();
    let servers = three(dir.path()).await;
    let places = servers.each_ref().map(Server::rpc_address);
    futures::future::join_all(servers.map(Server::shutdown)).await;
    let _held = places.map(|place| std::net::TcpListener::bind(place).unwrap());
    let ports: [u16; 3] = free_ports();
    let start = async |name: &str, at: usize| {
        let mut config = config(dir.path(), name, Mode::Resume);
        config.rpc_bind = ([127, 0, 0, 1], ports[at]).into();
        config.retry_join = vec!["gone.invalid:4647".to_owned(), format!("localhost:{}", ports[0])];
        Server::start(config, http_api::new).await.unwrap()
    };
    let (s1, s2, s3) = tokio::join!(start("s1", 0), start("s2", 1), start("s3", 2));
    let has_leader = || async { (get(&s3, "/v1/status/leader").await.json() != "").then_some(()) };
    eventually("somebody leads", has_leader).await;
    register(&s3).await;
    for server in [s3, s2, s1] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_new_cluster_begins_with_the_autopilot_of_its_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.autopilot = Some(Autopilot { trailing_logs_max: 7, ..Autopilot::default() });
    let server = Server::start(config, http_api::new).await.unwrap();
    let path = "/v1/operator/autopilot/configuration";
    let logs = async || get(&server, path).await.json()["MaxTrailingLogs"].as_u64();
    eventually("it is set", || async { (logs().await == Some(7)).then_some(()) }).await;
    // Two clients change one setting each.
    let quorum = json!({ "MinQuorum": 3 });
    let logs_max = json!({ "MaxTrailingLogs": 9 });
    let (quorum, logs_max) = tokio::join!(put(&server, path, &quorum), put(&server, path, &logs_max));
    assert_eq!((quorum.json(), logs_max.json()), (json!(true), json!(true)));
    let settings = get(&server, path).await.json();
    assert_eq!((&settings["MinQuorum"], &settings["MaxTrailingLogs"]), (&json!(3), &json!(9)));
    server.shutdown().await;
}

#[tokio::test]
async fn autopilot_removes_a_dead_server_and_reports_health() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    let settings = json!({ "DeadServerThreshold": "2s", "CleanupDeadServers": true });
    eventually("settings can be changed", || async {
        (put(&follower, "/v1/operator/autopilot/configuration", &settings).await.status == 200).then_some(())
    })
    .await;
    let body = get(&follower, "/v1/operator/autopilot/configuration").await.json();
    assert_eq!((&body["DeadServerThreshold"], &body["MaxTrailingLogs"]), (&json!("2000ms"), &json!(250)));
    let wrong =
        put(&leader, "/v1/operator/autopilot/configuration", &json!({ "ServerStabilizationTime": "soon" })).await;
    assert!(wrong.status == 400 && wrong.body.contains("soon"), "{}", wrong.body);
    eventually("all are healthy", || async {
        let health = get(&follower, "/v1/operator/autopilot/health").await;
        (health.status == 200 && health.json()["Healthy"] == true && health.json()["FailureTolerance"] == 1)
            .then_some(())
    })
    .await;
    let health = get(&follower, "/v1/operator/autopilot/health").await.json();
    for server in health["Servers"].as_array().unwrap() {
        assert_eq!((&server["SerfStatus"], &server["Version"]), (&json!("alive"), &json!(model::VERSION)));
        assert!(server["LastIndex"].as_u64() > Some(1) && server["LastTerm"].as_u64() > Some(0), "{server}");
    }
    third.shutdown().await;
    eventually("one is not well", || async {
        let health = get(&leader, "/v1/operator/autopilot/health").await;
        let is_shown = |text: &str| health.body.contains(text);
        (health.status == 429 && is_shown("\"Healthy\":false") && is_shown("\"SerfStatus\":\"failed\"")).then_some(())
    })
    .await;
    wait_for_voters(&leader, 2).await;
    for server in [follower, leader] {
        server.shutdown().await;
    }
}
