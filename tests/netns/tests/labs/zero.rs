//! Zero changes nothing but the first request's time: two services differ only in their `min`, and their clients have to get
//! the same, by every way to find them and after every operation.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::autoscaling::{state, wait_for_count};
use netns::mesh::{self, TIMEOUT, api};
use netns::{Cluster, Machine, Process, wait_for};
use serde_json::Value;
use std::time::Duration;

/// Each name with its `min`.
const TWINS: [(&str, u32); 2] = [("awake", 1), ("asleep", 0)];

/// A client of the first node, which prints the status. Scripts get `$S`, the service, and `$PORT`, its kernel port.
const WAYS: [(&str, Client, &str); 6] = [
    ("the ingress", Client::Outside, "get $NODE:9999/$S"),
    ("a kernel port", Client::Outside, "get $NODE:$PORT"),
    ("the virtual address, from an allocation", Client::Alloc, "get $VIP"),
    ("the virtual address's name", Client::Node, "get $(ask $S.cluster)"),
    ("the instances' name", Client::Node, "get $(ask $S.service.consul):$(ask $S.service.consul SRV | cut -d' ' -f3)"),
    ("a tag", Client::Node, "get $(ask blue.$S.service.consul):$(ask blue.$S.service.consul SRV | cut -d' ' -f3)"),
];
/// The ports and paths that list a service's instances, and where their JSON has an address and its port.
const CATALOGS: [(&str, &str, &str); 3] = [
    ("8500/v1/health/service/NAME?passing", "/0/Service/Address", "/0/Service/Port"),
    ("8500/v1/catalog/service/NAME", "/0/ServiceAddress", "/0/ServicePort"),
    ("4646/v1/service/NAME", "/0/Address", "/0/Port"),
];
const HELPERS: &str = r#"
get() { curl -s -o /dev/null -m 60 -w '%{http_code}' "http://$@" || true; }
ask() { dig +short @127.0.0.1 -p 8600 "$@" | head -n 1; }
"#;

#[derive(Clone, Copy)]
enum Client {
    Outside,
    Node,
    Alloc,
}

fn start(lab: &str) -> Result<Cluster> {
    let cluster = app::start_cluster(lab, 2)?;
    App { node: Some("n1"), ..App::named("caller") }.submit(&cluster)?;
    compare(&cluster, "the first version", "0", |name| run(&cluster, name, "", "v1"))?;
    Ok(cluster)
}

#[test]
#[ignore = "needs lab"]
fn every_way_finds_a_service_at_zero() -> Result<()> {
    let mut cluster = start("zeroway")?;
    let token = format!("Authorization: Bearer {}", cluster.servers[0].management_token()?);
    for (path, address, port) in CATALOGS {
        compare(&cluster, path, "200", |name| {
            let url = format!("http://127.0.0.1:{}", path.replace("NAME", name));
            let machine =
                if path.starts_with("4646") { &cluster.servers[0].machine } else { &cluster.nodes[0].machine };
            let reply = machine.run(&["curl", "-sS", "-m", "9", "-H", &token, &url])?;
            let found: Value = serde_json::from_str(&reply).with_context(|| format!("invalid JSON: {reply}"))?;
            let (address, port) =
                found.pointer(address).zip(found.pointer(port)).with_context(|| format!("no instance in {found}"))?;
            call(&cluster, name, Client::Node, &format!("get {address}:{port}"))
        })?;
    }
    for (way, client, script) in WAYS {
        compare(&cluster, way, "200", |name| call(&cluster, name, client, script))?;
    }
    compare(&cluster, "a dry run", "200", |name| {
        run(&cluster, name, "", "a dry run")?;
        call(&cluster, name, WAYS[0].1, WAYS[0].2)
    })?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "slow: waits three minutes for deployments and idle timeouts; needs lab"]
