//! The data path with the programs that people use: downloads by curl with checksums (also of a gigabyte),
//! iperf3, dig and ping. Clients are in a node's own tasks, in containers, and in a node's own network.
//! Covers replies through the entry node and direct ones, both address families, and every entry node on both
//! sides of the router.

use super::{NODES, Services, TIMEOUT, edge_ipv6, frontend, mapped_ipv6_vip};
use anyhow::{Context, Result, ensure};
use netns::docker::IMAGE;
use netns::instances::wait_for_backends;
use netns::{enter, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Read;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Lines in the file to download: two thirds of a megabyte.
const LINES: u32 = 100_000;
/// How often the file must be repeated for a gigabyte.
const TIMES: u32 = 1_560;
/// Time limit for starting a container on a busy machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
const PERF: u16 = 5201;
/// The port at which the same servers are reached with direct replies.
const PERF_DIRECT: u16 = 5202;
const NAMES: u16 = 53;

/// A job with a web server on each node, each of which creates the file itself. They are two services: the second's
/// replies go straight to clients outside, and allocations' sockets are not led to it, only their packets.
fn files(name: &str, driver: &str, config: &str, network: &str, edge: u16) -> String {
    let script = format!(
        "/bin/busybox seq 1 {LINES} > /local/numbers; echo > /local/ready; exec /bin/busybox httpd -f -p $NOMAD_PORT_http -h /local"
    );
    let service = |name: &str, edge: u16, meta: &str| {
        format!(
            r#"
    service {{
      name = "{name}"
      port = "http"
      tags = ["urlprefix-:{edge} proto=tcp"]
      meta = {{ vip_port = "80"{meta} }}
      check {{
        type     = "http"
        path     = "/ready"
        interval = "1s"
        timeout  = "1s"
      }}
    }}"#
        )
    };
    let direct = r#", "mesh.mode" = "direct", "mesh.sockets" = "off""#;
    let entry = service(name, edge, "");
    let direct = service(&format!("{name}-direct"), edge + 1, direct);
    format!(
        r#"
job "{name}" {{
  group "g" {{
    count = 3
    constraint {{
      operator = "distinct_hosts"
      value    = "true"
    }}
    network {{
      {network}
    }}{entry}{direct}
    task "web" {{
      driver = "{driver}"
      config {{
        {config}
        command = "/bin/busybox"
        args    = ["sh", "-c", "{script}"]
      }}
      template {{
        destination = "local/cgi-bin/gigabyte"
        perms       = "0755"
        data        = <<END
#!/bin/busybox sh
printf 'Content-Type: text/plain\r\n\r\n'
for i in $(/bin/busybox seq 1 {TIMES}); do /bin/busybox cat /local/numbers; done
END
      }}
      resources {{
        cpu    = 100
        memory = 64
      }}
    }}
  }}
}}
"#
    )
}

/// A job with iperf3. Its control connection and its data connection must reach the same server.
fn perf() -> String {
    format!(
        r#"
job "perf" {{
  group "g" {{
    count = 3
    constraint {{
      operator = "distinct_hosts"
      value    = "true"
    }}
    network {{
      mode = "bridge"
      port "perf" {{ to = {PERF} }}
      port "names" {{ to = {NAMES} }}
    }}
    service {{
      name = "perf"
      port = "perf"
      tags = ["urlprefix-:{PERF} proto=tcp", "urlprefix-:{PERF} proto=udp"]
      meta = {{ "mesh.affinity" = "1m" }}
    }}
    service {{
      name = "perf-direct"
      port = "perf"
      tags = ["urlprefix-:{PERF_DIRECT} proto=tcp", "urlprefix-:{PERF_DIRECT} proto=udp"]
      meta = {{ "mesh.affinity" = "1m", "mesh.mode" = "direct" }}
    }}
    service {{
      name = "names"
      port = "names"
      tags = ["urlprefix-:{NAMES} proto=udp"]
    }}
    task "iperf3" {{
      driver = "exec"
      config {{
        command = "/usr/bin/iperf3"
        args    = ["-s"]
      }}
      resources {{
        cpu    = 100
        memory = 32
      }}
    }}
  }}
}}
"#
    )
}

/// The services of [`files`].
const FILES: [&str; 6] = ["tasks", "containers", "hosts", "tasks-direct", "containers-direct", "hosts-direct"];

pub fn all(lab: &Services) -> Result<()> {
    let exec = files("tasks", "exec", "", "mode = \"bridge\"\n port \"http\" { to = 8080 }", 7010);
    let container = files(
        "containers",
        "docker",
        &format!("image = {IMAGE:?}"),
        "mode = \"bridge\"\n port \"http\" { to = 8080 }",
        7020,
    );
    let host = files("hosts", "exec", "", "mode = \"host\"\n port \"http\" {}", 7030);
    let jobs = [("tasks", exec), ("containers", container), ("hosts", host), ("perf", perf())];
    for (name, text) in &jobs {
        let file = lab.cluster.lab.dir().join(format!("{name}.nomad.hcl"));
        std::fs::write(&file, text)?;
        lab.cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    }
    for service in FILES {
        wait_for(service, TRANSFER_TIMEOUT, || wait_for_backends(&lab.cluster, service, NODES.len()).map(Some))?;
    }
    // Both TCP and UDP.
    for service in ["perf", "perf-direct", "names"] {
        wait_for_backends(&lab.cluster, service, 2 * NODES.len())?;
    }
    downloads(lab).context("curl")?;
    downloads_inside(lab).context("curl at virtual addresses")?;
    narrower_uplinks(lab).context("another MTU")?;
    throughput(lab).context("iperf3")?;
    dns_queries(lab).context("dig")?;
    own_names(lab).context("dig in allocations")?;
    echoes(lab).context("ping")?;
    for (name, _) in &jobs {
        lab.cluster.meshctl(&["job", "stop", "-detach", "-purge", name])?;
    }
    Ok(())
}

fn shell(lab: &Services, line: &str) -> Result<String> {
    inside(&lab.client(), line)
}

/// Runs a shell's line in a network namespace.
pub fn inside(namespace: &Path, line: &str) -> Result<String> {
    let inside = format!("--net={}", namespace.display());
    let output = netns::run(Command::new("nsenter").args([&inside, "bash", "-o", "pipefail", "-c", line]))?;
    Ok(output.trim().to_owned())
}

/// The checksum of the file, repeated so many times.
fn sum_of(lab: &Services, times: u32) -> Result<String> {
    shell(lab, &format!("for i in $(seq {times}); do seq 1 {LINES}; done | sha256sum"))
}

fn downloads(lab: &Services) -> Result<()> {
    let four = sum_of(lab, 4)?;
    for (node, port) in (0..NODES.len()).flat_map(|node| [7010, 7011, 7020, 7021, 7030, 7031].map(|port| (node, port)))
    {
        for address in [IpAddr::V4(NODES[node]), edge_ipv6(node)] {
            let edge = SocketAddr::new(address, port);
            // Each download uses new connections, and so may reach other instances.
            let got = shell(
                lab,
                &format!("curl -sSf -m 30 -H 'Connection: close' 'http://{edge}/numbers?[1-4]' | sha256sum"),
            )
            .with_context(|| edge.to_string())?;
            ensure!(got == four, "{edge}: {got}, not {four}");
        }
    }
    download_a_gigabyte(lab).context("a gigabyte")
}

/// Compares the bytes themselves, which takes a fraction of the time of two checksums.
fn download_a_gigabyte(lab: &Services) -> Result<()> {
    let file = shell(lab, &format!("seq 1 {LINES}"))? + "\n";
    let url = format!("http://{}:7010/cgi-bin/gigabyte", NODES[0]);
    let mut curl = lab.cluster.client.command(&["curl", "-sSf", "-m", "120", &url]).stdout(Stdio::piped()).spawn()?;
    let compared = expect_copies(curl.stdout.take().context("curl has no output")?, file.as_bytes());
    let status = curl.wait()?;
    compared?;
    ensure!(status.success(), "curl exited with {status}");
    Ok(())
}

fn expect_copies(mut download: impl Read, file: &[u8]) -> Result<()> {
    let mut copy = vec![0; file.len()];
    for number in 0..TIMES {
        download.read_exact(&mut copy).with_context(|| format!("copy {number} is incomplete"))?;
        ensure!(copy == file, "copy {number} differs");
    }
    ensure!(download.read(&mut copy)? == 0, "it is too long");
    Ok(())
}

/// An allocation and a node download from each service's own addresses, and the node counts these connections as
/// that service's.
fn downloads_inside(lab: &Services) -> Result<()> {
    let three = sum_of(lab, 3)?;
    for (node, from) in [(lab.plain[0].node, &lab.plain[0].namespace), (0, &lab.node(0).path())] {
        let before = lab.route(node, &[])?;
        for service in FILES {
            let frontends = named(&before, service)?["frontends"].as_array().into_iter().flatten();
            let vips: Vec<SocketAddr> =
                frontends.filter(|one| one["source"] == "vip").map(address).collect::<Result<_>>()?;
            ensure!(vips.len() == 2 && vips.iter().all(|vip| vip.port() == 80), "{service}: {vips:?}");
            for vip in vips {
                let line = format!("curl -sSf -m 30 -H 'Connection: close' 'http://{vip}/numbers?[1-3]' | sha256sum");
                let got = inside(from, &line).with_context(|| format!("{service} from {}", from.display()))?;
                ensure!(got == three, "{service} at {vip}: {got}, not {three}");
            }
        }
        let after = lab.route(node, &[])?;
        for service in FILES {
            let grown = flows(named(&after, service)?) - flows(named(&before, service)?);
            ensure!(grown >= 2 * 3, "{service} got {grown} connections from {}", from.display());
        }
    }
    Ok(())
}

fn named<'a>(report: &'a Value, service: &str) -> Result<&'a Value> {
    let mut services = report["services"].as_array().into_iter().flatten();
    services.find(|one| one["name"] == service).with_context(|| format!("no {service} in {report}"))
}

