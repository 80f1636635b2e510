//! State directories written by earlier releases, with commands of nearly every kind in their logs. This release has
//! to continue with them. `MESHCTL_WRITE_FIXTURES=1` writes the directory of this release if it is missing.

use crate::support::{FakeAgent, config, enrol, eventually, get, node, put, raw, running, token};
use cluster_state::FEATURE_LEVEL;
use model::{NodeId, NodeService, RegistrationChanges, Registrations, Role};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use std::path::{Path, PathBuf};
use wire::session::{AgentMessage, ServerMessage};

/// The first fixtures that contain a linked region, the records of level 7, and the service mesh's state.
const LEVEL_WITH_REGIONS: u32 = 6;
const LEVEL_WITH_TRANSACTIONS: u32 = 7;
const LEVEL_WITH_MESH: u32 = 11;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
/// A server keeps its address, so the fixtures use one that nothing else has.
const ADDRESS: &str = "127.77.0.1:46471";

async fn start(dir: &Path, mode: Mode) -> Server {
    let config = ServerConfig { region: "home".to_owned(), ..config(dir, "s1", mode) };
    Server::start(ServerConfig { rpc_bind: ADDRESS.parse().unwrap(), ..config }, http_api::new).await.unwrap()
}

fn job(id: &str, count: usize, more: &Value) -> Value {
    let service = json!({ "Name": id, "PortLabel": "http", "Provider": "nomad" });
    let task = json!({ "Name": "server", "Driver": "raw_exec", "Config": { "command": "/bin/sleep" } });
    let network = json!({ "DynamicPorts": [{ "Label": "http", "To": 80 }] });
    let group = json!({ "Name": "app", "Count": count, "Tasks": [task], "Services": [service], "Networks": [network] });
    let mut job = json!({ "ID": id, "Datacenters": ["dc1"], "TaskGroups": [group] });
    job.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({ "Job": job })
}

async fn put_all(server: &Server, request: impl IntoIterator<Item = (&str, Value)>) {
    for (path, body) in request {
        let reply = put(server, path, &body).await;
        assert!(reply.status < 300, "{path}: {} {}", reply.status, reply.body);
    }
}

/// Causes one command of nearly every kind.
async fn live(server: &Server, dir: &Path) {
    replace_authority(server).await;
    link_region(server, dir).await;
    let id = NodeId::from_random(7);
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, "n1", Some(id)).await.unwrap();
    let mut session = FakeAgent::open(server.rpc_address(), &credentials, node(id, "n1", 1)).await.unwrap();
    put(server, "/v1/jobs", &job("web", 2, &json!({}))).await.json();
    let allocs = |message| match message {
        ServerMessage::Allocations { allocs, .. } if allocs.len() == 2 => Some(allocs),
        _ => None,
    };
    let allocs = session.expect(allocs).await;
    session.send(AgentMessage::Allocs(allocs.iter().map(|alloc| running(alloc.id)).collect())).await;
    eventually("both run", || async {
        let summary = get(server, "/v1/job/web/summary").await.json();
        (summary["Summary"]["app"]["Running"] == 2).then_some(())
    })
    .await;
    let every_year = json!({ "Type": "batch", "Periodic": { "Enabled": true, "Specs": ["0 0 1 1 *"] } });
    let each = json!({ "Type": "batch", "ParameterizedJob": { "Payload": "optional" } });
    let request = [
        ("/v1/jobs", job("cron", 1, &every_year)),
        ("/v1/jobs", job("each", 1, &each)),
        ("/v1/job/each/dispatch", json!({ "Payload": "aGVsbG8=" })),
        ("/v1/job/web/scale", json!({ "Count": 1, "Target": { "Group": "app" } })),
        ("/v1/node/pool/gpu", json!({ "Name": "gpu", "Description": "cards" })),
        ("/v1/operator/scheduler/configuration", json!({ "SchedulerAlgorithm": "spread" })),
        ("/v1/operator/autopilot/configuration", json!({ "MinQuorum": 3 })),
        ("/v1/var/app/secret", json!({ "Items": { "password": "hidden" } })),
        ("/v1/acl/policy/readers", json!({ "Rules": "namespace \"default\" { policy = \"read\" }" })),
        ("/v1/mesh/service/outside", json!({ "Address": "192.0.2.7", "Port": 80 })),
        ("/v1/txn", json!([{ "KV": { "Verb": "set", "Key": "app/step", "Value": "MTA=" } }])),
    ];
    put_all(server, request).await;
    let lock = put(server, "/v1/session/create", &json!({ "Name": "keeper" })).await.json()["ID"].clone();
    let acquire = format!("/v1/kv/app/leader?acquire={}", lock.as_str().unwrap());
    for path in ["/v1/kv/app/limit", &acquire] {
        assert_eq!(raw(server, "PUT", path, b"10").await, (200, b"true".to_vec()), "{path}");
    }
    share_cluster(server).await;
    configure_mesh(server).await;
    register_at_node(server, &session).await;
    // Snapshots are restored in chunks.
    let (_, snapshot) = raw(server, "GET", "/v1/operator/snapshot", b"").await;
    assert_eq!(raw(server, "PUT", "/v1/operator/snapshot", &snapshot).await.0, 200);
}

