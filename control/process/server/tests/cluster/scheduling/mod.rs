//! Tests of the scheduler through the HTTP API and agents' sessions: settings, pools, invalid jobs
//! and invalid nodes.

mod job_health;
mod jobs;
mod lists;

use crate::support::{self, FakeAgent, config, enrol, eventually, get, init, node, put, request, running, token};
use model::{Node, NodeId, Role};
use serde_json::{Value, json};
use server::Server;
use std::time::Duration;
use wire::pb;
use wire::session::{AgentMessage, ServerMessage};

const SETTINGS: &str = "/v1/operator/scheduler/configuration";

fn job(id: &str, count: u32) -> Value {
    let task = json!({
        "Name": "server",
        "Driver": "exec",
        "Config": { "command": "/bin/true" },
        "Resources": { "CPU": 500, "MemoryMB": 100 },
    });
    let group = json!({ "Name": "g", "Count": count, "Tasks": [task], "EphemeralDisk": { "SizeMB": 10 } });
    json!({ "ID": id, "Type": "service", "TaskGroups": [group] })
}

async fn register(server: &Server, job: &Value) -> support::Reply {
    put(server, "/v1/jobs", &json!({ "Job": job })).await
}

async fn eval_status(server: &Server, registered: &Value) -> String {
    let path = format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap());
    let eval = get(server, &path).await.json();
    // `complete` only means that the job was planned.
    let waits = eval["BlockedEval"].as_str().is_some_and(|next| !next.is_empty());
    if waits { "blocked" } else { eval["Status"].as_str().unwrap() }.to_owned()
}

/// Whether part of the job waits for capacity.
async fn waits(server: &Server, registered: &Value) -> bool {
    let path = format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap());
    get(server, &path).await.json()["BlockedEval"] != ""
}

/// Starts an agent that reports every allocation as running and healthy.
async fn worker(server: &Server, number: u8, change: impl FnOnce(&mut Node)) -> tokio::task::JoinHandle<()> {
    let name = format!("n{number}");
    let id = NodeId::from_random(u128::from(number) + 500);
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, &name, Some(id)).await.unwrap();
    let mut described = Node { address: [127, 0, 0, number].into(), ..node(id, &name, 1) };
    change(&mut described);
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, described).await.unwrap();
    tokio::spawn(async move {
        while let Some(message) = session.next().await {
            if let ServerMessage::Allocations { allocs, .. } = message {
                let reports = allocs.iter().map(|alloc| match alloc.desired {
                    model::DesiredStatus::Run => running(alloc.id),
                    model::DesiredStatus::Stop => {
                        model::AllocUpdate { client: model::ClientStatus::Complete, ..running(alloc.id) }
                    }
                });
                session.send(AgentMessage::Allocs(reports.collect())).await;
            }
        }
    })
}

