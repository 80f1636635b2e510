//! Starts this release on the directories of a cluster of each earlier one, which was stopped whole.
//!
//! A fixture has a server's directory, an agent's and a backup store. It is named after its feature level.
//! `MESHCTL_FIXTURE_BINARY=PATH` makes the test write that of this binary instead.

use crate::manual::{connect, installed};
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::host::Host;
use netns::scenarios::side_by_side;
use netns::{Lab, Process, artifacts, wait_for};
use serde_json::{Value, json};
use test_images::registry::Storage;
use test_images::{Image, Layer};

/// The levels of releases 0.1.0 to 0.5.0.
const RELEASES: &[u64] = &[8, 11, 12, 13, 14];
const WITH_DYNAMIC_VOLUMES: u64 = 11;
const WITH_IMAGE_STORE: u64 = 12;
const WITH_COMPOSE_AND_BACKUPS: u64 = 13;

const ROOT: &str = "/var/lib/meshctl";
const SERVER: &str = "--name s1 --rpc 10.0.0.1:4647";
const REGISTRY: &str = "127.0.0.1:5000";
const CONSUL_API: &str = "http://127.0.0.1:8500/v1";

const CONTAINER_SETTINGS: &str = r#"
client {
  containers { runtime = "built-in" }
}
plugin "docker" {
  config {
    volumes { enabled = true }
  }
}"#;

const BACKUP_SETTINGS: &str = r#"
client {
  backup_store "default" {
    destination   = "/var/lib/meshctl/files/backups"
    password_file = "/var/lib/meshctl/files/password"
  }
}"#;

const COMPOSE_FILE: &str = r#"name: site
services:
  pages:
    image: pages:1
    command: ["/bin/sh", "-c", "echo start >>/data/starts; exec sleep infinity"]
    restart: always
    stop_grace_period: 1s
    volumes: ["data:/data", "/usr:/usr:ro"]
volumes:
  data:
"#;

/// A machine that is the cluster's server and its node.
struct Machine<'a> {
    host: Host<'a>,
    /// The feature level of the release that has stored the data.
    level: u64,
}

#[test]
#[ignore = "needs lab, registry"]
fn a_stopped_cluster_of_each_release_starts_with_all_its_data() -> Result<()> {
    if let Ok(binary) = std::env::var("MESHCTL_FIXTURE_BINARY") {
        return write_fixture(&binary);
    }
    side_by_side(RELEASES, |level| open_fixture(*level).with_context(|| format!("feature level {level}")))
}

fn fixture(level: u64) -> String {
    artifacts::repository_file(&format!("tests/netns/tests/fixtures/cluster-{level}.tar.gz"))
}

fn open_fixture(level: u64) -> Result<()> {
    let mut lab = Lab::new("release")?;
    {
        let machine = Machine { host: new_host(&lab)?, level };
        machine.host.run(&format!("tar --extract --xattrs --xattrs-include='*' -C {ROOT} -f {}", fixture(level)))?;
        // The machine has rebooted since, also if the fixture was written on this one.
        machine.host.run("cd /proc/sys/kernel/random; cat uuid >/run/boot_id; mount --bind /run/boot_id boot_id")?;
        let _server = machine.host.spawn("server", &format!("exec meshctl server run {SERVER}"))?;
        let _agent = machine.start_agent()?;
        machine.check_jobs_and_keys()?;
        if level >= WITH_DYNAMIC_VOLUMES {
            machine.shows("meshctl alloc exec -job keeper cat /data/starts", "start\nstart\n")?;
        }
        // No registry runs, so the image can only come from the agent's directory.
        if level >= WITH_IMAGE_STORE {
            machine.shows("meshctl alloc exec -job boxed cat /of-the-image /data/starts", "pulled\nstart\nstart\n")?;
        }
        if level >= WITH_COMPOSE_AND_BACKUPS {
            machine.check_project()?;
        }
    }
    lab.passed();
    Ok(())
}

