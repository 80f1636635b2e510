//! Resuming from a data directory, restoring snapshots, and recovering from the loss of a quorum.

use crate::fixtures::{JOB, agent, allocations, register, three, voters, wait_for_voters};
use crate::support::{
    Events, FakeAgent, config, enrol, eventually, get, init, join, node, put, raw, request, running, token,
};
use cluster_state::FEATURE_LEVEL;
use model::{ClientStatus, NodeId, Role};
use serde_json::{Value, json};
use server::{Mode, Server};
use std::collections::BTreeSet;
use wire::session::AgentMessage;

#[tokio::test]
async fn a_server_resumes_from_its_data_directory_and_rejects_unusable_ones() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    register(&server).await;
    let rpc = server.rpc_address();
    let http = server.http_address();

    let refused = |config| async {
        let error = Server::start(config, http_api::new).await.err().expect("the start should be refused");
        format!("{error:#}")
    };
    let mut taken = config(dir.path(), "s2", Mode::init());
    taken.rpc_bind = rpc;
    let error = refused(taken).await;
    assert!(error.contains("rpc_bind") && !dir.path().join("s2").exists(), "{error}");
    server.shutdown().await;

    let error = refused(config(dir.path(), "s1", Mode::init())).await;
    assert!(error.contains("data_dir") && error.contains("s1"), "{error}");
    let error = refused(config(dir.path(), "s2", Mode::Resume)).await;
    assert!(error.contains("data_dir") && error.contains("meshctl server init"), "{error}");
    let mut open = config(dir.path(), "s2", Mode::init());
    open.http_bind = Some("0.0.0.0:0".parse().unwrap());
    let error = refused(open).await;
    assert!(error.contains("http_bind") && error.contains("remote clients require TLS"), "{error}");
    let mut lost = config(dir.path(), "s2", Mode::init());
    lost.rpc_bind = "0.0.0.0:0".parse().unwrap();
    assert!(refused(lost).await.contains("rpc_advertise"));
    let garbled = Mode::Join { servers: vec![rpc], token: "mesh1.%%%".to_owned() };
    assert!(refused(config(dir.path(), "s2", garbled)).await.contains("token"));

    let mut resume = config(dir.path(), "s1", Mode::Resume);
    (resume.rpc_bind, resume.http_bind) = (rpc, http);
    let server = Server::start(resume.clone(), http_api::new).await.unwrap();
    assert_eq!(get(&server, "/v1/job/web").await.json()["ID"], "web");
    token(&server, Role::Agent).await;
    server.shutdown().await;

    std::fs::write(dir.path().join("s1/format"), "meshctl server 9").unwrap();
    let error = refused(resume).await;
    assert!(error.contains("meshctl server 9"), "{error}");
}

