//! A cluster, a registry and a project's directory, for tests that write their own Compose files.

use anyhow::{Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::{Cluster, ClusterOptions, Machine, Process, artifacts, wait_for};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use test_images::registry::Storage;
use test_images::{Layer, programs};

/// Each machine serves the same files there, because only loopback may use plain HTTP.
pub const REGISTRY: &str = "127.0.0.1:5000";

pub struct Project {
    pub directory: PathBuf,
    storage: Storage,
    registries: Vec<Process>,
    pub cluster: Cluster,
}

pub struct Finished {
    pub code: Option<i32>,
    pub stdout: String,
    /// Both outputs.
    pub text: String,
}

impl Project {
    pub fn start(purpose: &str, nodes: usize) -> Result<Self> {
        let mut cluster = Cluster::create(purpose, ClusterOptions { servers: 1, nodes })?;
        cluster.stop_captures();
        let settings = cluster.lab.dir().join("containers.hcl");
        fs::write(&settings, "client {\n  containers {\n    runtime = \"built-in\"\n  }\n}\n")?;
        cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
        cluster.start_servers()?;
        cluster.start_agents()?;
        let directory = cluster.lab.dir().join("shop");
        fs::create_dir(&directory)?;
        let storage = Storage::new(&cluster.lab.dir().join("registry"));
        let mut project = Self { directory, storage, registries: Vec::new(), cluster };
        project.start_registry()?;
        Ok(project)
    }

    pub fn start_registry(&mut self) -> Result<()> {
        let command = self.storage.command(REGISTRY, "");
        for machine in self.cluster.nodes.iter().map(|node| &node.machine).chain([&self.cluster.client]) {
            let name = format!("registry-{}", machine.name());
            self.registries.push(self.cluster.lab.spawn(machine, &name, &command.each_ref().map(String::as_str))?);
            wait_for("the registry", START_TIMEOUT, || get(machine, &format!("{REGISTRY}/v2/")).map(Some))?;
        }
        Ok(())
    }

    pub fn has_registry(&self) -> bool {
        !self.registries.is_empty()
    }

    pub fn stop_registry(&mut self) -> Result<()> {
        self.registries.drain(..).try_for_each(Process::kill)
    }

    /// Makes the tag of `app` name an image that has this text in /www/image.
    pub fn push(&self, tag: &str, text: &str) {
        let page = Layer::default().dir("www", 0o755).file("www/image", 0o644, text);
        self.storage.publish("app", tag, &[&programs::busybox(serde_json::json!({})).layer(page)]);
    }

    /// Publishes the image `store`, which declares a `VOLUME` at /data.
    pub fn push_store(&self) {
        self.storage.publish(
            "store",
            "latest",
            &[&programs::busybox(serde_json::json!({ "Volumes": { "/data": {} } }))],
        );
    }

    pub fn write(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.directory.join("compose.yaml"), text.replace("REGISTRY", REGISTRY))?)
    }

    /// A shell in the project's directory, in which `meshctl` is the build without daemons.
    pub fn shell(&self, line: &str) -> Command {
        let line = format!("meshctl() {{ {:?} \"$@\"; }}; {line}", artifacts::client_binary());
        let mut command = self.cluster.servers[0].machine.command(&["sh", "-c", &line]);
        command.current_dir(&self.directory);
        command
    }

    /// Returns both outputs, and fails unless the exit code is this one.
    pub fn expect(&self, code: i32, line: &str) -> Result<String> {
        let finished = finish(&mut self.shell(line))?;
        ensure!(finished.code == Some(code), "`{line}` ended with {:?}:\n{}", finished.code, finished.text);
        Ok(finished.text)
    }

    /// Checks that the command succeeds, and prints exactly this to its standard output.
    pub fn check(&self, line: &str, expected: &str) -> Result<()> {
        let Finished { code, stdout, text } = finish(&mut self.shell(line))?;
        ensure!(code == Some(0) && stdout.trim() == expected, "`{line}` ended with {code:?}:\n{text}");
        Ok(())
    }
}

pub fn finish(command: &mut Command) -> Result<Finished> {
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let text = format!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    Ok(Finished { code: output.status.code(), stdout, text })
}

pub fn get(from: &Machine, url: &str) -> Result<String> {
    Ok(from.run(&["curl", "-sSf", "--noproxy", "*", "-m", "2", url])?.trim().to_owned())
}