fn address(frontend: &Value) -> Result<SocketAddr> {
    let port = frontend["port"].as_u64().and_then(|port| port.try_into().ok());
    let address = frontend["address"].as_str().and_then(|address| address.parse().ok());
    Ok(SocketAddr::new(address.context("no address")?, port.context("no port")?))
}

/// Connections that a node has led to a service.
fn flows(service: &Value) -> u64 {
    service["backends"].as_array().into_iter().flatten().filter_map(|backend| backend["flows"].as_u64()).sum()
}

/// Lowers the uplinks' MTU. The running data path must follow: less fits into the tunnel from now on.
fn narrower_uplinks(lab: &Services) -> Result<()> {
    let wanted = sum_of(lab, 1)?;
    for (mtu, inner) in [(1_400, "mtu 1338"), (1_500, "mtu 1438")] {
        for node in 0..NODES.len() {
            lab.node(node).sh(&format!("ip link set eth0 mtu {mtu}"))?;
        }
        for allocation in &lab.plain {
            let show = || inside(&allocation.namespace, "ip route show default");
            wait_for("allocations to follow", TIMEOUT, || Ok(show()?.contains(inner).then_some(())))?;
        }
        for address in NODES {
            let got = shell(lab, &format!("curl -sSf -m 30 http://{address}:7010/numbers | sha256sum"))?;
            ensure!(got == wanted, "{address}: {got}, not {wanted}");
        }
    }
    Ok(())
}

