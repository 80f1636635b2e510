//! Overload and invalid input: a server rejects them with a reason, counts them, and keeps serving everybody else.

use crate::support::{
    self, FakeAgent, channel, config, credentials_of, enrol, eventually, get, init, join, node, request, running, token,
};
use cluster_state::{Command, Envelope, FEATURE_LEVEL};
use futures::{FutureExt, future};
use model::{AllocId, NodeId, NodeService, RegistrationChanges, Registrations, Role, Timestamp};
use server::{HttpApi, Mode, NodeApi, Server, ServerState};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use wire::pb;
use wire::pb::agents_client::AgentsClient;
use wire::session::{AgentMessage, Hello, ServerMessage};

async fn agent(server: &Server) -> (pki::Credentials, NodeId) {
    let id = NodeId::from_random(1);
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, "n1", Some(id)).await.unwrap();
    (credentials, id)
}

/// The counts of refused connections, calls and messages that are not 0.
async fn refused(server: &Server) -> BTreeMap<String, u64> {
    let metrics = get(server, "/v1/metrics?format=prometheus").await.body;
    let lines = metrics.lines().filter_map(|line| line.strip_prefix("meshctl_rpc_refused_total{reason=\""));
    let counts = lines.filter_map(|line| line.split_once("\"} "));
    counts.map(|(reason, count)| (reason.to_owned(), count.parse().unwrap())).filter(|(_, count)| *count > 0).collect()
}

/// More writes than may wait for the log, again and again, for longer than a node without heartbeats is trusted.
#[tokio::test]
async fn an_overloaded_log_rejects_writes_but_not_heartbeats() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.pending_max = 16;
    // Test and server share a thread, on which each round of requests takes a while.
    config.timing.heartbeat_interval = Duration::from_secs(1);
    let server = Server::start(config, http_api::new).await.unwrap();
    let (credentials, id) = agent(&server).await;
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Welcome { .. })));

    let servers =
        pb::servers_client::ServersClient::new(channel(server.rpc_address(), &credentials_of(dir.path(), "s1")));
    // Each has another time, because a server deduplicates equal commands before they are queued.
    let mut envelopes = (1..).map(|time| {
        let command = Command::SetFeatureLevel { level: 1 };
        wire::command::encode(&Envelope { proposed_at: Timestamp(time), feature_level: 1, command })
    });
    let paths: Vec<String> = (0..48).map(|key| format!("/v1/kv/{key}")).collect();
    let began = Instant::now();
    let mut by_http = false;
    let mut by_rpc = false;
    while !by_http || !by_rpc || began.elapsed() < Duration::from_secs(3) {
        assert!(began.elapsed() < support::TIMEOUT, "nothing was turned away: {by_http} {by_rpc}");
        let puts = paths.iter().map(|path| request(&server, "PUT", path, "x", "127.0.0.1"));
        let proposals = envelopes.by_ref().take(48).map(|envelope| {
            let mut servers = servers.clone();
            async move { servers.propose(pb::ProposeRequest { envelope }).await }
        });
        let (puts, proposals) = tokio::join!(future::join_all(puts), future::join_all(proposals));
        by_http |= puts.iter().any(|reply| reply.status == 429);
        by_rpc |= proposals.iter().any(|reply| reply.as_ref().is_err_and(|s| s.code() == Code::ResourceExhausted));
    }
    assert_eq!(get(&server, &format!("/v1/node/{id}")).await.json()["MeshStatus"], "ready");
    assert!(refused(&server).await["overloaded"] > 0);
    server.shutdown().await;
}

/// Keeps a server's Raft queue full until it is dropped.
struct FullQueue {
    _resume_driver: mpsc::Sender<()>,
}

impl FullQueue {
    /// Blocks Raft's driver in a watcher, so that no request leaves the queue, and then takes every free place.
    fn new(raft: &consensus::Raft) -> Self {
        let (report_blocked, blocked) = mpsc::channel();
        let (resume_driver, resumed) = mpsc::channel();
        raft.subscribe(Box::new(move |_| {
            let _ = report_blocked.send(());
            let _ = resumed.recv();
        }));
        blocked.recv().unwrap();
        while raft.peers().now_or_never().is_none() {}
        Self { _resume_driver: resume_driver }
    }
}

