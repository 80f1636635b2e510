//! Agents tell each other the MTUs of their uplinks, and follow changes. `bpf-loader/tests/lab/mtu.rs` covers what the programs do
//! with them.

use anyhow::{Result, ensure};
use netns::instances::wait_for_backends;
use netns::{Cluster, ClusterOptions, wait_for};
use nix::sys::socket::{getsockopt, sockopt};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// EC2's default, and the most that its driver allows with native XDP.
const LARGE: u32 = 9_001;
const SMALL: u32 = 3_498;
const BYTES: usize = 3_000_000;

fn job() -> String {
    format!(
        r#"
job "web" {{
  group "g" {{
    constraint {{
      attribute = "${{node.unique.name}}"
      value     = "n2"
    }}
    network {{
      mode = "bridge"
      port "http" {{ to = 8080 }}
    }}
    service {{
      name = "web"
      port = "http"
      tags = ["urlprefix-:80 proto=tcp"]
    }}
    task "web" {{
      driver = "exec"
      config {{
        command = "/bin/busybox"
        args    = ["sh", "-c", "/bin/busybox head -c {BYTES} /dev/zero > /local/file; exec /bin/busybox httpd -f -p 8080 -h /local"]
      }}
      resources {{
        cpu    = 50
        memory = 32
      }}
    }}
  }}
}}
"#
    )
}

/// Sets the MTU at both ends of a machine's link.
fn set_mtu(cluster: &Cluster, machine: &netns::Machine, mtu: u32) -> Result<()> {
    machine.sh(&format!("ip link set eth0 mtu {mtu}"))?;
    cluster.router.sh(&format!("ip link set {} mtu {mtu}", machine.name())).map(drop)
}

/// Waits until the whole file arrives through the first node, and the client may send segments of this size.
fn wait_for_download(cluster: &Cluster, mss: u32) -> Result<()> {
    let entry = format!("{}:80", cluster.nodes[0].address);
    wait_for(&format!("an MSS of {mss}"), TIMEOUT, || {
        let to = entry.parse()?;
        let connect = move || std::net::TcpStream::connect_timeout(&to, Duration::from_secs(1));
        let stream = cluster.client.enter(connect)?.join().ok().flatten().transpose()?;
        let agreed = stream.map(|stream| getsockopt(&stream, sockopt::TcpMaxSeg)).transpose()?;
        Ok((agreed == Some(mss)).then_some(()))
    })?;
    let url = format!("http://{entry}/file");
    let size = cluster.client.run(&["curl", "-sSf", "-m", "30", "-o", "/dev/null", "-w", "%{size_download}", &url])?;
    ensure!(size.trim() == BYTES.to_string(), "{size} of {BYTES} bytes arrived");
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn a_download_passes_an_entry_node_with_a_smaller_mtu() -> Result<()> {
    /// The tunnel's headers, IPv4, and TCP with timestamps.
    const HEADERS: u32 = 62 + 20 + 32;
    let mut cluster = Cluster::create("mtu", ClusterOptions { servers: 1, nodes: 2 })?;
    cluster.stop_captures();
    cluster.router.sh(&format!("ip link set br0 mtu {LARGE}"))?;
    set_mtu(&cluster, &cluster.client, LARGE)?;
    set_mtu(&cluster, &cluster.nodes[0].machine, SMALL)?;
    set_mtu(&cluster, &cluster.nodes[1].machine, LARGE)?;
    cluster.start_servers()?;
    cluster.start_agents()?;
    let file = cluster.lab.dir().join("web.nomad.hcl");
    std::fs::write(&file, job())?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    wait_for("the instance", TIMEOUT, || wait_for_backends(&cluster, "web", 1).map(Some))?;
    wait_for_download(&cluster, SMALL - HEADERS)?;

    // While the agents run.
    for mtu in [LARGE, 1_500] {
        set_mtu(&cluster, &cluster.nodes[0].machine, mtu)?;
        wait_for_download(&cluster, mtu - HEADERS)?;
    }
    cluster.lab.passed();
    Ok(())
}
