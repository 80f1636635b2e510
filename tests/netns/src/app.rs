//! Jobs that run `lab-app`: HTTP services that call each other by name.

use crate::cluster::START_TIMEOUT;
use crate::instances::wait_for_backends;
use crate::{Cluster, ClusterOptions, Machine, artifacts, wait_for};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::net::SocketAddr;
use test_images::{Image, Layer};

/// The image whose entry point is `lab-app`.
pub const IMAGE: &str = "lab-app:1";
const ARCHIVE: &str = "lab-app.tar";

const VOLUME: &str = r#"volume "lab" {
      type      = "host"
      source    = "lab"
      read_only = true
    }"#;

const EXEC: &str = r#"driver = "exec"
      config {
        command = "/lab/lab-app"
        args    = ["graceful"]
      }
      volume_mount {
        volume      = "lab"
        destination = "/lab"
      }"#;

/// The part of a task that runs [`IMAGE`] with the group's port `http`. See `lab-app` for the ways to exit.
pub fn container_driver(exit: &str) -> String {
    format!(
        r#"driver = "docker"
      config {{
        image = {IMAGE:?}
        args  = [{exit:?}]
        ports = ["http"]
      }}"#
    )
}

/// A job, its only group and its service, which all have one name. The task is `app`, and its check `alive`.
#[derive(Clone, Copy)]
pub struct App<'a> {
    pub name: &'a str,
    pub count: usize,
    pub tags: &'a [&'a str],
    /// The services that it calls for each request.
    pub calls: &'a [&'a str],
    /// See `lab-app` for the variables that it reads.
    pub env: &'a [(&'a str, &'a str)],
    /// Further HCL for the group.
    pub group: &'a str,
    /// The service's name, if it is not the group's.
    pub service: Option<&'a str>,
    /// The service's meta, besides `vip_port = "80"`.
    pub meta: &'a [(&'a str, &'a str)],
    /// Further HCL for the service.
    pub service_hcl: &'a str,
    /// Whether it is a container in the default network mode, which needs [`start_with_image`]. Otherwise it is a
    /// task of the driver `exec`.
    pub is_container: bool,
    /// The static port of the node at which it is reached. `None`: it listens at port 8080 of its own network.
    pub host_port: Option<u16>,
    /// The name of the node that runs all instances. `None`: they are spread.
    pub node: Option<&'a str>,
}

/// A running instance of a service.
pub struct Instance {
    pub alloc_id: String,
    pub address: SocketAddr,
    /// The allocation's network namespace. Sockets that are opened there are the allocation's.
    pub network: Machine,
}

/// An agent's settings for the volume with the application's binary.
pub fn volume_settings() -> Result<String> {
    let app = std::fs::canonicalize(artifacts::lab_app()).context("lab-app is missing: use `cargo xtask`")?;
    let directory = app.parent().context("lab-app is in no directory")?;
    Ok(format!("client {{\n  host_volume \"lab\" {{\n    path = {directory:?}\n    read_only = true\n  }}\n}}\n"))
}

/// Lets the agents that start from now on run the application.
pub fn add_volume(cluster: &mut Cluster) -> Result<()> {
    let settings = cluster.lab.dir().join("volume.hcl");
    std::fs::write(&settings, volume_settings()?)?;
    cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    Ok(())
}

/// Starts one server, and nodes that can run the application.
pub fn start_cluster(purpose: &str, nodes: usize) -> Result<Cluster> {
    let mut cluster = start_without_agents(purpose, nodes)?;
    cluster.start_agents()?;
    Ok(cluster)
}

/// As [`start_cluster`], for a caller that starts the agents itself.
pub fn start_without_agents(purpose: &str, nodes: usize) -> Result<Cluster> {
    let mut cluster = Cluster::create(purpose, ClusterOptions { servers: 1, nodes })?;
    add_volume(&mut cluster)?;
    cluster.stop_captures();
    cluster.start_servers()?;
    Ok(cluster)
}

