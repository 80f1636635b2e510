//! A node puts back what another program removes or changes, and replaces a daemon that hangs.
//!
//! `SCENARIO=word` runs only the rows whose name contains the word.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::scenarios::Scenarios;
use netns::traffic::http_load::Load;
use netns::{Cluster, Process, mesh, pids_with_argument, wait_for};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The promise is five seconds. The tests beside this one take CPU time from the agent and from this test's own commands.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(15);
const POOL_ADDRESS: &str = "10.77.0.200";

/// A name, the kind in the metric, and a script for `n1`. The script's variables are those of [`Lab::run`].
type Row = (&'static str, &'static str, &'static str);

const DAMAGE: [Row; 27] = [
    ("routes flushed", "route", "ip route flush proto static; ip -6 route flush proto static"),
    ("route redirected", "route", "ip route replace $ALLOC via 10.77.0.1"),
    ("route's MTU", "route", "ip route change $(ip route show dev $OVERLAY | awk 'NR == 1 {print $1}') dev $OVERLAY"),
    ("overlay address", "address", "ip address del $(ip -4 -o address show label 'lo:*' | awk '{print $4}') dev lo"),
    ("IPv6 addresses", "address", "ip -6 address flush dev $OVERLAY"),
    ("IPv6 disabled", "route", "sysctl -qw net.ipv6.conf.$VETH.disable_ipv6=1"),
    ("pool address", "address", "ip address del $POOL/32 dev eth0"),
    ("neighbours flushed", "neighbour", "ip neighbour flush dev $VETH nud all"),
    ("neighbour changed", "neighbour", "ip neighbour replace $ALLOC dev $VETH lladdr 02:00:00:00:00:01"),
    ("veth down", "link", "ip link set $VETH down"),
    ("veth's MTU", "link", "ip link set $VETH mtu 1300"),
    ("veth's MAC", "link", "ip link set $VETH address 02:00:00:00:00:02"),
    ("veth bridged", "link", "ip link add br9 type bridge 2>/dev/null; ip link set $VETH master br9"),
    ("veth renamed", "link", "ip link set $VETH down; ip link set $VETH name renamed"),
    ("veth deleted", "link", "ip link del $VETH"),
    ("overlay down", "link", "ip link set $OVERLAY down"),
    ("overlay's offloads", "link", "ethtool -K $OVERLAY tx on >/dev/null"),
    ("overlay deleted", "link", "ip link del $OVERLAY"),
    ("namespace deleted", "namespace", "ip netns del $NETNS"),
    ("uplink's program", "program", "bpftool link detach pinned $PINS/links/uplink-native"),
    ("all programs", "program", "for pin in $PINS/links/*; do [ -L $pin ] || bpftool link detach pinned $pin; done"),
    // `rm -r` would fail whenever the agent restores a pin before its directory is removed.
    (
        "pins removed",
        "pin",
        "rm $(find $PINS ! -type d) && rmdir --ignore-fail-on-non-empty $(find $PINS -depth -type d)",
    ),
    ("ruleset flushed", "firewall", "nft flush ruleset"),
    ("chain flushed", "firewall", "nft flush chain ip $TABLE passing"),
    ("rule inserted", "firewall", "nft insert rule inet $TABLE-pools input drop"),
    ("forwarding off", "sysctl", "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.ip_forward=0"),
    ("reverse path", "sysctl", "sysctl -qw net.ipv4.conf.eth0.rp_filter=1 net.ipv4.conf.all.rp_filter=0"),
];

/// Prints what the agent has set up, without what may differ after a repair: indices, order and counters.
///
/// Errors are left out: `ip` reads every entry of /run/netns, and complains about those that other labs are just creating or
/// deleting. An object that is gone shows as a missing line.
const INVENTORY: &str = r#"{
    ip route show proto static; ip -6 route show proto static
    ip -o address | awk '$2 != "br9" {print $2, $4}'
    ip neighbour show nud permanent | awk '{print $1, $3}'
    ip -o link | grep ': mc' | sed 's/^[0-9]*: //; s/@[^:]*//; s/ qdisc .* state / /; s/ mode .*//'
    ip netns | grep -o "^$NETNS"
    ethtool -k $OVERLAY | grep ^tx-checksumming
    nft --stateless list ruleset | sed '/chain relaxed-/,+1d; /"br9"/d; /^$/d'
    sysctl net.ipv4.conf.eth0.forwarding net.ipv4.conf.$VETH.forwarding net.ipv4.conf.$OVERLAY.forwarding
    find $PINS/links $PINS/maps -mindepth 1 | sed 's/-[0-9]*$//'
} 2>/dev/null | sort"#;

