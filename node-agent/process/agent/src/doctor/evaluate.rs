//! Evaluates the facts. Pure functions, so that every message shown to users can be tested.

use super::facts::{Disk, Facts, Port, Programs, Uplink};
use super::finding::{Finding, Level};
use super::xdp;
use agent_core::datapath::node_mtu;
use agent_net::limits::{self, Adjustment, Support};
use bpf_loader::netdev::nic::Nic;
use model::DriverStatus;
use std::io;
use std::time::Duration;

/// Size of the headers that the tunnel adds to a packet.
const TUNNEL_BYTES: u32 = 62;
const MTU_USUAL: u32 = 1500;
const OPEN_FILES_MIN: u64 = 65_536;
const DISK_FREE_MB_MIN: u64 = 1024;
/// Largest tolerable clock error: certificates, leases and log lines depend on the time.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(1);
/// Latency above which a server counts as far away; consensus waits for it with every write.
const SERVER_LATENCY_MAX: Duration = Duration::from_millis(50);

pub fn evaluate(facts: &Facts) -> Vec<Finding> {
    let mut findings = vec![privileges(facts), kernel(facts), jit(facts), bpffs(facts), cgroups(facts), clock(facts)];
    findings.extend(facts.programs.as_ref().map(programs));
    if let Some(problem) = &facts.config_problem {
        findings.push(Finding::problem("configuration", "the agent would refuse it", problem.to_string()));
    }
    for name in &facts.missing_interfaces {
        let advice = "correct `client.kernel_port_interfaces`, unless the interface comes later";
        findings.push(Finding::warning("kernel ports", format!("interface {name} not found"), advice));
    }
    findings.extend(match &facts.uplink {
        Some(uplink) => network(uplink, facts),
        None => vec![Finding::warning("uplink", "no interface is configured or detected", "set it with -uplink")],
    });
    findings.push(files(facts));
    findings.extend(facts.disk.as_ref().map(disk));
    findings.extend(facts.volumes.iter().filter_map(|(volume, disk)| volume_disk(volume, disk)));
    findings.extend(facts.ports.iter().map(|found| port(found, facts.is_running)));
    findings.extend(facts.networks_missing.iter().map(|name| network_missing(name)));
    findings.extend(facts.host_resources_missing.iter().map(|missing| host_resource_missing(missing)));
    findings.extend(facts.drivers.iter().map(|(name, status)| driver(name, status)));
    findings.extend(facts.servers.iter().map(|(address, result)| server(address, result)));
    findings
}

fn privileges(facts: &Facts) -> Finding {
    if !facts.is_root {
        return Finding::problem("rights", "not root", "run the agent, and this command, as root");
    }
    match &facts.bpf_problem {
        None => Finding::good("rights", "root"),
        Some(problem) => Finding::problem("rights", "root, but not allowed to use eBPF", problem.to_string()),
    }
}

/// `packaging/install.sh` stops if this is a problem.
fn kernel(facts: &Facts) -> Finding {
    let release = &facts.kernel;
    if !facts.kernel_lacks.is_empty() {
        let found = format!("kernel {release} lacks {}", facts.kernel_lacks.join(", "));
        Finding::problem("kernel", found, "the data path needs these features; install a newer kernel and boot it")
    } else if facts.is_root && facts.bpf_problem.is_none() {
        Finding::good("kernel", format!("kernel {release}"))
    } else {
        Finding::good("kernel", format!("kernel {release}; only root can probe all its features"))
    }
}

/// `packaging/install.sh` stops if this is a problem.
fn programs(Programs { datapath, features }: &Programs) -> Finding {
    const CHECK: &str = "bpf programs";
    let failures = datapath.failures.iter().chain(&features.failures);
    let failures: Vec<&str> = failures.map(|failure| failure.summary.as_str()).collect();
    if failures.is_empty() {
        return Finding::good(CHECK, format!("the kernel accepts all {}", datapath.loaded + features.loaded));
    }
    let advice = format!("{}; try another kernel, and please report this output", failures.join("; "));
    if datapath.failures.is_empty() {
        Finding::warning(CHECK, "the kernel refuses the program of a feature", advice)
    } else {
        Finding::problem(CHECK, "the kernel refuses a program of the data path", advice)
    }
}

