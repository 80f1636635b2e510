//! Tasks resolve the cluster's names in each kind of network, and all other names as their nameservers do.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::cluster::START_TIMEOUT;
use netns::docker::{Engine, IMAGE};
use netns::mesh::api;
use netns::{Cluster, wait_for};

const NAMESERVER: &str = "10.77.0.53";
/// Each with its network mode, and the `config` of a container.
const GROUPS: [(&str, &str, Option<&str>); 5] = [
    ("exec-host", "host", None),
    ("exec-bridge", "bridge", None),
    ("engine-own", "host", Some("")),
    ("engine-host", "host", Some("network_mode = \"host\"")),
    ("engine-bridge", "bridge", Some("")),
];
/// The file has to be right from the start. The last name is that of a Consul behind the nameserver.
const SCRIPT: &str = "grep -q 'nameserver 127' /etc/resolv.conf || sleep 600; \
                      while sleep 1; do for name in web.cluster web.service.consul mail old.service.consul; do \
                      busybox nslookup -type=a $name; done > /local/new; mv /local/new /local/answers; done";

fn group((name, mode, container): (&str, &str, Option<&str>)) -> String {
    let (driver, config) =
        container.map_or(("exec", String::new()), |more| ("docker", format!("image = {IMAGE:?}\n{more}")));
    format!(
        "group {name:?} {{\nnetwork {{\nmode = {mode:?}\ndns {{\nservers = [{NAMESERVER:?}]\nsearches = [\"corp.test\"]\n}}\n}}\n\
         task {name:?} {{\ndriver = {driver:?}\nkill_signal = \"SIGKILL\"\nconfig {{\n{config}\ncommand = \"/bin/sh\"\n\
         args = [\"-c\", {SCRIPT:?}]\n}}\n}}\n}}\n"
    )
}

/// Callers without an address of their own: no intention applies, and a container has the node's overlay address.
fn policies_are_judged_as_the_kernel_does(cluster: &Cluster) -> Result<()> {
    let enforcing = App { meta: &[("mesh.intentions", "enforce")], ..App::named("enforcing") };
    let listing = App { meta: &[("mesh.allow", "10.64.0.0/10")], ..App::named("listing") };
    app::submit_together(cluster, "guarded", &[enforcing, listing])?;
    cluster.meshctl(&["intention", "create", "-deny", "*", "enforcing"])?;
    for (caller, url) in [("exec-host", "http://enforcing.cluster/"), ("engine-own", "http://listing.cluster/")] {
        wait_for(url, START_TIMEOUT, || cluster.meshctl(&["route", "trace", "-try", "-from", caller, url]).map(Some))?;
    }
    Ok(())
}

fn the_first_call_of_a_container_arrives(cluster: &Cluster) -> Result<()> {
    let job = format!(
        "job \"first\" {{\ntype = \"batch\"\ngroup \"first\" {{\nrestart {{ attempts = 0 }}\nreschedule {{ attempts = 0 }}\n\
         network {{\ndns {{ servers = [{NAMESERVER:?}] }}\n}}\ntask \"first\" {{\ndriver = \"docker\"\nconfig {{\n\
         image = {IMAGE:?}\ncommand = \"/bin/sh\"\nargs = [\"-c\", \"busybox wget -qO- http://web.cluster/\"]\n}}\n}}\n}}\n}}\n"
    );
    app::submit_text(cluster, "first", &job)?;
    let status = wait_for("the first call", START_TIMEOUT, || {
        let status = api(cluster, "/v1/job/first/allocations")?[0]["ClientStatus"].take();
        Ok((status == "complete" || status == "failed").then_some(status))
    })?;
    ensure!(status == "complete", "{}", cluster.meshctl(&["alloc", "logs", "-stderr", "-job", "first"])?);
    Ok(())
}

/// Containers that an earlier release has started, or whose engine remaps users, ask from such a network.
fn only_an_engines_network_may_ask_the_overlay_address(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0].machine;
    let listed = node.sh("ip -4 -brief address show lo to 10.64.0.0/11")?;
    let overlay = listed.split([' ', '/']).find(|word| word.starts_with("10.")).context("no overlay address")?;
    for (bridge, address) in [("podman7", "172.30.0.1"), ("br-lan", "172.31.0.1")] {
        node.sh(&format!("ip link add {bridge} up type bridge"))?;
        node.sh(&format!("ip address add {address}/24 dev {bridge}"))?;
    }
    let ask_from = |source: &str| node.sh(&format!("dig +short +tries=1 +time=1 -b {source} @{overlay} web.cluster"));
    wait_for("an answer", START_TIMEOUT, || ask_from("172.30.0.1").map(Some))?;
    ensure!(ask_from("172.31.0.1").is_err(), "another network got an answer");
    node.sh("ip link delete podman7")?;
    node.sh("ip link delete br-lan").map(drop)
}