#[tokio::test]
async fn settings_are_nomads_and_take_effect() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |_| {}).await;
    let known = get(&server, SETTINGS).await.json()["SchedulerConfig"].clone();
    assert_eq!(
        (&known["SchedulerAlgorithm"], &known["PreemptionConfig"]["SystemSchedulerEnabled"]),
        (&json!("binpack"), &json!(true))
    );

    // Clients can write back what they read, and omitted fields keep their values.
    assert_eq!(put(&server, SETTINGS, &known).await.json()["Updated"], true);
    let limit = |nodes: u64| json!({ "NodeLimitForFeasibilityChecks": nodes, "SchedulerAlgorithm": "spread", "PauseEvalBroker": true });
    assert_eq!(put(&server, SETTINGS, &limit(5)).await.status, 501);
    assert_eq!(put(&server, SETTINGS, &limit(0)).await.json()["Updated"], true);
    let stale = put(&server, &format!("{SETTINGS}?cas=1"), &json!({ "SchedulerAlgorithm": "binpack" })).await.json();
    assert_eq!(stale["Updated"], false);
    let now = get(&server, SETTINGS).await.json()["SchedulerConfig"].clone();
    assert_eq!((&now["SchedulerAlgorithm"], &now["PauseEvalBroker"]), (&json!("spread"), &json!(true)));
    assert_eq!(now["PreemptionConfig"], known["PreemptionConfig"]);

    // While the broker is paused, evaluations are accepted and wait.
    let registered = register(&server, &job("web", 1)).await.json();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(eval_status(&server, &registered).await, "pending");
    put(&server, SETTINGS, &json!({ "PauseEvalBroker": false })).await.json();
    eventually("it goes on", || async { (eval_status(&server, &registered).await == "complete").then_some(()) }).await;

    // If oversubscription is off, memory beyond the reservation is removed with a warning.
    put(&server, SETTINGS, &json!({ "MemoryOversubscriptionEnabled": false })).await.json();
    let mut greedy = job("greedy", 1);
    greedy["TaskGroups"][0]["Tasks"][0]["Resources"]["MemoryMaxMB"] = json!(900);
    let answer = register(&server, &greedy).await.json();
    assert!(answer["Warnings"].as_str().unwrap().contains("memory_max of g/server"), "{answer}");
    let stored = get(&server, "/v1/job/greedy").await.json();
    assert_eq!(stored["TaskGroups"][0]["Tasks"][0]["Resources"]["MemoryMaxMB"], 0);

    put(&server, SETTINGS, &json!({ "RejectJobRegistration": true })).await.json();
    let refused = register(&server, &job("late", 1)).await;
    assert!(
        refused.status == 403 && refused.body.contains("rejected by the scheduler configuration"),
        "{}",
        refused.body
    );
    let scaled = put(&server, "/v1/job/web/scale", &json!({ "Count": 2, "Target": { "Group": "g" } })).await;
    assert_eq!(scaled.status, 403);

    for (wrong, named) in [
        (json!({ "SchedulerAlgorithm": "best" }), "SchedulerAlgorithm"),
        (json!({ "Rebalance": "sometimes" }), "Rebalance"),
        (json!({ "SchedulerAlgorithmus": "spread" }), "SchedulerAlgorithmus"),
    ] {
        let reply = put(&server, SETTINGS, &wrong).await;
        assert!(reply.status == 400 && reply.body.contains(named), "{} {}", reply.status, reply.body);
    }
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn pools_are_described_used_and_deleted_when_nothing_is_in_them() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |node| node.pool = "gpu".to_owned()).await;
    let names = || async {
        let pools = get(&server, "/v1/node/pools").await.json();
        pools.as_array().unwrap().iter().map(|pool| pool["Name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    eventually("a node brings its pool", || async { (names().await == ["all", "default", "gpu"]).then_some(()) }).await;
    let described = json!({
        "Name": "gpu", "Description": "with cards", "Meta": { "team": "ml" },
        "SchedulerConfiguration": { "SchedulerAlgorithm": "spread" },
    });
    assert_eq!(put(&server, "/v1/node/pools", &described).await.status, 200);
    let pool = get(&server, "/v1/node/pool/gpu").await.json();
    assert_eq!((&pool["Description"], &pool["Meta"]["team"]), (&json!("with cards"), &json!("ml")));
    assert_eq!(get(&server, "/v1/node/pool/gpu/nodes").await.json()[0]["Name"], "n1");

    let mut for_cards = job("train", 1);
    for_cards["NodePool"] = json!("gpu");
    let registered = register(&server, &for_cards).await.json();
    eventually("placed", || async { (eval_status(&server, &registered).await == "complete").then_some(()) }).await;
    assert_eq!(get(&server, "/v1/node/pool/gpu/jobs").await.json()[0]["ID"], "train");

    let delete = |name: &'static str| request(&server, "DELETE", name, "", "127.0.0.1");
    let used = delete("/v1/node/pool/gpu").await;
    assert!(used.status == 400 && used.body.contains("it contains node \"n1\""), "{}", used.body);
    assert_eq!(delete("/v1/node/pool/default").await.status, 400);
    assert_eq!(delete("/v1/node/pool/none").await.status, 404);
    assert_eq!(put(&server, "/v1/node/pools", &json!({ "NodeIdentityTTL": "", "Name": "empty" })).await.status, 200);
    assert_eq!(delete("/v1/node/pool/empty").await.status, 200);
    assert_eq!(names().await, ["all", "default", "gpu"]);
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn a_new_node_triggers_rebalancing_as_configured() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", server::Mode::init());
    config.timing.rebalance_after = Duration::from_millis(300);
    let server = Server::start(config, http_api::new).await.unwrap();
    let first = worker(&server, 1, |_| {}).await;
    put(&server, SETTINGS, &json!({ "Rebalance": "automatic", "SchedulerAlgorithm": "spread" })).await.json();
    let mut web = job("web", 4);
    web["Disruption"] = json!({ "MaxUnavailable": 2 });
    // Nothing is moved while a new version is rolled out.
    web["Update"] = json!({ "MinHealthyTime": 1_000_000 });
    register(&server, &web).await.json();
    let on = |name: &'static str| {
        let server = &server;
        async move {
            let allocs = get(server, "/v1/job/web/allocations").await.json();
            let runs = |alloc: &&Value| alloc["ClientStatus"] == "running" && alloc["DesiredStatus"] == "run";
            allocs.as_array().unwrap().iter().filter(runs).filter(|alloc| alloc["NodeName"] == name).count()
        }
    };
    eventually("all run on the only node", || async { (on("n1").await == 4).then_some(()) }).await;
    let second = worker(&server, 2, |_| {}).await;
    eventually("half of them have moved", || async { (on("n1").await == 2 && on("n2").await == 2).then_some(()) })
        .await;
    assert_eq!(get(&server, "/v1/mesh/rebalance").await.json(), json!([]), "and nothing is left to move");
    first.abort();
    second.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn wrong_jobs_are_refused_by_field_and_leave_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let with = |path: &str, value: Value| {
        let mut job = job("wrong", 1);
        *job.pointer_mut(path).unwrap() = value;
        job
    };
    let group = |key: &str, value: Value| {
        let mut job = job("wrong", 1);
        job["TaskGroups"][0][key] = value;
        job
    };
    let port = |value: i64| json!([{ "ReservedPorts": [{ "Label": "http", "Value": value }] }]);
    let update = |update: Value| group("Update", update);
    let second = 1_000_000_000_u64;
    let target = |value: &str, percent: u32| json!({ "Value": value, "Percent": percent });
    let spread = json!([{ "Attribute": "${node.datacenter}", "Weight": 50, "SpreadTarget": [target("a", 70), target("b", 40)] }]);
    let cases = [
        (
            with("/TaskGroups/0/Count", json!(50_001)),
            "Job.TaskGroups[0].Count: 50001 is out of range: expected 0 to 50000",
        ),
        (with("/TaskGroups/0/Count", json!(-1)), "Job.TaskGroups[0].Count: -1"),
        (group("Networks", port(70_000)), "70000 is out of range: expected 1 to 65535"),
        (update(json!({ "MaxParallel": 1, "AutoPromote": true })), "auto_promote requires canary to be greater than 0"),
        (
            update(json!({ "MaxParallel": 1, "MinHealthyTime": 400 * second, "HealthyDeadline": 300 * second })),
            "min_healthy_time must be less than healthy_deadline",
        ),
        (group("Spreads", spread), "the targets add up to 110 percent; the maximum is 100"),
        (
            group("Affinities", json!([{ "LTarget": "a", "RTarget": "b", "Weight": 101 }])),
            "Job.TaskGroups[0].Affinities[0]",
        ),
        (with("/TaskGroups/0/Tasks/0/Resources/CPU", json!(-5)), "Job.TaskGroups[0].Tasks[0].Resources.CPU: -5"),
        (group("Constraints", json!([{ "LTarget": "a", "Operand": "regexp", "RTarget": "(" }])), "regular expression"),
        (with("/Type", json!("daemon")), "Job.Type: invalid value \"daemon\""),
    ];
    for (wrong, expected) in cases {
        let reply = register(&server, &wrong).await;
        assert!(
            reply.status == 400 && reply.body.contains(expected),
            "{} {}\nfor {expected}",
            reply.status,
            reply.body
        );
        assert_eq!(get(&server, "/v1/job/wrong").await.status, 404);
    }
    // Each group is within the limit, but both together are not.
    let mut crowd = job("wrong", 40_000);
    let mut other = crowd["TaskGroups"][0].clone();
    other["Name"] = json!("h");
    crowd["TaskGroups"].as_array_mut().unwrap().push(other);
    let reply = register(&server, &crowd).await;
    assert!(reply.status == 400 && reply.body.contains("Job.TaskGroups: the counts add up to 80000"), "{}", reply.body);
    server.shutdown().await;
}

#[tokio::test]
async fn an_unplaceable_job_is_blocked_with_every_reason() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |_| {}).await;
    let mut never = job("never", 1);
    never["Datacenters"] = json!(["mars"]);
    never["Constraints"] = json!([
        { "LTarget": "${attr.kernel.name}", "Operand": "=", "RTarget": "plan9" },
        { "LTarget": "${node.class}", "Operand": "=", "RTarget": "big" },
    ]);
    let registered = register(&server, &never).await.json();
    let path = format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap());
    let eval = eventually("it is done with it", || async {
        let eval = get(&server, &path).await.json();
        (eval["Status"] == "complete" && eval["FailedTGAllocs"]["g"]["NodesEvaluated"] == 1).then_some(eval)
    })
    .await;
    let blocked = eval["BlockedEval"].as_str().unwrap();
    let waiting = get(&server, &format!("/v1/evaluation/{}", &blocked[..8])).await.json();
    assert_eq!((&waiting["ID"], &waiting["Status"]), (&json!(blocked), &json!("blocked")));
    assert_eq!(waiting["PreviousEval"], eval["ID"]);
    for path in ["/v1/evaluations?status=blocked", &format!("/v1/evaluations?prefix={blocked}")] {
        assert_eq!(get(&server, path).await.json(), json!([waiting]), "{path}");
    }
    let filtered = &eval["FailedTGAllocs"]["g"]["ConstraintFiltered"];
    for reason in ["${node.datacenter} in mars", "${attr.kernel.name} = plan9", "${node.class} = big"] {
        assert_eq!(filtered[reason], 1, "{filtered}");
    }
    assert_eq!(get(&server, "/v1/jobs").await.json()[0]["Status"], "pending");
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn a_node_takes_more_allocations_than_a_block_has_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let capacity = model::NodeResources { cpu_mhz: 1 << 20, memory_mb: 1 << 20, disk_mb: 1 << 20 };
    let agent = worker(&server, 1, |node| node.resources = capacity).await;
    let mut web = job("web", 200);
    web["TaskGroups"][0]["Networks"] = json!([{ "Mode": "bridge" }]);
    let registered = register(&server, &web).await.json();
    assert!(registered["EvalID"].is_string(), "{registered}");
    eventually("all of them are placed", || async {
        let placed = get(&server, "/v1/job/web/allocations").await.json();
        (placed.as_array().unwrap().len() == 200).then_some(())
    })
    .await;
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn an_invalid_node_is_rejected_without_affecting_others() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |_| {}).await;
    let liar = |number: u8, change: fn(&mut Node)| {
        let server = &server;
        async move {
            let name = format!("liar{number}");
            let id = NodeId::from_random(u128::from(number) + 900);
            let ticket = token(server, Role::Agent).await;
            let credentials = enrol(server.rpc_address(), &ticket, &name, Some(id)).await.unwrap();
            let mut described = Node { address: [127, 0, 1, number].into(), ..node(id, &name, 1) };
            change(&mut described);
            let mut session = FakeAgent::open(server.rpc_address(), &credentials, described).await.unwrap();
            match session.next().await {
                Some(ServerMessage::Refused { reason }) => reason,
                other => format!("{other:?}"),
            }
        }
    };
    // The value would be negative if it were signed.
    let less_than_nothing = liar(1, |node| node.resources.cpu_mhz = -1_i64 as u64).await;
    assert!(less_than_nothing.contains("implausible cpu size"), "{less_than_nothing}");
    let talkative = liar(2, |node| {
        node.attributes = (0..20_000).map(|number| (format!("a{number}"), String::new())).collect();
    });
    let talkative = talkative.await;
    assert!(talkative.contains("20000 attributes and meta entries"), "{talkative}");
    assert_eq!(get(&server, "/v1/nodes").await.json().as_array().unwrap().len(), 1);
    let registered = register(&server, &job("web", 1)).await.json();
    eventually("work goes on", || async { (eval_status(&server, &registered).await == "complete").then_some(()) })
        .await;
    // If the leader knows enough free capacity, the job is placed by the same log entry that registers it.
    let registered = register(&server, &job("db", 1)).await.json();
    assert_eq!(eval_status(&server, &registered).await, "complete");
    agent.abort();
    server.shutdown().await;
}

