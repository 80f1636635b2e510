//! The built-in container runtime on real nodes: Debian's nginx, Redis and PostgreSQL from `docker-registry`, reached as
//! services, through restarts and a strict mesh.

use anyhow::{Context, Result, ensure};
use netns::mesh::{api, set_mode};
use netns::scenarios::side_by_side;
use netns::{Cluster, ClusterOptions, Lab, Machine, Process, artifacts, wait_for};
use serde_json::{Value, json};
use std::fs;
use std::net::UdpSocket;
use std::time::Duration;
use test_images::registry::Storage;
use test_images::{Layer, programs};

const TIMEOUT: Duration = Duration::from_secs(60);
const N1: &str = "10.77.0.11";

const SETTINGS: &str = r#"
client {
  containers {
    runtime = "built-in"
    registry "REGISTRY" {
      insecure = true
    }
  }
  host_network "side" {
    interface = "side"
  }
}
plugin "docker" {
  config {
    volumes {
      enabled = true
    }
  }
}
"#;

/// Three containers of one group listen on the same port, each in a network of its own.
const WEB: &str = r#"
network {
  port "http" {
    static = 8080
    to     = 80
  }
  port "side" {
    static       = 8081
    to           = 80
    host_network = "side"
  }
}
service {
  name = "web"
  port = "http"
  tags = ["urlprefix-:8090 proto=tcp"]
  check {
    type     = "http"
    path     = "/"
    interval = "1s"
    timeout  = "1s"
  }
}
task "first" {
  driver = "docker"
  config {
    image    = "REGISTRY/nginx"
    hostname = "first"
    ports    = ["http"]
  }
}
task "second" {
  driver = "podman"
  config {
    image    = "REGISTRY/nginx"
    hostname = "second"
    ports    = ["side"]
  }
}
task "private" {
  driver = "docker"
  config {
    image    = "REGISTRY/nginx"
    hostname = "private"
  }
}
"#;

const CACHE: &str = r#"
network {
  mode = "bridge"
}
service {
  name = "cache"
  port = "6379"
  check {
    type     = "script"
    task     = "redis"
    command  = "redis-cli"
    args     = ["ping"]
    interval = "1s"
    timeout  = "5s"
  }
}
task "redis" {
  driver = "docker"
  config {
    image           = "REGISTRY/redis:7"
    readonly_rootfs = true
  }
}
"#;

const DATABASE: &str = r#"
network {
  port "db" {
    static = 5432
  }
}
service {
  name = "db"
  port = "db"
  check {
    type     = "tcp"
    interval = "1s"
    timeout  = "1s"
  }
}
task "postgres" {
  driver = "docker"
  config {
    image = "REGISTRY/postgres:15"
    ports = ["db"]
    mount {
      source = "pgdata"
      target = "/var/lib/postgresql/data"
    }
  }
}
"#;

/// Two containers: one with intentions, and one that only nodes may call.
const GUARDED: &str = r#"
network {
  port "safe" {
    static = 8082
    to     = 80
  }
  port "lan" {
    static = 8083
    to     = 80
  }
}
service {
  name = "safe"
  port = "safe"
  meta = { "mesh.intentions" = "enforce" }
}
service {
  name = "lan"
  port = "lan"
  meta = { "mesh.allow" = "10.77.0.0/24" }
}
task "safe" {
  driver = "docker"
  config {
    image = "REGISTRY/nginx"
    ports = ["safe"]
  }
}
task "lan" {
  driver = "docker"
  config {
    image = "REGISTRY/nginx"
    ports = ["lan"]
  }
}
"#;

const PUBLISHED: &str = r#"
job "published" {
  group "g" {
    network {
      port "http" {
        static = 8080
        to     = 80
      }
    }
    service {
      name = "published"
      port = "http"
      tags = ["urlprefix-/"]
    }
    task "nginx" {
      driver = "docker"
      config {
        image = "127.0.0.1:5000/nginx"
        ports = ["http"]
      }
    }
  }
}
"#;