#[tokio::test]
async fn a_snapshot_restore_reaches_all_servers_watchers_and_agents() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower, third] = three(dir.path()).await;
    let (credentials, id) = agent(&leader, "n1").await;
    let mut session = FakeAgent::open(leader.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    register(&follower).await;
    let (_, allocs) = session.expect(|message| allocations(message).filter(|(_, a)| a.len() == 2)).await;
    session.send(AgentMessage::Allocs(allocs.iter().map(|alloc| running(alloc.id)).collect())).await;
    eventually("both run", || async {
        let summary = get(&follower, "/v1/job/web/summary").await.json();
        (summary["Summary"]["app"]["Running"] == 2).then_some(())
    })
    .await;

    let (status, file) = raw(&follower, "GET", "/v1/operator/snapshot", b"").await;
    assert_eq!(status, 200);
    let again = get(&follower, "/v1/operator/snapshot").await;
    assert!(again.header("Digest").is_some_and(|digest| digest.starts_with("sha-256=")), "{}", again.head);
    let mut state = Vec::new();
    let meta = server::read_snapshot(&file[..], |chunk| std::io::Write::write_all(&mut state, &chunk)).unwrap();
    let image = wire::snapshot::decode(&state).unwrap();
    assert_eq!((meta.rows["Jobs"], meta.rows["Allocations"], image.jobs.len()), (1, 2, 1));

    // Changes after the snapshot, which the restore must undo.
    request(&leader, "DELETE", "/v1/job/web?purge=true", "", "localhost").await.json();
    eventually("what is to stop gets no more clients", || async {
        (get(&third, "/v1/service/web").await.json() == json!([])).then_some(())
    })
    .await;
    let late = JOB.replace("\"web\"", "\"late\"");
    let late = put(&leader, "/v1/jobs/parse", &json!({ "JobHCL": late, "Canonicalize": true })).await.json();
    put(&leader, "/v1/jobs", &json!({ "Job": late })).await.json();
    let (before, allocs) = session.expect(|m| allocations(m).filter(|(_, a)| a.iter().any(is_recent))).await;
    let stopped =
        |alloc: &model::Allocation| model::AllocUpdate { client: ClientStatus::Complete, ..running(alloc.id) };
    let webs = allocs.iter().filter(|alloc| !is_recent(alloc)).map(stopped).collect();
    session.send(AgentMessage::Allocs(webs)).await;
    eventually("the job is gone", || async { (get(&third, "/v1/job/web").await.status == 404).then_some(()) }).await;

    let mut damaged = file.clone();
    damaged[file.len() / 2] ^= 1;
    for wrong in [&damaged[..], b"PK\x03\x04", &file[..file.len() - 1]] {
        let (status, reason) = raw(&follower, "PUT", "/v1/operator/snapshot", wrong).await;
        assert_eq!(status, 400, "{}", String::from_utf8_lossy(&reason));
    }

    let index = get(&third, "/v1/jobs").await.header("x-nomad-index").unwrap().parse::<u64>().unwrap();
    let mut events = Events::open(&third, "topic=Job").await;
    let path = format!("/v1/jobs?index={index}&wait=10s");
    let (watched, (status, reply)) =
        tokio::join!(get(&third, &path), raw(&follower, "PUT", "/v1/operator/snapshot", &file));
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&reply));
    assert!(watched.header("x-nomad-index").unwrap().parse::<u64>().unwrap() > index);
    for server in [&leader, &follower, &third] {
        eventually("the snapshot's jobs and no others", || async {
            let jobs = get(server, "/v1/jobs").await.json();
            (jobs.as_array()?.len() == 1 && jobs[0]["ID"] == "web").then_some(())
        })
        .await;
        assert_eq!(voters(server).await, Some(3));
    }
    let mut last = None;
    while let Some(line) = events.next().await {
        last = Some(line);
    }
    assert!(last.unwrap()["Error"].as_str().unwrap().contains("restored"));
    // A client that resumes learns that it has missed something. Nomad's clients expect a stream even so.
    let gone = get(&third, &format!("/v1/event/stream?after={index}")).await;
    assert!(gone.status == 410 && gone.body.contains("resubscribe"), "{} {}", gone.status, gone.body);
    for query in ["after=".to_owned(), format!("index={index}")] {
        assert!(Events::open(&third, &query).await.begins().await > index, "{query}");
    }

    // After the restore, the agent must open a new session, and gets the snapshot's allocations with a
    // newer generation.
    assert!(session.expect_end().await);
    let mut session = FakeAgent::open(leader.rpc_address(), &credentials, node(id, "n1", 2)).await.unwrap();
    let (after, allocs) = session.expect(|m| allocations(m).filter(|(_, a)| a.len() == 2)).await;
    assert!(after > before && !allocs.iter().any(is_recent), "{before} {after}");
    for server in [follower, third, leader] {
        server.shutdown().await;
    }
}

