//! Established connections through kernel ports, for services with a connection policy.

use super::*;
use std::io::ErrorKind;
use wait::{Limit, wait_for};

const HTTP: &str = "urlprefix-:80 proto=tcp app_protocol=http drain_timeout=1s";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Answers each request with the instance's name, and never closes a connection itself.
fn serve_http(netns: &Path, name: &'static str) {
    let listener = within(netns, || TcpListener::bind("0.0.0.0:8080").expect("listens"));
    let serve = move |mut stream: TcpStream| {
        let response =
            format!("HTTP/1.1 200 OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\nContent-Length: 3\r\n\r\n{name}\n");
        while matches!(stream.read(&mut [0; 1024]), Ok(1..)) && stream.write_all(response.as_bytes()).is_ok() {}
    };
    let accept =
        move || listener.incoming().flatten().for_each(|stream| drop(std::thread::spawn(move || serve(stream))));
    std::thread::spawn(accept);
}

/// A client that keeps its connection to the first node's port until it is told to close it.
struct Client {
    netns: PathBuf,
    stream: Option<BufReader<TcpStream>>,
}

impl Client {
    fn new(lab: &NetStackLab) -> Self {
        Self { netns: lab.netns("c"), stream: None }
    }

    /// The name of the instance that answered.
    fn get(&mut self) -> std::io::Result<String> {
        let connect = || TcpStream::connect("10.77.0.11:80").map(BufReader::new);
        let mut stream = self.stream.take().map_or_else(|| within(&self.netns, connect), Ok)?;
        stream.get_mut().set_read_timeout(Some(TIMEOUT))?;
        stream.get_mut().write_all(b"GET / HTTP/1.1\r\n\r\n")?;
        let lines = stream.by_ref().lines().take(5).collect::<Result<Vec<_>, _>>()?;
        self.stream = (lines[1].trim_end() != "Connection: close").then_some(stream);
        Ok(lines[4].clone())
    }

    /// Makes requests until one is answered by this instance. None may fail.
    fn reach(&mut self, name: &str) {
        wait_for(&format!("an answer from {name}"), Limit::of(TIMEOUT), || {
            self.get().expect("no request fails") == name
        });
    }

    fn is_reset(&mut self) -> bool {
        let stream = self.stream.as_mut().expect("a connection");
        stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionReset)
    }
}

/// Two nodes with an instance each: `a1` in an allocation's network, `a2` in its node's own.
struct Service {
    stacks: [NetStack; 2],
    instances: [Instance; 2],
    generation: u64,
    lab: NetStackLab,
}

impl Service {
    async fn start() -> Self {
        let lab = NetStackLab::new();
        let stacks = [lab.start(1), lab.start(2)];
        let ids = [AllocId::from_random(0xa1 << 120 | 1), AllocId::from_random(0xa2 << 120 | 2)];
        for stack in &stacks {
            stack.set_routing(lab.routing(1, Vec::new())).await.expect("routed");
        }
        let alloc_net = stacks[0].create_network(ids[0], port(23_001)).await.expect("a network");
        serve_http(&alloc_net.netns.expect("a namespace"), "a1");
        serve_http(&lab.netns("n2"), "a2");
        let in_host = Instance { network: InstanceNetwork::Host, ..lab.instance(2, ids[1], [10, 77, 0, 12].into()) };
        let instances = [lab.instance(1, ids[0], alloc_net.address.expect("an address")), in_host];
        Self { stacks, instances, generation: 1, lab }
    }

    /// Publishes both instances with this tag and these states, and returns once the nodes have applied that.
    async fn set(&mut self, tag: &str, states: [&str; 2]) {
        self.generation += 1;
        let instances = self.instances.iter().zip(states).map(|(instance, state)| Instance {
            tags: vec![tag.to_owned()],
            health: if state == "critical" { Health::Critical } else { Health::Passing },
            draining: state == "draining",
            ..instance.clone()
        });
        let routing = self.lab.routing(self.generation, instances.collect());
        for stack in &self.stacks {
            stack.set_routing(routing.clone()).await.expect("routed");
            stack.count_connections(RouteReport::default()).await.expect("answered after the change");
        }
    }