#[test]
#[ignore = "needs lab, docker, dnsmasq"]
fn tasks_resolve_both_kinds_of_names_also_without_the_agent() -> Result<()> {
    let mut cluster = app::start_without_agents("names", 1)?;
    let engine = Engine::start_on(&cluster.nodes[0].machine)?;
    cluster.agent_flags.extend(["--docker-socket".to_owned(), engine.socket().display().to_string()]);
    cluster.start_agents()?;
    let dnsmasq = "dnsmasq -d -C /dev/null --no-resolv --address=/clustr/ --address=/mail.corp.test/192.0.2.25 --address=/old.service.consul/192.0.2.85";
    let machine = cluster.add_machine("nameserver", NAMESERVER)?;
    let _nameserver = cluster.lab.spawn(&machine, "dnsmasq", &dnsmasq.split(' ').collect::<Vec<_>>())?;

    let web = App::named("web");
    let caller = App { host_port: Some(7000), calls: &["web"], ..App::named("caller") };
    app::submit_together(&cluster, "apps", &[web, caller])?;
    for kind @ (name, ..) in GROUPS {
        app::submit_text(&cluster, name, &format!("job {name:?} {{\n{}}}\n", group(kind)))?;
    }
    web.wait_until_routed(&cluster)?;
    let of_web = [app::vip(&cluster, "web")?.ip(), app::instance(&cluster, "web")?.address.ip()]
        .map(|address| address.to_string());
    let caller = format!("{}:7000", cluster.nodes[0].address).parse()?;
    netns::mesh::wait_for_status(&cluster.client, caller, "/work", 200)?;

    let allocs = cluster.agent_dir(0).join("alloc").display().to_string();
    let all_resolve = || {
        GROUPS.iter().try_for_each(|(name, ..)| {
            wait_for(name, START_TIMEOUT, || {
                let answers = netns::run(
                    std::process::Command::new("sh").args(["-c", &format!("cat {allocs}/*/{name}/local/answers")]),
                )?;
                for address in [&of_web[0], &of_web[1], "192.0.2.25", "192.0.2.85"] {
                    ensure!(answers.contains(&format!("Address: {address}\n")), "no {address} in {answers}");
                }
                Ok(Some(()))
            })
        })
    };
    all_resolve()?;
    the_first_call_of_a_container_arrives(&cluster)?;
    only_an_engines_network_may_ask_the_overlay_address(&cluster)?;
    cluster.meshctl(&["alloc", "exec", "-job", "exec-host", "dig", "web.clustr"])?;
    wait_for("a failure of the task's own nameserver", START_TIMEOUT, || {
        let listed = cluster.meshctl(&["route", "unmatched"])?;
        ensure!(listed.lines().any(|line| line.contains("exec-host") && line.contains("web.clustr")), "{listed}");
        Ok(Some(()))
    })?;
    let over_tcp = cluster.meshctl(&[
        "alloc",
        "exec",
        "-job",
        "exec-host",
        "dig",
        "+short",
        "+tcp",
        "web.cluster",
        "mail.corp.test",
    ])?;
    ensure!(over_tcp == format!("{}\n192.0.2.25\n", of_web[0]), "{over_tcp}");

    cluster.nodes[0].agent.take().context("no agent")?.kill()?;
    netns::run(
        std::process::Command::new("sh")
            .args(["-c", &format!("rm -f {allocs}/*/*/local/new {allocs}/*/*/local/answers")]),
    )?;
    all_resolve()?;

    // Running tasks follow the resolver to another port.
    let settings = cluster.lab.dir().join("port.hcl");
    std::fs::write(&settings, "ports { dns = 9600 }")?;
    cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    cluster.start_agent(0, None)?;
    wait_for("the new port", START_TIMEOUT, || {
        cluster.nodes[0].machine.sh("dig @127.0.0.1 -p 9600 web.cluster").map(Some)
    })?;
    netns::mesh::wait_for_status(&cluster.client, caller, "/work", 200)?;
    for (name, ..) in GROUPS {
        wait_for(name, START_TIMEOUT, || {
            cluster.meshctl(&["route", "trace", "-try", "-from", name, "http://web.cluster/"]).map(Some)
        })?;
    }
    policies_are_judged_as_the_kernel_does(&cluster)?;
    for (name, ..) in GROUPS {
        cluster.meshctl(&["job", "stop", "-detach", name])?;
    }
    wait_for("the containers to end", START_TIMEOUT, || {
        Ok(engine.docker(&["ps", "--quiet"])?.trim().is_empty().then_some(()))
    })?;
    cluster.lab.passed();
    engine.stop()
}

#[test]
#[ignore = "needs lab, dnsmasq"]
fn a_bridge_task_resolves_the_clusters_names_although_dnsmasq_has_port_53() -> Result<()> {
    let mut cluster = app::start_without_agents("taken", 1)?;
    let node = cluster.nodes[0].machine.clone();
    let dnsmasq = "dnsmasq -d -C /dev/null --no-resolv --address=/mail.test/192.0.2.25";
    let _nameserver = cluster.lab.spawn(&node, "dnsmasq", &dnsmasq.split(' ').collect::<Vec<_>>())?;
    wait_for("dnsmasq", START_TIMEOUT, || node.sh("dig @127.0.0.1 mail.test").map(Some))?;
    cluster.start_agents()?;

    let web = App::named("web");
    app::submit_together(&cluster, "web", &[web])?;
    web.wait_until_routed(&cluster)?;
    let expected = format!("{}\n192.0.2.25\n", app::vip(&cluster, "web")?.ip());
    wait_for("both names", START_TIMEOUT, || {
        let answers =
            cluster.meshctl(&["alloc", "exec", "-job", "web", "dig", "+short", "web.cluster", "mail.test"])?;
        ensure!(answers == expected, "{answers}");
        Ok(Some(()))
    })?;
    cluster.lab.passed();
    Ok(())
}