thread_local! {
    /// The server that was last started on this thread with [`observed_http_api`].
    static OBSERVED: Cell<Option<Arc<ServerState>>> = const { Cell::new(None) };
}

/// Lets a test reach a server's Raft, even before `Server::start` has returned.
fn observed_http_api(state: Arc<ServerState>) -> Arc<dyn HttpApi> {
    OBSERVED.set(Some(Arc::clone(&state)));
    http_api::new(state)
}

#[tokio::test]
async fn new_jobs_leave_half_of_the_queue_to_other_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.pending_max = 16;
    let server = Server::start(config, observed_http_api).await.unwrap();
    let state = OBSERVED.take().unwrap();
    let task = serde_json::json!({ "Name": "t", "Driver": "exec", "Config": { "command": "/bin/true" } });
    let job = serde_json::json!({ "Job": { "ID": "web", "TaskGroups": [{ "Name": "g", "Tasks": [task] }] } });
    assert_eq!(support::put(&server, "/v1/jobs", &job).await.status, 200);
    let web = Arc::clone(state.replica().snapshot().jobs().get(&model::JobId::in_default("web")).unwrap());
    let register = |number: u128| {
        let job = model::Job { id: model::JobId::in_default(format!("job-{number}")), ..model::Job::clone(&web) };
        let eval = server_core::state::evals::for_job(&job, cluster_state::EvalTrigger::JobRegister);
        state.replica().propose(Command::RegisterJob { job: Box::new(job), eval, enforce_index: None })
    };
    // On one thread, all are proposed before the first has ended.
    let (jobs, other) = tokio::join!(
        future::join_all((0..12).map(register)),
        state.replica().propose(Command::SetFeatureLevel { level: FEATURE_LEVEL })
    );
    let refused = jobs.iter().filter(|job| matches!(job, Err(server_core::raft::ProposeError::Overloaded)));
    assert_eq!(refused.count(), 4, "{jobs:?}");
    other.unwrap();
    drop(state);
    server.shutdown().await;
}

#[tokio::test]
async fn start_up_waits_for_room_in_a_full_queue() {
    let dir = tempfile::tempdir().unwrap();
    let mut start = Box::pin(Server::start(config(dir.path(), "s1", Mode::init()), observed_http_api));
    let state = future::poll_fn(|context| {
        assert!(start.poll_unpin(context).is_pending(), "the start ended before the cluster was bootstrapped");
        OBSERVED.take().map_or(Poll::Pending, Poll::Ready)
    })
    .await;

    // The start is waiting for a read, and proposes its first command next. Reads are answered in order.
    state.read_barrier().await.unwrap();
    let full_queue = FullQueue::new(state.raft());
    if let Ok(ended) = timeout(Duration::from_millis(300), &mut start).await {
        panic!("the start did not wait: {:?}", ended.err());
    }
    drop(full_queue);
    start.await.unwrap().shutdown().await;
}

#[tokio::test]
async fn a_full_queue_refuses_writes_of_clients_but_only_delays_those_of_servers() {
    let dir = tempfile::tempdir().unwrap();
    let leader = Server::start(config(dir.path(), "s1", Mode::init()), observed_http_api).await.unwrap();
    let state = OBSERVED.take().unwrap();
    let follower = join(dir.path(), "s2", &leader).await;
    // The first token loads the certificate authority, which takes a read. Later ones are forwarded at once.
    token(&follower, Role::Agent).await;

    let full_queue = FullQueue::new(state.raft());
    let release = async {
        let is_refused = || async { refused(&leader).await.contains_key("overloaded").then_some(()) };
        eventually("the leader refuses the forwarded command", is_refused).await;
        assert_eq!(request(&leader, "PUT", "/v1/kv/a", "x", "127.0.0.1").await.status, 429);
        drop(full_queue);
    };
    tokio::join!(token(&follower, Role::Agent), release);
    tokio::join!(leader.shutdown(), follower.shutdown());
}