struct Lab {
    cluster: Cluster,
    /// Sets the scripts' variables.
    variables: String,
    /// The allocation on `n1`.
    local: app::Instance,
    local_vip: SocketAddr,
    remote_vip: SocketAddr,
}

#[test]
#[ignore = "needs lab, nft, bpftool"]
fn a_running_agent_repairs_each_kind_of_object() -> Result<()> {
    let mut lab = Lab::start("repair")?;
    let load = Load::start(&lab.cluster.client, format!("{POOL_ADDRESS}:8000").parse()?, 20)?;
    ensure!(lab.repairs("")? == 0.0, "nothing was damaged yet: {}", lab.events()?);

    let scenarios = Scenarios::from_env();
    for (name, kind, script) in DAMAGE {
        scenarios.run(name, || lab.damage_running(kind, script));
    }
    for daemon in ["ingress", "resolve", "connect"] {
        scenarios.run(&format!("frozen {daemon}"), || lab.freeze(daemon));
    }
    scenarios.run("router's MAC", || lab.change_router());
    // A machine that saves its ruleset has no firewall after a reboot if one rule does not load.
    scenarios.run("saved ruleset", || lab.run("nft list ruleset | unshare --net nft -f -").map(drop));
    scenarios.run("foreign table", || lab.delete_foreign_table());
    scenarios.run("contested", || lab.contest());
    load.stop();
    scenarios.finish()?;
    lab.cluster.lab.passed();
    Ok(())
}

/// An agent's start takes seconds, so each start repairs several rows that do not hide each other.
#[test]
#[ignore = "needs lab, nft, bpftool"]
fn a_starting_agent_repairs_each_kind_of_object() -> Result<()> {
    const STARTS: [&[&str]; 5] = [
        &["route's MTU", "routes flushed", "neighbours flushed", "pool address", "chain flushed", "uplink's program"],
        &["route redirected", "neighbour changed", "overlay address", "veth's MTU", "rule inserted", "all programs"],
        &["IPv6 addresses", "IPv6 disabled", "overlay's offloads", "veth bridged", "namespace deleted", "reverse path"],
        &["veth's MAC", "veth down", "veth renamed", "overlay down", "ruleset flushed", "forwarding off"],
        &["veth deleted", "overlay deleted", "pins removed"],
    ];
    let mut names = STARTS.concat();
    names.sort_unstable();
    let mut all = DAMAGE.map(|(name, ..)| name);
    all.sort_unstable();
    assert_eq!(names, all);

    let mut lab = Lab::start("restart")?;
    let scenarios = Scenarios::from_env();
    for (number, rows) in STARTS.into_iter().enumerate() {
        let frozen = ["ingress", "resolve", "connect"].get(number).copied();
        scenarios.run(&rows.join(", "), || lab.damage_stopped(rows, frozen));
    }
    scenarios.finish()?;
    lab.cluster.lab.passed();
    Ok(())
}

impl Lab {
    /// `local` runs on `n1`, and `remote` on `n2`, in a strict mesh.
    fn start(purpose: &str) -> Result<Self> {
        let cluster = app::start_cluster(purpose, 2)?;
        cluster.meshctl(&["address", "pool", "apply", "-nodes", "n1", "lan", POOL_ADDRESS])?;
        mesh::set_mode(&cluster, None, "strict")?;
        let tags = &["urlprefix-/", "urlprefix-:8000 proto=tcp pool=lan"];
        // A node with neither an agent nor programs is rightly taken for dead.
        let group = "disconnect {\n lost_after = \"10m\"\n replace = false\n }";
        let apps = [
            App { node: Some("n1"), tags, group, ..App::named("local") },
            App { node: Some("n2"), tags: &["urlprefix-:8001 proto=tcp"], ..App::named("remote") },
        ];
        app::submit_together(&cluster, "apps", &apps)?;
        apps.iter().try_for_each(|app| app.wait_until_routed(&cluster))?;

        let local = app::instance(&cluster, "local")?;
        let nodes = mesh::api(&cluster, "/v1/nodes")?;
        let n1 = nodes.as_array().into_iter().flatten().find(|node| node["Name"] == "n1");
        let id = n1.and_then(|node| node["ID"].as_str()).context("no node n1")?;
        let node = &id[..8];
        let alloc = &local.alloc_id[..8];
        let variables = format!(
            "VETH=mc{prefix}{alloc} OVERLAY=mc{prefix}mesh0 NETNS=meshctl-{node}-{alloc} TABLE=meshctl-{node} \
             ALLOC={address} POOL={POOL_ADDRESS} PINS={pins}/{id}",
            prefix = &id[..4],
            address = local.address.ip(),
            pins = cluster.lab.pin_root().display(),
        );
        let local_vip = app::vip(&cluster, "local")?;
        let remote_vip = app::vip(&cluster, "remote")?;
        let lab = Self { cluster, variables, local, local_vip, remote_vip };
        wait_for("every path to work", mesh::TIMEOUT, || lab.check_traffic().map(Some))?;
        Ok(lab)
    }

