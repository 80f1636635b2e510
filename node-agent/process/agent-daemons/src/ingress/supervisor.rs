//! Keeps an ingress process running, and sends it the updates. The process itself outlives the agent.
//!
//! Until the first HTTP route it only answers health checks, and leaves the ports for HTTP to others. If the right
//! process cannot be started, whichever one is running keeps getting the updates.

use super::IngressDaemon;
use super::assets::Assets;
use super::restarts::{PortGrace, RestartDelays};
use super::state::IngressState;
use daemon::{DaemonConnection, DaemonError};
use ingress::{Pages, Update};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use usertext::one_line;

pub struct Supervisor {
    daemon: IngressDaemon,
    /// Why the ingress does not run as it should.
    problem: watch::Sender<Option<String>>,
    /// The pages that the ingress serves over HTTP.
    delivered: watch::Sender<Option<Arc<Pages>>>,
    running: Option<RunningIngress>,
    /// The state from which the next update is computed.
    last: Option<IngressState>,
    /// There has been an HTTP route. The ports stay open after the last one has gone.
    needs_http: bool,
    /// When a process may be started.
    retry_at: Instant,
    failed_starts: RestartDelays,
    exits: RestartDelays,
    admin_port: PortGrace,
}

struct RunningIngress {
    connection: DaemonConnection,
    started_at: Instant,
    serves_http: bool,
    /// It runs this agent's program with this agent's settings.
    is_current: bool,
    /// It has been sent [`Supervisor::last`].
    is_synced: bool,
    /// An earlier agent gave it routes from the servers, which are at least as new as the saved ones.
    has_earlier_routes: bool,
    /// What this agent has sent it.
    assets: Assets,
}

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("HTTP routes")]
    Http(#[source] DaemonError),
    #[error("health checks")]
    Health(#[source] DaemonError),
    #[error(
        "health checks: {0} is in use by another program, or was within the last minute; stop that program or set \
         `ports.ingress_admin`"
    )]
    PortInUse(SocketAddr),
}

impl Supervisor {
    pub fn new(
        daemon: IngressDaemon,
        problem: watch::Sender<Option<String>>,
        delivered: watch::Sender<Option<Arc<Pages>>>,
    ) -> Self {
        Self {
            daemon,
            problem,
            delivered,
            running: None,
            last: None,
            needs_http: false,
            retry_at: Instant::now(),
            failed_starts: RestartDelays::default(),
            exits: RestartDelays::default(),
            admin_port: PortGrace::default(),
        }
    }