const SITE: &str = r#"
network {
  port "http" {
    static = 8082
    to     = 80
  }
}
task "nginx" {
  driver = "docker"
  config {
    image      = "REGISTRY/IMAGE"
    ports      = ["http"]
    force_pull = true
  }
}
"#;

const ECHO: &str = r#"
network {
  port "echo" {
    static = 7007
    to     = 7
  }
}
task "perl" {
  driver      = "docker"
  kill_signal = "SIGKILL"
  config {
    image = "REGISTRY/echo:1"
    args  = ["perl", "/echo.pl", "ANSWER"]
    ports = ["echo"]
  }
}
"#;

/// Answers each datagram at UDP ports 7 and 8 with its argument.
const ECHO_SCRIPT: &str = "$port = fork() ? 7 : 8; socket(S, 2, 2, 0); bind(S, pack('S n x12', 2, $port)) or die;
                           while ($from = recv(S, $_, 100, 0)) { send(S, $ARGV[0], 0, $from) }";

const STALL: &str = "table ip stall { chain out { type filter hook output priority 0; \
                     tcp sport 5000 quota over 200 kbytes drop; }; }";

struct Fleet {
    cluster: Cluster,
    registry: String,
    storage: Storage,
    /// A machine behind the first node's other interface.
    neighbour: Machine,
}

fn serve(lab: &Lab, machine: &Machine, storage: &Storage, address: &str) -> Result<Process> {
    let process = lab.spawn(machine, "registry", &storage.command(address, "").each_ref().map(String::as_str))?;
    wait_for("the registry", TIMEOUT, || get(machine, &format!("{address}/v2")).map(Some))?;
    Ok(process)
}

fn get(from: &Machine, at: &str) -> Result<String> {
    Ok(from.run(&["curl", "-sSf", "-m", "2", &format!("http://{at}/")])?.trim().to_owned())
}

fn serves(from: &Machine, at: &str, beginning: &str) -> Result<()> {
    wait_for(&format!("`{beginning}` at {at}"), TIMEOUT, || {
        let answer = get(from, at)?;
        ensure!(answer.starts_with(beginning), "got `{answer}`");
        Ok(Some(()))
    })
}

impl Fleet {
    /// Writes a job with one group on this node, and returns the file's name.
    fn job_file(&self, name: &str, node: &str, group: &str) -> Result<String> {
        let file = self.cluster.lab.dir().join(format!("{name}.nomad.hcl"));
        let group = group.replace("REGISTRY", &self.registry);
        let placement = format!("constraint {{\nattribute = \"${{node.unique.name}}\"\nvalue = \"{node}\"\n}}");
        let policies = "update {\nmin_healthy_time = \"1s\"\n}\nrestart {\ndelay = \"1s\"\n}";
        fs::write(&file, format!("job \"{name}\" {{\n{placement}\ngroup \"g\" {{\n{policies}\n{group}}}\n}}\n"))?;
        Ok(file.display().to_string())
    }

    fn run(&self, name: &str, node: &str, group: &str) -> Result<String> {
        self.cluster.meshctl(&["job", "run", &self.job_file(name, node, group)?])
    }

    fn alloc(&self, job: &str) -> Result<Value> {
        let allocs = api(&self.cluster, &format!("/v1/job/{job}/allocations"))?;
        let running = allocs.as_array().into_iter().flatten().find(|alloc| alloc["ClientStatus"] == "running");
        running.cloned().with_context(|| format!("{job} is not running: {allocs}"))
    }

    fn on_alloc(&self, words: &[&str], job: &str, more: &[&str]) -> Result<String> {
        let alloc = self.alloc(job)?;
        self.cluster.meshctl(&[words, &[alloc["ID"].as_str().unwrap_or_default()], more].concat())
    }

    /// Waits until a command in a task prints the text.
    fn sees(&self, job: &str, task: &str, command: &[&str], text: &str) -> Result<()> {
        wait_for(&format!("`{text}` from {command:?} in {job}"), TIMEOUT, || {
            let output = self.on_alloc(&["alloc", "exec", "-task", task], job, command)?;
            ensure!(output.contains(text), "got `{output}`");
            Ok(Some(()))
        })
    }