/// Evaluations for which the leader has no thread go to the other servers. If one of those dies,
/// its evaluation is put back.
#[tokio::test]
async fn followers_plan_and_may_crash_while_planning() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "s1", server::Mode::init());
    config.schedulers = 0;
    let leader = Server::start(config, http_api::new).await.unwrap();
    let agent = worker(&leader, 1, |_| {}).await;

    let channel = support::channel(leader.rpc_address(), &support::credentials_of(dir.path(), "s1"));
    let (answers, outbox) = tokio::sync::mpsc::channel(1);
    let mut client = pb::servers_client::ServersClient::new(channel);
    let mut request = client.help(tokio_stream::wrappers::ReceiverStream::new(outbox)).await.unwrap().into_inner();
    let registered = register(&leader, &job("web", 3)).await.json();
    let wanted = tokio::time::timeout(support::TIMEOUT, request.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(uuid::Uuid::from_slice(&wanted.eval_id).unwrap().to_string(), registered["EvalID"].as_str().unwrap());
    drop((answers, request));
    assert_eq!(eval_status(&leader, &registered).await, "pending");

    let helper = support::join(dir.path(), "s2", &leader).await;
    eventually("the other server plans it", || async {
        (eval_status(&leader, &registered).await == "complete").then_some(())
    })
    .await;
    let allocs = get(&leader, "/v1/job/web/allocations").await.json();
    assert_eq!(allocs.as_array().unwrap().len(), 3);

    for (server, count) in [(&leader, 1), (&helper, 0)] {
        let set = put(server, "/v1/agent/schedulers/config", &json!({ "num_schedulers": count })).await;
        assert_eq!(set.json()["num_schedulers"], count);
    }
    let registered = register(&leader, &job("db", 1)).await.json();
    eventually("the leader plans by now", || async {
        (eval_status(&leader, &registered).await == "complete").then_some(())
    })
    .await;
    agent.abort();
    helper.shutdown().await;
    leader.shutdown().await;
}

