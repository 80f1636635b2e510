//! No diagnostic command complains about a healthy cluster, with any of its options.

use super::{finish, start_apps, wire, with_requests, write};
use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::scenarios::Scenarios;
use netns::{Cluster, ClusterOptions, Machine, artifacts, mesh, wait_for};

const OPTIONS: ClusterOptions = ClusterOptions { servers: 1, nodes: 2 };

const APPS: [App<'_>; 4] = [
    App { tags: &["urlprefix-/web"], calls: &["db", "cache"], node: Some("n1"), ..App::named("web") },
    App { tags: &["urlprefix-/cron"], host_port: Some(7420), node: Some("n1"), ..App::named("cron") },
    App { tags: &["urlprefix-/db", "urlprefix-:5432 proto=tcp"], node: Some("n2"), ..App::named("db") },
    App { host_port: Some(7421), node: Some("n2"), ..App::named("cache") },
];

/// Each command, with its arguments for several runs. Together, these have to use every option of its help.
const COMMANDS: &[(&str, &[&str])] = &[
    ("route", &["", "db", "--node n2", "--cluster", "--json"]),
    ("route list", &["", "--node n1", "--cluster", "--json"]),
    ("route show", &["cache", "--node n1 web", "--cluster db", "--json db"]),
    ("route plain", &["", "--window 10s db", "--json"]),
    ("route watch", &["--count 1 --interval 1s --cluster", "--count 1 --node n1 --json db"]),
    ("route top", &["--count 1 --interval 1s --cluster", "--count 1 --node n2 --json db"]),
    (
        "route tap",
        &[
            "--cluster --only requests --client 10.78.0.0/24 --method GET --path /web --status 2xx --limit 1",
            "--node n1 --route /web --min-duration 1us --rate 10 --limit 1 --json",
            "--only requests --failed --duration 1s",
        ],
    ),
    (
        "route trace",
        &[
            "--cluster --header X-Test:1 http://lab.test/web",
            "--node n1 http://lab.test/db",
            "--node n1 db",
            "--node n1 --from web db",
            "--node n1 --from web cache",
            "--node n1 --from web --path /a --method POST db",
            "--node n1 --from web --json cache",
            "--node n2 --src 10.77.0.11:40000 cache",
            "--node n1 --src 10.78.0.2:40000 --dst 10.77.0.11:5432 --proto tcp",
            "--node n1 --src 10.78.0.2:40000 --dst 10.77.0.11:5432 --established",
            "--try --node n1 http://lab.test/db",
            "--try --from web db",
            "--try --from web --json cache",
        ],
    ),
    (
        "route flows",
        &[
            "--node n2",
            "--node n2 --client 10.78.0.2 --dialled 10.77.0.11 --backend 10.77.0.12 --port 7421 --json",
            "--node n1 --follow --service db --verdict led --every 1 --limit 1",
        ],
    ),
    ("route drops", &["--node n1", "--node n2", "--node n1 --all --json"]),
    ("job status", &["", "shop", "--short shop", "--evals shop", "--json shop"]),
    ("alloc status", &["ALLOC", "--short ALLOC", "--stats --verbose ALLOC", "--json ALLOC"]),
    ("deployment status", &["DEPLOYMENT", "--monitor DEPLOYMENT", "--json DEPLOYMENT"]),
    ("mesh status", &["", "--json"]),
    ("intention suggest", &["", "--window 1m --format config db", "--json"]),
    ("top", &["--once --interval 1s --sort memory --node n1 --job shop", "--json --interval 1s"]),
    ("operator autopilot state", &["", "--json"]),
];

/// These have further options, which only select and page a list, or change the cluster.
const OTHER_LINES: &[&str] = &[
    "node status",
    "node status --allocs --os",
    "node status --stats --verbose n1",
    "node status --short n2",
    "operator nodes",
    "service info db",
    "intention check web db",
];