    fn image(&self, words: &[&str]) -> Result<String> {
        self.cluster.meshctl(&[&["image"], words, &["-node-id", "n1"]].concat())
    }

    fn restart_agent(&mut self) -> Result<()> {
        self.cluster.nodes[0].agent.take().context("the agent is not running")?.kill()?;
        self.cluster.start_agent(0, None)?;
        wait_for("the agent", TIMEOUT, || self.image(&["list"]).map(Some)).map(drop)
    }

    /// Services call each other by name, across nodes and kinds of networks.
    fn services_reach_each_other(&self) -> Result<()> {
        let page = ["timeout", "2", "wget", "-qO-", "http://web.cluster/"];
        self.sees("cache", "redis", &page, "nginx first")?;
        self.sees("db", "postgres", &page, "nginx first")?;
        self.sees("web", "first", &page, "nginx first")?;
        self.sees("web", "second", &["sh", "-c", "printf 'PING\\r\\nQUIT\\r\\n' | nc -w 2 cache.cluster 6379"], "+PONG")
    }

    /// PostgreSQL listens on both families. A caller that came by IPv6 would match no line of a usual `pg_hba.conf`.
    fn only_mode_bridge_has_ipv6(&self) -> Result<()> {
        let count = ["sh", "-c", "echo addresses: $(grep -c eth0 /proc/net/if_inet6)"];
        self.sees("db", "postgres", &count, "addresses: 0")?;
        self.sees("cache", "redis", &count, "addresses: 1")?;
        let records = self.cluster.nodes[0].machine.sh("dig +short -p 8600 @127.0.0.1 db.cluster AAAA")?;
        ensure!(records.trim().is_empty(), "db.cluster has an IPv6 address: {records}");
        Ok(())
    }

    fn ports_are_published(&self) -> Result<()> {
        let Cluster { client, nodes, .. } = &self.cluster;
        let client_address = self.registry.split(':').next().unwrap_or_default();
        serves(client, &format!("{N1}:8080"), &format!("nginx first {client_address}"))?;
        serves(client, &format!("{}:8090", nodes[1].address), "nginx first")?;
        serves(&nodes[0].machine, &format!("{N1}:8080"), "nginx first")?;
        serves(&self.neighbour, "10.79.0.1:8081", "nginx second")
    }

    fn other_nodes_reach_only_published_ports(&self) -> Result<()> {
        let url_of = |task| -> Result<String> {
            let address = self.on_alloc(&["alloc", "exec", "-task", task], "web", &["hostname", "-i"])?;
            Ok(format!("http://{}/", address.trim()))
        };
        let private = url_of("private")?;
        self.sees("web", "first", &["timeout", "2", "wget", "-qO-", &private], "nginx private")?;
        self.sees("db", "postgres", &["timeout", "2", "wget", "-qO-", &url_of("first")?], "nginx first")?;
        let from_afar = format!("timeout 2 wget -qO- {private} 2>&1 || true");
        self.sees("db", "postgres", &["sh", "-c", &from_afar], "Connection refused")?;

        // A node without an instance tests its path at a closed port.
        let health = format!("http://{}:9998/health/web", self.cluster.nodes[1].address);
        wait_for(&health, TIMEOUT, || self.cluster.client.run(&["curl", "-sSf", "-m", "5", &health]).map(Some))
            .map(drop)
    }

