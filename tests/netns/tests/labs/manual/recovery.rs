//! Builds the cluster guide's cluster, and runs each procedure of the recovery page on it, under load and with a database.
//! The tasks and their clients must notice nothing.

use super::{Guided, page};
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::traffic::http_load::Load;
use netns::{Lab, Process, artifacts, wait_for};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};

const PAGE: &str = "docs/operate/backup.md";
const DIG: &str = "dig +short @127.0.0.1 -p 8600";
const NODES: [&str; 2] = ["n1", "n2"];

#[test]
#[ignore = "needs lab, busybox, nginx, postgresql"]
fn the_cluster_guide_and_the_recovery_page_work_as_written() -> Result<()> {
    let mut lab = Lab::new("guide")?;
    recover_in_every_way(&lab)?;
    lab.passed();
    Ok(())
}

fn recover_in_every_way(lab: &Lab) -> Result<()> {
    let mut cluster = Guided::by_cluster_guide(lab)?;
    create_volume(&cluster, "data")?;
    let job = artifacts::repository_file("tests/netns/tests/labs/manual/db.nomad.hcl");
    cluster.host("s1")?.run(&format!("meshctl job run '{job}'"))?;
    cluster.follow_all(&page::read_section(PAGE, "Back up")?)?;
    create_volume(&cluster, "newer-than-the-snapshot")?;
    let mut clients = Clients::start(&cluster, &["web"])?;
    let before = seen_by_tasks(&cluster)?;

    cluster.follow_all(&page::read_section(PAGE, "Restore a running cluster")?)?;
    clients.check("the restore")?;
    expect_unchanged(&cluster, &before)?;

    lose(&cluster, &["s2", "s3"])?;
    cluster.follow_all(&page::read_section(PAGE, "Most servers are lost")?)?;
    clients.check("the loss of two servers")?;
    expect_unchanged(&cluster, &before)?;

    // The snapshot knows none of the allocations that the clients use from here on, except the database's.
    drop(clients);
    change_jobs(&cluster)?;
    let mut clients = Clients::start(&cluster, &["web", "late"])?;
    let before = seen_by_tasks(&cluster)?;

    lose(&cluster, &["s1", "s2", "s3"])?;
    cluster.follow_all(&page::read_section(PAGE, "1. Create the new cluster")?)?;
    let steps = page::read_section(PAGE, "2. Move the nodes over")?;
    let [create_token, move_node, list_nodes] = &steps[..] else { anyhow::bail!("the page has other steps") };
    cluster.follow_on("s1", create_token)?;
    for node in NODES {
        cluster.follow_on(node, move_node)?;
        let is_ready = format!("meshctl node status | grep -w {node} | grep -w ready");
        wait_for(&is_ready, START_TIMEOUT, || cluster.host("s1")?.run(&is_ready).map(Some))?;
        clients.check(&format!("the move of {node}"))?;
    }
    cluster.follow_on("s1", list_nodes)?;
    cluster.follow_all(&page::read_section(PAGE, "3. Give up missing nodes")?)?;
    expect_state(&cluster, "late", "Degraded")?;
    cluster.follow_all(&page::read_section(PAGE, "4. Accept newer jobs")?)?;
    cluster.follow_all(&page::read_section(PAGE, "5. Take over the stores")?)?;
    for job in ["hello", "late", "db"] {
        expect_state(&cluster, job, "Healthy")?;
    }
    expect_unchanged(&cluster, &before)?;
    clients.check("the recovery")?;

    revert_state_file(&cluster, "n1")?;
    expect_unchanged(&cluster, &before)?;
    clients.check("the revert of a node's state")?;

    let keys: Value =
        serde_json::from_str(&cluster.host("s1")?.run("meshctl operator api /v1/operator/keyring/keys")?)?;
    cluster.copied.push(("KEY_ID", keys[0]["KeyID"].as_str().context("no signing key")?.to_owned()));
    cluster.follow_all(&page::read_section(PAGE, "After a compromise")?)?;
    clients.check("the retirement of the lost cluster's keys")
}

/// Replaces the allocations of `hello`, and adds a job on the node that joins last.
fn change_jobs(cluster: &Guided<'_>) -> Result<()> {
    let on_n2 = r#"constraint {\nattribute = "${node.unique.name}"\nvalue = "n2"\n}"#;
    let script = format!(
        r#"cd /run
           sed 's/driver = "docker"/&\nenv {{ VERSION = "2" }}/' hello.nomad.hcl >new.nomad.hcl
           sed 's/"hello"/"late"/; s/"web"/"late"/; s/8080/8081/; s/count = 2/{on_n2}/' hello.nomad.hcl >late.nomad.hcl
           meshctl job run -detach new.nomad.hcl
           meshctl job run -detach late.nomad.hcl"#
    );
    cluster.host("s1")?.run(&script)?;
    ["hello", "late"].into_iter().try_for_each(|job| expect_state(cluster, job, "Healthy"))
}

fn expect_state(cluster: &Guided<'_>, job: &str, state: &str) -> Result<()> {
    wait_for(&format!("{job} to be {state}"), START_TIMEOUT, || {
        let status = cluster.host("s1")?.run(&format!("meshctl job status {job}"))?;
        ensure!(status.lines().any(|line| line.starts_with("State") && line.contains(state)), "{status}");
        Ok(Some(()))
    })
}