#[tokio::test]
async fn invalid_rpcs_are_rejected_and_counted_by_reason() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let address = server.rpc_address();
    let (credentials, id) = agent(&server).await;
    let connection = channel(address, &credentials);

    // Invalid UTF-8, an oversized request, an unknown token, and an invalid name.
    let codec = tonic_prost::ProstCodec::<pb::RaftMessage, pb::RenewReply>::default();
    let mut plain = tonic::client::Grpc::new(connection.clone());
    plain.ready().await.unwrap();
    let nonsense = Request::new(pb::RaftMessage { message: vec![0xff], ..pb::RaftMessage::default() });
    let answer = plain.unary(nonsense, PathAndQuery::from_static("/meshctl.v1.Agents/Renew"), codec).await;
    assert_eq!(answer.unwrap_err().code(), Code::Internal);
    let endless = pb::RenewRequest { csr_pem: "x".repeat(2 << 20) };
    assert_eq!(AgentsClient::new(connection).renew(endless).await.unwrap_err().code(), Code::OutOfRange);
    let spent = token(&server, Role::Agent).await;
    enrol(address, &spent, "n2", None).await.unwrap();
    assert_eq!(enrol(address, &spent, "n3", None).await.err().unwrap().code(), Code::PermissionDenied);
    let name = "n\u{7}".repeat(100);
    assert_eq!(enrol(address, &spent, &name, None).await.err().unwrap().code(), Code::InvalidArgument);
    // An agent that speaks for another node.
    let other = node(NodeId::from_random(9), "n9", 1);
    let mut session = FakeAgent::open(address, &credentials, other).await.unwrap();
    assert!(matches!(session.next().await, Some(ServerMessage::Refused { .. })));
    let expected = [("malformed_message", 2), ("message_too_large", 1), ("node_refused", 1), ("not_allowed", 1)];
    assert_eq!(refused(&server).await, expected.map(|(reason, count)| (reason.to_owned(), count)).into());

    // A hello may be longer: it has all that runs on the node.
    let (to, messages) = tokio::sync::mpsc::channel(1);
    let allocs: Vec<_> = (0..40_000).map(|number| running(AllocId::from_random(number))).collect();
    let version = model::VERSION.to_owned();
    let node = node(id, "n1", 1);
    let hello = Hello {
        version,
        feature_level: FEATURE_LEVEL,
        node,
        allocs,
        lacks_allocs: false,
        last_generation: model::Generation(0),
        records: None,
        resume: None,
    };
    let hello: pb::AgentMessage = AgentMessage::Hello(Box::new(hello)).into();
    assert!(prost::Message::encoded_len(&hello) > 1 << 20);
    to.send(hello).await.unwrap();
    let answers = AgentsClient::new(channel(address, &credentials)).session(ReceiverStream::new(messages)).await;
    let first = answers.unwrap().into_inner().message().await.unwrap().unwrap();
    assert!(matches!(first.try_into(), Ok(ServerMessage::Welcome { .. })));

    // HTTP has its own counts.
    assert_eq!(get(&server, "/v1/event/stream?topic=Nonsense").await.status, 400);
    let metrics = get(&server, "/v1/metrics?format=prometheus").await.body;
    assert!(metrics.contains("meshctl_http_refused_total{status=\"400\"} 1"), "{metrics}");
    assert!(metrics.contains("\nmeshctl_http_connections "), "{metrics}");
    server.shutdown().await;
}

#[tokio::test]
async fn concurrent_calls_are_limited_per_connection() {
    const CALLS_MAX: usize = 256;
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let (credentials, _) = agent(&server).await;
    let connect = || AgentsClient::new(channel(server.rpc_address(), &credentials));
    let watch = |mut client: AgentsClient<Channel>, index| async move {
        let what = Some(pb::watch_request::What::Anonymous(pb::DnsRules::default()));
        let request = pb::WatchRequest { what, index, wait_ms: 60_000, alloc_id: Vec::new() };
        Ok::<_, Status>(client.watch(request).await?.into_inner().index)
    };
    let crowded = connect();
    let index = watch(connect(), 0).await.unwrap();
    let waiting: Vec<_> = (0..CALLS_MAX).map(|_| tokio::spawn(watch(crowded.clone(), index))).collect();
    for _ in 0..10 {
        assert_eq!(watch(connect(), 0).await.unwrap(), index);
    }
    let mut further = Box::pin(watch(crowded, 0));
    assert!(timeout(Duration::from_millis(100), further.as_mut()).await.is_err(), "all streams are in use");
    waiting[0].abort();
    assert_eq!(further.await.unwrap(), index);
    server.shutdown().await;
}