/// Measures TCP and UDP in both directions, with datagrams that fit into the tunnel and with ones of six
/// fragments each, through every node and from an allocation whose sockets no program leads.
fn throughput(lab: &Services) -> Result<()> {
    const HOW: [&str; 5] = [
        "-n 20M",
        "-n 20M -R",
        "-n 600K -u -b 20M -l 1300",
        "-n 600K -u -b 20M -l 8000",
        "-n 600K -u -b 20M -l 8000 -R",
    ];
    let edges: Vec<IpAddr> = (0..NODES.len()).flat_map(|node| [NODES[node].into(), edge_ipv6(node)]).collect();
    let vips = [IpAddr::V4(*frontend(&lab.cluster, "perf")?.ip()), mapped_ipv6_vip(lab, "perf")?.into()];
    // By an IPv6 client's first large datagram, its kernel learns what fits between nodes.
    for edge in edges.iter().filter(|edge| edge.is_ipv6()) {
        shell(lab, &format!("head -c 4000 /dev/zero > /dev/udp/{edge}/{PERF}"))?;
    }
    for how in HOW {
        edges.iter().try_for_each(|edge| measure(&lab.client(), (*edge, PERF).into(), how).map(drop))?;
        vips.iter().try_for_each(|vip| measure(&lab.whole[0].namespace, (*vip, PERF).into(), how).map(drop))?;
    }
    HOW.iter().filter(|how| how.ends_with("-R")).try_for_each(|how| straight(lab, &edges, how))
}

/// Direct replies do not pass through the entry node, so nodes receive little more than requests.
fn straight(lab: &Services, edges: &[IpAddr], how: &str) -> Result<()> {
    let before = received(lab)?;
    let sent =
        edges.iter().map(|edge| measure(&lab.client(), (*edge, PERF_DIRECT).into(), how)).sum::<Result<u64>>()?;
    let passed = received(lab)? - before;
    ensure!(passed * 3 < sent, "{how}: nodes received {passed} bytes while {sent} were sent");
    Ok(())
}

/// Bytes that have come in by the nodes' uplinks.
fn received(lab: &Services) -> Result<u64> {
    let of_node = |node: usize| -> Result<u64> {
        let text = lab.node(node).sh("cat /proc/net/dev")?;
        let line = text.lines().find_map(|line| line.trim().strip_prefix("eth0:")).context("no uplink")?;
        Ok(line.split_whitespace().next().context("no number")?.parse()?)
    };
    (0..NODES.len()).map(of_node).sum()
}

