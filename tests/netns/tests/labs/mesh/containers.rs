//! Connections from and to Docker's containers, in the engine's own network and in network mode `bridge`.

use anyhow::{Context, Result, ensure};
use netns::docker::IMAGE;
use netns::instances::wait_for_backends;
use netns::mesh::{TIMEOUT, Wiretap, api, get, set_mode};
use netns::{Cluster, app, wait_for};
use std::net::SocketAddr;

/// In the path of every request, and in every response.
const SECRET: &str = "only-for-containers";
/// The group's network mode. In `host`, a container is in the engine's network.
const MODES: [&str; 2] = ["host", "bridge"];

/// A web server that answers with its service's name.
struct Container {
    service: String,
    alloc_id: String,
    /// Its virtual address, its own, and its host port. In the engine's network, the last two are the same.
    addresses: [SocketAddr; 3],
}

pub fn containers_are_redirected_in_both_directions(cluster: &mut Cluster) -> Result<()> {
    let containers = start(cluster)?;
    let outcome = check(cluster, &containers);
    outcome.and(set_mode(cluster, None, "off").map(drop))
}

fn check(cluster: &Cluster, containers: &[Container]) -> Result<()> {
    let [engine, bridged, far_engine, far_bridged] = containers else { anyhow::bail!("expected four containers") };
    let wiretap = Wiretap::start(cluster, "containers-plain")?;
    for (from, to) in [(engine, far_bridged), (bridged, far_engine), (far_engine, bridged), (far_bridged, engine)] {
        wait_for("a plain call", TIMEOUT, || from.call(cluster, to.addresses[0]).map(Some))?;
    }
    ensure!(wiretap.stop()?.count(SECRET) >= 8, "the capture finds too little, although the mesh is off");

    set_mode(cluster, None, "strict")?;
    let wiretap = Wiretap::start(cluster, "containers-strict")?;
    for (to, address) in containers.iter().flat_map(|to| to.addresses.map(|address| (to, address))) {
        for from in containers {
            let answer =
                from.call(cluster, address).with_context(|| format!("from {} to {}", from.service, to.service))?;
            ensure!(answer.contains(&to.service), "{} got {answer:?} from {address}", from.service);
        }
        for node in &cluster.nodes {
            let answer = get(&node.machine, address, &format!("/{SECRET}"));
            let answer = answer.with_context(|| format!("from {} to {} at {address}", node.name, to.service))?.body;
            ensure!(answer.contains(&to.service), "{} got {answer:?} from {address}", node.name);
        }
    }
    new_containers_call_at_once(cluster, far_bridged)?;
    ensure!(wiretap.stop()?.count(SECRET) == 0, "a call was readable on the wire");

    for to in containers {
        let is_refused = get(&cluster.client, to.addresses[2], "/").is_err();
        ensure!(is_refused, "{} has accepted a plain connection from outside", to.service);
    }
    // Each container has its own service's identity, also towards an instance on its node.
    for (denied, allowed, to) in
        [(engine, bridged, far_bridged), (bridged, engine, far_engine), (far_engine, engine, far_bridged)]
    {
        cluster.meshctl(&["intention", "create", "-deny", &denied.service, &to.service])?;
        wait_for(&format!("{} to be denied by {}", denied.service, to.service), TIMEOUT, || {
            Ok(denied.call(cluster, to.addresses[0]).err().map(drop))
        })?;
        allowed.call(cluster, to.addresses[0])?;
        cluster.meshctl(&["intention", "delete", &denied.service, &to.service])?;
        wait_for("the call to be allowed again", TIMEOUT, || denied.call(cluster, to.addresses[0]).map(Some))?;
    }
    Ok(())
}

/// A container in the engine's network is redirected only from a moment after its start, and must be refused until then.
fn new_containers_call_at_once(cluster: &Cluster, to: &Container) -> Result<()> {
    let calls = to.addresses.map(|address| format!("busybox wget -qO- http://{address}/{SECRET}"));
    let repeated = calls.iter().rev().map(|call| format!("until busybox timeout 5 {call}; do sleep 0.1; done"));
    let scripts = [repeated.collect::<Vec<_>>().join("; "), calls.join(" && ")];
    let once = "restart { attempts = 0 }\nreschedule { attempts = 0 }";
    let groups = MODES.iter().zip(&scripts).map(|(mode, script)| group(mode, "n1", mode, once, script));
    app::submit_text(
        cluster,
        "first",
        &format!("job \"first\" {{\ntype = \"batch\"\n{}}}\n", groups.collect::<String>()),
    )?;
    wait_for("both containers to complete", TIMEOUT, || {
        let allocs = api(cluster, "/v1/job/first/allocations")?;
        let statuses = [0, 1].map(|at| [&allocs[at]["TaskGroup"], &allocs[at]["ClientStatus"]]);
        ensure!(statuses.iter().all(|[_, status]| *status == "complete"), "{statuses:?}");
        Ok(Some(()))
    })
}

/// One for each of [`MODES`] on the first node, and then on the second.
fn start(cluster: &Cluster) -> Result<Vec<Container>> {
    let places =
        cluster.nodes.iter().flat_map(|node| MODES.map(|mode| (format!("box-{mode}-{}", node.name), node, mode)));
    let places: Vec<_> = places.collect();
    let groups = places.iter().map(|(name, node, mode)| {
        let check = "check {\ntype = \"tcp\"\ninterval = \"1s\"\ntimeout = \"10s\"\n}";
        let service =
            format!("service {{\nname = {name:?}\nport = \"http\"\nmeta = {{ vip_port = \"80\" }}\n{check}\n}}");
        let script = format!("mkdir /www; echo {name} {SECRET} > /www/{SECRET}; exec httpd -f -p 8080 -h /www");
        group(name, &node.name, mode, &service, &script)
    });
    app::submit_text(cluster, "box", &format!("job \"box\" {{\n{}}}\n", groups.collect::<String>()))?;
    let find = |(service, node, _): &(String, &netns::cluster::Node, &str)| {
        wait_for_backends(cluster, service, 1).with_context(|| format!("{service} did not start"))?;
        let app::Instance { alloc_id, address, .. } = app::instance(cluster, service)?;
        let host_port = SocketAddr::new(node.address.parse()?, app::host_port(cluster, &alloc_id)?);
        Ok(Container {
            service: service.clone(),
            alloc_id,
            addresses: [app::vip(cluster, service)?, address, host_port],
        })
    };
    places.iter().map(find).collect()
}

fn group(name: &str, node: &str, mode: &str, further: &str, script: &str) -> String {
    let ports = if mode == "host" { r#"ports = ["http"]"# } else { "" };
    format!(
        r#"group {name:?} {{
  constraint {{
    attribute = "${{node.unique.name}}"
    value     = {node:?}
  }}
  network {{
    mode = {mode:?}
    port "http" {{ to = 8080 }}
  }}
  {further}
  task "box" {{
    driver = "docker"
    config {{
      image   = {IMAGE:?}
      command = "/bin/sh"
      args    = ["-c", {script:?}]
      {ports}
    }}
    resources {{
      cpu    = 20
      memory = 32
    }}
  }}
}}
"#
    )
}

impl Container {
    fn call(&self, cluster: &Cluster, to: SocketAddr) -> Result<String> {
        let wget = format!("busybox timeout 15 busybox wget -qO- http://{to}/{SECRET}");
        cluster.meshctl(&["alloc", "exec", &self.alloc_id, "/bin/sh", "-c", &wget])
    }
}
