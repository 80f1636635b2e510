//! The audit log of running servers: what gets a line, and what happens to the files and the checkpoint.

use crate::support::*;
use axum::body::Body;
use axum::extract::Request;
use config::{Audit, AuditFile, AuditFilter, LogSink, SyslogEndpoint};
use model::{NodeId, Role};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

async fn start(config: ServerConfig) -> Server {
    Server::start(config, http_api::new).await.unwrap()
}

async fn as_root(server: &Server, method: &str, path: &str, body: Value) -> Reply {
    with_token(server, &root_of(server), method, path, &body).await
}

/// The lines that a search finds, oldest first, each as the values of these fields.
async fn lines(server: &Server, query: &str, fields: &str) -> Vec<String> {
    let reply = as_root(server, "GET", &format!("/v1/mesh/audit?limit=1000&{query}"), json!({})).await.json();
    let show = |line: &Value| {
        let values = fields.split(' ').filter_map(|field| line.pointer(&format!("/{field}")));
        values
            .map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            .collect::<Vec<_>>()
            .join(" ")
    };
    reply["Lines"].as_array().unwrap().iter().rev().map(show).collect()
}

async fn verification(server: &Server) -> Value {
    let verified = async || {
        let reply = as_root(server, "GET", "/v1/mesh/audit/verify", json!({})).await;
        (reply.status == 200).then(|| reply.json()["Servers"].get(0).cloned()).flatten()
    };
    eventually("the server verifies its log", verified).await
}

async fn checkpointed(server: &Server) -> Value {
    let covered = async || Some(verification(server).await).filter(|found| found["Checkpoint"] == found["Last"]);
    eventually("the checkpoint is at the last line", covered).await
}

/// Sends a request as an agent does for a client at 192.0.2.7, which claims to be somewhere else.
async fn from_client_of(server: &Server, node: &pki::Credentials, method: &str, path: &str) -> u16 {
    let (to, parts) = tokio::sync::mpsc::channel(4);
    let mut agents = wire::pb::agents_client::AgentsClient::new(channel(server.rpc_address(), node));
    let inbound = agents.api(tokio_stream::wrappers::ReceiverStream::new(parts)).await.unwrap().into_inner();
    let endpoints = http_util::Endpoints { client: ([192, 0, 2, 7], 1).into(), server: server.rpc_address() };
    let request = Request::builder().method(method).uri(path).header("x-meshctl-source", "198.51.100.1");
    let request = request.extension(endpoints).body(Body::from("hunter2")).unwrap();
    http_util::forward(http_util::byte_stream(inbound, to), request).await.unwrap().status().as_u16()
}

