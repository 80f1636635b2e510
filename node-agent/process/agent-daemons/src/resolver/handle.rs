//! The agent's side of the resolver: sends it the names and the addresses to listen on, and restarts it if it exits.

use super::clients::{DnsClient, DnsClients};
use daemon::{DaemonClient, DaemonConnection, DaemonDir, DaemonError};
use ipnet::IpNet;
use model::{AllocId, RoutingSnapshot};
use resolver::{BindErrors, ClientNamespaces, DAEMON, EgressNames, Settings, names_frame, snapshot_frame};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use usertext::one_line;
use wire::session::ServerMessage;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Handle to the node's DNS resolver. When it is dropped, the resolver continues to answer with what it
/// has.
#[derive(Debug)]
pub struct Resolver {
    desired: watch::Sender<DesiredState>,
    applied: watch::Receiver<Applied>,
}

/// What the resolver has confirmed of the state for which tasks wait.
#[derive(Clone, Debug, Default)]
struct Applied {
    egress: EgressNames,
    namespaces: ClientNamespaces,
}

#[derive(Clone, Debug)]
struct DesiredState {
    settings: Settings,
    names: Option<RoutingSnapshot>,
    /// Incremented whenever the names change, because comparing them all would be slow.
    version: u64,
    egress: EgressNames,
    clients: DnsClients,
}

impl Resolver {
    /// Connects to the resolver, starting it if necessary. Also returns the addresses on which it cannot
    /// listen. Must be called in a Tokio runtime.
    pub async fn start(dir: DaemonDir, settings: Settings) -> Result<(Self, BindErrors), DaemonError> {
        let daemon = DaemonClient::new(DAEMON, dir);
        let mut sync = DaemonSync::open(&daemon).await?;
        let bind_errors = match sync.send_settings(&settings).await {
            Ok(bind_errors) => bind_errors,
            // An earlier agent's resolver may have hung, and has been killed for that.
            Err(error) => {
                tracing::warn!(error = one_line(&error), "lost the DNS resolver process; restarting it");
                sleep(RETRY_INTERVAL).await;
                sync = DaemonSync::open(&daemon).await?;
                sync.send_settings(&settings).await?
            }
        };
        let state = DesiredState {
            settings,
            names: None,
            version: 0,
            egress: EgressNames::default(),
            clients: DnsClients::default(),
        };
        let (desired, updates) = watch::channel(state);
        let (confirmations, applied) = watch::channel(Applied::default());
        tokio::spawn(keep_in_sync(daemon, sync, updates, confirmations));
        Ok((Self { desired, applied }, bind_errors))
    }

    /// Makes the resolver listen on exactly these addresses, as soon as possible.
    pub fn listen(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.desired.send_modify(|desired| desired.settings.addresses = addresses.into_iter().collect());
    }

    /// Sets the address ranges of allocations, which may also query names outside the cluster.
    pub fn set_alloc_ranges(&self, ranges: impl IntoIterator<Item = IpNet>) {
        let allocs = ranges.into_iter().map(|range| (range.addr(), range.prefix_len())).collect();
        self.desired.send_if_modified(|desired| {
            std::mem::replace(&mut desired.settings.allocs, allocs) != desired.settings.allocs
        });
    }

    /// Sets the names to answer. `server` is the resolver's own address.
    pub fn set_names(&self, names: RoutingSnapshot, server: IpAddr) {
        self.desired.send_modify(|desired| {
            desired.settings.server = server;
            desired.names = Some(names);
            desired.version += 1;
        });
    }

    /// Sets the names whose addresses allocations with an egress policy may reach.
    pub fn set_egress_names(&self, names: EgressNames) {
        self.desired.send_if_modified(|desired| std::mem::replace(&mut desired.egress, names) != desired.egress);
    }

    /// Waits until the resolver has the names that were last set for this allocation.
    pub async fn egress_names_applied(&self, alloc: Ipv4Addr) {
        let Some(listed) = self.desired.borrow().egress.of(alloc).cloned() else { return };
        // The sender lasts as long as this handle.
        let _ = self.applied.clone().wait_for(|applied| applied.egress.of(alloc) == Some(&listed)).await;
    }

    pub fn add_client(&self, client: DnsClient) {
        self.desired.send_if_modified(|desired| desired.clients.add(client));
    }

    pub fn remove_client(&self, network_id: AllocId) {
        self.desired.send_if_modified(|desired| desired.clients.remove(network_id));
    }

    /// Waits until the resolver knows the client's namespace.
    pub async fn client_applied(&self, client: &DnsClient) {
        let is_known = |applied: &Applied| applied.namespaces.0.get(&client.address) == Some(&client.namespace);
        // The sender lasts as long as this handle.
        let _ = self.applied.clone().wait_for(is_known).await;
    }
}