    fn damage_running(&self, kind: &str, script: &str) -> Result<()> {
        let inventory = self.run(INVENTORY)?;
        let repairs = self.repairs(kind)?;
        self.run(script)?;
        self.expect_repaired(&inventory, REPAIR_TIMEOUT)?;
        wait_for("the metric", REPAIR_TIMEOUT, || Ok((self.repairs(kind)? > repairs).then_some(())))
    }

    fn damage_stopped(&mut self, rows: &[&str], frozen: Option<&str>) -> Result<()> {
        let inventory = self.run(INVENTORY)?;
        self.cluster.nodes[0].agent.take().map_or(Ok(()), Process::kill)?;
        let script_of = |row: &&str| DAMAGE.iter().find(|(name, ..)| name == row).map(|(.., script)| *script);
        let damaged = rows.iter().filter_map(script_of).try_for_each(|script| self.run(script).map(drop));
        frozen.map(|daemon| self.stop_daemon(daemon)).transpose()?;
        self.cluster.start_agent(0, None)?;
        damaged?;
        self.expect_repaired(&inventory, netns::cluster::START_TIMEOUT)?;
        if rows.contains(&"namespace deleted") {
            self.expect_event("the network namespace")?;
        }
        Ok(())
    }

    fn freeze(&self, daemon: &str) -> Result<()> {
        let inventory = self.run(INVENTORY)?;
        let repairs = self.repairs("daemon")?;
        self.stop_daemon(daemon)?;
        wait_for("the metric", REPAIR_TIMEOUT, || Ok((self.repairs("daemon")? > repairs).then_some(())))?;
        self.expect_repaired(&inventory, REPAIR_TIMEOUT)?;
        self.expect_event("did not answer, and was replaced")
    }

    fn change_router(&self) -> Result<()> {
        let port = SocketAddr::new(self.cluster.nodes[0].address.parse()?, 8001);
        let mut connection = mesh::connect(&self.cluster.client, port)?;
        connection.get("/")?;
        // The router keeps its own entries, so that it asks nothing that would give its new address away.
        let mac = self.cluster.nodes[0].machine.sh("ip -br link show eth0")?;
        let mac = mac.split_whitespace().nth(2).context("no MAC address")?;
        let change = format!(
            "ip link set br0 address 02:00:00:00:77:01; ip neighbour replace {} dev br0 lladdr {mac}",
            port.ip()
        );
        self.cluster.router.run(&["sh", "-ec", &change])?;
        let began = Instant::now();
        wait_for("the new address", REPAIR_TIMEOUT, || {
            Ok(self.run("ip neighbour show 10.77.0.1")?.contains("02:00:00:00:77:01").then_some(()))
        })?;
        println!("the node has the router's new MAC address after {:.1?}", began.elapsed());
        connection.get("/").map(drop)
    }

    /// The agent's rules in that table go with it, which is no damage.
    fn delete_foreign_table(&self) -> Result<()> {
        let before = self.repairs("firewall")?;
        self.run("nft 'table inet own { chain in { type filter hook input priority 0; policy drop; accept; }; }'")?;
        wait_for("the agent's rules", REPAIR_TIMEOUT, || self.run("nft list table inet own | grep meshctl").map(Some))?;
        self.run("nft delete table inet own; sleep 2")?;
        ensure!(self.repairs("firewall")? == before, "{}", self.events()?);
        Ok(())
    }