#[tokio::test]
async fn requests_on_every_path_get_a_line_without_their_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let secured = |name: &str, mode| ServerConfig {
        acl: true.into(),
        region: "home".to_owned(),
        ..config(dir.path(), name, mode)
    };
    let s1 = start(secured("s1", Mode::init())).await;
    let s2 =
        start(secured("s2", Mode::Join { servers: vec![s1.rpc_address()], token: token(&s1, Role::Server).await }))
            .await;
    let away = start(ServerConfig { region: "away".to_owned(), ..config(dir.path(), "a1", Mode::init()) }).await;
    let invitation = json!({ "Token": token(&s1, Role::Region).await, "Servers": [s1.rpc_address().to_string()] });
    put(&away, "/v1/mesh/regions", &invitation).await.json();
    let node =
        enrol(s1.rpc_address(), &token(&s1, Role::Agent).await, "n1", Some(NodeId::from_random(1))).await.unwrap();

    let rules = r#"
        key_prefix "" { policy = "write" }
        namespace "default" {
          policy = "write"
          variables { path "*" { capabilities = ["read", "write"] } }
        }"#;
    assert_eq!(as_root(&s1, "PUT", "/v1/acl/policy/dev", json!({ "Rules": rules })).await.status, 200);
    let made =
        as_root(&s1, "PUT", "/v1/acl/token", json!({ "Name": "alice", "Type": "client", "Policies": ["dev"] })).await;
    let alice = made.json()["SecretID"].as_str().unwrap().to_owned();
    let task = json!({ "Name": "t", "Driver": "exec", "Config": { "command": "hunter2" } });
    let job = |namespace: &str| json!({ "Job": { "ID": "web", "Namespace": namespace, "TaskGroups": [{ "Name": "g", "Tasks": [task] }] } });
    for (method, path, body, status) in [
        ("PUT", "/v1/jobs", job("default"), 200),
        ("PUT", "/v1/jobs", job("prod"), 403),
        ("GET", "/v1/jobs", json!({}), 200),
        ("PUT", "/v1/var/db", json!({ "Items": { "password": "hunter2" } }), 200),
        ("PUT", "/v1/var/db", json!({ "Items": "hunter2" }), 400),
        ("GET", "/v1/var/db", json!({}), 200),
        ("GET", "/v1/nodes", json!({}), 403),
        ("DELETE", &format!("/v1/acl/token/{alice}"), json!({}), 403),
    ] {
        let reply = with_token(&s2, &alice, method, path, &body).await;
        assert_eq!(reply.status, status, "{method} {path}: {}", reply.body);
    }
    assert_eq!(from_client_of(&s1, &node, "PUT", &format!("/consul/v1/kv/a%20b?token={alice}")).await, 200);
    assert_eq!(from_client_of(&s1, &node, "DELETE", "/v1/job/web").await, 403);
    let served = json!({ "kind": "exec", "status": 101, "source": "192.0.2.8", "method": "GET", "route": "/exec" });
    let report = json!({ "requests": [{ "token": alice, "entry": served }, { "entry": { "kind": "log" } }] });
    assert_eq!(send_through_node(&s1, &node, "POST", "/audit/report", report.to_string()).await.status, 200);
    let forwarded = async || {
        (with_token(&away, &alice, "PUT", "/v1/kv/far?region=home", &json!(1)).await.status == 200).then_some(())
    };
    eventually("a write from the other region succeeds", forwarded).await;

    let fields = "identity/name kind method route namespace object result";
    let short = &alice[..8];
    assert_eq!(
        lines(&s1, "server=s2", fields).await,
        [
            "alice write PUT /v1/jobs default web ok",
            "alice write PUT /v1/jobs prod web refused",
            "alice write PUT /v1/var/{*path} default db ok",
            "alice write PUT /v1/var/{*path} default db failed",
            "alice secret_read GET /v1/var/{*path} default db ok",
            "alice read GET /v1/nodes refused",
            &format!("alice write DELETE /v1/acl/token/{{accessor}} {short} refused"),
        ]
    );
    let nameless = as_root(&s1, "PUT", "/v1/acl/token", json!({ "Type": "management" })).await;
    let [named, nameless] = [made, nameless].map(|token| token.json()["AccessorID"].as_str().unwrap()[..8].to_owned());
    assert_eq!(
        lines(&s2, "identity=root", "server source object").await,
        ["dev", &format!("{named}/alice"), &nameless].map(|object| format!("s1 127.0.0.1 {object}"))
    );
    assert_eq!(
        lines(&s2, "text=node%20&server=s1", "identity/kind api source route object result").await,
        [
            "token consul 192.0.2.7 /v1/kv/{*key} a b ok",
            "unknown nomad 192.0.2.7 /v1/job/{id} web refused",
            "token 192.0.2.8 /exec ok"
        ]
    );
    assert_eq!(lines(&s2, "object=far&result=ok", "identity/name source via").await, ["alice 127.0.0.1 region away"]);
    assert!(lines(&s2, "namespace=prod", "reason").await[0].contains("lacks permission"));
    for name in ["s1", "s2"] {
        let text = fs::read_to_string(dir.path().join(name).join("audit/audit.log")).unwrap();
        assert!(!text.contains("hunter2") && !text.contains(&alice), "{text}");
    }

    for _ in 0..300 {
        assert_eq!(with_token(&s1, "guess", "GET", "/v1/quotas", &json!({})).await.status, 403);
    }
    let counts = lines(&s1, "kind=summary&result=refused", "count").await;
    let counted: usize = counts.iter().map(|count| count.parse::<usize>().unwrap()).sum();
    let single = lines(&s1, "text=/v1/quotas", "seq").await.len();
    assert!(counted > 0 && counted + single == 300, "{counts:?} and {single}");

    assert_eq!(with_token(&s1, &alice, "GET", "/v1/mesh/audit", &json!({})).await.status, 403);
    let verified = as_root(&s1, "GET", "/v1/mesh/audit/verify", json!({})).await.json();
    assert_eq!([&verified["Servers"][0]["Problems"], &verified["Servers"][1]["Problems"]], [&json!([]); 2]);
    s2.shutdown().await;
    let partial = as_root(&s1, "GET", "/v1/mesh/audit", json!({})).await.json();
    assert!(partial["Unanswered"][0]["Server"] == "s2" && partial["Lines"][0]["server"] == "s1", "{partial}");
    away.shutdown().await;
    s1.shutdown().await;
}

fn edit(path: &Path, change: impl FnOnce(String) -> String) {
    fs::write(path, change(fs::read_to_string(path).unwrap())).unwrap();
}