    /// `web` runs beside the instances, and `db` and `cache` on the other node.
    fn guards_know_their_callers_at_host_ports(&self) -> Result<()> {
        for (verdict, caller) in [("-allow", "web"), ("-allow", "db"), ("-deny", "cache")] {
            self.cluster.meshctl(&["intention", "create", verdict, caller, "safe"])?;
        }
        self.run("guarded", "n1", GUARDED)?;
        for (job, task, port, answer) in [
            ("web", "first", 8082, "nginx"),
            ("db", "postgres", 8082, "nginx"),
            ("cache", "redis", 8082, "not permitted"),
            ("web", "first", 8083, "nginx"),
            ("db", "postgres", 8083, "nginx"),
        ] {
            let call = format!("timeout 2 wget -qO- http://{N1}:{port}/ 2>&1 || true");
            self.sees(job, task, &["sh", "-c", &call], answer)?;
        }
        ensure!(get(&self.cluster.client, &format!("{N1}:8082")).is_err(), "an outside client passes the intentions");

        let report = self.cluster.meshctl_on(&self.cluster.nodes[0].machine, &["route", "--json", "lan"])?;
        let flows = serde_json::from_str::<Value>(&report)?["services"][0]["backends"][0]["flows"].as_u64();
        ensure!(flows >= Some(2), "the calls at the host port are not counted: {report}");
        self.cluster.meshctl(&["job", "stop", "-purge", "guarded"])?;
        self.cluster.meshctl(&["intention", "delete", "cache", "safe"]).map(drop)
    }

    /// The client keeps its source port, so its flow is still tracked when the container is replaced.
    fn a_udp_port_follows_its_container(&self) -> Result<()> {
        let layer = Layer::default().program("/usr/bin/perl").file("echo.pl", 0o644, ECHO_SCRIPT);
        self.storage.publish("echo", "1", &[&programs::busybox(json!({})).layer(layer)]);
        let socket = self.cluster.client.enter(|| UdpSocket::bind("0.0.0.0:0"))?.join().ok().flatten();
        let socket = socket.context("failed to enter the client's namespace")??;
        socket.set_read_timeout(Some(Duration::from_millis(300)))?;
        for answer in ["first", "second"] {
            self.run("echo", "n1", &ECHO.replace("ANSWER", answer))?;
            wait_for(answer, TIMEOUT, || {
                let mut buffer = [0; 16];
                socket.send_to(b"?", (N1, 7007))?;
                let length = socket.recv(&mut buffer)?;
                Ok((&buffer[..length] == answer.as_bytes()).then_some(()))
            })?;
        }
        Ok(())
    }

    fn other_nodes_reach_only_published_udp_ports(&self) -> Result<()> {
        let address = self.on_alloc(&["alloc", "exec", "-task", "perl"], "echo", &["hostname", "-i"])?;
        let ask = |node: usize, port: u16| -> Result<bool> {
            let socket = self.cluster.nodes[node].machine.enter(|| UdpSocket::bind("0.0.0.0:0"))?.join().ok().flatten();
            let socket = socket.context("failed to enter the node's namespace")??;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            socket.send_to(b"?", (address.trim(), port))?;
            Ok(socket.recv(&mut [0; 16]).is_ok())
        };
        wait_for("the unpublished port, from its node", TIMEOUT, || Ok(ask(0, 8)?.then_some(())))?;
        wait_for("the published port, from another node", TIMEOUT, || Ok(ask(1, 7)?.then_some(())))?;
        ensure!(!ask(1, 8)?, "another node reaches an unpublished UDP port");
        Ok(())
    }

    fn commands_show_the_runtime_and_its_tasks(&self) -> Result<()> {
        for (output, text) in [
            (self.cluster.meshctl(&["node", "status", "n1"])?, "built-in"),
            (self.on_alloc(&["alloc", "status"], "web", &[])?, "Runtime: built-in"),
            (self.on_alloc(&["alloc", "logs"], "web", &["first"])?, "starting as pid 1"),
            (self.image(&["list"])?, "in use"),
        ] {
            ensure!(output.contains(text), "no `{text}` in {output}");
        }
        let id = self.alloc("web")?["ID"].as_str().unwrap_or_default().to_owned();
        let stats = api(&self.cluster, &format!("/v1/client/allocation/{id}/stats"))?;
        ensure!(stats["Tasks"]["first"]["ResourceUsage"]["MemoryStats"]["Usage"].as_u64() > Some(0), "{stats}");

        let sandboxed = CACHE.replace("readonly_rootfs", "runtime = \"runsc\"\nreadonly_rootfs");
        let file = self.job_file("sandboxed", "n1", &sandboxed)?;
        let mut plan = self.cluster.servers[0].machine.command(&[&artifacts::binary(), "job", "plan", &file]);
        let plan = String::from_utf8(plan.output()?.stdout)?;
        ensure!(plan.contains("the built-in runtime does not support runtime"), "{plan}");
        Ok(())
    }