    /// Removes a route whenever it is back.
    fn contest(&self) -> Result<()> {
        let before = self.repairs("route")?;
        let remove = "for round in $(seq 100); do ip -6 route flush dev $OVERLAY proto static; sleep 0.1; done";
        self.run(remove)?;
        ensure!(self.repairs("route")? - before <= 10.0, "two routes were repaired more than five times");
        self.expect_event("another program keeps undoing a repair")?;
        let report = self.cluster.meshctl_on(&self.cluster.nodes[0].machine, &["route"])?;
        ensure!(report.contains("keeps undoing a repair"), "{report}");
        wait_for("the servers to know", REPAIR_TIMEOUT, || {
            let nodes = self.cluster.meshctl(&["node", "status", "n1"])?;
            Ok(nodes.contains("on n1, another program keeps undoing").then_some(()))
        })
    }

    fn expect_repaired(&self, inventory: &str, limit: Duration) -> Result<()> {
        wait_for("the repair", limit, || {
            let now = self.run(INVENTORY)?;
            let differing = |one: &str, other: &str| -> Vec<String> {
                let count = |text: &str, line: &str| text.lines().filter(|known| *known == line).count();
                one.lines().filter(|line| count(one, line) > count(other, line)).map(str::to_owned).collect()
            };
            ensure!(
                now == inventory,
                "missing: {:#?}\nnew: {:#?}",
                differing(inventory, &now),
                differing(&now, inventory)
            );
            self.check_traffic().map(Some)
        })?;
        let local = app::instance(&self.cluster, "local")?;
        let alloc = mesh::api(&self.cluster, &format!("/v1/allocation/{}", self.local.alloc_id))?;
        ensure!(local.address == self.local.address, "the task's address has changed to {}", local.address);
        ensure!(alloc["TaskStates"]["app"]["Restarts"] == 0, "the task was restarted: {}", alloc["TaskStates"]);
        Ok(())
    }

    /// Uses each path that leads to or from the first node.
    fn check_traffic(&self) -> Result<()> {
        let client = &self.cluster.client;
        let [n1, n2] = [0, 1].map(|index| &self.cluster.nodes[index].machine);
        let paths = [
            (client, "10.77.0.11:9999".to_owned()),
            (client, "10.77.0.11:8001".to_owned()),
            (client, format!("{POOL_ADDRESS}:8000")),
            (n1, self.remote_vip.to_string()),
            (n2, self.local_vip.to_string()),
            (&self.local.network, self.remote_vip.to_string()),
        ];
        for (from, to) in paths {
            let request = from.run(&["curl", "-sSf", "-m", "1", &format!("http://{to}/")]);
            request.with_context(|| format!("{} does not reach {to}", from.name()))?;
        }
        self.run("dig +tcp +time=1 +tries=1 @127.0.0.1 -p 8600 remote.cluster").map(drop)
    }

    fn stop_daemon(&self, daemon: &str) -> Result<()> {
        let pids = pids_with_argument(&format!("\0{daemon}\0{}", self.cluster.agent_dir(0).display()))?;
        ensure!(!pids.is_empty(), "no {daemon} runs");
        pids.iter().try_for_each(|pid| self.run(&format!("kill -STOP {pid}")).map(drop))
    }

    /// The number of repairs of a kind, or of all kinds if that is empty.
    fn repairs(&self, kind: &str) -> Result<f64> {
        let metrics = self.run("curl -sSf -m 12 'http://127.0.0.1:4646/v1/metrics?format=prometheus'")?;
        let series = format!("meshctl_node_repairs_total{{kind=\"{kind}");
        let values =
            metrics.lines().filter(|line| line.starts_with(&series)).filter_map(|line| line.rsplit(' ').next());
        values.map(|value| Ok(value.parse::<f64>()?)).sum()
    }

    fn events(&self) -> Result<String> {
        self.cluster.meshctl(&["node", "status", "n1"])
    }

    fn expect_event(&self, text: &str) -> Result<()> {
        wait_for(&format!("the event `{text}`"), REPAIR_TIMEOUT, || Ok(self.events()?.contains(text).then_some(())))
    }

    fn run(&self, script: &str) -> Result<String> {
        self.cluster.nodes[0].machine.run(&["sh", "-c", &format!("{}\n{script}", self.variables)])
    }
}