/// Each planning thread of a server opens a long-running call to the leader.
#[tokio::test]
async fn a_server_of_many_threads_still_reaches_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let leader = init(dir.path()).await;
    let token = token(&leader, Role::Server).await;
    let mut config = config(dir.path(), "s2", server::Mode::Join { servers: vec![leader.rpc_address()], token });
    config.schedulers = 300;
    let other = Server::start(config, http_api::new).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let written = tokio::time::timeout(Duration::from_secs(5), register(&other, &job("web", 1))).await;
    written.expect("it was passed on to the leader").json();
    other.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test]
async fn namespaces_isolate_jobs_and_a_quota_blocks_them_until_it_has_capacity() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |_| {}).await;
    eventually("the cluster knows of namespaces", || async {
        (put(&server, "/v1/namespace", &json!({ "Name": "dev" })).await.status == 200).then_some(())
    })
    .await;

    let mut other = job("web", 1);
    other["Namespace"] = json!("dev");
    register(&server, &job("web", 1)).await.json();
    register(&server, &other).await.json();
    let rows = async |path: &str| get(&server, path).await.json().as_array().unwrap().len();
    for (namespace, jobs) in [("", 1), ("?namespace=dev", 1), ("?namespace=*", 2)] {
        assert_eq!(rows(&format!("/v1/jobs{namespace}")).await, jobs, "{namespace}");
        eventually("all are placed", || async {
            (rows(&format!("/v1/allocations{namespace}")).await == jobs).then_some(())
        })
        .await;
    }
    request(&server, "DELETE", "/v1/job/web", "", "localhost").await.json();
    assert_eq!(get(&server, "/v1/job/web?namespace=dev").await.json()["Stop"], false);
    for (method, path, status, why) in [
        ("GET", "/v1/jobs?namespace=prod", 404, "meshctl namespace apply prod"),
        ("GET", "/v1/job/web?namespace=prod", 404, "meshctl namespace apply prod"),
        ("GET", "/v1/job/db?namespace=dev", 404, "job not found"),
        ("DELETE", "/v1/namespace/dev", 400, "meshctl job stop -namespace dev web"),
    ] {
        let reply = request(&server, method, path, "", "localhost").await;
        assert!(reply.status == status && reply.body.contains(why), "{path}: {} {}", reply.status, reply.body);
    }

    // Allocations beyond the quota wait for it, and the API shows that.
    let quota = |allocs: u64| json!({ "Name": "small", "Limits": [{ "RegionLimit": { "Allocations": allocs } }] });
    assert_eq!(put(&server, "/v1/quota", &quota(2)).await.status, 200);
    assert_eq!(put(&server, "/v1/namespace/dev", &json!({ "Quota": "small" })).await.status, 200);
    let scaled = json!({ "Count": 3, "Target": { "Group": "g" } });
    let scaled = put(&server, "/v1/job/web/scale?namespace=dev", &scaled).await.json();
    eventually("it waits", || async { waits(&server, &scaled).await.then_some(()) }).await;
    let eval = get(&server, &format!("/v1/evaluation/{}", scaled["EvalID"].as_str().unwrap())).await.json();
    let limit = &eval["FailedTGAllocs"]["g"]["QuotaExhausted"][0];
    assert_eq!(
        (&eval["QuotaLimitReached"], limit),
        (&json!("small"), &json!("allocations exhausted (3 needed > 2 limit)"))
    );
    let usage = get(&server, "/v1/quota/usage/small").await.json();
    let used = usage["Used"].as_object().unwrap().values().next().unwrap();
    assert_eq!((&used["RegionLimit"]["Allocations"], &used["RegionLimit"]["MemoryMB"]), (&json!(2), &json!(200)));
    assert_eq!(put(&server, "/v1/quota", &quota(3)).await.status, 200);
    eventually("it goes on", || async { (!waits(&server, &scaled).await).then_some(()) }).await;
    assert_eq!(rows("/v1/job/web/allocations?namespace=dev").await, 3);
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn an_allocation_keeps_its_placement_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let small = |node: &mut Node| (node.class, node.resources.cpu_mhz) = ("small".to_owned(), 100);
    let agents = [worker(&server, 1, |_| {}).await, worker(&server, 2, small).await];
    let registered = register(&server, &job("web", 1)).await.json();
    let placed = eventually("it is placed", || async {
        let allocs = get(&server, "/v1/job/web/allocations").await.json();
        allocs[0]["ID"].as_str().map(str::to_owned)
    });
    let path = format!("/v1/allocation/{}", placed.await);
    let alloc = get(&server, &path).await.json();
    let metrics = &alloc["Metrics"];
    assert_eq!((&metrics["NodesEvaluated"], &metrics["NodesExhausted"]), (&json!(2), &json!(1)), "{metrics}");
    assert_eq!((&metrics["ClassExhausted"]["small"], &metrics["DimensionExhausted"]["cpu"]), (&json!(1), &json!(1)));
    let [score] = metrics["ScoreMetaData"].as_array().unwrap().as_slice() else { panic!("{metrics}") };
    assert_eq!((&score["NodeID"], &score["NormScore"]), (&alloc["NodeID"], &score["Scores"]["binpack"]));
    assert!(score["NormScore"].as_f64().unwrap() > 0.0);

    // Clients follow the deployment that the evaluation refers to.
    let eval = get(&server, &format!("/v1/evaluation/{}", registered["EvalID"].as_str().unwrap())).await.json();
    let deployment = get(&server, "/v1/job/web/deployment").await.json();
    assert!(deployment["ID"].is_string() && eval["DeploymentID"] == deployment["ID"], "{eval}");
    // Go programs find the deployment of what they registered by the job's index.
    let known = get(&server, "/v1/job/web").await.json();
    let of_job = ["CreateIndex", "JobModifyIndex"].map(|field| known[field].as_u64().unwrap());
    assert_eq!(["JobCreateIndex", "JobSpecModifyIndex"].map(|field| deployment[field].as_u64().unwrap()), of_job);
    assert!(deployment["JobModifyIndex"].as_u64().unwrap() >= of_job[1], "{deployment}");

    // The recorded metrics do not change with the cluster.
    let late = worker(&server, 3, |_| {}).await;
    register(&server, &job("db", 3)).await.json();
    assert_eq!(get(&server, &path).await.json()["Metrics"], *metrics);
    agents.into_iter().chain([late]).for_each(|agent| agent.abort());
    server.shutdown().await;
}

