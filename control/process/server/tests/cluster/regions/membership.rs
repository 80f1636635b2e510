//! Gossip between regions, introductions, and regions behind NAT.

use super::{check, init, link, of_region};
use crate::support::{self, FakeAgent, enrol, eventually, get, request, through_node, token};
use cluster_state::FEATURE_LEVEL;
use model::{NodeId, Role};
use pki::{CertificateAuthority, Credentials, KeyAndRequest, SERVER_NAME, Token};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use wire::pb;
use wire::pb::region_gossip_client::RegionGossipClient;
use wire::pb::regions_client::RegionsClient;

async fn transitive(dir: &Path, region: &str, name: &str, mode: Mode, advertise: &[SocketAddr]) -> Server {
    let federation = config::Federation { transitive: true, advertise: advertise.to_vec(), ..Default::default() };
    Server::start(ServerConfig { federation, ..of_region(dir, region, name, mode) }, http_api::new).await.unwrap()
}

/// An address of this test at which nobody listens.
fn closed_address(dir: &Path) -> SocketAddr {
    support::config(dir, "closed", Mode::Resume).rpc_bind
}

/// The entry of `region` in the list at `server`.
async fn entry(server: &Server, region: &str) -> Value {
    let all = get(server, "/v1/mesh/regions?all=true").await.json();
    all.as_array().unwrap().iter().find(|entry| entry["Name"] == region).cloned().unwrap_or_default()
}

async fn until(server: &Server, region: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(what, || async { Some(entry(server, region).await).filter(&holds) }).await
}

fn has_problem(entry: &Value, text: &str) -> bool {
    entry["Problems"].to_string().contains(text)
}

/// The names and statuses in a list of members.
fn statuses(members: &Value) -> Vec<String> {
    let text = |member: &Value| format!("{} {}", member["Name"].as_str().unwrap(), member["Status"]).replace('"', "");
    members.as_array().unwrap().iter().map(text).collect()
}

