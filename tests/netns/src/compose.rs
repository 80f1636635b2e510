//! A Compose project for labs: a web application with PostgreSQL, Redis, a migration and a worker.

use crate::{Cluster, artifacts};
use anyhow::{Result, ensure};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use test_images::{Image, Layer, programs};

/// The version that is compared with.
pub const DOCKER_COMPOSE: &str = "5.5.1";
pub const PASSWORD: &str = "s3cret ${NOMAD_JOB_NAME} {{x}}";

/// Counts the visit, and answers with all that the container was given.
const VISIT: &str = r#"#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
echo "$(psql -qAt -c 'insert into visits default values' -c 'select count(*) from visits')|$PASSWORD|$(cat /run/secrets/key)"
"#;

pub fn docker_compose() -> PathBuf {
    artifacts::tool(&format!("docker-compose-{DOCKER_COMPOSE}")).join("bin/docker-compose")
}

pub struct Shop {
    pub directory: PathBuf,
}

impl Shop {
    /// Writes the project, starts the cluster, and pushes the images.
    pub fn prepare(cluster: &mut Cluster) -> Result<Self> {
        let directory = cluster.lab.dir().join("shop");
        fs::create_dir_all(directory.join("cgi-bin"))?;
        fs::create_dir(directory.join("cache"))?;
        fs::write(directory.join("compose.yaml"), include_str!("shop.compose.yaml"))?;
        fs::write(directory.join(".env"), format!("PASSWORD='{PASSWORD}'\n"))?;
        fs::write(directory.join("key.txt"), "the key\n")?;
        fs::write(directory.join("cgi-bin/visit"), VISIT)?;
        for writable in ["cgi-bin/visit", "cache"] {
            fs::set_permissions(directory.join(writable), Permissions::from_mode(0o777))?;
        }

        let settings = cluster.lab.dir().join("containers.hcl");
        fs::write(&settings, "client {\n  containers {\n    runtime = \"built-in\"\n  }\n}\n")?;
        cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
        cluster.start_servers()?;
        cluster.start_agents()?;
        cluster.meshctl(&["namespace", "apply", "shop"])?;
        let shop = Self { directory };
        shop.push(cluster, "shop-postgres:1", &programs::postgres())?;
        shop.push(cluster, "shop-redis:1", &programs::redis())?;
        shop.push(cluster, "shop-app:1", &Self::app("first"))?;
        Ok(shop)
    }

    /// An image that serves this text at `/version`.
    pub fn app(version: &str) -> Image {
        let mut image =
            programs::postgres().layer(Layer::default().dir("www", 0o755).file("www/version", 0o644, version));
        image.config = serde_json::json!({ "Env": image.config["Env"] });
        image
    }

    /// Leaves the archive in the project's directory, under the image's name.
    pub fn push(&self, cluster: &Cluster, name: &str, image: &Image) -> Result<String> {
        fs::write(self.directory.join(name), image.archive(name))?;
        self.run(cluster, &format!("image push -namespace shop -archive {name} {name}"))
    }

    /// Runs meshctl in the project's directory. Returns both of its outputs.
    pub fn run(&self, cluster: &Cluster, arguments: &str) -> Result<String> {
        let mut command = cluster.servers[0].machine.command(&[&artifacts::binary()]);
        let output = command.args(arguments.split(' ')).current_dir(&self.directory).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "`meshctl {arguments}` failed:\n{text}");
        Ok(text)
    }
}
