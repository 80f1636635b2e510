//! The supervisor's part in sharing the node: the handshake, the node's handover, and the other process's messages.

use super::{End, Supervisor};
use crate::drop_in::local_server::Exit;
use crate::drop_in::setup::Setup;
use crate::drop_in::sharing::link::{Message, PeerConnection};
use crate::drop_in::sharing::record::Record;
use crate::drop_in::sharing::rendezvous::{self, other_program};
use agent::Stop;
use agent::handover::{self, NodeIdentity};
use anyhow::{Context, Result, anyhow, bail};
use cli_base::program::Program;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a new Nomad server waits for a Consul that is installed on its machine. Alone, it would form a second
/// cluster.
const CONSUL_TIMEOUT: Duration = Duration::from_secs(30);
const CONSUL_CONFIG_DIR: &str = "/etc/consul.d";

impl Supervisor<'_> {
    /// Pairs with the other process if that is already there, and returns the links to those that come later.
    pub(super) async fn look_for_other(&mut self) -> Result<mpsc::Receiver<PeerConnection>> {
        let own = &self.setup.own;
        let names = match self.source.program {
            Program::Consul => rendezvous::consul_names(&own.settings),
            _ => {
                let address = own.consul_address.clone().or_else(|| std::env::var("CONSUL_HTTP_ADDR").ok());
                rendezvous::nomad_name(address.as_deref()).into_iter().collect()
            }
        };
        let mut links = rendezvous::start(self.source.program, names).await;
        let mut link = links.try_recv().ok();
        if link.is_none() && self.expects_consul()? {
            tracing::info!(
                "waiting up to {CONSUL_TIMEOUT:?} for `consul agent`, as {CONSUL_CONFIG_DIR} configures one"
            );
            link = tokio::time::timeout(CONSUL_TIMEOUT, links.recv()).await.ok().flatten();
        }
        match link {
            Some(link) => self.pair(link).await?,
            None => self.log_if_waiting(),
        }
        Ok(links)
    }

    fn expects_consul(&self) -> Result<bool> {
        let is_new = self.setup.other.is_none() && !server::has_cluster(&self.setup.directories()?.server);
        let is_new_server = self.source.program == Program::Nomad && self.setup.runs_server() && is_new;
        let is_configured = || std::fs::read_dir(CONSUL_CONFIG_DIR).is_ok_and(|mut files| files.next().is_some());
        Ok(is_new_server && !self.source.is_dev() && is_configured() && consul_is_this_binary())
    }

    fn log_if_waiting(&self) {
        let other = other_program(self.source.program);
        let roles = self.setup.roles;
        let lacks_node = roles.node == Some(other) && !self.setup.runs_node();
        for (part, is_missing) in [("server", roles.server == Some(other)), ("node", lacks_node)] {
            if is_missing {
                tracing::warn!("`{other} agent` runs the {part} of this machine, and is not running; waiting for it");
            }
        }
    }

    /// A failed handshake leaves a running process as it is, and ends one that is still starting.
    pub(super) async fn pair(&mut self, mut link: PeerConnection) -> Result<()> {
        let other = other_program(self.source.program);
        let result = match self.negotiate(&mut link).await {
            Ok(setup) => self.adopt(setup, &mut link).await,
            Err(error) => Err(error),
        };
        match result.with_context(|| format!("failed to share the node with `{other} agent`")) {
            Ok(()) => self.link = Some(link),
            Err(error) if self.is_announced => tracing::error!("{error:#}"),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn negotiate(&mut self, link: &mut PeerConnection) -> Result<Setup> {
        // A server that still waits for its peers must not form a cluster after the offer has said that it has none.
        if !server::has_cluster(&self.setup.directories()?.server) {
            self.stop_server(Exit::Shutdown).await;
        }
        link.send(&Message::Offer(self.setup.offer()?)).await?;
        let Message::Offer(offer) = link.answer().await? else { bail!("it sent no configuration") };
        offer.log_conflicts(self.source.program, &self.setup.own);
        let is_node_lent = self.setup.other.as_ref().is_some_and(|other| other.is_node_lent);
        let setup = self.setup.with(self.setup.own.clone(), Some(Record { offer, user: link.user, is_node_lent }));
        let setup = setup.and_then(|setup| self.check(&setup).map(|()| setup));
        link.send(&Message::Accepted(setup.as_ref().map(drop).map_err(|error| format!("{error:#}")))).await?;
        let setup = setup?;
        let Message::Accepted(accepted) = link.answer().await? else { bail!("it did not answer the offer") };
        accepted.map(|()| setup).map_err(|error| anyhow!(error))
    }

    pub(super) fn check(&self, setup: &Setup) -> Result<()> {
        if setup.runs_server() {
            setup.server_config()?;
        }
        if setup.runs_node() {
            agent::validate_definitions(&self.agent_config(setup)?.consul)?;
        }
        Ok(())
    }

    async fn adopt(&mut self, setup: Setup, link: &mut PeerConnection) -> Result<()> {
        self.switch_to(setup).await?;
        let roles = self.setup.roles;
        let server =
            roles.server.map_or_else(|| "no server".to_owned(), |host| format!("the server in `{host} agent`"));
        let node = roles.node.unwrap_or(Program::Consul);
        tracing::info!("sharing this machine: {server}, the node in `{node} agent`");
        match (self.source.program, node) {
            (Program::Consul, Program::Nomad) => {
                self.stop_agent(Stop::Restart).await;
                link.send(&Message::Node(self.lend_node()?)).await
            }
            (Program::Nomad, Program::Nomad) => {
                let Message::Node(identity) = link.answer().await? else { bail!("it did not hand over the node") };
                self.take_node(identity).await
            }
            _ => self.remember(false),
        }
    }

    /// Stops what the new setup runs elsewhere or in another way. The main loop starts it again.
    async fn switch_to(&mut self, setup: Setup) -> Result<()> {
        let offer = setup.other.as_ref().map(|other| other.offer.clone());
        let is_alike =
            self.started_with.as_ref().zip(offer.as_ref()).is_some_and(|(old, new)| old.configures_like(new));
        if setup.roles != self.setup.roles || !is_alike {
            self.stop_agent(Stop::Restart).await;
            self.stop_server(Exit::Shutdown).await;
        }
        self.started_with = offer;
        let directories = setup.directories()?;
        if self.source.is_dev() && setup.roles.server != self.setup.roles.server && directories.root.exists() {
            if server::has_cluster(&directories.server) {
                tracing::warn!("discarding the data of dev mode: the other agent on this machine has a lasting server");
            }
            self.purge_if_dev().await?;
            for directory in [directories.server, directories.agent].iter().filter(|directory| directory.exists()) {
                std::fs::remove_dir_all(directory)
                    .with_context(|| format!("failed to empty {}", directory.display()))?;
            }
        }
        self.setup = setup;
        Ok(())
    }

    fn remember(&mut self, is_node_lent: bool) -> Result<()> {
        let directory = self.setup.directories()?.root;
        let Some(other) = &mut self.setup.other else { return Ok(()) };
        other.is_node_lent = is_node_lent;
        other.save(&directory)
    }

    /// The node's identity, unless Nomad's process has a newer copy.
    fn lend_node(&mut self) -> Result<Option<Box<NodeIdentity>>> {
        let has_it = self.setup.other.as_ref().is_some_and(|other| other.is_node_lent && other.offer.has_node);
        let identity = if has_it { None } else { handover::export(&self.setup.directories()?.agent)? };
        self.remember(true)?;
        Ok(identity.map(Box::new))
    }

    async fn take_node(&mut self, identity: Option<Box<NodeIdentity>>) -> Result<()> {
        let directory = self.setup.directories()?.agent;
        if let Some(identity) = identity {
            self.stop_agent(Stop::Restart).await;
            if !handover::has_live_allocations(&directory)? {
                handover::import(&directory, &identity)?;
            }
        }
        self.remember(false)
    }

    /// At the exit of Nomad's process, lets Consul's go on with the node. A node with allocations stays here: its tasks
    /// keep running, and an agent that cannot run tasks would lose them. Returns whether the node has moved.
    pub(super) async fn return_node(&mut self) -> Result<bool> {
        if self.source.program != Program::Nomad || !self.setup.runs_node() || self.link.is_none() {
            return Ok(false);
        }
        let directory = self.setup.directories()?.agent;
        let has_cluster_ended = self.source.is_dev() && self.setup.runs_server();
        if !has_cluster_ended && (self.source.is_dev() || !handover::has_live_allocations(&directory)?) {
            let identity = handover::export(&directory)?.map(Box::new);
            // The ports of the DNS server, which would outlive this process, must be free for Consul's.
            if self.source.is_dev() {
                self.purge_if_dev().await?;
            } else {
                agent::detach(&self.setup.agent_config()?).await?;
            }
            return Ok(self.tell_other(&Message::Node(identity)).await);
        }
        Ok(false)
    }

    /// Returns whether the other process is there. If it has just gone, the main loop notices.
    pub(super) async fn tell_other(&mut self, message: &Message) -> bool {
        let Some(link) = &mut self.link else { return false };
        link.send(message).await.is_ok()
    }

    pub(super) async fn on_message(&mut self, message: Result<Message>) -> Result<ControlFlow<End>> {
        match message {
            Ok(Message::Leave) => return Ok(Break(End::Leave)),
            Ok(Message::Node(identity)) => self.on_node_returned(identity)?,
            Ok(Message::Reload) => self.on_reload(None).await,
            Ok(Message::Reloaded(offer)) => self.on_other_reloaded(offer),
            Ok(Message::Join(address)) => drop(self.tell_other(&Message::Joined(self.join(&address).await)).await),
            Ok(Message::Joined(result)) => drop(self.pending_joins.pop_front().map(|reply| reply.send(result))),
            Ok(Message::Hello(_) | Message::Offer(_) | Message::Accepted(_)) => {
                self.on_link_lost(&anyhow!("it repeated the handshake")).await?;
            }
            Err(error) => self.on_link_lost(&error).await?,
        }
        Ok(Continue(()))
    }

    fn on_node_returned(&mut self, identity: Option<Box<NodeIdentity>>) -> Result<()> {
        if let Some(identity) = identity {
            handover::import(&self.setup.directories()?.agent, &identity)?;
        }
        // The end of a process in dev mode changes the configuration, so the agent starts after that.
        if self.is_other_dev() { Ok(()) } else { self.remember(false) }
    }

    fn is_other_dev(&self) -> bool {
        self.setup.other.as_ref().is_some_and(|other| other.offer.capacity.is_dev)
    }

    async fn on_link_lost(&mut self, error: &anyhow::Error) -> Result<()> {
        tracing::info!("lost the connection to `{} agent`: {error:#}", other_program(self.source.program));
        self.link = None;
        self.pending_reloads.clear();
        self.pending_joins.clear();
        if self.is_other_dev() {
            let remembered = Record::load(&self.setup.directories()?.root)?;
            self.switch_to(self.setup.with(self.setup.own.clone(), remembered)?).await?;
        }
        self.log_if_waiting();
        Ok(())
    }
}

fn consul_is_this_binary() -> bool {
    let Ok(binary) = std::env::current_exe() else { return false };
    let is_link = |directory: &Path| directory.join("consul").canonicalize().is_ok_and(|target| target == binary);
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|directory| is_link(&directory))
}