#[tokio::test]
async fn regions_that_join_one_know_all_and_link_only_if_both_agree() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let hub = init(dir, "hub").await;
    let closed = init(dir, "closed").await;
    let a = transitive(dir, "a", "a1", Mode::init(), &[]).await;
    // Nobody can open a connection to this region.
    let outside = [closed_address(dir)];
    let nat = transitive(dir, "nat", "n1", Mode::init(), &outside).await;
    let mode = Mode::Join { servers: vec![nat.rpc_address()], token: token(&nat, Role::Server).await };
    let second = transitive(dir, "nat", "n2", mode, &outside).await;
    for region in [&a, &nat, &closed] {
        link(&hub, region).await;
    }

    let is_reachable = |entry: &Value| entry["Status"] == "reachable" && entry["RoundTripMs"].is_number();
    let seen = until(&a, "nat", "the two transitive regions are linked", is_reachable).await;
    let how = [&seen["Admission"], &seen["Via"], &seen["Connection"]];
    assert_eq!(how, [&json!("introduced"), &json!("hub"), &json!("reverse")], "{seen}");
    assert_eq!(until(&second, "a", "every server calls out", is_reachable).await["Connection"], "direct");
    assert_eq!(get(&a, "/v1/jobs?region=nat").await.json(), json!([]));

    // Knowing a region gives it no rights.
    let seen = until(&a, "closed", "the third one is known", |entry| entry["Status"] == "alive").await;
    assert_eq!([&seen["Admission"], &seen["Via"]], [&json!("known"), &json!("hub")]);
    check(&get(&a, "/v1/jobs?region=closed").await, 500, "No path to region");
    let members = async || statuses(&get(&closed, "/v1/agent/members").await.json()["Members"]);
    let all = ["closed alive", "a1.a alive", "hub.hub alive", "n1.nat alive", "n2.nat alive"];
    let has_all = || async {
        let members = members().await;
        all.iter().all(|member| members.iter().any(|found| found == member)).then_some(())
    };
    eventually("all servers are members", has_all).await;
    assert_eq!(get(&closed, "/v1/regions").await.json(), json!(["a", "closed", "hub", "nat"]));
    let node = enrol(closed.rpc_address(), &token(&closed, Role::Agent).await, "node", None).await.unwrap();
    let consul = async |path: &str| through_node(&closed, &node, "GET", &format!("/consul/v1/{path}")).await.json();
    assert_eq!(consul("catalog/datacenters").await, json!(["dc-a", "dc-closed", "dc-hub", "dc-nat"]));
    assert!(statuses(&consul("agent/members?wan=1").await).iter().any(|member| member.starts_with("n2.dc-nat ")));

    // A revocation holds against further introductions, until the operator ends it.
    request(&nat, "DELETE", "/v1/mesh/region/a", "", "127.0.0.1").await.json();
    until(&a, "nat", "the introduction is refused", |entry| has_problem(entry, "`a` is revoked here")).await;
    assert_eq!(entry(&nat, "a").await["Admission"], "revoked");
    let seen = until(&hub, "a", "others learn of it", |entry| has_problem(entry, "`nat` has revoked `a`")).await;
    assert_eq!(seen["Admission"], "invited", "their own links stay");
    request(&nat, "DELETE", "/v1/mesh/region/a/revocation", "", "127.0.0.1").await.json();
    until(&a, "nat", "the region is admitted again", is_reachable).await;

    // News of a failure reaches regions without a link.
    a.shutdown().await;
    until(&closed, "a", "the failure is known", |entry| entry["Status"] == "failed").await;
    assert!(members().await.contains(&"a1.a failed".to_owned()));
    for server in [second, nat, closed, hub] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn a_region_that_misbehaves_is_refused_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let us = transitive(dir.path(), "us", "us", Mode::init(), &[]).await;
    let eu = transitive(dir.path(), "eu", "eu", Mode::init(), &[]).await;
    link(&us, &eu).await;

    // The test plays the region `odd`, whose clock is an hour ahead.
    let authority = CertificateAuthority::create().unwrap();
    let key = KeyAndRequest::generate().unwrap();
    let ahead = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(3600);
    let hello = pb::RegionHello {
        region: "odd".to_owned(),
        authorities: vec![authority.certificate_der().to_vec()],
        servers: vec![closed_address(dir.path()).to_string()],
        csr_pem: Some(key.request_pem.clone()),
        clock_ms: Some(ahead.as_secs() * 1000),
        ..Default::default()
    };
    let token = token(&us, Role::Region).await;
    let ca = pki::fetch_ca(us.rpc_address(), Token::parse(&token).unwrap().ca_digest).await.unwrap();
    let anonymous = pki::channel(us.rpc_address(), SERVER_NAME, pki::anonymous_client_config(&ca).unwrap()).unwrap();
    let refused = RegionGossipClient::new(anonymous.clone()).pull(pb::PullRegionsRequest::default()).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    let invited = pb::LinkRequest { token, hello: Some(hello.clone()) };
    let reply = pb::join_client::JoinClient::new(anonymous).link(invited).await.unwrap().into_inner();
    let certificate = reply.hello.unwrap().certificate_pem.unwrap();
    let credentials = Credentials::from_pem(&pki::certificate_pem(&ca), &certificate, &key.key_pem).unwrap();
    let channel = support::channel(us.rpc_address(), &credentials);
    let mut gossip = RegionGossipClient::new(channel.clone());

    RegionsClient::new(channel).greet(hello.clone()).await.unwrap();
    gossip.deliver(pb::SwimPacket { packet: b"nonsense".to_vec() }).await.unwrap();
    let seen = entry(&us, "odd").await;
    assert!(has_problem(&seen, "min ahead") && has_problem(&seen, "invalid datagram"), "{seen}");

    // It cannot be introduced under another name, nor replace a link by an introduction of its own.
    until(&us, "eu", "the other link works", |entry| entry["Status"] == "reachable").await;
    let relayed = |region: &str, name: &str| pb::RelayedHello {
        region: region.to_owned(),
        link: vec![7; 16],
        hello: Some(pb::RegionHello { region: name.to_owned(), ..hello.clone() }),
    };
    assert!(gossip.relay(relayed("eu", "asia")).await.unwrap_err().message().contains("does not match"));
    assert!(gossip.admit(relayed("us", "eu")).await.unwrap_err().message().contains("has a link to `eu` already"));
    assert!(gossip.admit(relayed("us", "us")).await.unwrap_err().message().contains("both clusters call"));
    let with_own_id = pb::RelayedHello { link: reply.link, ..relayed("us", "asia") };
    assert!(gossip.admit(with_own_id).await.unwrap_err().message().contains("belongs to another region"));
    assert_eq!(get(&us, "/v1/regions").await.json(), json!(["eu", "odd", "us"]));

    request(&us, "DELETE", "/v1/mesh/region/odd", "", "127.0.0.1").await.json();
    let ended = gossip.pull(pb::PullRegionsRequest::default()).await.unwrap_err();
    assert_eq!(ended.message(), server::cluster::regions::ENDED);
    assert_eq!(get(&us, "/v1/jobs?region=eu").await.json(), json!([]));
    for server in [us, eu] {
        server.shutdown().await;
    }
}

