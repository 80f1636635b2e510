//! Starts a server. Everything that can be refused is checked before anything is changed; then the
//! parts are assembled.

pub(crate) mod bootstrap;
pub(crate) mod restore;

use crate::auth::acl::Callers;
use crate::clock::{self, WallClock};
use crate::cluster::aws::bootstrap::{self as aws_bootstrap, BootstrapClaim, SealKeyError};
use crate::cluster::join;
use crate::cluster::regions::{self, Regions};
use crate::config::{Mode, NodeApi, ServerConfig};
use crate::data_dir::{DataDir, DataDirError, FoundingFile, ServerFile, StoredCredentials, hex};
use crate::http;
use crate::nodes::sessions::Sessions;
use crate::nodes::tunnels::Tunnels;
use crate::raft::network_thread::RaftThread;
use crate::raft::peers::{Peers, RaftTransport};
use crate::raft::proposal_dedup::ProposalDedup;
use crate::raft::replica::{ProposeError, ServerState};
use crate::raft::state_machine::{CatalogMachine, Halt, StateHandles, halt_process};
use crate::scheduling::remote_workers;
use crate::startup::bootstrap::Outcome;
use crate::{
    auth::renewal,
    cluster::membership,
    leader::{self, ca_rotation},
    rpc,
};
use anyhow::{Context, bail};
use consensus::Raft;
use ipnet::IpNet;
use model::{Command, JoinToken, Refusal, Role, ServerId, ServerRecord, Timestamp};
use nix::ifaddrs::getifaddrs;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pki::{CertificateAuthority, Credentials, KeyAndRequest, LiveCredentials, SealKey, Subject, Token};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

/// The id of the server that founds the cluster. All other ids are log indices, which are higher.
const FOUNDER: ServerId = ServerId(1);
/// How long a start waits for a leader and for the cluster's state.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);

/// A running server. Dropping it leaves its tasks running; call [`Server::shutdown`] instead.
pub struct Server {
    member: Arc<ServerState>,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    removed: watch::Receiver<Option<String>>,
    http_address: Option<SocketAddr>,
}

/// The properties of a join token to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRequest {
    pub role: Role,
    pub uses: u32,
    /// `None` means that the token does not expire.
    pub ttl: Option<Duration>,
}

impl Server {
    /// Starts a server in the configured mode, and returns once it serves requests. After an error
    /// nothing is left running.
    pub async fn start(mut config: ServerConfig) -> anyhow::Result<Server> {
        config.check()?;
        raise_file_limit();
        if let Some(secret) = &config.aws.cluster_secret {
            config.cluster_secret = Some(aws_bootstrap::cluster_secret(secret, &config.data_dir).await?);
        }
        // Port 0 is resolved only by binding. Forming a cluster therefore needs an explicit port,
        // which is bound later.
        let early = match config.mode {
            Mode::Form { .. } => None,
            _ => Some(Listeners::bind(&config).await?),
        };
        let bound = early.as_ref().map_or(config.rpc_bind, |listeners| listeners.rpc_address);
        let (data_dir, record) = settle(&config, config.rpc_advertise.unwrap_or(bound)).await?;
        if let (Some(_), Some(secret)) = (&config.aws.cluster_secret, &config.cluster_secret) {
            data_dir.store_cluster_secret(&secret.reveal())?;
        }
        let listeners = match early {
            Some(listeners) => listeners,
            None => Listeners::bind(&config).await?,
        };
        let papers = data_dir.credentials()?;
        check_seal_key(&config, &papers.seal)?;
        let server = Self::assemble(&config, &data_dir, &record, papers, listeners)?;
        match server.begin(&data_dir).await {
            Ok(()) => {
                server.catch_up().await;
                server.warn_of_unused_ranges(&config.mode);
                Ok(server)
            }
            Err(error) => {
                server.shutdown().await;
                Err(error)
            }
        }
    }

    /// The HTTP API, for use with the caller's own listener.
    pub fn router(&self) -> axum::Router {
        http::router(Arc::clone(&self.member))
    }

    pub fn id(&self) -> ServerId {
        self.member.id
    }

    /// The address at which other machines reach the RPC port.
    pub fn rpc_address(&self) -> SocketAddr {
        self.member.rpc_address
    }

    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    pub fn is_leader(&self) -> bool {
        self.member.is_leader()
    }