#[tokio::test]
async fn another_cluster_restores_secrets_with_the_key_they_were_sealed_with_or_says_what_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let old = init(dir.path()).await;
    let variable = json!({ "Path": "db", "Items": { "password": "secret" } });
    assert_eq!(put(&old, "/v1/var/db", &variable).await.status, 200);
    let (_, file) = raw(&old, "GET", "/v1/operator/snapshot", b"").await;
    old.shutdown().await;

    let anonymous = Server::start(config(dir.path(), "stranger", Mode::init()), http_api::new).await.unwrap();
    let (status, reason) = raw(&anonymous, "PUT", "/v1/operator/snapshot", &file).await;
    let reason = String::from_utf8_lossy(&reason);
    assert!(status == 400 && reason.contains("-seal-key") && reason.contains("-force"), "{reason}");
    assert_eq!(raw(&anonymous, "PUT", "/v1/operator/snapshot?force=true", &file).await.0, 200);
    anonymous.shutdown().await;

    let key = std::fs::read(dir.path().join("s1/seal.key")).unwrap();
    let seal_key = Some(server::SealKey::from_bytes(&key).unwrap());
    let successor = server::ServerConfig { seal_key, ..config(dir.path(), "heir", Mode::init()) };
    let successor = Server::start(successor, http_api::new).await.unwrap();
    assert_eq!(raw(&successor, "PUT", "/v1/operator/snapshot", &file).await.0, 200);
    assert_eq!(get(&successor, "/v1/var/db").await.json()["Items"]["password"], "secret");
    successor.shutdown().await;
}

/// A snapshot taken at this release's feature level.
async fn newest_snapshot(server: &Server) -> Vec<u8> {
    eventually("the newest feature level", || async {
        let (_, file) = raw(server, "GET", "/v1/operator/snapshot", b"").await;
        let meta = server::read_snapshot(&file[..], |_| Ok(())).unwrap();
        (meta.feature_level == FEATURE_LEVEL).then_some(file)
    })
    .await
}

async fn joined(server: &Server, number: u8, epoch: u64) -> FakeAgent {
    joined_with(server, number, epoch, None).await
}

/// `allocs` are the node's records, for servers that replace lost ones.
async fn joined_with(server: &Server, number: u8, epoch: u64, allocs: Option<Vec<model::Allocation>>) -> FakeAgent {
    let id = NodeId::from_random(number.into());
    let name = format!("n{number}");
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, &name, Some(id)).await.unwrap();
    let node = model::Node { address: [127, 0, 0, number].into(), ..node(id, &name, epoch) };
    let records = allocs.map(|allocs| model::NodeRecords { allocs, routing: None });
    let hello = wire::session::Hello { records, ..crate::support::hello(node) };
    let every = std::time::Duration::from_millis(100);
    FakeAgent::open_with(hello, every, server.rpc_address(), &credentials).await.unwrap().without_deltas()
}

#[tokio::test]
async fn nodes_of_a_lost_cluster_keep_what_they_run_in_the_one_that_its_state_is_restored_into() {
    let dir = tempfile::tempdir().unwrap();
    let old = init(dir.path()).await;
    let mut first = joined(&old, 1, 1).await;
    register(&old).await;
    let of_two = |message| allocations(message).filter(|(_, allocs)| allocs.len() == 2);
    let ids = |allocs: Vec<model::Allocation>| allocs.iter().map(|alloc| alloc.id).collect::<BTreeSet<_>>();
    let running = first.expect(of_two).await.1;
    let before = ids(running.clone());
    let _second = joined(&old, 2, 1).await;
    let file = newest_snapshot(&old).await;
    old.shutdown().await;

    for comes in [true, false] {
        let successor =
            Server::start(config(dir.path(), &format!("heir-{comes}"), Mode::init()), http_api::new).await.unwrap();
        newest_snapshot(&successor).await;
        assert_eq!(raw(&successor, "PUT", "/v1/operator/snapshot?force=true", &file).await.0, 200);
        let mut second = joined_with(&successor, 2, 2, Some(Vec::new())).await;
        eventually("all jobs are evaluated", || async {
            let evals = get(&successor, "/v1/evaluations").await.json();
            let is_done = |eval: &Value| eval["Status"] == "complete";
            evals.as_array().filter(|evals| !evals.is_empty() && evals.iter().all(is_done)).map(drop)
        })
        .await;
        let of_job = get(&successor, "/v1/job/web/allocations").await.json();
        assert_eq!(of_job.as_array().unwrap().len(), 2, "nothing is replaced: {of_job}");
        if comes {
            let mut first = joined_with(&successor, 1, 2, Some(running.clone())).await;
            assert_eq!(ids(first.expect(of_two).await.1), before);
        } else {
            let given_up = put(&successor, "/v1/mesh/nodes/give-up", &json!({})).await.json();
            assert_eq!(given_up["NodeIDs"], json!([NodeId::from_random(1).to_string()]));
            assert!(ids(second.expect(of_two).await.1).is_disjoint(&before));
        }
        successor.shutdown().await;
    }
}