    fn containers_outlive_the_agent_and_its_firewall_rules(&mut self) -> Result<()> {
        self.restart_agent()?;
        self.services_reach_each_other()?;
        self.cluster.nodes[0].machine.sh("nft flush ruleset")?;
        self.ports_are_published()?;
        let tasks = self.alloc("web")?["TaskStates"].clone();
        ensure!(tasks["first"]["Restarts"] == 0 && tasks["second"]["Restarts"] == 0, "{tasks}");
        Ok(())
    }

    fn a_volume_outlives_its_job(&self) -> Result<()> {
        self.sees("db", "postgres", &["psql", "-h", "db.cluster", "-c", "create table kept as select 42"], "SELECT 1")?;
        self.cluster.meshctl(&["job", "stop", "-purge", "db"])?;
        self.run("db", "n2", DATABASE)?;
        self.sees("db", "postgres", &["psql", "-h", "db.cluster", "-c", "select * from kept"], "42")
    }

    /// The job mounts nothing at the image's `/data`.
    fn an_images_volume_outlives_its_allocation(&self) -> Result<()> {
        self.sees("cache", "redis", &["sh", "-c", "redis-cli set kept 42; redis-cli save"], "OK\nOK")?;
        wait_for("the claim", TIMEOUT, || {
            Ok(self.cluster.meshctl(&["job", "status", "cache"])?.contains("NO BACKUP").then_some(()))
        })?;
        self.cluster.meshctl(&["job", "stop", "cache"])?;
        self.run("cache", "n2", &CACHE.replace("config {", "env { VERSION = 2 }\nconfig {"))?;
        self.sees("cache", "redis", &["redis-cli", "get", "kept"], "42")
    }

    /// The registry's machine stops sending in the middle of a layer.
    fn a_kill_in_mid_pull_leaves_no_image(&mut self) -> Result<()> {
        let large = Layer::default().file("large", 0o644, fs::read("/bin/busybox")?);
        let image = programs::busybox(json!({ "Cmd": ["sleep", "600"] })).layer(large);
        self.storage.publish("slow", "1", &[&image]);
        self.cluster.client.run(&["nft", STALL])?;
        let task = "task \"t\" {\ndriver = \"docker\"\nconfig {\nimage = \"REGISTRY/slow:1\"\n}\nkill_signal = \"SIGKILL\"\n}\n";
        self.cluster.meshctl(&["job", "run", "-detach", &self.job_file("slow", "n1", task)?])?;
        wait_for("the progress", TIMEOUT, || {
            Ok(self.cluster.meshctl(&["job", "status", "slow"])?.contains("0 of 1 layers").then_some(()))
        })?;

        let staging = self.cluster.agent_dir(0).join("image_store/staging");
        let left = fs::read_dir(&staging)?.next().context("nothing is staged")??.path();
        self.cluster.nodes[0]
            .agent
            .as_ref()
            .context("the agent is not running")?
            .signal(nix::sys::signal::Signal::SIGKILL)?;
        self.cluster.client.sh("nft delete table ip stall")?;
        self.restart_agent()?;
        wait_for("the task", TIMEOUT, || self.alloc("slow").map(Some))?;
        wait_for("the leftovers to go", TIMEOUT, || Ok((!left.exists()).then_some(())))
    }