#[tokio::test]
async fn unread_data_is_not_buffered() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", Mode::init());
    config.node_api = NodeApi::Read;
    let server = Server::start(config, http_api::new).await.unwrap();
    let (credentials, _) = agent(&server).await;
    let (to, parts) = tokio::sync::mpsc::channel(1);
    let mut client = AgentsClient::new(channel(server.rpc_address(), &credentials));
    let _answer = client.api(ReceiverStream::new(parts)).await.unwrap();
    let head = "GET /v1/jobs?stale&index=1000000 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n";
    to.send(head.as_bytes().to_vec().into()).await.unwrap();
    let mut taken = 0;
    while let Ok(sent) = timeout(Duration::from_millis(300), to.send(vec![0; 16 << 10].into())).await {
        sent.unwrap();
        taken += 16 << 10;
    }
    assert!((64 << 10..512 << 10).contains(&taken), "{taken} bytes were taken");
    server.shutdown().await;
}

/// Set for a test that [`run_in_own_process`] has started.
const OWN_PROCESS: &str = "MESHCTL_TEST_OWN_PROCESS";

/// Runs one test of this module in a new process, and fails unless it passes there.
fn run_in_own_process(test: &str) {
    let (_program, module) = module_path!().split_once("::").unwrap();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("{module}::{test}")])
        .env(OWN_PROCESS, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
}

#[tokio::test]
async fn a_lost_server_is_reported_once_and_once_when_it_is_back() {
    // The log belongs to the process, and other tests lose servers too.
    if std::env::var_os(OWN_PROCESS).is_none() {
        return run_in_own_process("a_lost_server_is_reported_once_and_once_when_it_is_back");
    }
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let writer = Mutex::new(std::fs::File::create(&log).unwrap());
    tracing_subscriber::fmt().with_ansi(false).with_writer(writer).init();
    let count = |text: &str| std::fs::read_to_string(&log).unwrap().matches(text).count();

    let s1 = init(dir.path()).await;
    let s2 = join(dir.path(), "s2", &s1).await;
    s2.shutdown().await;
    eventually("it is missed", || async { (count("peer server is unreachable") > 0).then_some(()) }).await;
    // What is written now goes over another stream than heartbeats do.
    let _ = timeout(Duration::from_secs(1), request(&s1, "PUT", "/v1/kv/a", "x", "127.0.0.1")).await;
    let s2 = Server::start(config(dir.path(), "s2", Mode::Resume), http_api::new).await.unwrap();
    eventually("it is back", || async { (count("peer server is reachable again") > 0).then_some(()) }).await;
    assert_eq!((count("peer server is unreachable"), count("peer server is reachable again")), (1, 1));
    tokio::join!(s1.shutdown(), s2.shutdown());
}

#[tokio::test]
async fn single_changes_store_no_more_services_than_a_whole_list_could() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(dir.path(), "s1", Mode::init()), http_api::new).await.unwrap();
    let (credentials, node_id) = agent(&server).await;
    let session = FakeAgent::open(server.rpc_address(), &credentials, node(node_id, "n1", 1)).await.unwrap();
    let service = |name: &str, number: usize, meta_bytes: usize| NodeService {
        node_id,
        id: format!("{name}-{number}"),
        service: name.to_owned(),
        meta: [("note".to_owned(), "x".repeat(meta_bytes))].into(),
        ..fixtures::node_service()
    };
    let change =
        |services, removed| AgentMessage::ServiceChanges(RegistrationChanges { services, removed, checks: None });
    let count = async |name: &str| get(&server, &format!("/v1/service/{name}")).await.json().as_array().unwrap().len();
    let large = |batch: usize| (10 * batch..10 * batch + 10).map(|number| service("large", number, 60_000)).collect();

    let services = vec![service("small", 0, 0)];
    session.send(AgentMessage::Services(Registrations { services, checks: Vec::new() })).await;
    eventually("the list is stored", || async { (count("small").await == 1).then_some(()) }).await;
    for batch in 0..3 {
        session.send(change(large(batch), Vec::new())).await;
        eventually("they are added", || async { (count("large").await == 10 * batch + 10).then_some(()) }).await;
    }
    session.send(change(large(3), Vec::new())).await;
    // Repeated, because it is refused too if it arrives in time to share a command with the last batch.
    eventually("later changes are stored", || async {
        session.send(change(Vec::new(), vec!["small-0".to_owned()])).await;
        (count("small").await == 0).then_some(())
    })
    .await;
    assert_eq!(count("large").await, 30);
    server.shutdown().await;
}