fn jit(facts: &Facts) -> Finding {
    match facts.has_jit {
        Some(false) => Finding::warning(
            "bpf jit",
            "programs are interpreted",
            "`sysctl -w net.core.bpf_jit_enable=1`: forwarding is several times faster",
        ),
        _ => Finding::good("bpf jit", "programs are compiled"),
    }
}

fn bpffs(facts: &Facts) -> Finding {
    let path = facts.pin_root.display();
    if facts.has_bpffs {
        Finding::good("bpffs", format!("{path} is on a BPF file system"))
    } else {
        Finding::problem(
            "bpffs",
            format!("{path} is not on a BPF file system"),
            "`mount -t bpf bpf /sys/fs/bpf`, and add it to /etc/fstab",
        )
    }
}

fn cgroups(facts: &Facts) -> Finding {
    match &facts.cgroup_problem {
        None => Finding::good("cgroups", "resource limits are available"),
        Some(problem) => Finding::problem(
            "cgroups",
            problem.clone(),
            "mount cgroup2 at /sys/fs/cgroup, as systemd does; in a container, mount the host's",
        ),
    }
}

fn clock(facts: &Facts) -> Finding {
    let sync = "run chrony or systemd-timesyncd: clock skew makes other machines reject certificates";
    match facts.clock_error {
        Some(error) if error <= CLOCK_ERROR_MAX => {
            Finding::good("clock", format!("synchronized to within {}", millis(error)))
        }
        Some(error) => Finding::warning("clock", format!("may be off by up to {}", millis(error)), sync),
        None => Finding::warning("clock", "not synchronized", sync),
    }
}

fn network(uplink: &Uplink, facts: &Facts) -> Vec<Finding> {
    let name = &uplink.name;
    if !uplink.exists {
        return vec![Finding::problem(
            "uplink",
            format!("interface {name} not found"),
            "list the interfaces with `ip link`",
        )];
    }
    let Some(address) = uplink.address else {
        let advice = format!("add one with `ip address add ADDRESS/LENGTH dev {name}`, or name its bridge or bond");
        return vec![Finding::problem("uplink", format!("{name} has no IPv4 address"), advice)];
    };
    if let Some(problem) = &uplink.problem {
        return vec![Finding::problem(
            "uplink",
            "the agent would refuse its interfaces or its address",
            problem.to_string(),
        )];
    }
    vec![
        Finding::good("uplink", format!("{name} has {address}")),
        mtu(uplink),
        reverse_path(uplink, facts.is_running),
        queues(uplink, facts.cpus),
        xdp::foreign_program(uplink).unwrap_or_else(|| xdp::native_xdp(uplink, facts.tune_uplink && !facts.is_running)),
    ]
}

fn network_missing(name: &str) -> Finding {
    Finding::warning(
        "host network",
        format!("no IPv4 address of this machine belongs to host_network `{name}`"),
        "jobs that require it are not placed here; compare its `cidr` and `interface` with `ip -4 addr`",
    )
}

fn host_resource_missing(missing: &str) -> Finding {
    let advice = "mount the disk, restore its file server, load the device's driver, or correct the path; \
                  jobs that require it are not placed here";
    Finding::warning("host resources", missing, advice)
}

fn mtu(uplink: &Uplink) -> Finding {
    let name = &uplink.name;
    let mtu = uplink.mtu;
    let inner = node_mtu(mtu, uplink.further_mtus.iter().copied()).saturating_sub(TUNNEL_BYTES);
    let found = format!("{name} has MTU {mtu}; allocations get {inner}");
    match mtu {
        ..MTU_USUAL => Finding::warning(
            "mtu",
            found,
            "clients that ignore path MTU discovery hang on large responses; raise the MTU of the link if you can",
        ),
        _ => Finding::good("mtu", found),
    }
}