async fn replace_authority(server: &Server) {
    put(server, "/v1/operator/ca/rotate", &json!({})).await.json();
    let retired = || async { (put(server, "/v1/operator/ca/retire", &json!({})).await.status == 200).then_some(()) };
    eventually("the old authority is retired", retired).await;
}

async fn link_region(server: &Server, dir: &Path) {
    let away = ServerConfig { region: "away".to_owned(), ..config(dir, "away", Mode::init()) };
    let away = Server::start(away, http_api::new).await.unwrap();
    let invitation = json!({ "Token": token(&away, Role::Region).await, "Servers": [away.rpc_address().to_string()] });
    put(server, "/v1/mesh/regions", &invitation).await.json();
    away.shutdown().await;
}

/// A namespace with a quota, and a job in it that takes part in the service mesh.
async fn share_cluster(server: &Server) {
    let mut shop = job("shop", 1, &json!({ "Namespace": "dev" }));
    shop["Submission"] = json!({ "Source": "job \"shop\" {}", "Format": "hcl2" });
    let group = &mut shop["Job"]["TaskGroups"][0];
    group["Networks"][0]["Mode"] = json!("bridge");
    group["Services"][0]["Connect"] = json!({ "SidecarService": {} });
    group["Services"][0]["Provider"] = json!("consul");
    group["Tasks"][0]["Identities"] = json!([{ "Name": "vault", "Audience": ["vault"], "File": true }]);
    let rules = "namespace \"dev\" { policy = \"read\" }";
    let request = [
        ("/v1/quota?cas=0", json!({ "Name": "small", "Limits": [{ "RegionLimit": { "Allocations": 4 } }] })),
        ("/v1/namespace/dev", json!({ "Quota": "small", "Keys": { "Allowed": ["dev/*"] } })),
        ("/v1/jobs", shop),
        ("/v1/connect/intentions/exact?source=web&destination=dev/shop", json!({ "Action": "deny" })),
        ("/v1/acl/policy/shop", json!({ "Rules": rules, "JobACL": { "Namespace": "dev", "JobID": "shop" } })),
        ("/v1/operator/keyring/rotate", json!({})),
    ];
    put_all(server, request).await;
}

/// Modes with their rollout, config entries, and an intention with permissions.
async fn configure_mesh(server: &Server) {
    let subsets = json!({ "v1": { "Filter": "Service.Meta.version == v1" }, "v2": {} });
    let splits = json!([{ "Weight": 90, "ServiceSubset": "v1" }, { "Weight": 10, "ServiceSubset": "v2" }]);
    let source = json!({ "Name": "worker", "Permissions": [{ "Action": "deny", "HTTP": { "PathPrefix": "/admin" } }] });
    let request = [
        ("/v1/mesh/mtls/mode", json!({ "Mode": "permissive" })),
        ("/v1/mesh/mtls/mode", json!({ "Scope": { "Namespace": "dev" }, "Mode": "off" })),
        ("/v1/mesh/mtls/audit", json!({ "Scope": { "Service": "api" }, "Audit": "on" })),
        ("/v1/mesh/mtls/revocation", json!({ "ClosesRevoked": true })),
        ("/v1/config", json!({ "Kind": "service-defaults", "Name": "api", "Protocol": "http" })),
        ("/v1/config", json!({ "Kind": "service-resolver", "Name": "api", "Subsets": subsets })),
        ("/v1/config", json!({ "Kind": "service-splitter", "Name": "api", "Splits": splits })),
        ("/v1/config", json!({ "Kind": "service-intentions", "Name": "api", "Sources": [source] })),
    ];
    put_all(server, request).await;
    eventually("the mode is in effect", || async {
        (get(server, "/v1/mesh/mtls").await.json()["Modes"][0]["Stage"] == "permissive").then_some(())
    })
    .await;
}