/// Both regions are measured over the same time, so that the machine's load affects them alike.
#[tokio::test]
async fn traffic_between_idle_regions_does_not_grow_with_the_number_of_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let hub = init(dir.path(), "hub").await;
    let small = init(dir.path(), "small").await;
    let large = ServerConfig { timing: Default::default(), ..of_region(dir.path(), "large", "large", Mode::init()) };
    let large = Server::start(large, http_api::new).await.unwrap();
    let mut agents = Vec::new();
    for number in 1..=60 {
        let id = NodeId::from_random(u128::from(number));
        let name = format!("n{number}");
        let credentials = enrol(large.rpc_address(), &token(&large, Role::Agent).await, &name, Some(id)).await.unwrap();
        let node = model::Node { address: [127, 0, 1, number].into(), ..support::node(id, &name, 1) };
        let every = Duration::from_secs(1);
        let level = FEATURE_LEVEL;
        agents.push(FakeAgent::open_beating(every, level, large.rpc_address(), &credentials, node).await.unwrap());
    }
    let has_nodes = || async { (get(&large, "/v1/nodes").await.json().as_array().unwrap().len() == 60).then_some(()) };
    eventually("the nodes have registered", has_nodes).await;
    for (region, name) in [(&small, "small"), (&large, "large")] {
        link(&hub, region).await;
        until(&hub, name, "gossip has begun", |entry| entry["Members"][0]["Name"] == name).await;
    }

    let bytes = async |region: &Server, name: &str| -> u64 {
        let entries = [entry(&hub, name).await, entry(region, "hub").await];
        let counters = entries.iter().flat_map(|entry| [&entry["ControlBytesReceived"], &entry["ControlBytesSent"]]);
        counters.map(|counter| counter.as_u64().unwrap()).sum()
    };
    // A window may still hold a link's first messages. It has every periodic one, since hellos are 10 s apart.
    let is_alike = || async {
        let before = (bytes(&small, "small").await, bytes(&large, "large").await);
        tokio::time::sleep(Duration::from_secs(11)).await;
        let of_small = bytes(&small, "small").await - before.0;
        let of_large = bytes(&large, "large").await - before.1;
        println!("bytes with no node: {of_small}; with 60 nodes: {of_large}");
        (of_small > 0 && of_large <= of_small * 5 / 4).then_some(())
    };
    eventually("both regions cause the same traffic", is_alike).await;
    for server in [large, small, hub] {
        server.shutdown().await;
    }
}
