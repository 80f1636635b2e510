//! What the audit log costs writes, and what checking the token of a login costs, through the HTTP API with ACLs.

use super::{Cluster, SAMPLE, VALUE_BYTES, set_timing, support};
use crate::support::jwt::Issuer;
use bench_report::{Report, Row, Series, median};
use serde_json::json;
use server::Server;
use std::net::SocketAddr;
use std::time::Instant;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// More than elsewhere, because the differences in question are a few per cent.
const ROUNDS: usize = 40;

pub async fn measure(report: &mut Report) {
    let start = |is_audited| {
        Cluster::start(3, move |config| {
            set_timing(config);
            config.acl = true.into();
            config.audit.enabled = is_audited;
        })
    };
    let audited = start(true).await;
    let plain = start(false).await;
    let leader = &audited.servers[0];
    let other = &plain.servers[0];
    let token = static_token(leader).await;
    let other_token = static_token(other).await;
    for writers in [1, 64] {
        let [with, without] =
            in_turns(writers, [Load::writes(leader, &token), Load::writes(other, &other_token)]).await;
        let name = format!("keys written through HTTP with the audit log, {writers} writers");
        report.add(compared(name, with, ("without the audit log", without)));
    }
    let login = login_token(leader).await;
    let [logged_in, fixed] = in_turns(8, [Load::reads(leader, &login), Load::reads(leader, &token)]).await;
    report.add(compared(
        "keys read with the token of a login, 8 readers".to_owned(),
        logged_in,
        ("a static token", fixed),
    ));
    audited.shutdown().await;
    plain.shutdown().await;
}

fn compared(name: String, own: Vec<f64>, (baseline_name, baseline): (&str, Vec<f64>)) -> Row {
    let paired = median(own.iter().zip(&baseline).map(|(own, baseline)| own / baseline));
    let row = Row::rate(name, "1/s", Series::values("meshctl", own)).baseline(Series::values(baseline_name, baseline));
    row.target_ratio(0.95).note(format!("median ratio of neighbouring rounds: {paired:.3}"))
}

async fn admin(server: &Server, path: &str, body: serde_json::Value) -> support::Reply {
    let reply = support::with_token(server, &support::root_of(server), "PUT", path, &body).await;
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
    reply
}

async fn static_token(server: &Server) -> String {
    admin(server, "/v1/acl/policy/keys", json!({ "Rules": "key_prefix \"\" { policy = \"write\" }" })).await;
    let token =
        admin(server, "/v1/acl/token", json!({ "Name": "bench", "Type": "client", "Policies": ["keys"] })).await;
    token.json()["SecretID"].as_str().unwrap().to_owned()
}

async fn login_token(server: &Server) -> String {
    let issuer = Issuer::new();
    admin(server, "/v1/acl/auth-method", issuer.method("ci")).await;
    admin(server, "/v1/acl/binding-rule", json!({ "AuthMethod": "ci", "BindType": "policy", "BindName": "keys" }))
        .await;
    let login = json!({ "AuthMethodName": "ci", "LoginToken": issuer.sign(&json!({})) });
    support::put(server, "/v1/acl/login", &login).await.json()["SecretID"].as_str().unwrap().to_owned()
}

/// The request that each client repeats, on a key of its own.
#[derive(Clone)]
struct Load {
    address: SocketAddr,
    method: &'static str,
    query: &'static str,
    token: String,
    body: String,
}

impl Load {
    fn writes(server: &Server, token: &str) -> Self {
        Self { method: "PUT", query: "", body: "7".repeat(VALUE_BYTES), ..Self::reads(server, token) }
    }

    fn reads(server: &Server, token: &str) -> Self {
        let address = server.http_address().unwrap();
        Self { address, method: "GET", query: "?stale", token: token.to_owned(), body: String::new() }
    }

    async fn repeat(self, client: usize, began: Instant) -> u32 {
        let Self { address, method, query, token, body } = self;
        let mut connection = BufReader::new(TcpStream::connect(address).await.unwrap());
        let mut count = 0;
        while began.elapsed() < SAMPLE {
            // The value changes, so that no write can be skipped.
            let value = if body.is_empty() { String::new() } else { format!("{count}{body}") };
            let request = format!(
                "{method} /v1/kv/bench/{client}{query} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Nomad-Token: {token}\r\n\
                 Content-Length: {}\r\n\r\n{value}",
                value.len()
            );
            connection.get_mut().write_all(request.as_bytes()).await.unwrap();
            read_response(&mut connection).await;
            count += 1;
        }
        count
    }
}

async fn read_response(connection: &mut BufReader<TcpStream>) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(connection.read_line(&mut head).await.unwrap() > 0, "the server closed the connection");
    }
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    connection.read_exact(&mut vec![0; length.parse().unwrap()]).await.unwrap();
}

/// The rates of two loads, which take turns in going first.
async fn in_turns(clients: usize, loads: [Load; 2]) -> [Vec<f64>; 2] {
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for which in [round % 2, 1 - round % 2] {
            let began = Instant::now();
            let clients = (0..clients).map(|client| tokio::spawn(loads[which].clone().repeat(client, began)));
            let total: u32 = futures::future::try_join_all(clients).await.unwrap().into_iter().sum();
            rates[which].push(f64::from(total) / began.elapsed().as_secs_f64());
        }
    }
    rates
}