#[tokio::test]
async fn a_job_with_a_colocation_constraint_is_placed_when_its_companion_runs() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let agent = worker(&server, 1, |_| {}).await;
    let beside_db = |id: &str, kind: &str| {
        let mut job = job(id, 1);
        job["Type"] = json!(kind);
        job["Constraints"] = json!([{ "LTarget": "${node.jobs.db}", "Operand": "is_set" }]);
        job
    };
    for (id, kind) in [("proxy", "service"), ("exporter", "system")] {
        let registered = register(&server, &beside_db(id, kind)).await.json();
        eventually("it waits", || async { waits(&server, &registered).await.then_some(()) }).await;
    }
    register(&server, &job("db", 1)).await.json();
    for id in ["proxy", "exporter"] {
        let path = format!("/v1/job/{id}/allocations");
        eventually("it has come", || async {
            (get(&server, &path).await.json().as_array().unwrap().len() == 1).then_some(())
        })
        .await;
    }
    agent.abort();
    server.shutdown().await;
}

#[tokio::test]
async fn failed_allocations_are_rescheduled_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let name = "n1";
    let id = NodeId::from_random(501);
    let credentials = enrol(server.rpc_address(), &token(&server, Role::Agent).await, name, Some(id)).await.unwrap();
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, name, 1)).await.unwrap();
    let mut once = job("once", 1);
    once["TaskGroups"][0]["ReschedulePolicy"] = json!({ "Attempts": 0, "Unlimited": false });
    register(&server, &once).await.json();
    let mut received = async || {
        loop {
            let allocs = match session.next().await.unwrap() {
                ServerMessage::Allocations { allocs, .. } | ServerMessage::AllocationsDelta { allocs, .. } => allocs,
                _ => continue,
            };
            if let Some(alloc) = allocs.first() {
                assert!(alloc.metrics.is_none(), "a node has no use for them");
                let failed = model::AllocUpdate { client: model::ClientStatus::Failed, ..running(alloc.id) };
                session.send(AgentMessage::Allocs(vec![failed])).await;
                return alloc.id;
            }
        }
    };
    let first = received().await;
    let failed = || async {
        let allocs = get(&server, "/v1/job/once/allocations").await.json();
        (allocs[0]["ClientStatus"] == "failed").then_some(())
    };
    eventually("it has failed", failed).await;
    let evaluate = async |options: Value| {
        let answer = put(&server, "/v1/job/once/evaluate", &json!({ "JobID": "once", "EvalOptions": options })).await;
        let answer = answer.json();
        eventually("it was looked at", || async { (eval_status(&server, &answer).await == "complete").then_some(()) })
            .await;
        get(&server, "/v1/job/once/allocations").await.json().as_array().unwrap().len()
    };
    assert_eq!(evaluate(json!({})).await, 1, "another evaluation alone changes nothing");
    assert_eq!(evaluate(json!({ "ForceReschedule": true })).await, 2);
    assert_ne!(received().await, first);
    server.shutdown().await;
}