    /// The two versions need the same port, so the old one has to stop first.
    fn the_old_container_serves_while_the_registry_stalls(&self) -> Result<()> {
        let submit = |image: &str| {
            let file = self.job_file("site", "n2", &SITE.replace("IMAGE", image))?;
            fs::write(&file, fs::read_to_string(&file)?.replace("update {", "update {\nmax_parallel = 1"))?;
            self.cluster.meshctl(&["job", "run", "-detach", &file])
        };
        let Cluster { client, nodes, .. } = &self.cluster;
        let site = format!("{}:8082", nodes[1].address);
        submit("nginx")?;
        serves(client, &site, "nginx")?;
        let old_answer = get(client, &site)?;

        let large = Layer::default().file("next", 0o644, fs::read("/bin/busybox")?);
        self.storage.publish("nginx", "next", &[&programs::nginx().layer(large)]);
        client.run(&["nft", STALL])?;
        submit("nginx:next")?;
        wait_for("the pull to stall", TIMEOUT, || {
            Ok(client.sh("nft list table ip stall")?.contains("used 200 kbytes").then_some(()))
        })?;
        ensure!(self.cluster.meshctl(&["job", "status", "site"])?.contains("is fetching what version 1 needs"));
        ensure!(get(client, &site)? == old_answer);

        client.sh("nft delete table ip stall")?;
        wait_for("the new version", TIMEOUT, || Ok((get(client, &site)? != old_answer).then_some(())))?;

        // A container answers before the servers hear that it runs.
        wait_for("its report", TIMEOUT, || Ok((self.alloc("site")?["JobVersion"] == 1).then_some(())))?;

        // A restart does not depend on the registry either.
        fs::remove_dir_all(
            self.cluster.lab.dir().join("registry/docker/registry/v2/repositories/nginx/_manifests/tags/next"),
        )?;
        self.on_alloc(&["alloc", "restart"], "site", &[])?;
        wait_for("the restart", TIMEOUT, || {
            Ok(self.on_alloc(&["alloc", "status"], "site", &[])?.contains("with the node's copy").then_some(()))
        })?;
        serves(client, &site, "nginx")?;
        self.cluster.meshctl(&["job", "stop", "-purge", "site"]).map(drop)
    }

    fn everything_is_removed_with_the_jobs(&self) -> Result<()> {
        for job in ["web", "slow", "echo"] {
            self.cluster.meshctl(&["job", "stop", "-purge", job])?;
        }
        let node = &self.cluster.nodes[0].machine;
        wait_for("the containers' networks to go", TIMEOUT, || {
            let left = node.sh("ip link show type veth")? + &node.sh("nft list tables")?;
            Ok((!left.contains("link-netns meshctl-") && !left.contains("published")).then_some(()))
        })?;
        let pulled = self.image(&["pull", &format!("{}/redis:7", self.registry)])?;
        ensure!(pulled.starts_with("Pulled"), "{pulled}");
        let pruned = self.image(&["prune"])?;
        ensure!(pruned.matches("Removed").count() == 4 && self.image(&["list"])?.starts_with("No images"), "{pruned}");
        Ok(())
    }
}