/// Checks the reverse path filter. An agent corrects it within seconds, so while one is running, a
/// strict filter means that it cannot, or that something keeps resetting it.
fn reverse_path(uplink: &Uplink, is_running: bool) -> Finding {
    let name = &uplink.name;
    match uplink.reverse_path_filter {
        1 if is_running => Finding::warning(
            "rp_filter",
            format!("{name} is strict: processes on this node cannot reach services on other nodes"),
            format!("`sysctl -w net.ipv4.conf.{name}.rp_filter=2`, and change the sysctl files that set it to 1"),
        ),
        1 => Finding::good("rp_filter", format!("{name} is strict, until an agent sets it to 2")),
        _ => Finding::good("rp_filter", format!("{name} accepts packets with asymmetric routes")),
    }
}

/// Checks whether tunnel traffic is spread over the card's queues. All packets from one node have the
/// same source address; only their ports differ.
fn queues(uplink: &Uplink, cpus: usize) -> Finding {
    let name = &uplink.name;
    let queues = uplink.queues;
    if queues > 1 && uplink.hashes_udp_ports == Some(false) {
        let found = format!("{name} sends all tunnel traffic from one node to a single CPU");
        return Finding::warning("queues", found, format!("`ethtool -N {name} rx-flow-hash udp4 sdfn`"));
    }
    let found = format!("{name} has {queues} receive queues for {cpus} CPUs");
    let most = uplink.card.as_ref().and_then(queues_max);
    let wanted = most.map_or(cpus, |most| cpus.min(most as usize));
    if queues >= wanted {
        return Finding::good("queues", found);
    }
    let command = match uplink.card.as_ref().filter(|_| most.is_some()) {
        Some(card) => format!("`{}`", Adjustment::Queues(limits::queues(card, wanted as u32)).command(name)),
        None => format!("`ethtool -L {name} combined {cpus}`, if the NIC supports it"),
    };
    Finding::warning("queues", found, format!("{command}: each queue is served by one CPU"))
}

/// The most queues that the card can have without losing native XDP; `None` if it does not report it.
fn queues_max(card: &Nic) -> Option<u32> {
    let most = match limits::support(card) {
        Support::Limited(limits) => limits.queues_max(card),
        Support::Impossible(_) | Support::Unknown => card.queues_max.rx.max(card.queues_max.combined),
    };
    (most > 0).then_some(most)
}

fn files(facts: &Facts) -> Finding {
    let found = format!("the limit is {} per process", facts.files_max);
    if facts.files_max < OPEN_FILES_MIN {
        Finding::warning("open files", found, "set LimitNOFILE=1048576 in the agent's unit")
    } else {
        Finding::good("open files", found)
    }
}

fn disk(disk: &Disk) -> Finding {
    let path = disk.path.display();
    let free = disk.free_mb;
    let found = format!("{free} MB and {} % of the inodes are free at {path}", disk.inodes_free_percent);
    if free < DISK_FREE_MB_MIN || disk.inodes_free_percent < 5 {
        Finding::warning(
            "disk",
            found,
            "free disk space or choose another data_dir: it holds the tasks' files and logs",
        )
    } else {
        Finding::good("disk", found)
    }
}

/// Only a disk that is full, or nearly so, is mentioned: a node may have many volumes.
fn volume_disk(volume: &str, disk: &volume_files::DiskSpace) -> Option<Finding> {
    let free_mb = disk.free_bytes >> 20;
    let is_low = free_mb < DISK_FREE_MB_MIN && disk.free_bytes < disk.total_bytes / 10;
    let state = if disk.is_full() { "is full" } else { "is nearly full" };
    let found = format!("the disk of {volume} {state}: {free_mb} MB are free");
    (is_low || disk.is_full())
        .then(|| Finding::warning("volumes", found, "free space on that disk, or use `meshctl volume move`"))
}