/// Registers a service as a program does at its node's agent.
async fn register_at_node(server: &Server, session: &FakeAgent) {
    let service = NodeService {
        node_id: NodeId::from_random(7),
        id: "db-1".to_owned(),
        service: "db".to_owned(),
        tags: vec!["primary".to_owned()],
        port: 5432,
        ..fixtures::node_service()
    };
    let first = NodeService { id: "db-0".to_owned(), port: 1, ..service.clone() };
    let changes = RegistrationChanges { services: vec![service], removed: vec![first.id.clone()], checks: None };
    let list = AgentMessage::Services(Registrations { services: vec![first], checks: Vec::new() });
    for (message, port) in [(list, 1), (AgentMessage::ServiceChanges(changes), 5432)] {
        session.send(message).await;
        eventually("the service is known", || async {
            (get(server, "/v1/service/db").await.json()[0]["Port"] == port).then_some(())
        })
        .await;
    }
}

/// Checks through the API what [`live`] has left behind at this feature level.
async fn assert_lived(server: &Server, level: u32) {
    let read = async |path: &str| get(server, path).await.json();
    let jobs = read("/v1/jobs").await;
    let mut jobs: Vec<&str> = jobs.as_array().unwrap().iter().map(|job| job["ID"].as_str().unwrap()).collect();
    // If a new year has begun since the fixture was written, the leader makes up for the launch that it has missed.
    jobs.retain(|job| !job.starts_with("cron/periodic-"));
    assert!(matches!(jobs[..], ["cron", "each", child, "web"] if child.starts_with("each/dispatch-")), "{jobs:?}");
    assert_eq!(read("/v1/job/web/allocations").await.as_array().unwrap().len(), 2);
    assert_eq!(read("/v1/var/app/secret").await["Items"]["password"], "hidden");
    assert_eq!(read("/v1/kv/app/limit").await[0]["Value"], "MTA=");
    assert!(read("/v1/kv/app/leader").await[0]["Session"].is_string());
    assert_eq!(read("/v1/node/pool/gpu").await["Description"], "cards");
    assert_eq!(read("/v1/operator/autopilot/configuration").await["MinQuorum"], 3);
    let scheduler = read("/v1/operator/scheduler/configuration").await;
    assert_eq!(scheduler["SchedulerConfig"]["SchedulerAlgorithm"], "spread");
    assert_eq!(read("/v1/acl/policy/readers").await["Name"], "readers");
    assert_eq!(read("/v1/service/outside").await[0]["Address"], "192.0.2.7");
    if level >= LEVEL_WITH_REGIONS {
        assert_shared(server).await;
    }
    if level >= LEVEL_WITH_TRANSACTIONS {
        assert_eq!(read("/v1/kv/app/step").await[0]["Value"], "MTA=");
    }
    if level >= LEVEL_WITH_MESH {
        assert_mesh(server).await;
    }
}

