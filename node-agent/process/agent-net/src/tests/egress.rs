//! Egress policies with the routing, the resolver and a restart of the agent.

use super::*;
use hickory_proto::rr::{RData, Record};
use model::EgressPolicy;
use std::io::ErrorKind;
use wait::{Limit, wait_for};

const OUTSIDE: [u8; 4] = [10, 77, 0, 50];

/// A nameserver at the client's address, for which every name has that address.
fn serve_names(netns: &Path) -> SocketAddr {
    let socket = within(netns, || UdpSocket::bind(SocketAddr::from((OUTSIDE, 53))).expect("listens"));
    std::thread::spawn(move || {
        let mut received = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut received) {
            let mut response = Message::from_vec(&received[..length]).expect("a query").into_response();
            let name = response.queries[0].name().clone();
            response.answers.push(Record::from_rdata(name, 300, RData::from(IpAddr::from(OUTSIDE))));
            drop(socket.send_to(&response.to_vec().expect("encodes"), client));
        }
    });
    (OUTSIDE, 53).into()
}

fn limited(list: &str) -> NetworkRequest {
    NetworkRequest { egress: EgressPolicy::parse(list, "default").ok(), ..NetworkRequest::default() }
}

fn is_refused(from: &Path, to: &str) -> bool {
    fetch(from, to).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn an_egress_policy_follows_instances_and_names_through_a_restart() {
    let lab = NetStackLab::new();
    serve(&lab.netns("c"), "outside");
    let mut config = NetConfig { uplink: Some("u0".to_owned()), ..lab.config(1) };
    config.dns.options.recursors = vec![serve_names(&lab.netns("c"))];
    let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
    let first = config.clone();
    let one = within(&lab.netns("n1"), move || block_on(NetStack::start(first, ended)).expect("starts"));
    one.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
    let ids = [1, 2, 3].map(|number| AllocId::from_random((0xe0 + number) << 120 | number));
    let requests = [
        limited("web, *.example.com:8080"),
        NetworkRequest { disable_socket_lb: true, ..limited("web, api.example.com") },
        port(23_001),
    ];
    let mut networks = Vec::new();
    for (id, request) in ids.iter().zip(&requests) {
        networks.push(one.create_network(*id, request.clone()).await.expect("a network"));
    }
    let [by_socket, by_packet, web] = [0, 1, 2].map(|at| networks[at].netns.clone().expect("a namespace"));
    let web_address = networks[2].address.expect("an address");
    let outside = "10.77.0.50:8080";
    let direct = format!("{web_address}:8080");
    serve(&web, "web");
    assert!(is_refused(&by_socket, &direct), "not registered yet");
    let routing = lab.routing(2, vec![lab.instance(1, ids[2], web_address)]);
    one.set_routing(routing.clone()).await.expect("routed");
    for from in [&by_socket, &by_packet] {
        assert!(fetch(from, "10.43.0.1:80").is_ok() && fetch(from, &direct).is_ok() && is_refused(from, outside));
    }
    assert!(fetch(&web, outside).is_ok(), "without a policy");

    let resolves = |from: &Path, name| resolve(from, "10.64.1.1:53", name) == [OUTSIDE.into()].into();
    let src = SocketAddr::new(networks[0].address.expect("an address"), 40_000);
    let query = TraceQuery {
        src,
        dst: (OUTSIDE, 8080).into(),
        proto: "tcp".to_owned(),
        established: false,
        path: None,
        method: None,
        headers: String::new(),
    };
    assert!(resolves(&by_socket, "example.org.") && is_refused(&by_socket, outside), "the name is not listed");
    assert!(one.trace(query.clone()).await.expect("a trace").verdict.contains("egress_denied"));
    assert!(resolves(&by_socket, "api.example.com.") && fetch(&by_socket, outside).is_ok());
    assert!(one.trace(query).await.expect("a trace").steps[0].found.contains("the resolver answered it"));

    drop(one);
    tokio::time::timeout(Duration::from_secs(30), has_ended).await.expect("ends").expect_err("is only dropped");
    assert!(is_refused(&by_packet, outside), "another allocation has resolved the name");
    let one = lab.start_as(1, config);
    one.create_network(ids[0], requests[0].clone()).await.expect("adopted");
    assert!(fetch(&by_socket, &direct).is_ok(), "before the first routing");
    assert!(resolves(&by_packet, "api.example.com.") && fetch(&by_packet, outside).is_ok(), "from the cache");
    one.set_routing(routing).await.expect("routed");
    assert!(fetch(&by_packet, &direct).is_ok(), "before its network is requested again");

    one.set_routing(lab.routing(3, Vec::new())).await.expect("routed");
    wait_for("the removed instance to be refused", Limit::secs(15).without_pause(), || is_refused(&by_socket, &direct));
    one.remove_network(ids[0]).await.expect("removed");
    one.retain_networks(vec![ids[2]]).await.expect("removed");
    let filters = lab.pins().join(lab.nodes[0].to_string()).join("egress");
    assert_eq!(std::fs::read_dir(filters).expect("a directory").count(), 0);
}