fn port(port: &Port, is_running: bool) -> Finding {
    let number = port.address.port();
    let check = format!("port {number}");
    let listener = format!("{} for {}", port.address, port.purpose);
    if port.is_free {
        return Finding::good(&check, format!("{listener} is free"));
    }
    if is_running && port.is_held_by_agent && !port.is_foreign {
        return Finding::good(&check, format!("{listener} is in use by the running agent or server"));
    }
    if port.is_held_by_daemon {
        return Finding::good(&check, format!("{listener} is served by this node, also while its agent is stopped"));
    }
    let who = format!("find the program with `ss -lntup 'sport = :{number}'` and stop it");
    let found = format!("{listener} is in use");
    match (port.is_needed, port.is_held_by_agent) {
        (true, true) => Finding::problem(&check, found, format!("{who}, or choose another port")),
        (true, false) => Finding::problem(&check, found, format!("{who}: this port cannot be shared or changed")),
        (false, _) => Finding::warning(
            &check,
            found,
            format!("{who}, or choose another port: otherwise the node runs without {}", port.purpose),
        ),
    }
}

/// Evaluates a driver. A node can do without most drivers: jobs are placed where theirs is available.
fn driver(name: &str, status: &DriverStatus) -> Finding {
    let check = format!("driver {name}");
    if status.healthy {
        Finding::good(&check, status.description.clone())
    } else if name == "exec" {
        Finding::problem(&check, status.description.clone(), "tasks cannot be isolated here until this is fixed")
    } else {
        Finding { level: Level::Unavailable, ..Finding::good(&check, status.description.clone()) }
    }
}

fn server(address: &str, result: &io::Result<Duration>) -> Finding {
    let check = format!("server {address}");
    match result {
        Ok(took) if *took > SERVER_LATENCY_MAX => {
            Finding::warning(&check, format!("connected in {}", millis(*took)), "place servers close to their nodes")
        }
        Ok(took) => Finding::good(&check, format!("connected in {}", millis(*took))),
        Err(error) => Finding::problem(
            &check,
            format!("unreachable: {error}"),
            "check the address, that the server is running, and that firewalls let this machine reach its port",
        ),
    }
}