    pub async fn run(mut self, mut state: watch::Receiver<Option<IngressState>>, mut assets: watch::Receiver<Assets>) {
        loop {
            let latest = (state.borrow_and_update().clone(), assets.borrow_and_update().clone());
            self.reconcile(latest.0, latest.1).await;
            let needs_start = self.needs_start();
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                Ok(()) = assets.changed() => {}
                () = closed(self.running.as_ref()) => self.on_exit("the process has exited"),
                () = sleep_until(self.retry_at), if needs_start => {}
            }
        }
    }

    async fn reconcile(&mut self, latest: Option<IngressState>, assets: Assets) {
        let is_due = self.retry_at <= Instant::now();
        if self.running.is_none() && is_due {
            self.running = RunningIngress::attach(&self.daemon).await;
            self.needs_http |= self.running.as_ref().is_some_and(|daemon| daemon.serves_http);
        }
        let has_earlier_routes = self.running.as_ref().is_some_and(|daemon| daemon.has_earlier_routes);
        let update = latest
            .filter(|state| !(state.has_saved_routing && has_earlier_routes))
            .and_then(|state| self.advance(state));
        if self.needs_start() && is_due {
            self.start().await;
        }
        if let Err(error) = self.send(update, assets).await {
            self.on_exit(&one_line(&error));
        }
        let serving = self.running.as_ref().filter(|daemon| daemon.is_current && daemon.serves_http);
        self.delivered.send_replace(serving.and_then(|daemon| daemon.assets.pages.clone()));
    }

    fn advance(&mut self, latest: IngressState) -> Option<Update> {
        let update = self.last.as_ref().map_or_else(|| Some(latest.full_update()), |last| latest.update_from(last));
        self.needs_http |= update.as_ref().is_some_and(|update| !update.services.is_empty());
        self.last = Some(latest);
        update
    }

    /// Without routes, the ports for HTTP stay closed instead of answering 404.
    fn wants_http(&self) -> bool {
        self.needs_http && self.last.is_some()
    }

    /// A running process is not replaced before there are routes for its successor.
    fn needs_start(&self) -> bool {
        let is_up_to_date = |daemon: &RunningIngress| daemon.is_current && daemon.serves_http == self.wants_http();
        self.running.as_ref().is_none_or(|daemon| self.last.is_some() && !is_up_to_date(daemon))
    }

    async fn start(&mut self) {
        let started = if self.wants_http() { self.start_http().await } else { self.start_health_only().await };
        let problem = started.err().map(|error| one_line(&error));
        match &problem {
            None => self.failed_starts = RestartDelays::default(),
            Some(reason) => {
                self.retry_at = Instant::now() + self.failed_starts.on_failure();
                if *self.problem.borrow() != problem {
                    tracing::warn!(reason, "failed to start the ingress; will retry");
                }
            }
        }
        self.problem.send_replace(problem);
    }

    async fn start_http(&mut self) -> Result<(), StartError> {
        match self.daemon.client().connect().await {
            Ok(connection) => {
                self.running = Some(RunningIngress { serves_http: true, ..RunningIngress::started(connection) });
                Ok(())
            }
            Err(error) => {
                if self.running.is_none() {
                    // Lets health checks report the problem. If that fails as well, the first error is the one to fix.
                    let _ = self.start_health_only().await;
                }
                Err(StartError::Http(error))
            }
        }
    }

    async fn start_health_only(&mut self) -> Result<(), StartError> {
        let admin = self.daemon.options.admin;
        let is_in_use = || TcpListener::bind(admin).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        if self.running.is_none() && !self.admin_port.may_bind(Instant::now(), is_in_use()) {
            return Err(StartError::PortInUse(admin));
        }
        self.running = Some(RunningIngress::started(
            self.daemon.health_only_client().connect().await.map_err(StartError::Health)?,
        ));
        Ok(())
    }

    /// Sends the update, or everything to a process that has not got the state before it.
    async fn send(&mut self, update: Option<Update>, assets: Assets) -> Result<(), DaemonError> {
        let (Some(daemon), Some(last)) = (&mut self.running, &self.last) else { return Ok(()) };
        let update = match update {
            update if daemon.is_synced => update,
            update => update.filter(|update| update.is_full).or_else(|| Some(last.full_update())),
        };
        if update.is_none() && assets == daemon.assets {
            return Ok(());
        }
        // In one message, so that a new process does not report itself healthy before it has its certificates.
        let has_routes = update.is_some();
        let mut update = update.unwrap_or_else(|| last.empty_update());
        if update.is_full {
            update.collector = self.daemon.options.tracing.as_ref().and_then(|tracing| tracing.collector.clone());
        }
        if assets.add_changes(&daemon.assets, &mut update) || has_routes {
            daemon.connection.call(&update).await?;
            (daemon.is_synced, daemon.has_earlier_routes) = (true, false);
        }
        daemon.assets = assets;
        Ok(())
    }

    fn on_exit(&mut self, reason: &str) {
        let Some(daemon) = self.running.take() else { return };
        let delay = self.exits.on_exit(daemon.started_at.elapsed());
        tracing::warn!(reason, delay_ms = delay.as_millis(), "lost the ingress process; restarting it");
        self.problem.send_replace(Some("the ingress is restarting; see the agent's log".to_owned()));
        self.retry_at = Instant::now() + delay;
    }
}

impl RunningIngress {
    fn started(connection: DaemonConnection) -> Self {
        let since = Instant::now();
        Self {
            connection,
            started_at: since,
            serves_http: false,
            is_current: true,
            is_synced: false,
            has_earlier_routes: false,
            assets: Assets::default(),
        }
    }

    /// Connects to a process that is running already.
    async fn attach(daemon: &IngressDaemon) -> Option<Self> {
        let connection = daemon.client().attach()?;
        let report = daemon.report().await?;
        let has_earlier_routes = report.generation > 0 && !report.is_restored;
        Some(Self {
            serves_http: !report.is_health_only,
            is_current: false,
            has_earlier_routes,
            ..Self::started(connection)
        })
    }
}

async fn closed(daemon: Option<&RunningIngress>) {
    match daemon {
        Some(daemon) => daemon.connection.closed().await,
        None => std::future::pending().await,
    }
}