async fn assert_mesh(server: &Server) {
    let read = async |path: &str| get(server, path).await.json();
    let status = read("/v1/mesh/mtls").await;
    let modes = [&status["Modes"][0], &status["Modes"][1]].map(|one| [&one["Mode"], &one["Stage"]]);
    assert_eq!(modes, [["permissive"; 2], ["off"; 2]], "{status}");
    assert!(status["Audit"][0]["Audit"] == true && status["ClosesRevoked"] == true, "{status}");
    let chain = read("/v1/discovery-chain/api").await;
    assert_eq!(chain["Chain"]["Nodes"]["splitter:api.default"]["Splits"][0]["Weight"], 90, "{chain}");
    let intentions = read("/v1/config/service-intentions/api").await;
    assert_eq!(intentions["Sources"][0]["Permissions"][0]["HTTP"]["PathPrefix"], "/admin", "{intentions}");
}

async fn assert_shared(server: &Server) {
    let read = async |path: &str| get(server, path).await.json();
    let dev = read("/v1/namespace/dev").await;
    assert_eq!((&dev["Quota"], &dev["Keys"]["Allowed"]), (&json!("small"), &json!(["dev/*"])));
    assert_eq!(read("/v1/quota/small").await["Limits"][0]["RegionLimit"]["Allocations"], 4);
    assert_eq!(read("/v1/job/shop/submission?namespace=dev").await["Source"], "job \"shop\" {}");
    let shop = read("/v1/job/shop?namespace=dev").await["TaskGroups"][0].clone();
    assert!(shop["Services"][0]["Connect"]["SidecarService"].is_object(), "{shop}");
    assert_eq!(shop["Tasks"][0]["Identities"][0]["Audience"], json!(["vault"]));
    assert_eq!(read("/v1/connect/intentions").await[0]["Action"], "deny");
    assert_eq!(read("/v1/acl/policy/shop").await["JobACL"]["JobID"], "shop");
    assert_eq!(read("/v1/operator/keyring/keys").await[0]["State"], "active");
    assert_eq!(read("/v1/service/db").await[0]["Port"], 5432);
    assert_eq!(read("/v1/regions").await, json!(["away", "home"]));
}

/// The feature level in a fixture's name.
fn level_of(fixture: &Path) -> u32 {
    let name = fixture.file_name().unwrap().to_str().unwrap();
    name.trim_start_matches("state-").trim_end_matches(".tar.gz").parse().unwrap()
}

fn pack(directory: &Path, to: &Path) {
    let file = flate2::write::GzEncoder::new(std::fs::File::create(to).unwrap(), flate2::Compression::best());
    let mut archive = tar::Builder::new(file);
    archive.append_dir_all("s1", directory.join("s1")).unwrap();
    archive.into_inner().unwrap().finish().unwrap();
}

#[tokio::test]
async fn data_directories_of_earlier_releases_still_open() {
    let own = PathBuf::from(format!("{FIXTURES}/state-{}.tar.gz", FEATURE_LEVEL));
    if std::env::var_os("MESHCTL_WRITE_FIXTURES").is_some() && !own.exists() {
        let dir = tempfile::tempdir().unwrap();
        let server = start(dir.path(), Mode::init()).await;
        live(&server, dir.path()).await;
        assert_lived(&server, FEATURE_LEVEL).await;
        // As a power failure leaves it: a server that stops in good order empties its journal.
        pack(dir.path(), &own);
        server.shutdown().await;
    }
    let fixtures: Vec<PathBuf> = std::fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!fixtures.is_empty());
    for fixture in fixtures {
        let dir = tempfile::tempdir().unwrap();
        let file = flate2::read::GzDecoder::new(std::fs::File::open(&fixture).unwrap());
        tar::Archive::new(file).unpack(dir.path()).unwrap();
        for _ in 0..2 {
            let server = start(dir.path(), Mode::Resume).await;
            assert_lived(&server, level_of(&fixture)).await;
            // Check-and-set works right after the start, whatever the fixture's feature level.
            let late = put(&server, "/v1/node/pool/gpu?cas=1", &json!({ "Name": "gpu" })).await;
            assert_eq!(late.status, 409, "{}", late.body);
            // Restoring uses commands that only this release knows.
            let (_, snapshot) = raw(&server, "GET", "/v1/operator/snapshot", b"").await;
            eventually("the cluster speaks what this release knows", || async {
                (raw(&server, "PUT", "/v1/operator/snapshot", &snapshot).await.0 == 200).then_some(())
            })
            .await;
            server.shutdown().await;
        }
    }
}
