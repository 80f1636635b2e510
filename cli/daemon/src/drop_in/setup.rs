//! What this process runs: its own configuration, combined with what it knows of the other process on this machine.

use super::configuration::{self, Configuration, has_client, has_server};
use super::sharing::offer::Offer;
use super::sharing::record::Record;
use super::sharing::roles::{Capacity, Roles};
use crate::{AgentOptions, server_command};
use agent::{AgentConfig, AgentMode};
use anyhow::{Context, Result};
use cli_base::program::Program;
use config::Settings;
use server::ServerConfig;
use std::net::SocketAddr;
use std::path::PathBuf;

pub struct Setup {
    program: Program,
    is_dev: bool,
    pub own: Configuration,
    pub other: Option<Record>,
    pub roles: Roles,
    /// The settings of both processes.
    merged: Settings,
    other_settings: Option<Settings>,
}

/// The directories of a process. They are beside those of the real program, whose data stays untouched.
#[derive(PartialEq, Eq)]
pub struct Directories {
    pub root: PathBuf,
    pub server: PathBuf,
    pub agent: PathBuf,
}

impl Directories {
    pub fn of(settings: &Settings) -> Result<Self> {
        let root = settings.data_dir.as_ref().context("data_dir: not set; set it, or use -dev")?.join("meshctl");
        let server = settings.server.as_ref().and_then(|server| server.data_dir.clone());
        let agent = settings.client.as_ref().and_then(|client| client.state_dir.clone());
        Ok(Self {
            server: server.unwrap_or_else(|| root.join("server")),
            agent: agent.unwrap_or_else(|| root.join("agent")),
            root,
        })
    }
}

impl Setup {
    pub fn new(program: Program, is_dev: bool, own: Configuration, other: Option<Record>) -> Result<Self> {
        let capacity = capacity(&own.settings, is_dev)?;
        let (roles, merged) = match &other {
            None => (Roles::alone(program, capacity), own.settings.clone()),
            Some(Record { offer, .. }) => {
                let roles = match program {
                    Program::Nomad => Roles::shared(capacity, offer.capacity)?,
                    _ => Roles::shared(offer.capacity, capacity)?,
                };
                (roles, offer.merge_into(program, &own, &Directories::of(&own.settings)?.root)?)
            }
        };
        let other_settings = other.as_ref().map(|other| configuration::parse(&other.offer.native)).transpose()?;
        Ok(Self { program, is_dev, own, other, roles, merged, other_settings })
    }

    /// The same process with other files, or beside another process.
    pub fn with(&self, own: Configuration, other: Option<Record>) -> Result<Self> {
        Self::new(self.program, self.is_dev, own, other)
    }

    pub fn directories(&self) -> Result<Directories> {
        Directories::of(&self.own.settings)
    }

    pub fn offer(&self) -> Result<Offer> {
        let has_node = agent::handover::has_node(&self.directories()?.agent);
        Offer::new(&self.own, capacity(&self.own.settings, self.is_dev)?, has_node)
    }

    pub fn runs_server(&self) -> bool {
        self.roles.server == Some(self.program)
    }

    /// Consul's process also runs the node for as long as Nomad's has not taken it, or has given it back.
    pub fn runs_node(&self) -> bool {
        let is_lent = self.other.as_ref().is_some_and(|other| other.is_node_lent);
        self.roles.node == Some(self.program) || (self.program == Program::Consul && !is_lent)
    }

    /// Whether this machine has a server that forms a cluster alone.
    pub fn has_single_server(&self) -> bool {
        let server = self.server_host().and_then(|settings| settings.server.as_ref());
        server.is_some_and(|server| server.bootstrap_expect == Some(1))
    }

    /// The settings of one process alone.
    fn settings_of(&self, program: Program) -> Option<&Settings> {
        if program == self.program { Some(&self.own.settings) } else { self.other_settings.as_ref() }
    }

    fn server_host(&self) -> Option<&Settings> {
        self.settings_of(self.roles.server?)
    }

    /// Nomad's process serves Nomad's port, unless it runs nothing at all.
    fn serves_nomad_api(&self) -> bool {
        let nomad_runs_something = [self.roles.server, self.roles.node].contains(&Some(Program::Nomad));
        self.program == Program::Nomad || (self.other.is_some() && !nomad_runs_something)
    }

    pub fn server_config(&self) -> Result<ServerConfig> {
        let own = server_command::forming_config(&self.own.settings)?;
        let mut config = server_command::forming_config(&self.merged)?;
        // A server's identity must not depend on whether the other process has been seen yet.
        config.rpc_aliases.push(config.rpc_bind);
        config.rpc_aliases.iter_mut().for_each(|alias| alias.set_ip(own.rpc_bind.ip()));
        (config.name, config.mode, config.data_dir) = (own.name, own.mode, self.directories()?.server);
        (config.rpc_bind, config.rpc_advertise) = (own.rpc_bind, own.rpc_advertise);
        if !self.serves_nomad_api() {
            (config.http_bind, config.http_tls, config.http_options) = Default::default();
        }
        Ok(config)
    }

    pub fn agent_config(&self) -> Result<AgentConfig> {
        let mut config = AgentOptions::default().config(&self.merged)?;
        config.data_dir = self.directories()?.agent;
        config.lifecycle.leave_on = self.own.settings.leave_on;
        config.uplink.take_if(|uplink| uplink == "lo");
        if self.program == Program::Consul {
            config.mode = AgentMode::NoTasks;
        }
        if self.runs_server() && self.serves_nomad_api() {
            config.merged_http = config.http_bind;
        }
        if self.runs_server() || !self.serves_nomad_api() {
            (config.http_bind, config.http_options) = Default::default();
        }
        if let Some(host) = self.server_host() {
            config.servers.insert(0, rpc_address(&server_command::forming_config(host)?).to_string());
        }
        if let Some(nomad) = self.settings_of(Program::Nomad).filter(|nomad| has_server(nomad)) {
            let server = server_command::forming_config(nomad)?;
            let is_at_node = |http: &SocketAddr| http.ip().is_unspecified() || http.ip() == config.address;
            config.consul.nomad_server = Some(agent::NomadServerPorts {
                http: server.http_bind.filter(is_at_node).map(|address| address.port()),
                rpc: server.rpc_bind.port(),
                serf: server.rpc_aliases.first().unwrap_or(&server.rpc_bind).port(),
            });
        }
        if let (Program::Nomad, Some(scripts), Some(consul)) =
            (self.program, &mut config.consul.script_checks, &self.other)
        {
            scripts.run_as = nix::unistd::geteuid().is_root().then_some(consul.user);
        }
        Ok(config)
    }

    /// The configuration by which `-dev` finds what its agent has left on the machine.
    pub fn own_agent_config(&self) -> Result<AgentConfig> {
        self.with(self.own.clone(), None)?.agent_config()
    }
}

fn capacity(settings: &Settings, is_dev: bool) -> Result<Capacity> {
    let has_cluster = server::has_cluster(&Directories::of(settings)?.server);
    Ok(Capacity { server: has_server(settings), has_cluster, node: has_client(settings), is_dev })
}

fn rpc_address(config: &ServerConfig) -> SocketAddr {
    config.rpc_advertise.unwrap_or(config.rpc_bind)
}
