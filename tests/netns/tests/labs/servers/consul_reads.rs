//! What a node answers to `?stale` reads is what its server answers, also after that server has died.

use anyhow::{Context, Result, ensure};
use netns::http::Connection;
use netns::{Cluster, ClusterOptions, Machine, wait_for};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const SERVICES: [&str; 5] = ["web", "WEB", "db", "cache@dev", "nothing"];
const QUERIES: [&str; 20] = [
    "",
    "&passing",
    "&passing=false&pretty",
    "&tag=BLUE",
    "&tag=blue&tag=v2",
    "&node-meta=zone:a",
    "&node-meta=rack:7&passing=1",
    "&dc=dc1",
    "&near=_agent",
    "&near=_ip&passing",
    "&near=n2",
    "&near=legacy",
    "&filter=Service.Port+%21%3D+81",
    "&filter=ServicePort+%21%3D+81&near=n2&pretty",
    "&filter=Checks.Status+%3D%3D+warning",
    "&filter=%22v2%22+in+Service.Tags&tag=blue",
    "&filter=Service+%3D",
    "&index=0&wait=1s",
    "&cached",
    "&ns=&merge-central-config",
];
/// A parameter that servers ignore and nodes do not know, so that they forward the request.
const FORWARDED: &str = "&via=server";

/// Status, index and body.
type Answer = (u16, Option<String>, String);

struct Client(Connection);

impl Client {
    fn new(machine: &Machine, port: u16, token: Option<&str>) -> Result<Self> {
        let open = move || Connection::open(([127, 0, 0, 1], port).into(), TIMEOUT);
        let mut connection = machine.enter(open)?.join().ok().flatten().context("no thread")??;
        connection.token = token.map(str::to_owned);
        Ok(Self(connection))
    }

    fn get(&mut self, path: &str) -> Result<Answer> {
        let response = self.0.get(path)?;
        Ok((response.status, self.0.header("x-consul-index").map(str::to_owned), response.body))
    }

    fn send(&mut self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let response = self.0.request(method, path, &body.to_string())?;
        ensure!(response.status < 300, "{path}: {} {}", response.status, response.body);
        Ok(serde_json::from_str(&response.body).unwrap_or_default())
    }

    fn register(&mut self, name: &str, port: u16, tags: &[&str], status: &str) -> Result<()> {
        let check = json!({ "TTL": "1h", "Status": status, "Notes": "a \"note\" ],[" });
        let service =
            json!({ "ID": format!("{name}-{port}"), "Name": name, "Port": port, "Tags": tags, "Check": check });
        self.send("PUT", "/v1/agent/service/register", &service).map(drop)
    }

    /// Waits until the node's own answer lists this many instances.
    fn wait_for_instances(&mut self, service: &str, count: usize) -> Result<()> {
        wait_for(&format!("{count} instances of {service}"), TIMEOUT, || {
            let entries: Vec<Value> =
                serde_json::from_str(&self.get(&format!("/v1/health/service/{service}?cached"))?.2)?;
            Ok((entries.len() == count && self.0.header("x-cache") == Some("HIT")).then_some(()))
        })
    }
}

fn paths() -> impl Iterator<Item = String> {
    let routes =
        ["health", "catalog"].into_iter().flat_map(|api| SERVICES.map(|name| format!("/v1/{api}/service/{name}")));
    routes.flat_map(|route| QUERIES.map(|query| format!("{route}?stale{query}")))
}

/// Instances on both nodes, on a machine without an agent, and in another namespace.
fn register_services(cluster: &Cluster, admin: &mut Client, token: &str) -> Result<()> {
    let mut nodes = [0, 1].map(|node| Client::new(&cluster.nodes[node].machine, 8500, Some(token)).expect("connects"));
    nodes[0].register("web", 80, &["blue", "v2"], "passing")?;
    nodes[0].register("web", 81, &["Blue"], "critical")?;
    nodes[1].register("web", 82, &["green", "v2"], "warning")?;
    nodes[1].register("web", 83, &[], "passing")?;
    nodes[1].register("db", 5432, &["blue"], "passing")?;
    nodes[1].register("unread", 9, &[], "passing")?;
    let service = json!({ "Service": "web", "Port": 84, "Tags": ["blue"] });
    let legacy = json!({ "Node": "legacy", "Address": "192.0.2.7", "NodeMeta": { "rack": "7", "zone": "a" }, "Service": service });
    nodes[0].send("PUT", "/v1/catalog/register", &legacy)?;
    admin.send("PUT", "/v1/namespace/dev", &json!({}))?;
    admin.send("PUT", "/v1/mesh/service/cache?namespace=dev", &json!({ "Address": "192.0.2.8", "Port": 6379 }))?;
    [("web", 5), ("db", 1), ("cache@dev", 1)]
        .into_iter()
        .try_for_each(|(name, count)| nodes[0].wait_for_instances(name, count))
}

