//! The user's own Docker or Podman, called by its command, which knows the user's contexts and builders.

use anyhow::{Context, Result, ensure};
use cli_base::client::env_var;
use nomad_api::pushed_images::PushedImage;
use serde_json::Value;
use std::fs::File;
use std::process::{Command, Stdio};

pub struct Engine(String);

impl Engine {
    pub fn find() -> Result<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let is_installed = |name: &&str| std::env::split_paths(&path).any(|directory| directory.join(name).is_file());
        let program = env_var("MESHCTL_ENGINE")
            .or_else(|| ["docker", "podman"].into_iter().find(is_installed).map(str::to_owned));
        program
            .map(Self)
            .context("neither docker nor podman is installed; `meshctl image push -archive FILE` needs no engine")
    }

    /// Its output goes to standard error.
    pub fn build(&self, arguments: &[String], env: &[(String, String)]) -> Result<()> {
        let mut command = self.command(&["build"]);
        // A builder in a container or on another machine would keep the image, and an older one would be pushed.
        if self.has_flag("build", "--load") {
            command.arg("--load");
        }
        // Podman's default format has no place for a `HEALTHCHECK`.
        command.env("BUILDAH_FORMAT", "docker");
        self.run(command.args(arguments).envs(env.iter().cloned()).stdout(std::io::stderr()), "build")
    }

    /// An image's ID and layers. With containerd's image store, the ID is that of a manifest, which the cluster never has.
    pub(super) fn inspect(&self, name: &str) -> Option<PushedImage> {
        let output = self.command(&["image", "inspect", "--", name]).output().ok()?;
        let found: Value = serde_json::from_slice(&output.stdout).ok()?;
        let layers = super::blob_ids(&found[0]["RootFS"]["Layers"])?;
        let id = found[0]["Id"].as_str()?.trim_start_matches("sha256:").to_owned();
        Some(PushedImage { id, layers, ..PushedImage::default() })
    }

    /// Without a `platform`, an image that has several is saved for this machine's.
    pub(super) fn save(&self, name: &str, platform: Option<&str>) -> Result<File> {
        let file = super::temporary_file()?;
        let mut command = self.command(&["save"]);
        command.args(platform.map(|platform| format!("--platform={platform}"))).args(["--", name]);
        self.run(command.stdout(file.try_clone()?), "save")?;
        Ok(file)
    }

    pub(super) fn has_flag(&self, verb: &str, flag: &str) -> bool {
        let help = self.command(&[verb, "--help"]).output();
        help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).split_whitespace().any(|word| word == flag))
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.0);
        command.args(words).stdin(Stdio::null());
        command
    }

    fn run(&self, command: &mut Command, verb: &str) -> Result<()> {
        let status = command.status().with_context(|| format!("failed to run {}", self.0))?;
        ensure!(status.success(), "`{} {verb}` failed ({status}); MESHCTL_ENGINE chooses another program", self.0);
        Ok(())
    }
}