#[tokio::test]
async fn a_drain_ends_by_itself_and_is_remembered_with_its_reason() {
    let dir = tempfile::tempdir().unwrap();
    let server = init(dir.path()).await;
    let first = worker(&server, 1, |_| {}).await;
    register(&server, &job("web", 1)).await.json();
    let node = get(&server, "/v1/nodes").await.json()[0]["ID"].as_str().unwrap().to_owned();
    let path = format!("/v1/node/{node}");
    let drain = format!("/v1/node/{node}/drain");
    let request = json!({ "DrainSpec": { "Deadline": 0 }, "Meta": { "message": "new kernel" } });
    eventually("the cluster stores drain metadata", || async {
        (put(&server, &drain, &request).await.status == 200).then_some(())
    })
    .await;
    let last = || async { get(&server, &path).await.json()["LastDrain"].clone() };
    assert_eq!(
        (last().await["Status"].clone(), last().await["Meta"]["message"].clone()),
        (json!("draining"), json!("new kernel"))
    );
    put(&server, &drain, &json!({ "DrainSpec": null, "MarkEligible": true })).await.json();
    assert_eq!(last().await["Status"], "canceled");
    put(&server, &drain, &request).await.json();
    let second = worker(&server, 2, |_| {}).await;
    eventually("all has moved", || async { (last().await["Status"] == "complete").then_some(()) }).await;
    let drained = get(&server, &path).await.json();
    assert_eq!((&drained["Drain"], &drained["SchedulingEligibility"]), (&json!(false), &json!("ineligible")));
    first.abort();
    second.abort();
    server.shutdown().await;
}