    /// Creates a join token. Its text is not stored anywhere.
    pub async fn create_token(&self, request: TokenRequest) -> Result<String, anyhow::Error> {
        Ok(create_token(&self.member, request).await?.0)
    }

    /// Resolves with a message for the operator when the cluster has removed this server.
    pub async fn removed(&self) -> String {
        let mut removed = self.removed.clone();
        match removed.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            _ => std::future::pending().await,
        }
    }

    /// Transfers leadership, stops serving, and then stops Raft. Waits for a write in progress.
    pub async fn shutdown(self) {
        self.member.step_down().await;
        self.stop.send_replace(true);
        self.member.sessions.close_all();
        for task in self.tasks {
            let _ = task.await;
        }
        let raft = self.member.raft.clone();
        let _ = tokio::task::spawn_blocking(move || raft.shutdown()).await;
    }

    pub(crate) fn member(&self) -> &ServerState {
        &self.member
    }

    /// Waits until this server knows all that the cluster had committed when it was asked.
    pub(crate) async fn caught_up(&self) {
        while let Err(error) = self.member.read_barrier().await {
            tracing::debug!(%error, "not caught up yet");
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
        }
    }

    fn assemble(
        config: &ServerConfig,
        data_dir: &DataDir,
        record: &ServerFile,
        papers: StoredCredentials,
        listeners: Listeners,
    ) -> anyhow::Result<Server> {
        let (stop, stopped) = watch::channel(false);
        let http_address = listeners.http.as_ref().map(|http| http.local);
        let callers = Callers::new(config.acl, http_address);
        let member = Arc::new(member(config, data_dir, record, papers, callers, stopped.clone())?);
        let (tell_removed, removed) = watch::channel(None);
        let exports = leader::Exports { aws: config.aws.clone(), snapshots: config.snapshots.clone() };
        let mut tasks = vec![
            tokio::spawn(rpc::serve(Arc::clone(&member), listeners.rpc, stopped.clone())),
            tokio::spawn(leader::supervise(Arc::clone(&member), exports, stopped.clone())),
            tokio::spawn(clock::detect_jumps(Arc::clone(&member), stopped.clone())),
            tokio::spawn(remote_workers::run(Arc::clone(&member), stopped.clone())),
            tokio::spawn(renewal::run(Arc::clone(&member), stopped.clone())),
            tokio::spawn(ca_rotation::follow(Arc::clone(&member), stopped.clone())),
            tokio::spawn(regions::run(Arc::clone(&member), stopped.clone())),
            tokio::spawn(membership::watch_for_removal(Arc::clone(&member), stopped.clone(), tell_removed)),
        ];
        if let Some(listener) = listeners.http {
            tasks.push(tokio::spawn(http::serve(Arc::clone(&member), listener, stopped)));
        }
        tracing::info!(id = record.id, name = record.name, rpc = %member.rpc_address, http = ?http_address, "serving");
        Ok(Server { member, stop, tasks, removed, http_address })
    }

    /// Waits until a newly joined server has received the cluster's state from the leader, without
    /// which it is not useful. If there is no leader, the server starts anyway and keeps waiting.
    async fn catch_up(&self) {
        let mut catalog = self.member.catalog.clone();
        let known = catalog.wait_for(|catalog| catalog.bootstrap_record().is_some());
        if tokio::time::timeout(START_TIMEOUT, known).await.is_err() {
            tracing::warn!("no leader has sent the cluster's state yet; check that a majority of the servers runs");
        }
    }

    /// Address ranges take effect only when a cluster is created.
    fn warn_of_unused_ranges(&self, mode: &Mode) {
        let (
            Mode::Form { alloc_range, vip_range, .. },
            Mode::Init { alloc_range: alloc_default, vip_range: vip_default },
        ) = (mode, Mode::init())
        else {
            return;
        };
        let catalog = self.member.snapshot();
        let Some(founding) = catalog.bootstrap_record() else { return };
        for (key, configured, default, in_use) in [
            ("alloc_range", *alloc_range, alloc_default, founding.alloc_range),
            ("vip_range", *vip_range, vip_default, founding.vip_range),
        ] {
            if configured != default && configured != in_use {
                tracing::warn!(key, %configured, %in_use, "the range of an existing cluster cannot be changed; correct the setting");
            }
        }
    }

    async fn begin(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        renewal::renew_if_expired(&self.member).await?;
        self.found(data_dir).await?;
        self.forget_lost(data_dir).await
    }

    /// After a recovery, removes the permanently lost servers from the catalog's list, so that the
    /// leader does not wait for them again.
    async fn forget_lost(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        if !data_dir.was_recovered() {
            return Ok(());
        }
        tokio::time::timeout(START_TIMEOUT, self.member.read_barrier())
            .await
            .context("this server does not lead, though it is the only voter")??;
        let catalog = self.member.snapshot();
        let lost: Vec<ServerId> =
            catalog.servers().map(|server| server.id).filter(|id| *id != self.member.id).collect();
        for id in lost {
            match self.member.propose(Command::RemoveServer { id }).await {
                Ok(_) | Err(ProposeError::Refused(Refusal::ServerUnknown { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
        data_dir.clear_recovered()?;
        self.member.is_recovering.store(false, Ordering::Release);
        Ok(())
    }

    /// Commits the founder's record and the certificate authority to the new cluster, unless an
    /// earlier start did.
    async fn found(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        let Some(founding) = data_dir.founding()? else { return Ok(()) };
        tokio::time::timeout(START_TIMEOUT, self.member.read_barrier())
            .await
            .context("the new cluster elected no leader")??;
        let (alloc_range, vip_range) = (founding.alloc_range.parse()?, founding.vip_range.parse()?);
        let bootstrap = Command::Bootstrap { authority: founding.authority(), alloc_range, vip_range };
        match self.member.propose(bootstrap).await {
            Ok(_) | Err(ProposeError::Refused(Refusal::AlreadyBootstrapped)) => {}
            Err(error) => return Err(error.into()),
        }
        let ServerState { id, name, rpc_address, .. } = &*self.member;
        let record = ServerRecord { id: *id, name: name.clone(), rpc_address: *rpc_address };
        self.member.propose(Command::UpsertServer(record)).await?;
        // There is no other server yet that might need an older level.
        match self.member.propose(Command::SetFeatureLevel { level: model::FEATURE_LEVEL }).await {
            Ok(_) | Err(ProposeError::Refused(_)) => Ok(data_dir.remove_founding()?),
            Err(error) => Err(error.into()),
        }
    }
}

/// Makes a stopped server the only member of its cluster. Returns the ids of the servers removed from it.
pub fn recover(data_dir: &std::path::Path, name: &str) -> anyhow::Result<Vec<u64>> {
    let (data_dir, record) = DataDir::open(data_dir, name)?;
    let (machine, _readings) = CatalogMachine::new(Arc::new(halt_process) as Halt);
    let now = SystemTime::UNIX_EPOCH.elapsed()?;
    let recovered = consensus::recover(&data_dir.raft_dir(), record.id, now, machine, CatalogMachine::freeze_at)?;
    data_dir.mark_recovered()?;
    Ok(recovered.removed)
}

/// Raises the limit of open files. Shells usually start processes with a limit of 1024, but every
/// agent and every blocking query needs one.
fn raise_file_limit() {
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Creates a join token. Returns its text and the record that the catalog keeps.
pub(crate) async fn create_token(member: &ServerState, request: TokenRequest) -> anyhow::Result<(String, JoinToken)> {
    if request.uses == 0 {
        bail!("uses: a token needs at least one use");
    }
    member.authority().await?;
    let catalog = member.snapshot();
    let named = catalog.established_authority().context("the cluster has no certificate authority yet")?;
    let token = Token::create(ca_rotation::digest(named), request.role)?;
    let record = JoinToken {
        digest: token.digest(),
        role: request.role,
        uses_left: request.uses,
        expires_at: request.ttl.map_or(Timestamp::NEVER, |ttl| clock::now().plus(ttl)),
        last_user: None,
    };
    member.propose(Command::CreateToken(record.clone())).await?;
    Ok((token.reveal(), record))
}

struct Listeners {
    rpc: TcpListener,
    rpc_address: SocketAddr,
    http: Option<http_util::Listener>,
}

impl Listeners {
    async fn bind(config: &ServerConfig) -> anyhow::Result<Self> {
        let rpc = bind("rpc_bind", config.rpc_bind).await?;
        let tls = config.http_tls.as_ref().map(http_util::TlsFiles::read).transpose().context("tls")?;
        let http = match config.http_bind {
            Some(address) => {
                let bound = http_util::Listener::bind(address, tls).await;
                Some(bound.map_err(|error| unbound("http_bind", address, error))?)
            }
            None => None,
        };
        Ok(Self { rpc_address: rpc.local_addr()?, rpc, http })
    }
}

async fn bind(key: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| unbound(key, address, error))
}

fn unbound(key: &str, address: SocketAddr, error: io::Error) -> anyhow::Error {
    let remedy = match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "no interface of this machine has this address: name one that `ip address` shows".to_owned()
        }
        _ => format!(
            "another process may hold the port: stop it, or choose another with `-{}` or `ports` in the configuration",
            key.trim_end_matches("_bind")
        ),
    };
    anyhow::Error::new(error).context(format!("{key}: cannot listen on {address}; {remedy}"))
}

/// Whether this start first has to meet the servers with which it forms a cluster, or stays out of it for a while.
pub(crate) fn waits_for_others(config: &ServerConfig) -> bool {
    let is_member = || DataDir::open(&config.data_dir, &config.name).is_ok();
    matches!(config.mode, Mode::Form { .. })
        && (!is_member() || !DataDir::rejoin_delay(&config.data_dir, config.timing.stay_out).is_zero())
}

/// Opens or creates the server's data directory, depending on the mode.
async fn settle(config: &ServerConfig, advertise: SocketAddr) -> anyhow::Result<(DataDir, ServerFile)> {
    match &config.mode {
        Mode::Resume => {
            let (data_dir, record) = DataDir::open(&config.data_dir, &config.name)?;
            Ok((data_dir, ServerFile { rpc_advertise: advertise, ..record }))
        }
        Mode::Init { alloc_range, vip_range } => {
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            let seal = new_seal_key(config)?;
            if let Some(secret) = &config.aws.seal_key
                && !aws_bootstrap::store_seal_key(secret, &seal).await?
            {
                return Err(SealKeyError::Taken(secret.to_string()).into());
            }
            let record = found(config, &data_dir, advertise, seal, *alloc_range, *vip_range)?;
            Ok((data_dir, record))
        }
        Mode::Join { servers, token } => {
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            let _trial = data_dir.probe()?;
            join(config, data_dir, servers, token, advertise).await
        }
        Mode::Form { expect, alloc_range, vip_range } => {
            stay_out(config).await;
            if DataDir::clear_if_removed(&config.data_dir)? {
                tracing::warn!("the cluster had removed this server, which joins again as a new one");
            }
            match DataDir::open(&config.data_dir, &config.name) {
                Ok((data_dir, record)) => return Ok((data_dir, ServerFile { rpc_advertise: advertise, ..record })),
                Err(DataDirError::Empty { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            let _trial = data_dir.probe()?;
            let listener = bind("rpc_bind", config.rpc_bind).await?;
            let seal = new_seal_key(config)?;
            let claim = BootstrapClaim::new(config.aws.seal_key.as_ref(), &seal);
            match bootstrap::run(config, advertise, listener, *expect, claim).await? {
                Outcome::CreateCluster => {
                    let record = found(config, &data_dir, advertise, seal, *alloc_range, *vip_range)?;
                    Ok((data_dir, record))
                }
                Outcome::Join { server, token } => join(config, data_dir, &[server], &token, advertise).await,
            }
        }
    }
}

/// How soon a server that stays out notices that somebody has emptied its data directory.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Waits if the cluster removed this server while it ran. Otherwise a supervisor that starts it again, such as systemd,
/// would undo the removal.
async fn stay_out(config: &ServerConfig) {
    let left = || DataDir::rejoin_delay(&config.data_dir, config.timing.stay_out);
    if !left().is_zero() {
        tracing::warn!(
            minutes = left().as_secs().div_ceil(60),
            "the cluster removed this server, which joins again only after this time. To keep it out, stop it for good; to \
             have it back at once, empty its data directory"
        );
    }
    while !left().is_zero() {
        tokio::time::sleep(left().min(LOOK_AGAIN)).await;
    }
}

async fn join(
    config: &ServerConfig,
    data_dir: DataDir,
    servers: &[SocketAddr],
    token: &str,
    advertise: SocketAddr,
) -> anyhow::Result<(DataDir, ServerFile)> {
    let admission = join::request_admission(config, servers, token, advertise).await?;
    credentials(&admission.credentials)?;
    data_dir.initialize(&admission.record, &admission.credentials, None)?;
    Ok((data_dir, admission.record))
}

fn new_seal_key(config: &ServerConfig) -> Result<SealKey, pki::SealError> {
    config.seal_key.clone().map_or_else(SealKey::generate, Ok)
}

/// Creates the certificate authority and the founder's own certificate.
fn found(
    config: &ServerConfig,
    data_dir: &DataDir,
    rpc_advertise: SocketAddr,
    seal: SealKey,
    alloc_range: IpNet,
    vip_range: IpNet,
) -> anyhow::Result<ServerFile> {
    warn_of_overlaps([alloc_range, vip_range]);
    let authority = CertificateAuthority::create()?;
    let key = KeyAndRequest::generate()?;
    let certificate_pem = authority.sign(&key.request_pem, Subject::Server(FOUNDER), config.certificate_validity)?;
    let founding = FoundingFile {
        certificate_der: authority.certificate_der().to_vec(),
        sealed_key: seal.seal(authority.key_der())?,
        alloc_range: alloc_range.to_string(),
        vip_range: vip_range.to_string(),
    };
    let papers = StoredCredentials { ca_pem: authority.certificate_pem(), certificate_pem, key_pem: key.key_pem, seal };
    let (cluster, name) = (hex(&authority.digest()), config.name.clone());
    let record = ServerFile { cluster, id: FOUNDER.0, name, rpc_advertise, peers: Vec::new() };
    data_dir.initialize(&record, &papers, Some(&founding))?;
    Ok(record)
}

/// Warns of this machine's networks that have addresses of the cluster's ranges, which cannot be changed later.
fn warn_of_overlaps(ranges: [IpNet; 2]) {
    for (interface, network) in own_networks() {
        for range in ranges.iter().filter(|range| overlap(range, &network)) {
            tracing::warn!(
                %range, interface, %network,
                "the cluster's addresses are also those of a network here, which nodes may then not reach; unless that is \
                 meant, create the cluster anew with another `-alloc-range` or `-vip-range`"
            );
        }
    }
}

/// The machine's IPv4 networks by interface, except those that a node of some cluster has made.
fn own_networks() -> impl Iterator<Item = (String, IpNet)> {
    let is_mesh = |name: &str| name.split(':').any(|part| part.starts_with("mc"));
    let entries = getifaddrs().into_iter().flatten().filter(move |entry| !is_mesh(&entry.interface_name));
    entries.filter_map(|entry| {
        let (address, mask) = (entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip());
        let network = IpNet::with_netmask(IpAddr::V4(address), IpAddr::V4(mask)).ok()?;
        Some((entry.interface_name, network.trunc()))
    })
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

fn credentials(papers: &StoredCredentials) -> anyhow::Result<Credentials> {
    let credentials = Credentials::from_pem(&papers.ca_pem, &papers.certificate_pem, &papers.key_pem)?;
    credentials.mtls()?;
    Ok(credentials)
}

fn member(
    config: &ServerConfig,
    data_dir: &DataDir,
    record: &ServerFile,
    papers: StoredCredentials,
    callers: Callers,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<ServerState> {
    let credentials = credentials(&papers)?;
    check_papers(&credentials, record)?;
    let credentials = LiveCredentials::new(credentials)?;
    let (machine, StateHandles { catalog, events, watches: waits, pending: sent }) =
        CatalogMachine::new(Arc::new(halt_process) as Halt);
    let peers = Arc::new(Peers::new(credentials.mtls()?, catalog.clone(), record));
    let raft_thread = RaftThread::start().context("could not start a thread")?;
    let transport = RaftTransport::new(Arc::clone(&peers), raft_thread.handle().clone(), Handle::current());
    let transport = Arc::new(transport);
    let mut consensus = consensus::Config::new(record.id, data_dir.raft_dir(), clock::random_seed());
    // Only until the cluster is founded. Otherwise a founder that lost its log would start a second cluster.
    consensus.bootstrap = data_dir.founding()?.map(|_| vec![record.id]);
    // The size of commands is limited where they are proposed. Servers of the previous release
    // restore a snapshot as a single command, which needs this much.
    consensus.proposal_bytes_max = pki::RPC_MESSAGE_BYTES_MAX - (1 << 20);
    consensus.pending_max = config.pending_max;
    consensus.lease_reads = config.lease_reads;
    let raft = Raft::start(consensus, Arc::clone(&transport) as _, Box::new(machine))?;
    transport.attach(raft.clone());
    Ok(ServerState {
        id: record.server_id(),
        name: record.name.clone(),
        region: config.region.clone(),
        datacenter: config.datacenter.clone(),
        rpc_address: record.rpc_advertise,
        retry_join: config.retry_join.clone(),
        status: watch_status(&raft),
        raft,
        raft_thread,
        catalog,
        clock: WallClock::start(),
        events,
        watches: waits,
        sent,
        taken: ProposalDedup::default(),
        peers,
        sessions: Sessions::default(),
        routing: crate::nodes::routing::RoutingFeed::default(),
        tunnels: Tunnels::default(),
        regions: Regions::default(),
        rejections: Arc::default(),
        clients: Arc::new(http_util::ConnectionLimiter::with_per_client_max(config.http_per_client_max)),
        request_bytes_max: config.request_bytes_max,
        seal: papers.seal,
        credentials,
        renewing: tokio::sync::Mutex::default(),
        data_dir: data_dir.clone(),
        duty_stats: Default::default(),
        is_recovering: AtomicBool::new(data_dir.was_recovered()),
        certificate_validity: config.certificate_validity,
        cluster_secret: config.cluster_secret.clone(),
        autopilot: Mutex::default(),
        autopilot_at_first: config.autopilot.clone(),
        timing: config.timing,
        node_api: config.node_api,
        node_keys: config.node_keys.unwrap_or(config.acl || config.node_api == NodeApi::Everything),
        callers,
        one_time: Default::default(),
        schedulers: watch::Sender::new(config.schedulers),
        planning: Mutex::default(),
        authority: Mutex::default(),
        identities: config.identities.clone(),
        signer: tokio::sync::Mutex::default(),
        joins: Semaphore::new(join::JOINS_MAX),
        stop,
    })
}

/// Refuses a `-seal-key` that is not the cluster's: the operator expects to restore snapshots that were sealed with it.
fn check_seal_key(config: &ServerConfig, in_use: &SealKey) -> anyhow::Result<()> {
    if config.seal_key.as_ref().is_some_and(|given| given.as_bytes() != in_use.as_bytes()) {
        bail!(
            "seal-key: the key differs from the cluster's in {}, and can be chosen only for a new cluster; start with \
             `meshctl server run` and without -seal-key, or create a cluster with `meshctl server init -seal-key`",
            config.data_dir.join("seal.key").display()
        );
    }
    Ok(())
}

fn check_papers(credentials: &Credentials, record: &ServerFile) -> anyhow::Result<()> {
    let (role, id) = credentials.identity()?;
    if role != Role::Server || id != record.id.to_string() {
        bail!("data_dir: server.pem is of {} {id}, server.json of server {}; restore both", role.as_str(), record.id);
    }
    match credentials.is_issued_by_trusted_ca() {
        true => Ok(()),
        false => bail!("data_dir: server.pem is of no authority in ca.pem; restore both"),
    }
}

fn watch_status(raft: &Raft) -> watch::Receiver<consensus::Status> {
    let (sender, receiver) = watch::channel(raft.status());
    raft.subscribe(Box::new(move |status| drop(sender.send_replace(status.clone()))));
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_names_another_machines_address_is_told_so() {
        let refused = bind("rpc_bind", ([192, 0, 2, 1], 0).into()).await.unwrap_err();
        assert!(refused.to_string().contains("no interface of this machine"), "{refused}");
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refused = bind("rpc_bind", taken.local_addr().unwrap()).await.unwrap_err();
        assert!(refused.to_string().contains("`-rpc` or `ports`"), "{refused}");
    }

    #[test]
    fn a_network_overlaps_a_range_that_it_is_in_or_contains() {
        let range: IpNet = "10.64.0.0/11".parse().unwrap();
        let overlaps = ["10.70.1.0/24", "10.0.0.0/8", "10.0.0.0/24"].map(|own| overlap(&range, &own.parse().unwrap()));
        assert_eq!(overlaps, [true, true, false]);
    }

    #[tokio::test]
    async fn a_server_that_has_got_another_name_is_told_its_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let (alloc_range, vip_range) = ("10.64.0.0/11".parse().unwrap(), "10.43.0.0/16".parse().unwrap());
        for (name, mode) in [("s1", Mode::init()), ("s2", Mode::Form { expect: 3, alloc_range, vip_range })] {
            let settled = settle(&ServerConfig::new(dir.path(), name, mode), ([10, 0, 0, 1], 4647).into()).await;
            let refused = settled.err().map(|error| error.to_string()).unwrap_or_default();
            assert_eq!(refused.contains("belongs to server `s1`, not `s2`"), name == "s2", "{refused}");
        }
    }
}
