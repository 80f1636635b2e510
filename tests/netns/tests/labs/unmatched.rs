//! `meshctl route` lists the calls that match nothing, and `route trace -try` stops at the step that is broken.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::cluster::START_TIMEOUT;
use netns::{Cluster, artifacts, wait_for};

const WEB_TAGS: [&str; 7] = [
    "urlprefix-auth.example/ auth=staff",
    "urlprefix-ping.example/ redirect=301,http://pong.example/",
    "urlprefix-pong.example/ redirect=301,http://ping.example/",
    "urlprefix-shop.test/",
    "urlprefix-tls.test/ proto=https",
    "urlprefix-https://scheme.example/",
    "urlprefix-:7000 proto=tcp",
];

/// Both outputs, and whether the command has succeeded.
fn meshctl(cluster: &Cluster, line: &str) -> Result<(String, bool)> {
    let output = cluster.servers[0].machine.command(&[&artifacts::binary()]).args(line.split(' ')).output()?;
    Ok((String::from_utf8([output.stdout, output.stderr].concat())?, output.status.success()))
}

fn fails(cluster: &Cluster, call: &str, step: &str, cause: &str) -> Result<()> {
    wait_for(call, START_TIMEOUT, || {
        let (text, is_success) = meshctl(cluster, &format!("route trace -try {call}"))?;
        let failed = text.lines().find(|line| line.contains("FAILED")).with_context(|| text.clone())?;
        ensure!(!is_success && failed.starts_with(step) && failed.contains(cause), "{text}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs lab, nft"]
fn the_step_at_which_a_call_fails_is_named() -> Result<()> {
    let mut cluster = app::start_cluster("unmatched", 2)?;
    let apps = [
        App { tags: &WEB_TAGS, node: Some("n1"), ..App::named("web") },
        App { node: Some("n2"), ..App::named("caller") },
        App { host_port: Some(7001), node: Some("n1"), calls: &["wbe"], ..App::named("typo") },
        App {
            tags: &["urlprefix-slow.example/ response_timeout=100ms"],
            env: &[("LAB_DELAY_MS", "500")],
            ..App::named("slow")
        },
        App { meta: &[("mesh.allow", "192.0.2.1")], ..App::named("listed") },
        App { meta: &[("mesh.intentions", "enforce")], ..App::named("guarded") },
    ];
    app::submit_together(&cluster, "apps", &apps)?;
    apps.iter().try_for_each(|app| app.wait_until_routed(&cluster))?;
    for call in ["http://shop.test/", "-from caller http://web.cluster/", "web", ":7000", "web.service.consul"] {
        wait_for(call, START_TIMEOUT, || {
            let (text, is_success) = meshctl(&cluster, &format!("route trace -try {call}"))?;
            ensure!(is_success && text.contains("answer") && !text.contains(" check "), "{text}");
            Ok(Some(()))
        })?;
    }
    unmatched_calls_are_listed(&cluster)?;
    a_token_reaches_only_what_it_may_read(&cluster)?;

    cluster.meshctl(&["intention", "create", "-deny", "caller", "guarded"])?;
    cluster.meshctl(&["kv", "put", "fabio/config/loop", "route add loop loop.example/ http://127.0.0.1:9999/"])?;
    App { tags: &["urlprefix-nowhere.example/"], node: Some("n9"), ..App::named("unplaced") }.submit(&cluster)?;
    let listening = cluster.nodes[1].machine.enter(|| std::net::TcpListener::bind("0.0.0.0:7100"))?;
    let _other_program = listening.join().ok().flatten().context("failed to enter n2")??;
    App { tags: &["urlprefix-:7100 proto=tcp"], node: Some("n1"), ..App::named("late") }.submit(&cluster)?;
    for (call, step, cause) in [
        (":7100", "listener", "on n2, port 7100 is in use by another program"),
        ("http://loop.example/", "answer", "leads back"),
        ("http://nowhere.example/", "route", "`unplaced` has this route"),
        ("http://auth.example/", "route", "no auth scheme `staff`"),
        ("http://ping.example/", "route", "in a circle"),
        ("-src 192.0.2.1 web", "policy", "`client.vip_clients`"),
        ("udp://:7000", "listener", "proto=udp"),
        ("-from caller http://wbe.cluster/", "name", "`web.cluster`"),
        ("web.cluster:81", "listener", "has port 80, not 81"),
        ("http://web.service.consul/", "listener", "whose port is 8080"),
        (":7002", "listener", ":7000/tcp of `web`"),
        ("http://scheme.example/", "route", "must not have a scheme"),
        ("-from caller listed", "policy", "`mesh.allow`"),
        ("-from caller guarded", "policy", "`caller => guarded`"),
        ("http://tls.test/", "TLS", "remove `proto=https`"),
        ("http://slow.example/", "answer", "`response_timeout=100ms`"),
    ] {
        fails(&cluster, call, step, cause)?;
    }
    let firewall = "table ip wall { chain in { type filter hook input priority 0; iifname != lo tcp dport { 7001, 9999 } drop; }; }";
    cluster.nodes[0].machine.run(&["nft", firewall])?;
    fails(&cluster, "http://shop.test/", "listener", "runs on n1")?;
    fails(&cluster, "-from caller typo", "path", "TCP port 7001")?;
    cluster.lab.passed();
    Ok(())
}

fn unmatched_calls_are_listed(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0].address;
    let caller = app::instance(cluster, "caller")?.network;
    let wrong_port = format!("{}:81", app::vip(cluster, "web")?.ip());
    wait_for("the unmatched calls", START_TIMEOUT, || {
        cluster.client.run(&[
            "curl",
            "-s",
            "-H",
            "Host: shop.tset",
            &format!("{node}:9999/a/b/secret?secret"),
            &format!("{node}:7001"),
        ])?;
        ensure!(caller.run(&["curl", "-s", "-m", "0.5", &wrong_port]).is_err());
        let text = cluster.meshctl(&["route"])?;
        for words in [
            ["typo", "wbe.cluster", "`web.cluster`"],
            ["caller", "web.cluster:81", "port 80"],
            ["<outside>", "shop.tset/a/b/ ", "shop.test/"],
        ] {
            ensure!(text.lines().any(|line| words.iter().all(|word| line.contains(word))), "{text}");
        }
        Ok(Some(()))
    })
}

fn a_token_reaches_only_what_it_may_read(cluster: &Cluster) -> Result<()> {
    cluster.meshctl(&["namespace", "apply", "other"])?;
    let mut flags = Vec::new();
    for (namespace, policy) in [("default", "read"), ("other", "write")] {
        let file = cluster.lab.dir().join("policy.hcl");
        std::fs::write(&file, format!("namespace {namespace:?} {{ policy = {policy:?} }}"))?;
        cluster.meshctl(&["acl", "policy", "apply", namespace, &file.to_string_lossy()])?;
        let token: serde_json::Value =
            serde_json::from_str(&cluster.meshctl(&["acl", "token", "create", "-json", "-policy", namespace])?)?;
        flags.push(format!("-namespace {namespace} -token {}", token["SecretID"].as_str().context("no secret")?));
    }
    let (text, is_success) = meshctl(cluster, &format!("route trace -try {} -from caller web", flags[0]))?;
    ensure!(!is_success && text.contains("alloc-exec"), "{text}");
    let (text, _) = meshctl(cluster, &format!("route trace -try {} http://web.cluster/", flags[0]))?;
    ensure!(text.contains("no request is sent") && !text.contains("status"), "{text}");
    for call in ["http://shop.test/", "http://web.cluster/", ":7000", "http://127.0.0.1:4646/"] {
        let (text, _) = meshctl(cluster, &format!("route trace -try {} {call}", flags[1]))?;
        ensure!(
            !text.contains("answer")
                && !text.contains("`web`")
                && (text.contains("not called") || text.contains("no service")),
            "{text}"
        );
    }
    let (text, _) = meshctl(cluster, &format!("route unmatched {}", flags[1]))?;
    ensure!(text.starts_with("No unmatched calls"), "{text}");
    Ok(())
}