#[tokio::test]
async fn rotation_restores_and_crashes_leave_the_log_intact_and_edits_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("s1/audit");
    let file = dir.path().join("s1/audit/audit.log");
    let audit = Audit {
        checkpoint_interval: Duration::from_millis(200),
        file: AuditFile { rotate_bytes: 4096, rotated_max: Some(2), ..AuditFile::default() },
        ..Audit::default()
    };
    let config = ServerConfig { audit, acl: true.into(), ..config(dir.path(), "s1", Mode::init()) };
    let resumed = ServerConfig { mode: Mode::Resume, ..config.clone() };
    let write = async |server: &Server, count| {
        for number in 0..count {
            assert_eq!(as_root(server, "PUT", &format!("/v1/kv/key-{number}"), json!(1)).await.status, 200);
        }
    };
    let problems = async |server: &Server| verification(server).await["Problems"].to_string();
    let server = start(config).await;
    write(&server, 1).await;
    checkpointed(&server).await;
    let snapshot_path = format!("/v1/operator/snapshot?token={}", root_of(&server));
    let (_, snapshot) = raw(&server, "GET", &snapshot_path, b"").await;
    write(&server, 80).await;
    let before = checkpointed(&server).await;
    assert_eq!(raw(&server, "PUT", &snapshot_path, &snapshot).await.0, 200);
    let restored = verification(&server).await;
    assert!(restored["Checkpoint"].as_u64() >= before["Checkpoint"].as_u64() && restored["First"].as_u64() > Some(1));
    assert_eq!((restored["Problems"].to_string(), fs::read_dir(&logs).unwrap().count()), ("[]".to_owned(), 3));

    let oldest =
        fs::read_dir(&logs).unwrap().map(|entry| entry.unwrap().path()).filter(|path| *path != file).min().unwrap();
    let original = fs::read_to_string(&oldest).unwrap();
    edit(&oldest, |text| text.replacen("root", "toor", 1));
    assert!(problems(&server).await.contains("was edited"));
    fs::remove_file(&oldest).unwrap();
    assert!(problems(&server).await.contains("were deleted"));
    fs::write(&oldest, original).unwrap();

    server.shutdown().await;
    edit(&file, |text| text + "{\"seq\":999,\"ti");
    let server = start(resumed.clone()).await;
    write(&server, 1).await;
    assert_eq!(checkpointed(&server).await["Problems"], json!([]));

    server.shutdown().await;
    edit(&file, |text| text[..=text.trim_end().rfind('\n').unwrap()].to_owned());
    let server = start(resumed).await;
    write(&server, 3).await;
    let replaced = checkpointed(&server).await["Problems"].to_string();
    assert!(replaced.contains("lines were removed"), "a new checkpoint must not hide it: {replaced}");
    server.shutdown().await;
}

#[tokio::test]
async fn enforced_delivery_refuses_requests_while_the_log_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("logs");
    let moved = dir.path().join("moved");
    let receiver = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let endpoint = SyslogEndpoint::Udp { host: "127.0.0.1".to_owned(), port: receiver.local_addr().unwrap().port() };
    let list = |item: &str| vec![item.to_owned()];
    let audit = Audit {
        is_enforced: true,
        file: AuditFile { path: Some(logs.join("audit.log")), ..AuditFile::default() },
        filters: vec![AuditFilter { endpoints: list("/v1/kv/quiet/*"), stages: list("*"), operations: list("*") }],
        exports: [("siem".to_owned(), LogSink::Syslog { endpoint, facility: 1, timeout: TIMEOUT })].into(),
        ..Audit::default()
    };
    let server = start(ServerConfig { audit, acl: true.into(), ..config(dir.path(), "s1", Mode::init()) }).await;
    let write = async |key: &str| as_root(&server, "PUT", &format!("/v1/kv/{key}"), json!(1)).await;
    assert_eq!(write("before").await.status, 200);
    assert_eq!(lines(&server, "", "object result").await, ["before received", "before ok"]);
    let mut message = [0; 2048];
    let length = tokio::time::timeout(TIMEOUT, receiver.recv(&mut message)).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&message[..length]).contains("] {\"seq\":1,"));

    fs::rename(&logs, &moved).unwrap();
    let refused = write("during").await;
    assert!(refused.status == 500 && refused.body.contains("was not run"), "{}", refused.body);
    assert_eq!(as_root(&server, "GET", "/v1/kv/during", json!({})).await.status, 404);
    assert_eq!(write("quiet/a").await.status, 200);
    fs::rename(&moved, &logs).unwrap();
    assert_eq!(write("after").await.status, 200);
    let verified = verification(&server).await;
    assert!(
        verified["Problems"] == json!([]) && verified["Notes"].to_string().contains("1 lines were lost"),
        "{verified}"
    );

    // A client that leaves in the middle of its request does not escape the log.
    let mut tcp = tokio::net::TcpStream::connect(server.http_address().unwrap()).await.unwrap();
    let head =
        format!("PUT /v1/kv/left?token={} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 9\r\n\r\n", root_of(&server));
    tcp.write_all(head.as_bytes()).await.unwrap();
    let count = async |wanted: usize| (lines(&server, "object=left", "result").await.len() == wanted).then_some(());
    eventually("the request is announced", || count(1)).await;
    drop(tcp);
    eventually("its end is recorded", || count(2)).await;
    assert_eq!(lines(&server, "object=quiet", "seq").await, [""; 0]);
    server.shutdown().await;
}