/// Starts the servers and the agents of a cluster whose nodes run [`IMAGE`], with the built-in runtime.
pub fn start_with_image(cluster: &mut Cluster) -> Result<()> {
    let settings = cluster.lab.dir().join("runtime.hcl");
    std::fs::write(&settings, "client {\n  containers { runtime = \"built-in\" }\n}\n")?;
    cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    add_volume(cluster)?;
    cluster.stop_captures();
    cluster.start_servers()?;
    cluster.start_agents()?;

    // Without its debugging information, the program is small enough to be copied from node to node.
    let program = cluster.lab.dir().join("lab-app");
    crate::run(std::process::Command::new("strip").arg("-o").arg(&program).arg(artifacts::lab_app()))?;
    let layer = Layer::default().file("lab-app", 0o755, std::fs::read(program)?);
    let image = Image::new(json!({ "Entrypoint": ["/lab-app"] })).layer_with(layer, <[u8]>::to_vec);
    std::fs::write(cluster.lab.dir().join(ARCHIVE), image.archive(IMAGE))?;
    push_image(cluster, "default")
}

/// Gives a namespace of a cluster from [`start_with_image`] the image.
pub fn push_image(cluster: &Cluster, namespace: &str) -> Result<()> {
    let archive = cluster.lab.dir().join(ARCHIVE).display().to_string();
    let push = || cluster.meshctl(&["image", "push", "-namespace", namespace, "-archive", &archive, IMAGE]).map(Some);
    wait_for("the nodes to take the image", START_TIMEOUT, push).map(drop)
}

/// Starts one server, and nodes that can run the application as a container, too.
pub fn start_container_cluster(purpose: &str, nodes: usize) -> Result<Cluster> {
    let mut cluster = Cluster::create(purpose, ClusterOptions { servers: 1, nodes })?;
    start_with_image(&mut cluster)?;
    Ok(cluster)
}

/// Submits one job with a group for each of these.
pub fn submit_together(cluster: &Cluster, job: &str, apps: &[App<'_>]) -> Result<()> {
    cluster.meshctl(&["job", "run", "-detach", &write_job(cluster, job, apps)?]).map(drop)
}

/// Submits a job file with this text.
pub fn submit_text(cluster: &Cluster, job: &str, text: &str) -> Result<()> {
    let file = cluster.lab.dir().join(format!("{job}.nomad.hcl"));
    std::fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.display().to_string()]).map(drop)
}