/// These run on a node, because they are about its machine.
const LOCAL_COMMANDS: &[(&str, &[&str])] = &[
    ("dns", &["db.cluster", "--type SRV --server 127.0.0.1:8600 cache.service.cluster", "--json web.cluster"]),
    ("doctor", &["--uplink eth0 --servers 10.77.0.21", "--uplink eth0 --config CONFIG --try-xdp --json"]),
];

/// In lower case. JSON has these words in its keys, so a problem counts there only if it has a text.
const COMPLAINTS: &[&str] = &[
    "problem:",
    " problem ",
    "notice:",
    "warning:",
    "causes\n",
    "failing calls",
    "refusals\n",
    "dropped (",
    " dropped ",
    "denied by",
    "lags behind",
    "degraded",
    "critical",
    "failed to",
    "unhealthy:",
    " is slow",
];
const JSON_COMPLAINTS: &[&str] = &[
    "\"problems\":[\"",
    "\"notices\":[\"",
    "\"failing\":true",
    "\"causes\":[{",
    "dropped(",
    "\"problem\",",
    "\"waiting\":[{",
];

/// From where, and with which connection options, the commands are run.
struct Client {
    machine: Machine,
    options: Vec<String>,
}

#[test]
#[ignore = "slow: runs about 300 commands, some of which load kernel programs; needs lab"]
fn no_command_complains_about_a_healthy_cluster() -> Result<()> {
    let mut cluster = Cluster::create("healthy", OPTIONS)?;
    start(&mut cluster, "")?;
    let token = vec!["-token".to_owned(), cluster.servers[0].management_token()?];
    let clients = [
        Client { machine: cluster.servers[0].machine.clone(), options: Vec::new() },
        Client { machine: cluster.nodes[0].machine.clone(), options: token },
    ];
    every_option_is_used(&cluster)?;
    check(cluster, &clients)
}

#[test]
#[ignore = "slow: runs about 300 commands, some of which load kernel programs; needs lab"]
fn no_command_complains_about_a_healthy_cluster_with_tls() -> Result<()> {
    let mut cluster = Cluster::create("healthytls", OPTIONS)?;
    let addresses = ["10.77.0.21", "10.77.0.11", "10.77.0.12"];
    let made = rcgen::generate_simple_self_signed(addresses.map(str::to_owned))?;
    let certificate = write(&cluster, "api.pem", &made.cert.pem())?;
    let key = write(&cluster, "api.key", &made.signing_key.serialize_pem())?;
    let tls = format!("tls {{\n  http = true\n  cert_file = {certificate:?}\n  key_file = {key:?}\n}}\n");
    start(&mut cluster, &tls)?;
    let token = cluster.servers[0].management_token()?;
    let clients = [addresses[0], addresses[1]].map(|address| {
        let options = ["-address", &format!("https://{address}:4646"), "-ca-cert", &certificate, "-token", &token];
        Client { machine: cluster.client.clone(), options: options.map(str::to_owned).into() }
    });
    check(cluster, &clients)
}

/// `settings` are for servers and agents.
fn start(cluster: &mut Cluster, settings: &str) -> Result<()> {
    let of_servers = settings;
    let of_agents = settings.to_owned() + &app::volume_settings()?;
    let of_servers = write(cluster, "server.hcl", of_servers)?;
    cluster.server_flags = ["--node-api", "everything", "--config", &of_servers].map(str::to_owned).into();
    cluster.agent_flags = vec!["--config".to_owned(), write(cluster, "agent.hcl", &of_agents)?];
    cluster.stop_captures();
    cluster.start_servers()?;
    cluster.start_agents()
}

fn every_option_is_used(cluster: &Cluster) -> Result<()> {
    for (command, runs) in COMMANDS.iter().chain(LOCAL_COMMANDS) {
        let help = cluster.meshctl(&Vec::from_iter(command.split(' ').chain(["-h"])))?;
        let options = help.lines().filter_map(|line| line.strip_prefix("      --")?.split(' ').next());
        for option in options.map(|name| format!("--{name}")) {
            let is_used = runs.iter().any(|run| run.split(' ').any(|word| word == option));
            ensure!(is_used, "no run of `{command}` has {option}");
        }
    }
    Ok(())
}