#[test]
#[ignore = "needs lab, registry, nginx, postgresql, redis, nft"]
fn images_run_as_services_without_an_engine() -> Result<()> {
    let mut cluster = Cluster::create("images", ClusterOptions { servers: 1, nodes: 2 })?;
    let neighbour = cluster.behind(0, "neighbour", "10.79.0")?;
    let route = cluster.client.sh(&format!("ip route get {N1}"))?;
    let client_address = route.split_whitespace().skip_while(|word| *word != "src").nth(1).context("no address")?;
    let registry = format!("{client_address}:5000");
    let storage = Storage::new(&cluster.lab.dir().join("registry"));
    storage.publish("nginx", "latest", &[&programs::nginx()]);
    storage.publish("redis", "7", &[&programs::redis()]);
    storage.publish("postgres", "15", &[&programs::postgres()]);
    let _server = serve(&cluster.lab, &cluster.client, &storage, &registry)?;
    let settings = cluster.lab.dir().join("containers.hcl");
    fs::write(&settings, SETTINGS.replace("REGISTRY", &registry))?;
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.start_servers()?;
    cluster.start_agents()?;
    let mut fleet = Fleet { cluster, registry, storage, neighbour };

    let jobs = [("web", "n1", WEB), ("cache", "n2", CACHE), ("db", "n2", DATABASE)];
    side_by_side(&jobs, |(name, node, group)| fleet.run(name, node, group).map(drop))?;
    fleet.ports_are_published()?;
    fleet.services_reach_each_other()?;
    fleet.only_mode_bridge_has_ipv6()?;
    fleet.other_nodes_reach_only_published_ports()?;
    fleet.guards_know_their_callers_at_host_ports()?;
    fleet.a_udp_port_follows_its_container()?;
    fleet.other_nodes_reach_only_published_udp_ports()?;
    fleet.commands_show_the_runtime_and_its_tasks()?;
    ensure!(!fleet.cluster.logs().contains("another program has changed"), "the agent reports its own changes");
    ensure!(!fleet.cluster.logs().contains("Repaired"), "the agent repairs what it has set up itself");
    fleet.containers_outlive_the_agent_and_its_firewall_rules()?;
    fleet.a_kill_in_mid_pull_leaves_no_image()?;
    fleet.the_old_container_serves_while_the_registry_stalls()?;

    set_mode(&fleet.cluster, None, "strict")?;
    fleet.services_reach_each_other()?;
    ensure!(get(&fleet.cluster.client, &format!("{N1}:8080")).is_err(), "a strict port answers an outside client");
    fleet.a_volume_outlives_its_job()?;
    fleet.an_images_volume_outlives_its_allocation()?;
    fleet.everything_is_removed_with_the_jobs()?;
    fleet.cluster.lab.passed();
    Ok(())
}

#[test]
#[ignore = "needs lab, registry, nginx, nft"]
fn dev_serves_a_container_on_loopback() -> Result<()> {
    let mut lab = Lab::new("devimage")?;
    let machine = lab.machine("m")?;
    let storage = Storage::new(&lab.dir().join("registry"));
    storage.publish("nginx", "latest", &[&programs::nginx()]);
    let _server = serve(&lab, &machine, &storage, "127.0.0.1:5000")?;
    let binary = artifacts::binary();
    let data_dir = lab.dir().join("m-dev").display().to_string();
    let pin_root = lab.pin_root().display().to_string();
    // The machine that runs the tests has Docker.
    let words = [&*binary, "dev", "-data-dir", &data_dir, "-pin-root", &pin_root, "-container-runtime", "built-in"];
    let dev = lab.spawn(&machine, "dev", &words)?;
    let meshctl = |words: &[&str]| machine.run(&[&[&*binary], words].concat());
    wait_for("the node", TIMEOUT, || Ok(meshctl(&["node", "status"])?.contains("ready").then_some(())))?;

    // The example of `job init`, and a container that publishes a static port.
    let example = fs::read_to_string(artifacts::repository_file("examples/docker.nomad.hcl"))?;
    for (name, job) in
        [("web", example.replace("nginx:alpine", "127.0.0.1:5000/nginx")), ("published", PUBLISHED.to_owned())]
    {
        let file = lab.dir().join(format!("{name}.nomad.hcl"));
        fs::write(&file, job)?;
        meshctl(&["job", "run", "-detach", &file.to_string_lossy()])?;
    }
    serves(&machine, "127.0.0.1:8080", "nginx")?;
    serves(&machine, "127.0.0.1:9999", "nginx")?;
    for service in ["web", "published"] {
        wait_for(&format!("{service}.cluster"), TIMEOUT, || {
            let address = machine.run(&["dig", "+short", "-p", "8600", "@127.0.0.1", &format!("{service}.cluster")])?;
            get(&machine, address.trim()).map(Some)
        })?;
    }
    dev.stop()?;
    ensure!(!machine.sh("nft list ruleset")?.contains("172.17.240."), "rules are left");
    lab.passed();
    Ok(())
}