fn write_job(cluster: &Cluster, job: &str, apps: &[App<'_>]) -> Result<String> {
    let file = cluster.lab.dir().join(format!("{job}.nomad.hcl"));
    let groups: String = apps.iter().map(App::group_text).collect();
    std::fs::write(&file, format!("job {job:?} {{\n  update {{\n    min_healthy_time = \"1s\"\n  }}\n{groups}}}\n"))?;
    Ok(file.display().to_string())
}

/// The instances of a service that have a network of their own, with the addresses that the catalog shows.
pub fn instances(cluster: &Cluster, service: &str) -> Result<Vec<Instance>> {
    let found: Vec<Value> =
        serde_json::from_str(&cluster.meshctl(&["operator", "api", &format!("/v1/service/{service}")])?)?;
    let instance = |found: &Value| {
        let alloc_id = found["AllocID"].as_str()?;
        let node = found["NodeID"].as_str()?;
        let address = format!("{}:{}", found["Address"].as_str()?, found["Port"]).parse().ok()?;
        let network = Machine::new(&format!("meshctl-{}", node.get(..8)?), alloc_id.get(..8)?);
        Some(Instance { alloc_id: alloc_id.to_owned(), address, network })
    };
    found.iter().map(|found| instance(found).with_context(|| format!("unexpected instance: {found}"))).collect()
}

/// Waits until a service has one of the [`instances`], and returns it.
pub fn instance(cluster: &Cluster, service: &str) -> Result<Instance> {
    wait_for(&format!("an instance of {service}"), START_TIMEOUT, || Ok(instances(cluster, service)?.pop()))
}

/// The host port of an allocation's first port.
pub fn host_port(cluster: &Cluster, alloc_id: &str) -> Result<u16> {
    let alloc = crate::mesh::api(cluster, &format!("/v1/allocation/{alloc_id}"))?;
    Ok(alloc["AllocatedResources"]["Shared"]["Ports"][0]["Value"].as_u64().context("no host port")?.try_into()?)
}

/// Port 80 of a service's virtual address.
pub fn vip(cluster: &Cluster, service: &str) -> Result<SocketAddr> {
    let routes: Value =
        serde_json::from_str(&cluster.meshctl_on(&cluster.nodes[0].machine, &["route", "--json", service])?)?;
    let vip = routes["services"][0]["vip"].as_str().with_context(|| format!("{service} has no virtual address"))?;
    Ok(SocketAddr::new(vip.parse()?, 80))
}

/// Makes an instance of a service exit with code 3, and again after each restart.
pub fn crash(cluster: &Cluster, service: &str) -> Result<()> {
    let instances: Value =
        serde_json::from_str(&cluster.meshctl(&["operator", "api", &format!("/v1/service/{service}")])?)?;
    let address = instances[0]["Address"].as_str().with_context(|| format!("{service} has no instance"))?;
    let url = format!("http://{address}:{}/crash", instances[0]["Port"]);
    let curl = cluster.nodes[0].machine.command(&["curl", "-sS", "--max-time", "10", "-X", "POST", &url]).output()?;
    // It exits without an answer, which curl calls an empty reply (52) or a reset (56).
    anyhow::ensure!(matches!(curl.status.code(), Some(52 | 56)), "{url} gave {curl:?}");
    Ok(())
}

impl<'a> App<'a> {
    /// One instance that calls nobody.
    pub const fn named(name: &'a str) -> App<'a> {
        App {
            name,
            count: 1,
            tags: &[],
            calls: &[],
            env: &[],
            group: "",
            service: None,
            meta: &[],
            service_hcl: "",
            is_container: false,
            host_port: None,
            node: None,
        }
    }

    /// As [`Self::named`], written as most jobs for Nomad are: the driver `docker`, and the default network mode.
    pub const fn plain(name: &'a str) -> App<'a> {
        App { is_container: true, ..App::named(name) }
    }

    /// Writes the job file, and returns its path.
    pub fn write(&self, cluster: &Cluster) -> Result<String> {
        write_job(cluster, self.name, &[*self])
    }

    pub fn submit(&self, cluster: &Cluster) -> Result<()> {
        cluster.meshctl(&["job", "run", "-detach", &self.write(cluster)?]).map(drop)
    }

    /// Waits until every node sends connections to all instances.
    pub fn wait_until_routed(&self, cluster: &Cluster) -> Result<()> {
        wait_for_backends(cluster, self.service.unwrap_or(self.name), self.count)
            .with_context(|| format!("{} did not start", self.name))
    }

    fn group_text(&self) -> String {
        let App { name, count, tags, group, service_hcl, .. } = self;
        let service = self.service.unwrap_or(name);
        let meta: String = self.meta.iter().map(|(key, value)| format!("\n        {key:?} = {value:?}")).collect();
        let on_node = |node| format!("constraint {{\n attribute = \"${{node.unique.name}}\"\n value = {node:?}\n}}");
        let constraint = self.node.map(on_node).unwrap_or_default();
        let mode = if self.is_container || self.host_port.is_some() { "" } else { r#"mode = "bridge""# };
        let port = self.host_port.map_or("to = 8080".to_owned(), |port| format!("static = {port}"));
        let (volume, driver) =
            if self.is_container { ("", container_driver("graceful")) } else { (VOLUME, EXEC.into()) };
        let listen_port = self.host_port.unwrap_or(8080);
        let calls = self.calls.join(" ");
        let env: String = self.env.iter().map(|(name, value)| format!("\n        {name} = {value:?}")).collect();
        format!(
            r#"  group "{name}" {{
    count = {count}
    {group}
    {constraint}
    spread {{
      attribute = "${{node.unique.name}}"
    }}
    restart {{
      attempts = 100
      delay    = "3s"
    }}
    network {{
      {mode}
      port "http" {{ {port} }}
    }}
    {volume}
    service {{
      name = "{service}"
      port = "http"
      tags = {tags:?}
      meta = {{
        vip_port = "80"{meta}
      }}
      {service_hcl}
      check {{
        name     = "alive"
        type     = "http"
        path     = "/health"
        interval = "1s"
        timeout  = "10s"
      }}
    }}
    task "app" {{
      {driver}
      env {{
        LAB_PORT  = "{listen_port}"
        LAB_CALLS = "{calls}"{env}
      }}
      resources {{
        cpu    = 50
        memory = 64
      }}
    }}
  }}
"#
        )
    }
}