    /// Each instance's connections and moved connections, as the first node reports them.
    async fn counts(&self) -> Vec<(Option<u64>, Option<u64>)> {
        let report = self.stacks[0].report().await.expect("a report");
        let report = self.stacks[0].count_connections(report).await.expect("counted");
        report.services[0].backends.iter().map(|backend| (backend.connections, backend.moved)).collect()
    }
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn the_hooks_are_loaded_before_a_group_that_declares_http_has_an_instance() {
    let lab = NetStackLab::new();
    let stack = lab.start(1);
    let config = lab.config(1);
    let are_loaded = || bpf_loader::HttpHooks::exist(&config.data_path.pin_root, &config.node_id.to_string());
    let alloc = agent_core::fixtures::allocation(1);
    let mut group = alloc.task_group().expect("a group").clone();
    stack.prepare_connections(&group).await.expect("prepared");
    assert!(!are_loaded(), "other groups do not pay for them");

    group.services[0].tags = vec![HTTP.to_owned()];
    stack.prepare_connections(&group).await.expect("prepared");
    assert!(are_loaded());
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn http_connections_leave_critical_draining_and_overloaded_instances() {
    let mut service = Service::start().await;
    let mut client = Client::new(&service.lab);
    service.set(HTTP, ["active", "critical"]).await;
    client.reach("a1");
    for (states, from, to) in [(["critical", "active"], "a1", "a2"), (["active", "critical"], "a2", "a1")] {
        service.set(HTTP, states).await;
        assert_eq!([(); 3].map(|()| client.get().expect("answered")), [from, to, to]);
    }
    assert_eq!(service.counts().await.iter().map(|(_, moved)| *moved).collect::<Vec<_>>(), [Some(1); 2]);

    let mut pool: Vec<Client> = (0..12).map(|_| Client::new(&service.lab)).collect();
    pool.iter_mut().for_each(|client| client.reach("a1"));
    service.set(HTTP, ["active", "active"]).await;
    wait_for("three clients to move to a2", Limit::of(TIMEOUT), || {
        pool.iter_mut().filter_map(|client| client.get().expect("no request fails").eq("a2").then_some(())).count() >= 3
    });
    drop(pool);

    service.set(HTTP, ["active", "critical"]).await;
    client.reach("a1");
    service.set(HTTP, ["draining", "active"]).await;
    let id = service.instances[0].alloc_id;
    service.stacks[0].drain_connections(id, TIMEOUT).await.expect("drained");
    assert!(client.is_reset(), "an idle connection is closed before the instance stops");
    assert_eq!(service.counts().await[0].0, Some(0));
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn a_hung_instance_loses_its_idle_connections_and_no_others() {
    let mut service = Service::start().await;
    let mut idle = Client::new(&service.lab);
    let mut uploading = Client::new(&service.lab);
    service.set(HTTP, ["active", "critical"]).await;
    idle.reach("a1");
    uploading.reach("a1");
    let stream = uploading.stream.as_mut().expect("a connection").get_mut();
    stream.write_all(b"POST / HTTP/1.1\r\nContent-Length: 9\r\n\r\n").expect("sent");
    assert!(stream.read(&mut [0; 1024]).expect("an early response") > 0);

    service.set(HTTP, ["critical", "active"]).await;
    // Longer than a round, and than a count of open connections is reused.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(service.counts().await[0].0, Some(2), "its check gets answers");
    service.stacks[0].set_unresponsive([service.instances[0].alloc_id].into()).await.expect("noted");
    assert!(idle.is_reset());
    assert!(uploading.stream.expect("a connection").get_ref().take_error().expect("readable").is_none());
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn a_request_after_the_closing_response_is_withheld_and_its_connection_reset() {
    let mut service = Service::start().await;
    let mut client = Client::new(&service.lab);
    service.set(HTTP, ["active", "critical"]).await;
    client.reach("a1");
    let kept = client.stream.as_ref().expect("a connection").get_ref().try_clone().expect("a copy");
    service.set(HTTP, ["critical", "active"]).await;
    assert_eq!(client.get().expect("answered"), "a1");
    client.stream = Some(BufReader::new(kept));
    assert_eq!(client.get().expect_err("not delivered").kind(), ErrorKind::ConnectionReset);
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn a_stop_waits_for_a_download_that_the_application_has_closed() {
    const SIZE: usize = 500_000;
    let mut service = Service::start().await;
    service.instances[1].port = 8081;
    let listener = within(&service.lab.netns("n2"), || TcpListener::bind("0.0.0.0:8081").expect("listens"));
    let tag = HTTP.replace("=1s", "=60s");
    service.set(&tag, ["critical", "active"]).await;
    let mut client = within(&service.lab.netns("c"), || TcpStream::connect("10.77.0.11:80")).expect("connects");
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("sent");
    let (mut server, _) = listener.accept().expect("accepts");
    nix::sys::socket::setsockopt(&server, nix::sys::socket::sockopt::SndBufForce, &(4 * SIZE)).expect("a buffer");
    assert!(server.read(&mut [0; 1024]).expect("a request") > 0);
    server.write_all(&[&b"HTTP/1.1 200 OK\r\n\r\n"[..], &vec![0; SIZE]].concat()).expect("buffered");
    drop(server);

    service.set(&tag, ["active", "draining"]).await;
    let mut drained = service.stacks[1].drain_connections(service.instances[1].alloc_id, TIMEOUT);
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut drained).await.is_err(), "the client is still reading");
    assert!(client.read_to_end(&mut Vec::new()).expect("complete") > SIZE);
    drained.await.expect("drained");
}

#[tokio::test(flavor = "current_thread")]
#[ignore = "needs ebpf, ip"]
async fn other_connections_are_touched_only_if_the_service_asks() {
    let mut service = Service::start().await;
    let mut client = Client::new(&service.lab);
    service.set(TAG, ["active", "critical"]).await;
    client.reach("a1");
    service.set(TAG, ["critical", "active"]).await;
    assert_eq!([(); 3].map(|()| client.get().expect("answered")), ["a1"; 3]);
    assert_eq!(service.counts().await, [(None, None); 2]);

    let resetting = format!("{TAG} on_critical=reset");
    service.set(&resetting, ["active", "active"]).await;
    assert_eq!(service.counts().await, [(Some(1), Some(0)), (Some(0), Some(0))]);
    service.set(&resetting, ["critical", "active"]).await;
    assert!(client.is_reset());

    service.set(&format!("{TAG} max_connection_age=1s"), ["critical", "active"]).await;
    let mut client = Client::new(&service.lab);
    client.reach("a2");
    assert!(client.is_reset());

    service.set(&format!("{HTTP} max_connection_age=1s"), ["critical", "active"]).await;
    let mut client = Client::new(&service.lab);
    wait_for("the connection to be closed for its age", Limit::of(TIMEOUT), || {
        client.get().is_ok_and(|_| client.stream.is_none())
    });
}