/// Returns how many bytes arrived. Tries again, as sockets overflow when the machine stalls for a moment.
fn measure(from: &Path, server: SocketAddr, how: &str) -> Result<u64> {
    let line = format!("iperf3 -J -c {} -p {} {how}", server.ip(), server.port());
    wait_for(&line, TIMEOUT, || {
        let output: Value = serde_json::from_str(&inside(from, &line)?)?;
        let end = &output["end"];
        let bytes = end["sum_received"]["bytes"].as_u64().or(end["sum"]["bytes"].as_u64()).unwrap_or_default();
        ensure!(bytes > 500_000, "{output}");
        let [all, lost] = ["packets", "lost_packets"].map(|key| end["sum"][key].as_u64().unwrap_or_default());
        ensure!(lost * 20 <= all, "lost {lost} of {all}: {end}");
        Ok(Some(bytes))
    })
}

/// Sends DNS queries through every entry node, to name servers that run in allocations.
fn dns_queries(lab: &Services) -> Result<()> {
    let allocs: Value =
        serde_json::from_str(&lab.cluster.meshctl(&["operator", "api", "/v1/job/perf/allocations"])?)?;
    let stop = Arc::<AtomicBool>::default();
    for alloc in allocs.as_array().into_iter().flatten() {
        let text = |key: &str| alloc[key].as_str().with_context(|| format!("no {key} in {alloc}"));
        let namespace = PathBuf::from(format!("/run/netns/meshctl-{}-{}", &text("NodeID")?[..8], &text("ID")?[..8]));
        let stop = Arc::clone(&stop);
        enter(&namespace, move || name_server(&stop))?;
    }
    for address in NODES {
        let request = || shell(lab, &format!("dig +short +tries=1 +time=1 @{address} some.example A"));
        wait_for("an answer", TIMEOUT, || request().map(Some))?;
        for _ in 0..10 {
            let answer = request()?;
            ensure!(answer == "192.0.2.53", "{address} answered {answer:?}");
        }
    }
    stop.store(true, Ordering::Relaxed);
    Ok(())
}

/// Asks each node's name server from an allocation. The kernel answers plain queries, and leaves those with a cookie to
/// the resolver's process.
fn own_names(lab: &Services) -> Result<()> {
    let answered = || (0..NODES.len()).map(|node| lab.drops(node, "dns_answered")).sum::<Result<u64>>();
    let before = answered()?;
    for allocation in &lab.plain {
        let run = |line: &str| inside(&allocation.namespace, line);
        let route = run("ip route show default")?;
        let server = route.split(' ').nth(2).context("no default route")?;
        for name in ["boxed.cluster A", "Boxed.Service.Cluster AAAA", "boxed.service.consul AAAA"] {
            let ask = |how: &str| -> Result<BTreeSet<String>> {
                let found = run(&format!("dig {how} +short +tries=1 +time=3 @{server} {name}"))?;
                Ok(found.lines().map(str::to_owned).collect())
            };
            let kernels = ask("+nocookie")?;
            let resolvers = ask("+cookie")?;
            ensure!(kernels == resolvers, "{name}: the kernel says {kernels:?}, the resolver {resolvers:?}");
        }
    }
    let answered = answered()? - before;
    let request = 3 * lab.plain.len() as u64;
    ensure!(answered >= request, "the kernels answered {answered} of {request} queries");
    Ok(())
}

/// Answers every DNS query for an address with the same one (RFC 1035, section 4).
fn name_server(stop: &AtomicBool) -> std::io::Result<()> {
    const ANSWER: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 53];
    let socket = UdpSocket::bind(("::", NAMES))?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let mut question = [0; 512];
    while !stop.load(Ordering::Relaxed) {
        let Ok((length, client)) = socket.recv_from(&mut question) else { continue };
        let name = question[12..length].iter().position(|byte| *byte == 0).unwrap_or_default();
        let mut answer = question[..12 + name + 5].to_vec();
        answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0]);
        answer.extend(ANSWER);
        socket.send_to(&answer, client)?;
    }
    Ok(())
}

/// Pings nodes, with small packets and with ones that must be fragmented, and a virtual address from allocations and
/// nodes.
fn echoes(lab: &Services) -> Result<()> {
    let edges = (0..NODES.len()).flat_map(|node| [IpAddr::V4(NODES[node]), edge_ipv6(node)]);
    for (address, size) in edges.flat_map(|address| [(address, 56), (address, 4_000)]) {
        shell(lab, &format!("ping -q -c 3 -i 0.05 -W 1 -s {size} {address}"))?;
    }
    let allocations = lab.plain.iter().map(|allocation| allocation.namespace.clone());
    let vip = lab.vip.ip();
    allocations
        .chain((0..NODES.len()).map(|node| lab.node(node).path()))
        .try_for_each(|from| inside(&from, &format!("ping -q -c 3 -i 0.05 -W 1 {vip}")).map(drop))
}
