//! `meshctl host-dns`: lets the machine's own programs resolve the cluster's names.

use crate::AgentOptions;
use crate::config_files::ConfigFiles;
use agent::host_dns;
use anyhow::Result;
use clap::Subcommand;

#[derive(Subcommand)]
pub enum Command {
    /// Have systemd-resolved or dnsmasq forward the cluster's domains to this node's agent
    Enable(ConfigFiles),
    /// Undo that
    Disable,
}

pub fn run(command: &Command) -> Result<()> {
    match command {
        Command::Enable(files) => {
            let config = AgentOptions::doctor_config(&files.read()?, None, Vec::new())?;
            if let Some(server) = host_dns::enable(&config)? {
                println!("Wrote {}, and restarted {}", server.file, server.unit);
                if !server.forwards_consul() {
                    eprintln!(
                        "Warning: this machine's own rule for `.consul` was left as it is; see the migration guide"
                    );
                }
            }
            if host_dns::is_port_taken() && config.dns.bind.is_some_and(|bind| bind.port() != 53) {
                eprintln!(
                    "Warning: the machine's nameserver has port 53 of all addresses, so tasks in the mode `bridge` get no \
                     large answers; give dnsmasq `bind-interfaces` and `listen-address=127.0.0.1`"
                );
            }
            if host_dns::check(&config) == Some(host_dns::HostDns::Works) {
                println!("This machine resolves the cluster's names");
            } else {
                eprintln!(
                    "Warning: the agent has no names yet; when it has joined, `meshctl doctor` checks that they resolve"
                );
            }
        }
        Command::Disable => {
            let changed = host_dns::disable()?;
            for server in &changed {
                println!("Removed {}", server.file);
            }
            if changed.is_empty() {
                println!("There is nothing to undo");
            }
        }
    }
    Ok(())
}