fn write_fixture(binary: &str) -> Result<()> {
    let mut lab = Lab::new("release")?;
    {
        let host = new_host(&lab)?;
        host.run(&format!("ln -sf {binary} /usr/local/bin/meshctl; mkdir -p {ROOT}/files/backups"))?;
        // The certificates have expired whenever the fixture is opened, as after a long stop.
        let server = host.spawn("server", &format!("exec meshctl server init {SERVER} --certificate-validity 10m"))?;
        let level = wait_for("the server", START_TIMEOUT, || {
            let members: Value = serde_json::from_str(&host.run("meshctl operator api /v1/agent/members")?)?;
            Ok(members["MeshFeatureLevel"].as_u64().filter(|level| *level > 1))
        })?;
        let machine = Machine { host, level };
        let agent = machine.start_agent()?;
        machine.store_jobs_and_keys()?;
        if level >= WITH_DYNAMIC_VOLUMES {
            machine.store_volume()?;
        }
        if level >= WITH_IMAGE_STORE {
            machine.store_container(&lab)?;
        }
        if level >= WITH_COMPOSE_AND_BACKUPS {
            machine.store_project()?;
        }
        if level >= WITH_IMAGE_STORE {
            // A layer counts after a reboot only once the agent has synced it, which takes up to a minute.
            let unsynced = format!(r#"cat {ROOT}/agent/image_store/layers/*/layer.json | grep -c 'boot":"' || true"#);
            machine.shows(&format!("echo unsynced: $({unsynced})"), "unsynced: 0")?;
        }
        agent.stop()?;
        server.stop()?;
        let options = "--sparse --one-file-system --numeric-owner --xattrs --xattrs-include='*'";
        machine
            .host
            .run(&format!("tar --create --gzip {options} -C {ROOT} -f {} server agent files", fixture(level)))?;
    }
    lab.passed();
    Ok(())
}

fn new_host(lab: &Lab) -> Result<Host<'_>> {
    let switch = lab.machine("switch")?;
    switch.sh("ip link add br0 up type bridge")?;
    let host = installed(lab, "n1", "agent")?;
    connect(&host.machine, "10.0.0.1", &switch)?;
    Ok(host)
}

/// An image that is small enough for a fixture, because its containers mount the machine's `/usr`.
fn image(text: &str) -> Image {
    let mut layer = Layer::default().dir("usr", 0o755).dir("etc", 0o755).file("of-the-image", 0o644, text);
    for directory in ["bin", "lib", "lib64"] {
        layer = layer.symlink(directory, &format!("usr/{directory}"));
    }
    Image::new(json!({ "Env": ["PATH=/bin"] })).layer(layer)
}

/// A job whose task adds a line to `file` at each start.
fn job(name: &str, group: &str, task: &str, config: &str, file: &str) -> String {
    let is_batch = name == "once";
    let kind = if is_batch { "batch" } else { "service" };
    let rest = if is_batch { "true" } else { "exec sleep infinity" };
    format!(
        r#"job "{name}" {{
  type = "{kind}"
  group "g" {{
    {group}
    task "t" {{
      {task}
      kill_timeout = "1s"
      config {{
        {config}
        command = "/bin/sh"
        args    = ["-c", "echo start >>{file}; echo logged; {rest}"]
      }}
    }}
  }}
}}"#
    )
}

