//! `meshctl agent`: runs a node's agent, or removes what one left.

use super::agent_options::AgentOptions;
use super::config_files::ConfigFiles;
use super::logging::{init_from_config, log_to_stderr};
use super::pid_file::PidFile;
use super::{reload_on_request, sd_notify};
use agent::AgentConfig;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_base::host::runtime;
use config::Settings;
use model::NodeId;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

#[derive(Subcommand)]
pub enum AgentCommand {
    /// Run this node's agent, which joins the cluster with a token at its first start
    Run(Box<AgentOptions>),
    /// Remove a stopped agent's data path: programs, maps, interfaces and firewall rules. Tasks keep running without a
    /// network
    Detach(CleanupOptions),
    /// Remove everything a stopped agent left on this machine: tasks, namespaces, cgroups, links and pins
    Purge {
        #[command(flatten)]
        remains: CleanupOptions,
        /// Purge this node instead, whose data directory is gone; its agent must not be running
        #[arg(long, value_name = "ID")]
        node: Option<NodeId>,
    },
}

#[derive(Args)]
pub struct CleanupOptions {
    #[command(flatten)]
    files: ConfigFiles,
    /// The data directory [default: /var/lib/meshctl/agent]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The directory of pinned maps and links [default: /sys/fs/bpf/meshctl]
    #[arg(long)]
    pin_root: Option<PathBuf>,
}

impl CleanupOptions {
    /// The configuration of a data directory that exists.
    fn existing_config(self) -> Result<AgentConfig> {
        let config = self.cleanup_config()?;
        agent::check_data(&config)?;
        Ok(config)
    }

    fn cleanup_config(self) -> Result<AgentConfig> {
        let settings = self.files.read()?;
        Ok(self.merge(settings))
    }

    /// The parts of the configuration that locate an agent's resources.
    fn merge(self, settings: Settings) -> AgentConfig {
        let mut config = AgentConfig::for_address(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let client = settings.client.unwrap_or_default();
        config.data_dir = self.data_dir.or(client.state_dir).or(settings.data_dir).unwrap_or(config.data_dir);
        config.alloc_dir = client.alloc_dir;
        config.data_path.pin_root = self.pin_root.unwrap_or(client.data_path.pin_root);
        config.docker.socket = settings.plugins.docker.socket.unwrap_or(config.docker.socket);
        config.podman.socket = settings.plugins.podman.socket.unwrap_or(config.podman.socket);
        config.tasks.cni = client.tasks.cni;
        config
    }
}

pub fn agent(command: AgentCommand) -> Result<()> {
    if let AgentCommand::Run(options) = command {
        let files = options.files.clone();
        let settings = files.read()?;
        let set_level = init_from_config(&settings)?;
        let _pid_file = PidFile::create(&settings)?;
        let config = options.config(&settings)?;
        malloc::keep_one();
        let runtime = runtime()?;
        let result = runtime.block_on(async {
            let (config_sender, reloads) = mpsc::channel(1);
            let apply = move |settings: &Settings| {
                let config = options.config(settings)?;
                config_sender.try_send(config).context("the previous reload is still in progress")
            };
            let (reloader, reload_requests) = mpsc::channel(1);
            tokio::spawn(reload_on_request(signal(SignalKind::hangup())?, reload_requests, files, set_level, apply));
            Ok(agent::run(config, reloads, reloader, sd_notify::ready).await?)
        });
        // Background work may wait for a disk that hangs.
        runtime.shutdown_background();
        return result;
    }
    drop(log_to_stderr(None));
    match command {
        AgentCommand::Run(_) => Ok(()),
        AgentCommand::Detach(remains) => Ok(runtime()?.block_on(agent::detach(&remains.existing_config()?))?),
        AgentCommand::Purge { remains, node: Some(node) } => {
            runtime()?.block_on(agent::purge_node(&remains.cleanup_config()?, node))?;
            println!("Purged node {node} from this machine.");
            Ok(())
        }
        AgentCommand::Purge { remains, node: None } => {
            let config = remains.existing_config()?;
            runtime()?.block_on(agent::purge(&config))?;
            if let Some(hint) = agent::unknown_node_hint(&config) {
                eprintln!("warning: {hint}");
            } else {
                println!(
                    "Purged the node's allocations and data path. Its key and certificate remain in {} and still authenticate as the \
                 node; delete the directory to retire this machine.",
                    config.data_dir.display()
                );
            }
            if let Some(volumes) = list_volumes_in(&config.data_dir) {
                println!(
                    "\nThat directory also holds these volumes. Move them or back them up before you delete it:\n{volumes}"
                );
            }
            Ok(())
        }
    }
}

/// One line for each volume whose data would go with the directory.
pub(crate) fn list_volumes_in(data_dir: &std::path::Path) -> Option<String> {
    let real = |path: &std::path::Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let volumes =
        agent::stored_volumes(data_dir).into_iter().filter(|volume| real(&volume.path).starts_with(real(data_dir)));
    let lines: Vec<String> =
        volumes.map(|volume| format!("  {}: {}", volume.description, volume.path.display())).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_uses_the_configured_engines_and_cni_directories() {
        let mut settings = Settings::default();
        settings.plugins.docker.socket = Some("/srv/docker.sock".into());
        settings.plugins.podman.socket = Some("/srv/podman.sock".into());
        settings.client.get_or_insert_default().tasks.cni.networks = "/srv/cni".into();
        let config = CleanupOptions { files: ConfigFiles::default(), data_dir: None, pin_root: None }.merge(settings);
        let found = [config.docker.socket, config.podman.socket, config.tasks.cni.networks];
        assert_eq!(found, ["/srv/docker.sock", "/srv/podman.sock", "/srv/cni"].map(PathBuf::from));
    }
}