fn millis(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bpf_loader::netdev::nic::{NativeXdpTrial, Queues, XdpMode};
    use bpf_loader::trial::{LoadFailure, Report};
    use std::collections::BTreeMap;

    #[test]
    fn a_refused_program_is_a_problem_only_if_the_agent_cannot_start_without_it() {
        let refused = || {
            let failure = LoadFailure { summary: "failed to load `a`".to_owned(), details: String::new() };
            Report { loaded: 1, failures: vec![failure] }
        };
        let level = |datapath, features| programs(&Programs { datapath, features }).level;
        assert_eq!(level(Report::default(), Report::default()), Level::Good);
        assert_eq!(level(Report::default(), refused()), Level::Warning);
        assert_eq!(level(refused(), Report::default()), Level::Problem);
    }

    fn healthy_facts() -> Facts {
        let status = DriverStatus { detected: true, healthy: true, description: "isolated tasks".to_owned() };
        Facts {
            is_root: true,
            bpf_problem: None,
            kernel: "6.12.1-amd64".to_owned(),
            kernel_lacks: Vec::new(),
            programs: None,
            has_jit: Some(true),
            pin_root: "/sys/fs/bpf/meshctl".into(),
            has_bpffs: true,
            cgroup_problem: None,
            clock_error: Some(Duration::from_millis(2)),
            uplink: Some(Uplink {
                name: "eth0".to_owned(),
                exists: true,
                address: Some([10, 0, 0, 5].into()),
                mtu: 1500,
                further_mtus: Vec::new(),
                reverse_path_filter: 0,
                queues: 4,
                problem: None,
                safety: limits::Safety::Unknown,
                is_tc_configured: false,
                running_mode: None,
                hashes_udp_ports: Some(true),
                card: None,
                xdp_mode: None,
                trial: None,
            }),
            cpus: 4,
            files_max: 1 << 20,
            disk: Some(Disk { path: "/var/lib".into(), free_mb: 50_000, inodes_free_percent: 90 }),
            ports: vec![
                port(4646, "HTTP", true, true),
                port(6081, "the overlay tunnel", false, true),
                port(8500, "Consul's API", true, false),
            ],
            networks_missing: Vec::new(),
            host_resources_missing: Vec::new(),
            volumes: Vec::new(),
            drivers: BTreeMap::from([("exec".to_owned(), status)]),
            servers: vec![("10.0.0.1:4647".to_owned(), Ok(Duration::from_millis(1)))],
            is_running: false,
            tune_uplink: false,
            config_problem: None,
            missing_interfaces: Vec::new(),
        }
    }

    fn port(number: u16, purpose: &'static str, is_held_by_agent: bool, is_needed: bool) -> Port {
        Port {
            address: ([127, 0, 0, 1], number).into(),
            purpose,
            is_free: true,
            is_held_by_agent,
            is_foreign: false,
            is_held_by_daemon: false,
            is_needed,
        }
    }

    /// Compares the findings that are not good, as `check: advice`.
    fn check(change: impl FnOnce(&mut Facts), expect: &[(&str, Level, &str)]) {
        let mut facts = healthy_facts();
        change(&mut facts);
        let found: Vec<Finding> = evaluate(&facts).into_iter().filter(|finding| finding.level != Level::Good).collect();
        assert_eq!(found.len(), expect.len(), "{found:#?}");
        for (finding, (name, level, word)) in found.iter().zip(expect) {
            assert_eq!((finding.check.as_str(), finding.level), (*name, *level));
            assert!(finding.advice.contains(word), "{finding:?}");
        }
    }

    fn uplink(change: impl FnOnce(&mut Uplink)) -> impl FnOnce(&mut Facts) {
        |facts| change(facts.uplink.as_mut().expect("the fixture has one"))
    }

    #[test]
    fn a_healthy_machine_has_no_findings() {
        check(|_| {}, &[]);
        check(|facts| facts.kernel = "5.14.0-570.el9.x86_64".to_owned(), &[]);
    }

    #[test]
    fn missing_host_networks_and_volumes_are_reported() {
        let missing = |facts: &mut Facts| facts.networks_missing = vec!["public".to_owned()];
        check(missing, &[("host network", Level::Warning, "ip -4 addr")]);
        let unmounted =
            |facts: &mut Facts| facts.host_resources_missing = vec!["host_volume data: not found".to_owned()];
        check(unmounted, &[("host resources", Level::Warning, "mount the disk")]);
        let full = volume_files::DiskSpace { total_bytes: 1 << 30, ..Default::default() };
        check(
            |facts: &mut Facts| facts.volumes = vec![("db".to_owned(), full)],
            &[("volumes", Level::Warning, "volume move")],
        );
    }

    #[test]
    fn fatal_conditions_are_problems_with_advice() {
        use Level::Problem;
        check(|facts| facts.is_root = false, &[("rights", Problem, "as root")]);
        let lacks_capability = bpf_loader::PreflightError::Capability("CAP_BPF");
        check(|facts| facts.bpf_problem = Some(lacks_capability), &[("rights", Problem, "CAP_BPF")]);
        check(|facts| facts.kernel_lacks = vec!["SO_NETNS_COOKIE"], &[("kernel", Problem, "newer kernel")]);
        check(|facts| facts.has_bpffs = false, &[("bpffs", Problem, "mount -t bpf")]);
        check(|facts| facts.cgroup_problem = Some("no pids".to_owned()), &[("cgroups", Problem, "cgroup2")]);
        check(uplink(|uplink| uplink.exists = false), &[("uplink", Problem, "ip link")]);
        check(uplink(|uplink| uplink.address = None), &[("uplink", Problem, "ip address add")]);
        check(|facts| facts.ports[0].is_free = false, &[("port 4646", Problem, "ss -lntup")]);
        check(|facts| facts.ports[1].is_free = false, &[("port 6081", Problem, "cannot be shared")]);
        check(
            |facts| facts.servers[0].1 = Err(io::ErrorKind::ConnectionRefused.into()),
            &[("server 10.0.0.1:4647", Problem, "firewalls")],
        );
    }

    #[test]
    fn degraded_conditions_are_warnings() {
        use Level::Warning;
        check(|facts| facts.has_jit = Some(false), &[("bpf jit", Warning, "bpf_jit_enable")]);
        check(|facts| facts.clock_error = None, &[("clock", Warning, "chrony")]);
        check(uplink(|uplink| uplink.mtu = 1400), &[("mtu", Warning, "MTU")]);
        check(uplink(|uplink| uplink.reverse_path_filter = 1), &[]);
        check(
            |facts| {
                facts.is_running = true;
                uplink(|uplink| uplink.reverse_path_filter = 1)(facts);
            },
            &[("rp_filter", Warning, "rp_filter=2")],
        );
        check(uplink(|uplink| uplink.queues = 1), &[("queues", Warning, "ethtool -L eth0")]);
        check(uplink(|uplink| uplink.hashes_udp_ports = Some(false)), &[("queues", Warning, "ethtool -N eth0")]);
        check(|facts| facts.missing_interfaces.push("ts0".into()), &[("kernel ports", Warning, "comes later")]);
        check(|facts| facts.files_max = 1024, &[("open files", Warning, "LimitNOFILE")]);
        check(|facts| facts.ports[2].is_free = false, &[("port 8500", Warning, "without Consul's API")]);
        check(|facts| facts.uplink = None, &[("uplink", Warning, "-uplink")]);
    }

    /// A machine with eight processors on EC2, changed by `change`.
    fn ec2(version: &str, change: impl FnOnce(&mut Uplink)) -> impl FnOnce(&mut Facts) {
        let card = Nic { driver_version: version.to_owned(), ..limits::jumbo_card("ena", "6.12.0") };
        |facts| {
            facts.cpus = 8;
            uplink(|uplink| {
                (uplink.queues, uplink.card) = (8, Some(card));
                change(uplink);
            })(facts);
        }
    }

    #[test]
    fn ec2_defaults_get_exact_commands_and_no_advice_that_undoes_them() {
        let both = "`ip link set dev eth0 mtu 3498 && ethtool -L eth0 combined 4`";
        check(ec2("6.12.0", |_| {}), &[("xdp", Level::Warning, both)]);
        let tuned = |combined| {
            ec2("6.12.0", move |uplink| {
                let card = uplink.card.as_mut().expect("the fixture has one");
                (card.mtu, card.queues) = (3498, Queues { combined, ..Queues::default() });
                uplink.queues = combined as usize;
            })
        };
        check(tuned(4), &[]);
        check(tuned(2), &[("queues", Level::Warning, "`ethtool -L eth0 combined 4`")]);
        let before_the_first_start = |facts: &mut Facts| {
            facts.tune_uplink = true;
            ec2("6.12.0", |_| {})(facts);
        };
        check(before_the_first_start, &[]);
    }

    #[test]
    fn the_drivers_own_answer_counts_more_than_the_table() {
        use Level::Warning;
        let refused = |uplink: &mut Uplink| uplink.trial = Some(Ok(NativeXdpTrial::Refused("no".to_owned())));
        check(ec2("2.17.2g", |_| {}), &[("xdp", Warning, "-try-xdp")]);
        check(ec2("2.17.2g", refused), &[("xdp", Warning, "run `ip link set dev eth0 mtu 3498`")]);
        check(ec2("6.12.0", |uplink| uplink.trial = Some(Ok(NativeXdpTrial::Accepted))), &[]);
        check(ec2("6.12.0", |uplink| uplink.xdp_mode = Some(XdpMode::Native)), &[]);
        check(uplink(refused), &[]);
        check(ec2("6.12.0", |uplink| uplink.is_tc_configured = true), &[]);
        check(
            uplink(|uplink| uplink.trial = Some(Err(io::ErrorKind::PermissionDenied.into()))),
            &[("xdp", Warning, "root")],
        );
        check(uplink(|uplink| uplink.xdp_mode = Some(XdpMode::Generic)), &[("xdp", Warning, "bpftool net")]);
    }

    #[test]
    fn ports_held_by_a_running_agent_are_fine() {
        check(
            |facts| {
                facts.ports.iter_mut().for_each(|port| port.is_free = false);
                facts.is_running = true;
            },
            &[("port 6081", Level::Problem, "cannot be shared")],
        );
    }
}