/// Returns the accessor and the secret.
fn create_token(admin: &mut Client, name: &str, rules: &str) -> Result<(String, String)> {
    admin.send("PUT", &format!("/v1/acl/policy/{name}"), &json!({ "Rules": rules }))?;
    let token = admin.send("PUT", "/v1/acl/token", &json!({ "Type": "client", "Policies": [name] }))?;
    let field = |name: &str| token[name].as_str().map(str::to_owned).context("an incomplete token");
    Ok((field("AccessorID")?, field("SecretID")?))
}

/// A blocking read at the node with an index from the server ends with the next change, and with its token.
fn block_and_revoke(cluster: &Cluster, admin: &mut Client, management: &str, rules: &str) -> Result<()> {
    let (accessor, secret) = create_token(admin, "revoked", rules)?;
    let mut reader = Client::new(&cluster.nodes[0].machine, 8500, Some(&secret))?;
    let mut writer = Client::new(&cluster.nodes[1].machine, 8500, Some(management))?;
    let path = "/v1/health/service/late?stale";
    let mut block_during = |change: &mut dyn FnMut() -> Result<()>| -> Result<Answer> {
        let index = reader.get(&format!("{path}{FORWARDED}"))?.1.context("no index")?;
        ensure!(reader.get(path)?.1.as_ref() == Some(&index), "the node has another index");
        std::thread::scope(|scope| {
            let blocked = scope.spawn(|| reader.get(&format!("{path}&index={index}")));
            change()?;
            blocked.join().ok().context("the reader panicked")?
        })
    };
    let (status, _, body) = block_during(&mut || writer.register("late", 1, &[], "passing"))?;
    ensure!(status == 200 && body.contains("late-1"), "{status} {body}");
    let refused =
        block_during(&mut || admin.send("DELETE", &format!("/v1/acl/token/{accessor}"), &Value::Null).map(drop))?;
    ensure!(refused == (403, None, "ACL not found".to_owned()), "{refused:?}");
    ensure!(reader.get(path)? == refused, "the token still works");
    Ok(())
}

#[test]
#[ignore = "slow: starts a server and two agents, and restarts them; needs lab"]
fn a_node_answers_stale_reads_as_its_server_does_and_without_it() -> Result<()> {
    let mut cluster = Cluster::create("reads", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    let management = cluster.servers[0].management_token()?;
    let mut admin = Client::new(&cluster.servers[0].machine, 4646, Some(&management))?;
    register_services(&cluster, &mut admin, &management)?;
    let everything = "service_prefix \"\" { policy = \"read\" }\nnode_prefix \"\" { policy = \"read\" }";
    block_and_revoke(&cluster, &mut admin, &management, everything)?;

    let (_, reader) = create_token(&mut admin, "all", everything)?;
    let (_, limited) =
        create_token(&mut admin, "web", "service \"web\" { policy = \"read\" }\nnode \"n2\" { policy = \"read\" }")?;
    let tokens = [Some(&*management), Some(&*reader), Some(&*limited), None];
    let mut clients = tokens.map(|token| Client::new(&cluster.nodes[0].machine, 8500, token).expect("connects"));
    let mut expected = Vec::new();
    for client in &mut clients {
        let answers = paths().map(|path| client.get(&format!("{path}{FORWARDED}"))).collect::<Result<Vec<_>>>()?;
        // Only the plain lists are read before the server dies.
        SERVICES.iter().try_for_each(|name| client.get(&format!("/v1/health/service/{name}?stale")).map(drop))?;
        expected.push(answers);
    }
    let instances = |answers: &Vec<Answer>| answers[0].2.matches("\"Weights\"").count();
    ensure!(expected.iter().map(instances).eq([5, 5, 2, 0]), "the tokens do not differ as intended");

    cluster.servers[0].process.take().context("no server")?.kill()?;
    wait_for("the node to notice", TIMEOUT, || {
        clients[0].get("/v1/health/service/web?stale")?;
        Ok((clients[0].0.header("x-consul-knownleader") == Some("false")).then_some(()))
    })?;
    for (client, expected) in clients.iter_mut().zip(&expected) {
        for (path, expected) in paths().zip(expected) {
            assert_eq!(client.get(&path)?, *expected, "{path}");
        }
    }
    let unread = clients.each_mut().map(|client| client.get("/v1/health/service/unread?stale").expect("responds"));
    ensure!(unread.iter().map(|answer| answer.0).eq([200, 200, 500, 500]), "{unread:?}");
    ensure!(unread[1].2.contains("\"Port\":9,") && clients[1].0.header("x-meshctl-source") == Some("routing"));

    // Registrations outlive their agent, and a new session brings them to the server.
    cluster.nodes[1].agent.take().context("no agent")?.kill()?;
    cluster.resume_server(0)?;
    cluster.start_agent(1, None)?;
    wait_for("the restarted agent", netns::cluster::START_TIMEOUT, || {
        let mut client = Client::new(&cluster.nodes[1].machine, 8500, Some(&management))?;
        client.send("PUT", "/v1/agent/service/deregister/web-82", &Value::Null).map(Some)
    })?;
    clients[2].wait_for_instances("web", 1)?;
    cluster.lab.passed();
    Ok(())
}