#[tokio::test]
async fn a_certificate_of_a_lost_cluster_opens_no_session() {
    let dir = tempfile::tempdir().unwrap();
    let old = init(dir.path()).await;
    let (mut former, id) = agent(&old, "n1").await;
    let file = newest_snapshot(&old).await;
    old.shutdown().await;
    let heir = Server::start(config(dir.path(), "heir", Mode::init()), http_api::new).await.unwrap();
    assert_eq!(raw(&heir, "PUT", "/v1/operator/snapshot?force=true", &file).await.0, 200);

    // The node trusts both CAs, so only the server can refuse.
    let (joined, _) = agent(&heir, "n2").await;
    assert_eq!(joined.roots.len(), 2);
    former.roots.clone_from(&joined.roots);
    assert!(FakeAgent::open(heir.rpc_address(), &former, node(id, "n1", 2)).await.is_err());

    assert!(get(&heir, "/v1/operator/ca").await.json()["InheritedUntil"].is_string());
    let status = put(&heir, "/v1/operator/ca/retire", &json!({})).await.json();
    assert_eq!((status["Authorities"].as_array().unwrap().len(), &status["InheritedUntil"]), (1, &Value::Null));
    heir.shutdown().await;
}

fn is_recent(alloc: &model::Allocation) -> bool {
    alloc.job.id.name() == "late"
}

#[tokio::test]
async fn a_surviving_server_can_be_recovered_alone() {
    let dir = tempfile::tempdir().unwrap();
    let [s1, s2, s3] = three(dir.path()).await;
    register(&s1).await;
    let rpc = s2.rpc_address();
    eventually("the second has the job", || async {
        (get(&s2, "/v1/job/web?stale").await.status == 200).then_some(())
    })
    .await;
    for server in [s1, s3] {
        server.shutdown().await;
    }
    eventually("a stale read reports its age", || async {
        let age: u64 = get(&s2, "/v1/job/web?stale").await.header("X-Nomad-LastContact")?.parse().ok()?;
        (age > 1000).then_some(())
    })
    .await;
    let members = get(&s2, "/v1/agent/members").await.json();
    let alive = members["Members"].as_array().unwrap().iter().filter(|member| member["Status"] == "alive");
    assert_eq!(
        (alive.count(), members["Members"].as_array().unwrap().len()),
        (1, 3),
        "they are listed without a leader"
    );
    let builds = members["Members"].as_array().unwrap().iter().map(|member| member["Tags"]["build"].as_str().unwrap());
    assert_eq!(builds.collect::<Vec<_>>(), ["", model::VERSION, ""], "nobody speaks for another server's release");
    s2.shutdown().await;
    assert!(server::recover(&dir.path().join("s2"), "other").is_err(), "the name must fit");
    let removed = server::recover(&dir.path().join("s2"), "s2").unwrap();
    assert_eq!(removed.len(), 2);
    let mut alone = config(dir.path(), "s2", Mode::Resume);
    alone.rpc_bind = rpc;
    let alone = Server::start(alone, http_api::new).await.unwrap();
    wait_for_voters(&alone, 1).await;
    // Nodes refuse state older than the newest they received, and the lost servers may have sent newer
    // state than this one had. So the index jumps ahead.
    let jobs = get(&alone, "/v1/jobs").await;
    assert!(jobs.header("x-nomad-index").unwrap().parse::<u64>().unwrap() > 1 << 32);
    assert_eq!(get(&alone, "/v1/job/web").await.status, 200, "what it knew is kept");
    eventually("the others are off the list", || async {
        let servers = get(&alone, "/v1/operator/raft/configuration").await.json()["Servers"].as_array()?.len();
        (servers == 1).then_some(())
    })
    .await;
    let s4 = join(dir.path(), "s4", &alone).await;
    wait_for_voters(&alone, 2).await;
    for server in [s4, alone] {
        server.shutdown().await;
    }
}