fn an_update_at_zero_is_deployed() -> Result<()> {
    let mut cluster = start("zeroupd")?;
    updates_are_deployed(&cluster)?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn only_use_keeps_a_service_awake() -> Result<()> {
    let mut cluster = start("zerouse")?;
    use_keeps_it_awake(&cluster)?;
    compare(&cluster, "a preflight", "204 and no decision", |name| {
        let before = state(&cluster, name)?["Count"].clone();
        let headers = "-H 'Origin: https://site.test' -H 'Access-Control-Request-Method: GET'";
        let status =
            call(&cluster, name, Client::Outside, &format!("get $NODE:9999/$S -X OPTIONS {headers}; sleep 1"))?;
        let is_unchanged = state(&cluster, name)?["Count"] == before;
        Ok(format!("{status} and {} decision", if is_unchanged { "no" } else { "a" }))
    })?;
    a_replaced_mesh_proxy_serves_its_held_calls(&mut cluster)?;
    a_pooled_connection_of_the_mesh_proxy_is_not_use(&cluster)?;
    cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "slow: waits for an idle timeout before each operation; needs lab"]
fn operations_change_nothing_at_zero() -> Result<()> {
    let mut cluster = start("zeroops")?;
    cluster.meshctl(&["operator", "snapshot", "save", &snapshot_file(&cluster)])?;
    for (what, operation) in OPERATIONS {
        wait_for_count(&cluster, "asleep", 0)?;
        operation(&mut cluster).context(what)?;
        App::named("awake").wait_until_routed(&cluster)?;
        for (way, client, script) in &WAYS[..2] {
            compare(&cluster, &format!("{way}, after {what}"), "200", |name| call(&cluster, name, *client, script))?;
        }
    }
    cluster.lab.passed();
    Ok(())
}

type Operation = fn(&mut Cluster) -> Result<()>;

const OPERATIONS: [(&str, Operation); 8] = [
    ("a garbage collection", |cluster| cluster.meshctl(&["system", "gc"]).map(drop)),
    ("a restore", |cluster| cluster.meshctl(&["operator", "snapshot", "restore", &snapshot_file(cluster)]).map(drop)),
    ("a canceled drain", |cluster| {
        cluster.meshctl(&["node", "drain", "-enable", "-detach", "-yes", "n2"])?;
        cluster.meshctl(&["node", "drain", "-disable", "-yes", "n2"]).map(drop)
    }),
    ("a change of the binary", |cluster| {
        let copy = cluster.lab.dir().join("meshctl");
        std::fs::copy(cluster.binary(), &copy)?;
        restart_with(cluster, Some(copy.display().to_string()))
    }),
    ("a return to the first binary", |cluster| restart_with(cluster, None)),
    ("a recovery onto a new server", recover),
    ("a CA rotation", |cluster| {
        wait_for("the rotation", TIMEOUT, || cluster.meshctl(&["operator", "ca", "rotate"]).map(|_| Some(())))
    }),
    ("a drain", |cluster| cluster.meshctl(&["node", "drain", "-enable", "-yes", "n2"]).map(drop)),
];

fn snapshot_file(cluster: &Cluster) -> String {
    cluster.lab.dir().join("zero.snap").display().to_string()
}

fn restart_with(cluster: &mut Cluster, binary: Option<String>) -> Result<()> {
    cluster.binary = binary;
    cluster.servers[0].process.take().map(Process::kill).transpose()?;
    cluster.resume_server(0)?;
    restart_agents(cluster)
}

/// Each gets a join token, in case the servers are new.
fn restart_agents(cluster: &mut Cluster) -> Result<()> {
    for node in 0..cluster.nodes.len() {
        cluster.nodes[node].agent.take().map(Process::kill).transpose()?;
        let token = wait_for("a join token", TIMEOUT, || cluster.token("agent").map(Some))?;
        cluster.start_agent(node, Some(&token))?;
    }
    Ok(())
}

fn recover(cluster: &mut Cluster) -> Result<()> {
    cluster.servers[0].process.take().map(Process::kill).transpose()?;
    cluster.restore_first_server(&snapshot_file(cluster))?;
    restart_agents(cluster)
}

/// Observes both services, one of them at zero.
fn compare(cluster: &Cluster, what: &str, expected: &str, observe: impl Fn(&str) -> Result<String>) -> Result<()> {
    for (name, min) in TWINS {
        if min == 0 && state(cluster, name).is_ok() {
            wait_for_count(cluster, name, 0)?;
        }
        let seen = observe(name).with_context(|| format!("{what}, {name}"))?;
        let status = || cluster.meshctl(&["job", "status", name]).unwrap_or_default();
        ensure!(seen == expected, "{what}: `{name}` gave {seen:?} instead of {expected:?}\n{}", status());
    }
    Ok(())
}

fn kernel_port(name: &str) -> u16 {
    if name == "awake" { 8001 } else { 8000 }
}

fn call(cluster: &Cluster, name: &str, client: Client, script: &str) -> Result<String> {
    let machine: Machine = match client {
        Client::Outside => cluster.client.clone(),
        Client::Node => cluster.nodes[0].machine.clone(),
        Client::Alloc => app::instance(cluster, "caller")?.network,
    };
    let vip = app::vip(cluster, name)?;
    let node = &cluster.nodes[0].address;
    machine.run(&[
        "sh",
        "-c",
        &format!("{HELPERS} S={name} PORT={} NODE={node} VIP={vip}; {script}", kernel_port(name)),
    ])
}

/// The exit code of `job run`, which does not wait for a version with canaries. A version `broken…` never gets healthy.
fn run(cluster: &Cluster, name: &str, update: &str, version: &str) -> Result<String> {
    let min = TWINS.iter().find(|(twin, _)| *twin == name).map_or(0, |(_, min)| *min);
    let group = format!(
        "scaling {{\n min = {min}\n max = 1\n auto {{\n idle_timeout = \"3s\"\n requests_in_flight = 9\n }}\n}}\nupdate {{\n{update}\n}}"
    );
    let route = format!("urlprefix-/{name} strip=/{name} cors_origins=https://site.test");
    let port = format!("urlprefix-:{} proto=tcp", kernel_port(name));
    // The status tells the versions apart.
    let status = if version == "v2" { "202" } else { "200" };
    let env = &[("LAB_STATUS", status)];
    let file = App { tags: &["blue", &route, &port], group: &group, env, ..App::named(name) }.write(cluster)?;
    let mut text = std::fs::read_to_string(&file)?;
    if version.starts_with("broken") {
        text = text.replace(r#"LAB_PORT  = "8080""#, r#"LAB_PORT = "1""#);
    }
    match version {
        "broken, with another route" => text = text.replace(&format!("urlprefix-/{name}"), "urlprefix-/other"),
        "broken, never at zero" => text = text.replace("min = 0", "min = 1"),
        "a dry run" => {
            // Without a count, a group keeps the one that it has.
            let lines: Vec<&str> = text.lines().filter(|line| !line.trim_start().starts_with("count")).collect();
            text = lines.join("\n").replace("auto {", "auto {\n dry_run = true");
        }
        _ => {}
    }
    std::fs::write(&file, text)?;
    let detach = format!("-detach={}", update.contains("canary"));
    let mut command = cluster.servers[0].machine.command(&[&cluster.binary(), "job", "run", &detach, &file]);
    Ok(command.output()?.status.code().unwrap_or(-1).to_string())
}

fn updates_are_deployed(cluster: &Cluster) -> Result<()> {
    let by_ingress = |name: &str| call(cluster, name, WAYS[0].1, WAYS[0].2);
    let deployment = |name: &str| api(cluster, &format!("/v1/job/{name}/deployment"));
    let wait_until = |name: &str, what: &str, is_reached: &dyn Fn(&Value) -> bool| {
        wait_for(what, TIMEOUT, || Ok(is_reached(&deployment(name)?).then_some(())))
    };

    compare(cluster, "a canary", "old and new, then 202", |name| {
        run(cluster, name, "canary = 1", "v2")?;
        wait_until(name, "a healthy canary", &|found| {
            found["TaskGroups"][name]["HealthyAllocs"] == 1 && found["TaskGroups"][name]["DesiredCanaries"] == 1
        })?;
        wait_for("the old version beside it", TIMEOUT, || Ok((by_ingress(name)? == "200").then_some(())))?;
        cluster.meshctl(&["job", "promote", "-detach", name])?;
        wait_until(name, "the deployment's end", &|found| found["Status"] == "successful")?;
        wait_for(
            "the old instance to stop",
            TIMEOUT,
            || Ok((app::instances(cluster, name)?.len() == 1).then_some(())),
        )?;
        Ok(format!("old and new, then {}", by_ingress(name)?))
    })?;

    compare(cluster, "a broken version", "1, then 202", |name| {
        let update = "auto_revert = true\n healthy_deadline = \"6s\"\n progress_deadline = \"9s\"";
        let code = run(cluster, name, update, "broken")?;
        wait_until(name, "the revert", &|found| found["Status"] == "successful")?;
        Ok(format!("{code}, then {}", by_ingress(name)?))
    })?;
    for version in ["broken, with another route", "broken, never at zero"] {
        compare(cluster, version, "202", |name| {
            run(cluster, name, "canary = 1\n healthy_deadline = \"6s\"\n progress_deadline = \"9s\"", version)?;
            wait_until(name, "the failure", &|found| found["Status"] == "failed")?;
            if name == "asleep" && version.ends_with("route") {
                wait_for_count(cluster, name, 0)?;
            }
            by_ingress(name)
        })?;
    }
    // The twin that was asleep is not any more.
    run(cluster, "asleep", "", "v2")?;
    compare(cluster, "a plain update", "0", |name| run(cluster, name, "", "v1"))
}

/// Each of these lasts much longer than `idle_timeout`, and nothing stops meanwhile.
fn use_keeps_it_awake(cluster: &Cluster) -> Result<()> {
    let direct = "get $VIP >/dev/null; sleep 1; to=$(ask $S.service.consul):8080";
    let uses = [
        ("a silent request", Client::Outside, "get \"$NODE:9999/$S/work/8000\" -X POST".to_owned()),
        (
            "short calls of a node",
            Client::Node,
            format!("{direct}; for i in $(seq 8); do sleep 1; status=$(get $to); done; echo -n $status"),
        ),
        (
            "a node's silent request, late in the idle time",
            Client::Node,
            format!("{direct}; sleep 0.5; get $to/work/8000"),
        ),
        (
            "an idle connection",
            Client::Outside,
            "get $NODE:$PORT; bash -c \"exec 3<>/dev/tcp/$NODE/$PORT; sleep 8\"".to_owned(),
        ),
    ];
    for (what, client, script) in uses {
        wait_for_count(cluster, "asleep", 0)?;
        let status = call(cluster, "asleep", client, &script)?;
        let state = state(cluster, "asleep")?;
        ensure!(status == "200" && state["Count"] == 1, "{what} got {status}: {state}");
    }
    Ok(())
}

fn a_replaced_mesh_proxy_serves_its_held_calls(cluster: &mut Cluster) -> Result<()> {
    mesh::set_mode(cluster, None, "strict")?;
    compare(cluster, "a strict mesh", "200", |name| call(cluster, name, WAYS[2].1, WAYS[2].2))?;
    call(cluster, "asleep", Client::Alloc, "get $VIP; bash -c \"exec 3<>/dev/tcp/${VIP%:*}/${VIP#*:}; sleep 8\"")?;
    ensure!(state(cluster, "asleep")?["Count"] == 1, "a silent connection through the mesh was not use");
    wait_for_count(cluster, "asleep", 0)?;

    // Nothing wakes the service until an agent runs again, and that replaces the proxy because its binary is another.
    let caller = app::instance(cluster, "caller")?.network;
    let target = app::vip(cluster, "asleep")?;
    let upgraded = cluster.lab.dir().join("meshctl");
    std::fs::copy(cluster.binary(), &upgraded)?;
    cluster.nodes[0].agent.take().map(Process::stop).transpose()?;
    let get = move || anyhow::Ok(netns::http::Connection::open(target, Duration::from_secs(50))?.get("/")?.status);
    let held = caller.enter(get)?;
    cluster.binary = Some(upgraded.display().to_string());
    cluster.start_agent(0, None)?;
    let status = held.join().ok().flatten().transpose()?;
    ensure!(status == Some(200), "the held call got {status:?}");
    Ok(())
}

fn a_pooled_connection_of_the_mesh_proxy_is_not_use(cluster: &Cluster) -> Result<()> {
    mesh::write_config(cluster, "Kind = \"service-defaults\"\nName = \"asleep\"\nProtocol = \"http\"")?;
    wait_for_count(cluster, "asleep", 0)?;
    ensure!(call(cluster, "asleep", Client::Alloc, "get $VIP/work/50; sleep 1; get $VIP/work/50")? == "200200");
    // The pool keeps the connection for a minute.
    wait_for("the stop", Duration::from_secs(45), || Ok((state(cluster, "asleep")?["Count"] == 0).then_some(())))
}