/// Puts back a copy of the agent's state that is three sessions old.
fn revert_state_file(cluster: &Guided<'_>, node: &str) -> Result<()> {
    let state = "/var/lib/meshctl/agent/state.redb";
    let copy = format!("cp {state} /run/state.copy");
    let put_back = format!("cp /run/state.copy {state}");
    for (number, while_stopped) in [&copy, "true", "true", &put_back].into_iter().enumerate() {
        let script = format!("systemctl stop meshctl; {while_stopped}; systemctl start meshctl");
        let agent =
            cluster.host(node)?.spawn(&format!("{node}-restart{number}"), &format!("{script}; sleep infinity"))?;
        wait_for(&format!("a session after `{script}`"), START_TIMEOUT, || {
            let log = agent.log();
            ensure!(log.contains("session opened"), "the agent's log:\n{log}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

fn create_volume(cluster: &Guided<'_>, name: &str) -> Result<()> {
    let on_n2 = r#"constraint {\nattribute = "${node.unique.name}"\nvalue = "n2"\n}"#;
    let file = format!(r#"type = "host"\nname = "{name}"\nparameters {{ mode = "0777" }}\n{on_n2}\n"#);
    cluster
        .host("s1")?
        .run(&format!("printf '{file}' >/run/volume.hcl; meshctl volume create /run/volume.hcl"))
        .map(drop)
}

/// Ends these servers abruptly, and empties their disks.
fn lose(cluster: &Guided<'_>, servers: &[&str]) -> Result<()> {
    for server in servers {
        let script = "systemctl kill --signal KILL meshctl-server; find /var/lib/meshctl/server -mindepth 1 -delete";
        cluster.host(server)?.run(script)?;
    }
    Ok(())
}

/// What the tasks hold or were told: their processes, addresses, names, volumes, and what verifies their identities.
fn seen_by_tasks(cluster: &Guided<'_>) -> Result<Value> {
    let read = |path: &str| -> Result<Value> {
        Ok(serde_json::from_str(&cluster.host("s1")?.run(&format!("meshctl operator api '{path}'"))?)?)
    };
    let columns = |list: &Value, pointers: &[&str]| -> Result<Vec<String>> {
        let row =
            |row: &Value| json!(pointers.iter().map(|pointer| row.pointer(pointer)).collect::<Vec<_>>()).to_string();
        let mut rows: Vec<String> = list.as_array().context("not a list")?.iter().map(row).collect();
        rows.sort();
        Ok(rows)
    };
    let mut names = Vec::new();
    for node in NODES {
        let script = format!(
            "for name in web db late web.service db.service late.service; do {DIG} $name.cluster A $name.cluster AAAA; done"
        );
        names.push(cluster.host(node)?.run(&format!("{script} | sort"))?);
    }
    let started = ["/TaskStates/server/StartedAt", "/TaskStates/postgres/StartedAt"];
    let mut running = read("/v1/allocations")?;
    running.as_array_mut().context("not a list")?.retain(|alloc| alloc["ClientStatus"] != "complete");
    Ok(json!({
        "allocations": columns(&running, &["/ID", "/ClientStatus", "/DesiredStatus", started[0], started[1]])?,
        "volumes": columns(&read("/v1/volumes?type=host")?, &["/ID", "/Name", "/PluginID", "/State"])?,
        "signing keys": columns(&read("/v1/operator/keyring/keys")?, &["/KeyID"])?,
        "trust domain": read("/v1/connect/ca/roots")?["TrustDomain"],
        "names": names,
    }))
}

/// Nodes report again after each procedure, so the servers' view takes a moment.
fn expect_unchanged(cluster: &Guided<'_>, before: &Value) -> Result<()> {
    wait_for("the same view as before", START_TIMEOUT, || {
        let now = seen_by_tasks(cluster)?;
        ensure!(now == *before, "before: {before:#}\nnow: {now:#}");
        Ok(Some(()))
    })
}

/// Programs on the nodes that call services through the mesh, on new and on open connections.
struct Clients {
    loads: Vec<Load>,
    /// One session of the database, from the other node. It ends at its first error.
    session: Process,
}

impl Clients {
    fn start(cluster: &Guided<'_>, services: &[&str]) -> Result<Self> {
        let address = |service: &str| -> Result<IpAddr> {
            Ok(cluster.host("n1")?.run(&format!("{DIG} {service}.cluster"))?.trim().parse()?)
        };
        let mut loads = Vec::new();
        for service in services {
            for node in NODES {
                loads.push(Load::patient(
                    4,
                    &cluster.host(node)?.machine,
                    SocketAddr::new(address(service)?, 5678),
                    20,
                )?);
            }
        }
        let script = format!(
            "printf 'create table if not exists rows (n serial);\\ninsert into rows default values \\\\watch 0.1\\n' >/run/rows.sql
             exec psql -X -v ON_ERROR_STOP=1 -h {} -U lab -f /run/rows.sql postgres",
            address("db")?
        );
        Ok(Self { loads, session: cluster.host("n1")?.spawn("psql", &script)? })
    }

    /// Lets the clients go on for a while, and checks that nothing has failed.
    fn check(&mut self, after: &str) -> Result<()> {
        for load in &self.loads {
            load.wait_for(40, START_TIMEOUT)?;
            let counts = load.take();
            ensure!(counts.failures == 0 && counts.connections_lost == 0, "after {after}: {counts:?}");
        }
        ensure!(self.session.ended()?.is_none(), "the database session ended after {after}: {}", self.session.log());
        Ok(())
    }
}