/// Keeps the resolver up to date until the handle is dropped.
async fn keep_in_sync(
    daemon: DaemonClient,
    mut sync: DaemonSync,
    mut desired: watch::Receiver<DesiredState>,
    applied: watch::Sender<Applied>,
) {
    loop {
        let Err(error) = sync.run(&mut desired, &applied).await else { return };
        tracing::warn!(error = one_line(&error), "lost the DNS resolver process; restarting it");
        sync = loop {
            match DaemonSync::open(&daemon).await {
                Ok(sync) => break sync,
                Err(error) => tracing::error!(error = one_line(&error), "failed to start the DNS resolver; will retry"),
            }
            sleep(RETRY_INTERVAL).await;
        };
    }
}

/// A connection to the resolver, with what was sent over it.
struct DaemonSync {
    connection: DaemonConnection,
    settings: Option<Settings>,
    names: Option<(u64, RoutingSnapshot)>,
    egress: EgressNames,
    namespaces: ClientNamespaces,
}

impl DaemonSync {
    async fn open(daemon: &DaemonClient) -> Result<Self, DaemonError> {
        let connection = daemon.connect().await?;
        Ok(Self {
            connection,
            settings: None,
            names: None,
            egress: EgressNames::default(),
            namespaces: ClientNamespaces::default(),
        })
    }

    /// Sends changes; returns without an error when the handle is dropped.
    async fn run(
        &mut self,
        desired: &mut watch::Receiver<DesiredState>,
        applied: &watch::Sender<Applied>,
    ) -> Result<(), DaemonError> {
        loop {
            let DesiredState { settings, names, version, egress, clients } = desired.borrow_and_update().clone();
            if self.settings.as_ref() != Some(&settings) {
                self.send_settings(&settings).await?;
            }
            if self.egress != egress {
                self.connection.call(&egress).await?;
                applied.send_modify(|applied| applied.egress = egress.clone());
                self.egress = egress;
            }
            let namespaces = clients.namespaces();
            if self.namespaces != namespaces {
                self.connection.call(&namespaces.changes_since(&self.namespaces)).await?;
                applied.send_modify(|applied| applied.namespaces = namespaces.clone());
                self.namespaces = namespaces;
            }
            if let Some(names) = names {
                self.send_names(version, names).await?;
            }
            tokio::select! {
                changed = desired.changed() => if changed.is_err() { return Ok(()) },
                () = self.connection.closed() => return Err(DaemonError::Closed { command: DAEMON.command }),
            }
        }
    }

    async fn send_settings(&mut self, settings: &Settings) -> Result<BindErrors, DaemonError> {
        let bind_errors = self.connection.call(settings).await?;
        self.settings = Some(settings.clone());

        for (address, code) in &bind_errors {
            let error = io::Error::from_raw_os_error(*code);
            tracing::error!(%address, %error, "failed to bind the DNS address; will retry");
        }
        Ok(bind_errors)
    }

    async fn send_names(&mut self, version: u64, names: RoutingSnapshot) -> Result<(), DaemonError> {
        let frame = match &self.names {
            Some((sent, _)) if *sent == version => return Ok(()),
            Some((_, sent)) => names_frame(ServerMessage::RoutingDelta(sent.delta_to(&names))),
            None => snapshot_frame(&names),
        };
        self.connection.send(&frame).await?;
        self.names = Some((version, names));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use tokio::time::timeout;

    #[tokio::test]
    async fn the_connection_stays_open_until_the_resolver_exits() {
        let dir = tempfile::tempdir().expect("dir");
        let daemon_dir = DaemonDir {
            directory: dir.path().to_owned(),
            node: "0a0b0c0d".to_owned(),
            program: None,
            crashes: Default::default(),
        };
        let server = IpAddr::from([127, 0, 0, 1]);
        let domain = "cluster".to_owned();
        let datacenter = "dc1".to_owned();
        let mut sync = DaemonSync::open(&DaemonClient::new(DAEMON, daemon_dir.clone())).await.expect("opens");
        let addresses = BTreeSet::new();
        let allocs = BTreeSet::new();
        let consul = Vec::new();
        let recursion = Default::default();
        let settings = Settings {
            domain,
            datacenter,
            server,
            addresses,
            allocs,
            consul,
            recursion,
            has_ingress: true,
            ttls: Default::default(),
        };
        sync.send_settings(&settings).await.expect("settles");
        timeout(Duration::from_millis(100), sync.connection.closed()).await.expect_err("it has not ended");
        DAEMON.stop(&daemon_dir.directory, None).expect("ends");
        timeout(Duration::from_secs(5), sync.connection.closed()).await.expect("it has ended");
    }
}
