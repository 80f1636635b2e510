//! A Compose project with a pushed image, and a backup of its volume. The earlier revision makes them, and this one uses them.

use super::{TIMEOUT, workload};
use anyhow::{Context, Result, ensure};
use netns::{Cluster, artifacts, wait_for};
use serde_json::json;
use std::fs;
use std::path::PathBuf;
use test_images::programs;

/// The service adds a line to a file of its volume at each start, and serves that file.
const COMPOSE_FILE: &str = r#"name: site
services:
  pages:
    image: pages:1
    command: ["/bin/sh", "-c", "echo start >>/data/starts; exec httpd -f -p 8080 -h /data"]
    stop_grace_period: 1s
    ports: ["8088:8080"]
    volumes: ["data:/data"]
volumes:
  data:
"#;

pub(super) struct Project {
    directory: PathBuf,
}

impl Project {
    /// Writes the project's files, and gives the agents a backup store. Pushed images need the built-in runtime, which
    /// the first node gets.
    pub(super) fn prepare(cluster: &mut Cluster) -> Result<Self> {
        let directory = cluster.lab.dir().join("site");
        let backups = cluster.lab.dir().join("backups");
        fs::create_dir_all(&directory)?;
        fs::create_dir_all(&backups)?;
        fs::write(directory.join("compose.yaml"), COMPOSE_FILE)?;
        fs::write(directory.join("pages.tar"), programs::busybox(json!({})).archive("pages:1"))?;

        let password = cluster.lab.dir().join("backup-password");
        let settings = cluster.lab.dir().join("backups.hcl");
        fs::write(&password, "upgrade")?;
        let store = format!("destination = {backups:?}\npassword_file = {password:?}");
        fs::write(&settings, format!("client {{\nbackup_store \"default\" {{\n{store}\n}}\n}}\n"))?;
        cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
        cluster.nodes[0].settings = r#"containers { runtime = "built-in" }"#;
        Ok(Self { directory })
    }

    pub(super) fn deploy(&self, cluster: &Cluster, earlier: &str) -> Result<String> {
        self.run(cluster, earlier, "namespace apply site")?;
        self.run(cluster, earlier, "image push -namespace site -archive pages.tar pages:1")?;
        self.run(cluster, earlier, "compose -yes up -d")?;
        await_starts(cluster, 1)?;
        self.run(cluster, earlier, &format!("volume backup -namespace site {}", volume(cluster)?))
    }

    /// Leaves the project stopped.
    pub(super) fn check(&self, cluster: &Cluster) -> Result<String> {
        let binary = artifacts::binary();
        let volume = volume(cluster)?;
        await_starts(cluster, 1).context("the upgrade has disturbed the project")?;

        // The new instance needs the pushed image, and finds the data of the old one.
        self.run(cluster, &binary, "compose -yes up -d --force-recreate")?;
        await_starts(cluster, 2)?;

        // The backup has the first line alone, so the start after the restore is the second again.
        let verified = self.run(cluster, &binary, &format!("volume verify -namespace site {volume}"))?;
        self.run(cluster, &binary, "compose -yes up -d --force-recreate")?;
        await_starts(cluster, 3)?;
        self.run(cluster, &binary, &format!("volume restore -namespace site -force {volume}"))?;
        await_starts(cluster, 2)?;

        self.run(cluster, &binary, "compose -yes down")?;
        Ok(verified)
    }

    /// Runs a command in the project's directory. Returns both of its outputs.
    fn run(&self, cluster: &Cluster, binary: &str, arguments: &str) -> Result<String> {
        let mut command = cluster.servers[0].machine.command(&[binary]);
        let output = command.args(arguments.split(' ')).current_dir(&self.directory).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "`meshctl {arguments}` failed:\n{text}");
        Ok(text)
    }
}

/// The name of the project's only volume.
fn volume(cluster: &Cluster) -> Result<String> {
    let volumes = workload::api(cluster, "/v1/volumes?type=host&namespace=site")?;
    Ok(volumes[0]["Name"].as_str().with_context(|| format!("the project's volumes are {volumes}"))?.to_owned())
}

/// Waits until the published port answers with this many starts.
fn await_starts(cluster: &Cluster, count: usize) -> Result<()> {
    let url = format!("http://{}:8088/starts", cluster.nodes[0].address);
    wait_for(&format!("the project to count {count} starts"), TIMEOUT, || {
        let starts = cluster.client.run(&["curl", "-sSf", "--max-time", "2", &url])?.lines().count();
        ensure!(starts == count, "it counts {starts}");
        Ok(Some(()))
    })
}