impl Machine<'_> {
    fn start_agent(&self) -> Result<Process> {
        let mut settings = String::new();
        if self.level >= WITH_IMAGE_STORE {
            settings += CONTAINER_SETTINGS;
        }
        self.write("/etc/meshctl/containers.hcl", &settings)?;
        if self.level >= WITH_COMPOSE_AND_BACKUPS {
            self.host.run(&format!("(umask 077; echo secret >{ROOT}/files/password)"))?;
            self.write("/etc/meshctl/backups.hcl", BACKUP_SETTINGS)?;
        }

        // A node whose certificate has expired more than 90 days ago needs a token.
        let create = "meshctl token create --role agent";
        let token = wait_for("a token", START_TIMEOUT, || self.host.run(create).map(Some))?;
        let token = token.lines().next().context("no token")?;
        let flags = "--name n1 --servers 10.0.0.1 --uplink eth0 --http 127.0.0.1:4656 --raw-exec --config /etc/meshctl";
        let agent = self.host.spawn("agent", &format!("exec meshctl agent run {flags} --token {token}"))?;
        self.shows("meshctl node status", "ready")?;
        Ok(agent)
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        self.host.run(&format!("cat >{path} <<'END'\n{text}\nEND")).map(drop)
    }

    /// Waits until the command prints the text.
    fn shows(&self, command: &str, text: &str) -> Result<()> {
        wait_for(&format!("`{command}` to show {text:?}"), START_TIMEOUT, || {
            let output = self.host.run(command)?;
            ensure!(output.contains(text), "it shows {output:?}");
            Ok(Some(()))
        })
    }

    fn run_job(&self, text: &str) -> Result<()> {
        self.write("/run/job.hcl", text)?;
        self.host.run("meshctl job run -detach /run/job.hcl").map(drop)
    }

    /// The IDs of the node and of the worker's allocation.
    fn identities(&self) -> Result<String> {
        let allocs: Value = serde_json::from_str(&self.host.run("meshctl operator api /v1/job/worker/allocations")?)?;
        let ids = allocs[0]["NodeID"].as_str().zip(allocs[0]["ID"].as_str()).context("no allocation")?;
        Ok(format!("NODE={}\nALLOC={}", ids.0, ids.1))
    }

    fn consul_api(&self, request: &str) -> String {
        format!("curl -sSf -H \"X-Consul-Token: $(cat {ROOT}/files/token)\" {CONSUL_API}/{request}")
    }

    fn store_jobs_and_keys(&self) -> Result<()> {
        self.host.run("meshctl kv put stored/key value; meshctl var put stored/variable item=secret")?;
        let token: Value = serde_json::from_str(&self.host.run("meshctl acl token create -type management -json")?)?;
        self.write(&format!("{ROOT}/files/token"), token["SecretID"].as_str().context("no secret")?)?;
        let service = r#"{"Name":"legacy","Port":9000,"Tags":["kept"],"Meta":{"since":"then"}}"#;
        let register = self.consul_api(&format!("agent/service/register -X PUT -d '{service}'"));
        wait_for("the registration", START_TIMEOUT, || self.host.run(&register).map(Some))?;
        self.run_job(&job("worker", "", r#"driver = "raw_exec""#, "", "${NOMAD_ALLOC_DIR}/data/starts"))?;
        self.run_job(&job("once", "", r#"driver = "raw_exec""#, "", &format!("{ROOT}/files/once")))?;
        self.shows("meshctl alloc logs -job worker", "logged")?;
        self.shows("meshctl job status once", "complete")?;
        self.write(&format!("{ROOT}/files/ids"), &self.identities()?)
    }

    fn check_jobs_and_keys(&self) -> Result<()> {
        self.shows("meshctl kv get stored/key", "value")?;
        self.shows("meshctl var get -item item stored/variable", "secret")?;
        let legacy = self.consul_api("agent/service/legacy");
        for value in [r#""Port":9000"#, r#""Tags":["kept"]"#, r#""since":"then""#] {
            self.shows(&legacy, value)?;
        }

        // The node is the same, and so is the allocation, which has its files and logs.
        let ids = format!(". {ROOT}/files/ids");
        self.shows(&format!("{ids}; meshctl node status $NODE"), "ready")?;
        self.shows(&format!("{ids}; meshctl alloc fs $ALLOC alloc/data/starts"), "start\nstart\n")?;
        self.shows(&format!("{ids}; meshctl alloc logs $ALLOC"), "logged\nlogged\n")?;
        let runs = self.host.run(&format!("cat {ROOT}/files/once"))?;
        ensure!(runs == "start\n", "the finished batch job has run again");
        Ok(())
    }

    fn store_volume(&self) -> Result<()> {
        self.write(
            "/run/volume.hcl",
            "type = \"host\"\nname = \"data\"\nplugin_id = \"mkdir\"\nparameters { mode = \"0777\" }",
        )?;
        self.host.run("meshctl volume create /run/volume.hcl")?;
        let group = "volume \"data\" {\ntype = \"host\"\nsource = \"data\"\n}";
        let task = "driver = \"exec\"\nvolume_mount {\nvolume = \"data\"\ndestination = \"/data\"\n}";
        self.run_job(&job("keeper", group, task, "", "/data/starts"))?;
        self.shows("meshctl alloc logs -job keeper", "logged")
    }

    fn store_container(&self, lab: &Lab) -> Result<()> {
        let storage = Storage::new(&lab.dir().join("registry"));
        storage.publish("tiny", "1", &[&image("pulled\n")]);
        let command = storage.command(REGISTRY, "");
        let _registry = lab.spawn(&self.host.machine, "registry", &command.each_ref().map(String::as_str))?;
        self.shows(&format!("curl -sSf {REGISTRY}/v2/"), "{}")?;
        let mount = "mount {\ntype = \"volume\"\nsource = \"named\"\ntarget = \"/data\"\n}";
        let config = format!("image = \"{REGISTRY}/tiny:1\"\nvolumes = [\"/usr:/usr:ro\"]\n{mount}");
        self.run_job(&job("boxed", "", r#"driver = "docker""#, &config, "/data/starts"))?;
        self.shows("meshctl alloc logs -job boxed", "logged")
    }

    fn store_project(&self) -> Result<()> {
        let directory = tempfile::tempdir()?;
        let archive = directory.path().join("pages.tar");
        std::fs::write(&archive, image("pushed\n").archive("pages:1"))?;
        self.write(&format!("{ROOT}/files/compose.yaml"), COMPOSE_FILE)?;
        self.host.run(&format!(
            "cd {ROOT}/files; meshctl namespace apply site
             meshctl image push -namespace site -archive {archive:?} pages:1
             meshctl compose -yes up -d"
        ))?;
        self.shows(&self.in_project("cat /data/starts")?, "start")?;
        self.host.run(&format!("meshctl volume backup -namespace site {}", self.project_volume()?))?;
        self.host.run(&self.in_project("sh -c 'echo after the backup >>/data/starts'")?).map(drop)
    }

    fn check_project(&self) -> Result<()> {
        let read = self.in_project("cat /of-the-image /data/starts")?;
        self.shows(&read, "pushed\nstart\nafter the backup\nstart\n")?;
        let volume = self.project_volume()?;
        self.host.run(&format!("meshctl volume verify -namespace site {volume}"))?;
        self.host.run(&format!("meshctl volume restore -namespace site -force {volume}"))?;
        self.shows(&read, "pushed\nstart\nstart\n")
    }

    /// The command as the project's only job runs it.
    fn in_project(&self, command: &str) -> Result<String> {
        let jobs: Value = serde_json::from_str(&self.host.run("meshctl operator api '/v1/jobs?namespace=site'")?)?;
        let job = jobs[0]["ID"].as_str().with_context(|| format!("the project's jobs are {jobs}"))?;
        Ok(format!("meshctl alloc exec -namespace site -job {job} {command}"))
    }

    fn project_volume(&self) -> Result<String> {
        let listed = self.host.run("meshctl operator api '/v1/volumes?type=host&namespace=site'")?;
        let volumes: Value = serde_json::from_str(&listed)?;
        let mut names = volumes.as_array().into_iter().flatten().filter_map(|volume| volume["Name"].as_str());
        let name = names.find(|name| name.ends_with("data"));
        Ok(name.with_context(|| format!("the project's volumes are {volumes}"))?.to_owned())
    }
}