fn check(cluster: Cluster, clients: &[Client]) -> Result<()> {
    start_apps(&cluster, "shop", &APPS)?;
    cluster.meshctl(&["intention", "create", "web", "db"])?;
    let deployment = wait_for("the deployment's end", mesh::TIMEOUT, || {
        Ok(Some(mesh::api(&cluster, "/v1/job/shop/deployment")?).filter(|found| found["Status"] == "successful"))
    })?;
    let alloc = app::instance(&cluster, "web")?.alloc_id;
    let config = write(&cluster, "doctor.hcl", "client {}\n")?;
    let deployment = deployment["ID"].as_str().context("a deployment without an ID")?;
    let lines = |commands: &[(&str, &[&str])]| -> Vec<String> {
        let lines = commands.iter().flat_map(|(command, runs)| runs.iter().map(move |run| format!("{command} {run}")));
        lines
            .map(|line| line.replace("ALLOC", &alloc).replace("DEPLOYMENT", deployment).replace("CONFIG", &config))
            .collect()
    };
    let local = Client { machine: cluster.nodes[0].machine.clone(), options: Vec::new() };

    let scenarios = Scenarios::from_env();
    scenarios.run("families", || names_have_only_the_family_that_listens(&local));
    for mode in ["off", "strict"] {
        mesh::set_mode(&cluster, None, mode)?;
        with_requests(&cluster, &["/web", "/cron"], || {
            scenarios.run(&format!("wire, {mode}"), || wire::trace_and_plain_agree_with_the_wire(&cluster, mode));
            let everywhere = [lines(COMMANDS), OTHER_LINES.iter().map(|line| (*line).to_owned()).collect()].concat();
            let runs =
                clients.iter().map(|client| (client, everywhere.clone())).chain([(&local, lines(LOCAL_COMMANDS))]);
            for (client, lines) in runs {
                for line in lines {
                    scenarios.run(&format!("{line}, mesh {mode}"), || client.expect_no_complaint(&line));
                }
            }
            Ok(())
        })?;
    }
    finish(cluster, scenarios)
}

/// `lab-app` listens on IPv4 only.
fn names_have_only_the_family_that_listens(node: &Client) -> Result<()> {
    ["db.cluster", "cache.cluster", "db.service.cluster"].iter().try_for_each(|name| {
        let lookup = |kind| node.machine.run(&["dig", "+short", "@127.0.0.1", "-p", "8600", name, kind]);
        wait_for(&format!("{name} to have an A record only"), mesh::TIMEOUT, || {
            Ok((!lookup("A")?.is_empty() && lookup("AAAA")?.is_empty()).then_some(()))
        })
    })
}

impl Client {
    fn expect_no_complaint(&self, line: &str) -> Result<()> {
        let binary = artifacts::binary();
        // The mesh proxy carries all calls of a strict service, so the kernel may have no flow to show.
        let follows = line.contains("--follow");
        let options = self.options.iter().map(String::as_str);
        let words: Vec<&str> = ["timeout", if follows { "15" } else { "60" }, &binary]
            .into_iter()
            .chain(options)
            .chain(line.split_whitespace())
            .collect();
        let output = self.machine.command(&words).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // The lab has no container engine.
        let text: String = text.split_inclusive('\n').filter(|line| !line.contains("container engine")).collect();
        let (searched, complaints) = match line.contains("--json") {
            true => (text.to_lowercase().split_whitespace().collect(), JSON_COMPLAINTS),
            false => (text.to_lowercase(), COMPLAINTS),
        };
        let complaint = complaints.iter().find(|complaint| searched.contains(**complaint));
        let place =
            format!("on {} at {:?}", self.machine.name(), self.options.iter().find(|word| word.contains("://")));
        ensure!(
            output.status.success() || follows && output.status.code() == Some(124),
            "`{line}` {place} has ended with {}:\n{text}",
            output.status
        );
        ensure!(complaint.is_none(), "`{line}` {place} says {complaint:?}:\n{text}");
        Ok(())
    }
}
