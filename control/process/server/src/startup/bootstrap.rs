//! Automatic formation of a cluster: servers that know a shared secret, how many of them to expect,
//! and addresses where some of the others may be.
//!
//! ```text
//!   fetch the other's certificate ─> Introduce(who, whom I met, proof over that certificate) ─> who, whom it met, proof
//!     a cluster is there: the reply has a token, and this server joins with it
//!     the other has met a server that this one has not: the reply says where, and this one contacts it as well
//!     all have met the same servers, as many as are expected: the first of them by name creates the cluster
//! ```
//!
//! A server without `bootstrap_expect` takes the number from the servers that it meets.
//!
//! The bootstrapping server has learned from each of the others that it has met exactly the same servers. So two groups
//! that cannot reach each other can both form a cluster only if each has the expected number of servers.

use crate::cluster::aws::bootstrap::BootstrapClaim;
use crate::cluster::introduction::{
    IntroduceError, Introduction, PEERS_MAX, Verified, introduce, reply, verify_request,
};
use crate::cluster::trust::JoinTrust;
use crate::config::ServerConfig;
use crate::joiner::{JoinPeerError, Joiner};
use crate::rpc::connections::{self, Peer, ServerPhase};
use futures::future::join_all;
use http_util::host::is_own_address;
use model::Role;
use parking_lot::{Mutex, MutexGuard};
use server_core::util::{self, ErrorChain};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wire::pb;
use wire::pb::join_server::{Join, JoinServer};

const RETRY_INTERVAL: Duration = Duration::from_millis(700);
/// A server silent for this long is assumed to have been replaced by another one. Restarting a
/// machine takes less.
const SILENT_MAX: Duration = Duration::from_secs(600);
/// If a server appears at another address and the old one has been silent for this long, it has
/// moved. Before that, they count as two servers with the same name.
const MOVED_AFTER: Duration = Duration::from_secs(30);
const NO_TOKEN: &str = "belongs to a cluster but issued no join token; see its log";

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "forming a cluster with servers on other machines needs a secret that all of them share; set `encrypt` (in \
         Nomad's `server` block, or in Consul's configuration) or `join.keys` to the output of `openssl rand -base64 \
         32`, or `secret_file`, or enable TLS for RPCs"
    )]
    MissingSecret,
    #[error(
        "bootstrap_expect: this server expects {own} servers, but {peer} expects {theirs}; use the same number on all"
    )]
    ExpectMismatch { own: u32, peer: String, theirs: u32 },
    #[error("name: `{name}` is also used by the server at {address}; give each server a unique name")]
    DuplicateName { name: String, address: String },
    #[error("{0} is bootstrapping the cluster; try again in a moment")]
    InProgress(String),
    #[error("the RPC listener stopped")]
    ListenerStopped,
    #[error(transparent)]
    Listener(#[from] tonic::transport::Error),
    #[error(transparent)]
    Certificate(#[from] pki::ProvisionalError),
    #[error(transparent)]
    Tls(#[from] pki::CredentialsError),
}

/// The result of cluster formation.
pub(crate) enum BootstrapOutcome {
    /// This server has to create the cluster.
    CreateCluster,
    /// A cluster exists; join it through this server.
    Join { server: SocketAddr, token: String },
}

/// Forms or finds a cluster. Waits for as long as that takes, because servers may be started hours apart.
pub(crate) async fn run(
    config: &ServerConfig,
    advertise: SocketAddr,
    sockets: Arc<[TcpListener]>,
    expect: u32,
    claim: BootstrapClaim<'_>,
) -> Result<BootstrapOutcome, BootstrapError> {
    // Without a shared secret, at most the servers on this machine are trusted. A query to a cloud looks for servers on
    // other machines, so it needs a secret too.
    let trust = JoinTrust::new(config);
    if expect != 1 && !trust.has_secret() {
        if !trust.trusts_local(Role::Server) || config.retry_join.iter().any(|query| query.contains("provider=")) {
            return Err(BootstrapError::MissingSecret);
        }
        tracing::warn!("only servers on this machine can join; for others, set `encrypt` or `join.keys`");
    }

    // There is no CA yet, so the RPC port presents a provisional certificate, to which the peers bind their proofs.
    let credentials = pki::provisional_credentials()?;
    let name = config.name.clone();
    let rpc_address = advertise.to_string();
    let own = Introduction { name, rpc_address, expect, ..Introduction::default() };
    let bootstrap = Arc::new(Bootstrap::new(trust, pki::sha256(&credentials.leaf), own, config.joiner.clone()));

    let (stop, stopped) = watch::channel(false);
    let tls = credentials.server_config()?;
    let served = tonic::transport::Server::builder()
        .add_service(JoinServer::new(BootstrapService(Arc::clone(&bootstrap))))
        .serve_with_incoming_shutdown(
            connections::incoming(sockets, tls, ServerPhase::Bootstrapping, Arc::default(), None),
            util::stopped(stopped),
        );

    // Contact the other servers, and meanwhile serve their introductions and the requests of `agent/join`.
    tracing::info!(name = config.name, expect, "forming a cluster: waiting for the other servers");
    let outcome = tokio::select! {
        outcome = bootstrap.create_or_join(advertise, config, claim) => outcome,
        () = config.joiner.serve(|address| bootstrap.join_peer(address)) => Err(BootstrapError::ListenerStopped),
        ended = served => match ended {
            Ok(()) => Err(BootstrapError::ListenerStopped),
            Err(error) => Err(error.into()),
        },
    };
    drop(stop);
    outcome
}

/// The state of a server that has no cluster yet: its identity and the servers it has met.
struct Bootstrap {
    trust: JoinTrust,
    leaf: [u8; 32],
    own: Introduction,
    met: Mutex<KnownPeers>,
    /// Notified when a server has appeared or has met others, so that the next round need not wait.
    news: Notify,
    joiner: Joiner,
}

#[derive(Default)]
struct KnownPeers {
    /// By name.
    by_name: BTreeMap<String, KnownPeer>,
    /// This server is creating the cluster with these servers. It accepts no further introductions, because a newcomer
    /// would believe it is still waiting and might create another cluster.
    is_final: bool,
}

struct KnownPeer {
    introduction: Introduction,
    last_contact: Instant,
    /// Whether this server may have created a cluster already: it knew of enough servers and is the first of them by
    /// name.
    may_have_founded: bool,
}

impl Bootstrap {
    fn new(trust: JoinTrust, leaf: [u8; 32], own: Introduction, joiner: Joiner) -> Self {
        joiner.set_met(Vec::new());
        Self { trust, leaf, own, met: Mutex::default(), news: Notify::new(), joiner }
    }

    async fn create_or_join(
        &self,
        advertise: SocketAddr,
        config: &ServerConfig,
        mut claim: BootstrapClaim<'_>,
    ) -> Result<BootstrapOutcome, BootstrapError> {
        let mut failures = FailureLog::default();
        let mut logged = None;
        let mut discovery = Discovery::default();
        loop {
            // Forget the servers that have been replaced, and collect the addresses to contact in this round.
            self.met().by_name.retain(|_, other| other.is_awaited(other.last_contact.elapsed()));
            let are_all_looked_up = discovery.look_up(&config.retry_join, &mut failures).await;
            let mut addresses = self.known_addresses();
            addresses.extend(discovery.found.values().flatten());
            addresses.extend(*self.joiner.merge_target().borrow());
            addresses.remove(&advertise);

            let is_remote = |address: &SocketAddr| !is_own_address(address.ip());
            if self.own.expect != 1 && !self.trust.has_secret() && discovery.found.values().flatten().any(is_remote) {
                return Err(BootstrapError::MissingSecret);
            }

            // Contact all at once, because one that is down takes long to time out.
            let introduction = self.introduction();
            let ask = async |address| (address, introduce(&self.trust, address, &introduction).await);
            let mut unanswered = BTreeSet::new();
            for (address, response) in join_all(addresses.into_iter().map(ask)).await {
                if response.is_err() && is_remote(&address) {
                    unanswered.insert(address);
                }
                if let Some(token) = self.on_response(address, response, &mut failures)? {
                    return Ok(BootstrapOutcome::Join { server: address, token });
                }
            }

            // There may be a cluster at an address that is still being looked up.
            if !are_all_looked_up {
                continue;
            }

            // With Nomad's and Consul's settings, a single server does not wait, as theirs does not.
            let may_wait = self.own.expect == 1 && self.trust.has_secret() && !config.compatibility_mode;
            let mut blocker =
                if may_wait { awaited_cluster(discovery.found.values().flatten(), &unanswered) } else { None };
            if blocker.is_none() {
                blocker = self.decide();
            }
            // A server that is due to create the cluster also needs the claim in Secrets Manager, if one is configured.
            // Without the claim, it accepts introductions again.
            if blocker.is_none() {
                blocker = claim.blocker().await;
                if blocker.is_some() {
                    self.met().is_final = false;
                }
            }
            let Some(reason) = blocker else { return Ok(BootstrapOutcome::CreateCluster) };

            if logged.as_ref() != Some(&reason) {
                tracing::info!(reason, "waiting to bootstrap the cluster");
                logged = Some(reason);
            }
            let _ = tokio::time::timeout(RETRY_INTERVAL, self.news.notified()).await;
        }
    }

    /// Meets the server that `agent/join` names. The next round goes on from there, also if it belongs to a cluster.
    async fn join_peer(&self, address: SocketAddr) -> Result<(), JoinPeerError> {
        let other = introduce(&self.trust, address, &self.introduction()).await;
        let other = other.map_err(|error| JoinPeerError::Failed(ErrorChain(&error).to_string()))?;
        match self.record(Introduction { token: String::new(), ..other }) {
            Ok(()) | Err(BootstrapError::InProgress(_)) => Ok(()),
            Err(error) => Err(JoinPeerError::Failed(error.to_string())),
        }
    }

    /// Processes a response. Returns the token to join with, if it came from a cluster that issues one.
    fn on_response(
        &self,
        address: SocketAddr,
        response: Result<Introduction, IntroduceError>,
        failures: &mut FailureLog,
    ) -> Result<Option<String>, BootstrapError> {
        match response {
            Ok(other) if !other.token.is_empty() => return Ok(Some(other.token)),
            Ok(other) => {
                // A waiting server lists at least itself, so an empty list comes from a member of a cluster.
                if other.met.is_empty() {
                    failures.log(address.to_string(), format!("{} {NO_TOKEN}", other.name));
                }
                self.record(other)?;
            }
            Err(error) => failures.log(address.to_string(), ErrorChain(&error).to_string()),
        }
        Ok(None)
    }

    /// Decides whether this server creates the cluster. Returns why not, or `None` if it does; it then accepts no
    /// further introductions.
    fn decide(&self) -> Option<String> {
        let mut met = self.met();
        let others = met.introductions();
        let obstacle = blocker(&self.introduction_with(&others), &others);
        met.is_final = obstacle.is_none();
        obstacle
    }

    /// Addresses of the servers that were met, and of those that they have met.
    fn known_addresses(&self) -> BTreeSet<SocketAddr> {
        let others = self.met().introductions();
        let reported = others.iter().flat_map(|other| other.met_at.iter().chain([&other.rpc_address]));
        reported.filter_map(|address| address.parse().ok()).collect()
    }

    fn record(&self, other: Introduction) -> Result<(), BootstrapError> {
        // A server that expects 0 has no `bootstrap_expect`, and agrees with any number.
        if other.expect != self.own.expect && other.expect != 0 && self.own.expect != 0 {
            return Err(BootstrapError::ExpectMismatch {
                own: self.own.expect,
                peer: other.name,
                theirs: other.expect,
            });
        }
        if other.name == self.own.name && other.rpc_address != self.own.rpc_address {
            return Err(BootstrapError::DuplicateName { name: other.name, address: other.rpc_address });
        }

        let mut met = self.met();
        if met.is_final {
            return Err(BootstrapError::InProgress(self.own.name.clone()));
        }

        // A server meets itself if `retry_join` has another of its addresses.
        if other.name != self.own.name {
            let before = met.introductions();
            met.insert(other, &self.own);
            let after = met.introductions();
            if after != before {
                self.news.notify_one();
                let located = after.into_iter().filter_map(|other| Some((other.name, other.rpc_address.parse().ok()?)));
                self.joiner.set_met(located.collect());
            }
        }
        Ok(())
    }

    /// This server's current introduction.
    fn introduction(&self) -> Introduction {
        self.introduction_with(&self.met().introductions())
    }

    fn introduction_with(&self, others: &[Introduction]) -> Introduction {
        let names: BTreeSet<&String> = others.iter().map(|other| &other.name).chain([&self.own.name]).collect();
        let met_at = others.iter().map(|other| other.rpc_address.clone()).collect();

        // A server without `bootstrap_expect` takes the number from a peer that is waiting too.
        let waiting = others.iter().filter(|other| !other.met.is_empty());
        let expect = [&self.own].into_iter().chain(waiting).map(|server| server.expect).find(|expect| *expect != 0);

        let met = names.into_iter().cloned().collect();
        Introduction { met, met_at, expect: expect.unwrap_or_default(), ..self.own.clone() }
    }

    fn met(&self) -> MutexGuard<'_, KnownPeers> {
        self.met.lock()
    }
}

/// The addresses that the names and queries in `retry_join` had last. A cloud may take long to respond; servers that
/// are known already are contacted meanwhile.
#[derive(Default)]
struct Discovery {
    found: BTreeMap<String, Vec<SocketAddr>>,
    running: JoinSet<(String, io::Result<Vec<SocketAddr>>)>,
}

impl Discovery {
    /// Looks all up again, or goes on with it. Returns whether that is done; if not, it goes on by itself.
    async fn look_up(&mut self, retry_join: &[String], failures: &mut FailureLog) -> bool {
        if self.running.is_empty() {
            for query in retry_join.iter().cloned() {
                self.running.spawn(async move {
                    let found = cloud::resolve(&query).await;
                    (query, found)
                });
            }
        }

        // If a lookup fails, the query keeps the addresses that it had.
        let all = async {
            while let Some(ended) = self.running.join_next().await {
                match ended {
                    Ok((query, Ok(found))) => {
                        self.found.insert(query, found);
                    }
                    Ok((query, Err(error))) => {
                        failures.log(cloud::redact(&query), format!("failed to resolve: {error}"));
                    }
                    Err(error) => failures.log("retry_join".to_owned(), format!("the lookup panicked: {error}")),
                }
            }
        };
        tokio::time::timeout(RETRY_INTERVAL, all).await.is_ok()
    }
}

/// Why other servers do not let this one join yet, by address. Each reason is logged only once,
/// although the servers are asked repeatedly.
#[derive(Default)]
struct FailureLog(BTreeMap<String, String>);

impl FailureLog {
    fn log(&mut self, address: String, reason: String) {
        if self.0.insert(address.clone(), reason.clone()).as_ref() != Some(&reason) {
            tracing::info!(address, reason, "failed to join through a peer; will retry");
        }
    }
}

impl KnownPeers {
    fn introductions(&self) -> Vec<Introduction> {
        self.by_name.values().map(|other| other.introduction.clone()).collect()
    }

    /// Records a server. If two waiting servers share a name, the first one is kept, and the second
    /// learns its address.
    fn insert(&mut self, introduction: Introduction, own: &Introduction) {
        let name = introduction.name.clone();
        let last_contact = Instant::now();
        let known = self.by_name.get(&name);
        let is_duplicate = known.filter(|_| !introduction.met.is_empty()).is_some_and(|known| {
            known.introduction.rpc_address != introduction.rpc_address && known.last_contact.elapsed() < MOVED_AFTER
        });
        if is_duplicate || (known.is_none() && self.by_name.len() >= PEERS_MAX) {
            return;
        }

        // Note whether the peer may create the cluster, in which case it is awaited however long it is silent. The
        // count includes this server.
        let is_first = name < own.name && self.by_name.keys().next().is_none_or(|first| name <= *first);
        let are_enough = self.by_name.len() + usize::from(known.is_none()) + 1 >= own.expect as usize;
        let may_have_founded = (is_first && are_enough) || known.is_some_and(|known| known.may_have_founded);
        self.by_name.insert(name, KnownPeer { introduction, last_contact, may_have_founded });
    }
}

impl KnownPeer {
    /// Whether the cluster cannot be created without this server after such a silence. A server that may belong to a
    /// cluster is always awaited; otherwise a second cluster could be created.
    fn is_awaited(&self, silent_for: Duration) -> bool {
        self.may_have_founded || self.introduction.met.is_empty() || silent_for < SILENT_MAX
    }
}

/// Why a single server does not create a cluster: `retry_join` names only other machines, and none has answered. So it is
/// meant to join theirs.
fn awaited_cluster<'a>(
    named: impl Iterator<Item = &'a SocketAddr>,
    unanswered: &BTreeSet<SocketAddr>,
) -> Option<String> {
    let named: BTreeSet<SocketAddr> = named.copied().collect();
    let first = named.first().filter(|_| named.is_subset(unanswered))?;
    Some(format!(
        "{first} may have a cluster, but does not answer; to create a new one, put this server's address into `retry_join`"
    ))
}

/// Why `own` does not create the cluster now, or `None` if it does: there are enough servers, each has met the same
/// ones, and `own` is the first by name.
fn blocker(own: &Introduction, others: &[Introduction]) -> Option<String> {
    if own.expect == 0 {
        return Some("`bootstrap_expect` is not set, so this server only joins others".to_owned());
    }
    if own.met.len() < own.expect as usize {
        return Some(format!("expected {} servers, found: {}", own.expect, own.met.join(", ")));
    }

    // Every server must have met every server that any of them has met, so that all agree on the first by name.
    let all = others.iter().chain([own]);
    let everyone: BTreeSet<&String> = all.clone().flat_map(|server| &server.met).collect();
    for server in all {
        if let Some(missed) = everyone.iter().find(|name| !server.met.contains(name)) {
            let minutes = SILENT_MAX.as_secs() / 60;
            return Some(format!(
                "{} has not met {missed}: every server must reach every other. An unreachable server is awaited \
                 for {minutes} minutes or, if it may have bootstrapped the cluster, until the others are \
                 restarted",
                server.name
            ));
        }
    }

    for other in others {
        // A server that already belongs to a cluster reports no addresses.
        if !other.met_at.is_empty() && !other.met_at.contains(&own.rpc_address) {
            return Some(format!(
                "{} knows a server named {} at another address; give each server its own name",
                other.name, own.name
            ));
        }
    }

    let first = *everyone.first()?;
    if *first == own.name {
        return None;
    }
    Some(format!("{first} bootstraps the cluster as the first by name; if it is permanently lost, restart the others"))
}

fn waiting() -> Status {
    Status::unavailable("this server is waiting for peers to form a cluster; try again")
}

struct BootstrapService(Arc<Bootstrap>);

#[tonic::async_trait]
impl Join for BootstrapService {
    async fn join(&self, _request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        Err(waiting())
    }

    async fn enroll(&self, _request: Request<pb::EnrollRequest>) -> Result<Response<pb::EnrollReply>, Status> {
        Err(waiting())
    }

    async fn link(&self, _request: Request<pb::LinkRequest>) -> Result<Response<pb::LinkReply>, Status> {
        Err(waiting())
    }

    async fn introduce(&self, request: Request<pb::IntroduceRequest>) -> Result<Response<pb::IntroduceReply>, Status> {
        let bootstrap = &self.0;
        let caller = Peer::endpoints(&request);
        let Verified { nonce, other, .. } =
            verify_request(&bootstrap.trust, caller, &bootstrap.leaf, request.into_inner()).await?;
        bootstrap.record(other).map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(reply(&bootstrap.trust, &bootstrap.leaf, &nonce, bootstrap.introduction())?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(name: &str, met: &[&str]) -> Introduction {
        Introduction {
            name: name.to_owned(),
            rpc_address: "10.0.0.1:4647".to_owned(),
            expect: 3,
            met: met.iter().map(|name| (*name).to_owned()).collect(),
            met_at: Vec::new(),
            token: String::new(),
        }
    }

    #[test]
    fn one_server_bootstraps_and_only_when_all_know_each_other() {
        let all = ["a", "b", "c"];
        let everyone = |own: &str| -> Vec<Introduction> {
            all.iter().filter(|name| **name != own).map(|name| server(name, &all)).collect()
        };
        assert_eq!(blocker(&server("a", &all), &everyone("a")), None);
        let check = |own: Introduction, others: &[Introduction], reason: &str| {
            let found = blocker(&own, others).expect("it must not bootstrap");
            assert!(found.contains(reason), "{found}");
        };
        for other in ["b", "c"] {
            check(server(other, &all), &everyone(other), "a bootstraps");
        }
        check(server("a", &all), &[server("b", &all), server("c", &["b", "c"])], "c has not met a");
        check(server("a", &["a", "b"]), &[server("b", &["a", "b"])], "expected 3 servers");
        let four = ["a", "b", "c", "old"];
        let with_old = [server("b", &four), server("c", &four), server("old", &[])];
        check(server("a", &four), &with_old, "old has not met");
    }

    #[test]
    fn a_single_server_waits_for_the_only_machine_that_it_is_told_to_join() {
        let [own, other] = [1, 2].map(|last| SocketAddr::from(([10, 0, 0, last], 4647)));
        let unanswered = BTreeSet::from([other]);
        assert!(awaited_cluster([other].iter(), &unanswered).unwrap().starts_with("10.0.0.2:4647 may have a cluster"));
        assert_eq!(awaited_cluster([own, other].iter(), &unanswered), None);
        assert_eq!(awaited_cluster([].iter(), &unanswered), None);
    }

    #[test]
    fn no_server_bootstraps_while_peers_know_a_server_that_it_does_not() {
        // Of five servers, a and b have not met each other.
        let all = ["a", "b", "c", "d", "e"];
        let without_a = ["b", "c", "d", "e"];
        let without_b = ["a", "c", "d", "e"];
        let others = ["c", "d", "e"].map(|name| server(name, &all));
        assert!(blocker(&server("a", &without_b), &others).unwrap().contains("a has not met b"));
        assert!(blocker(&server("b", &without_a), &others).unwrap().contains("b has not met a"));
        // b does not listen while it creates the certificate authority, and a has just arrived.
        let others = [server("c", &["a", "b", "c", "d"]), server("d", &["a", "b", "c", "d"])];
        assert!(blocker(&server("a", &["a", "c", "d"]), &others).unwrap().contains("a has not met b"));
    }

    #[tokio::test]
    async fn static_addresses_do_not_wait_for_cloud_discovery() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = silent.local_addr().unwrap();
        let query = format!(
            "provider=aws tag_key=a tag_value=b region=r access_key_id=k secret_access_key=s endpoint=http://{endpoint}"
        );
        let mut discovery = Discovery::default();
        let mut failures = FailureLog::default();
        let retry_join = [query, "10.0.0.1:4647".to_owned()];
        while discovery.found.is_empty() {
            assert!(!discovery.look_up(&retry_join, &mut failures).await);
        }
        assert_eq!(discovery.found["10.0.0.1:4647"], [SocketAddr::from(([10, 0, 0, 1], 4647))]);
    }

    fn waiting_for(expect: u32, name: &str) -> Bootstrap {
        Bootstrap::new(JoinTrust::default(), [0; 32], Introduction { expect, ..server(name, &[]) }, Joiner::default())
    }

    #[test]
    fn a_server_without_a_number_takes_that_of_a_waiting_peer() {
        let bootstrap = waiting_for(0, "a");
        assert!(bootstrap.decide().unwrap().contains("only joins others"));
        bootstrap.record(Introduction { expect: 2, ..server("b", &["a", "b"]) }).unwrap();
        assert_eq!((bootstrap.introduction().expect, bootstrap.decide()), (2, None));

        let bootstrap = waiting_for(0, "a");
        bootstrap.record(Introduction { expect: 1, ..server("member", &[]) }).unwrap();
        assert!(bootstrap.decide().is_some() && bootstrap.introduction().expect == 0);
    }

    #[test]
    fn a_server_that_arrives_after_the_decision_is_not_recorded() {
        let bootstrap = waiting_for(1, "b");
        assert_eq!(bootstrap.decide(), None);
        let late = Introduction { expect: 1, ..server("a", &["a"]) };
        assert!(bootstrap.record(late).unwrap_err().to_string().contains("is bootstrapping the cluster"));
        assert_eq!(bootstrap.introduction().met, ["b"]);
    }

    #[test]
    fn a_silent_peer_expires_unless_it_may_belong_to_a_cluster() {
        let late = SILENT_MAX - Duration::from_secs(1);
        let gone = SILENT_MAX;
        let own = server("c", &["c"]);
        let mut met = KnownPeers::default();
        met.insert(server("a", &["a"]), &own);
        met.insert(server("d", &["a", "c", "d"]), &own);
        met.insert(server("old", &[]), &own);
        let is_awaited = |met: &KnownPeers, name: &str, silent_for| met.by_name[name].is_awaited(silent_for);
        for name in ["a", "d"] {
            assert!(is_awaited(&met, name, late) && !is_awaited(&met, name, gone), "{name}");
        }
        assert!(is_awaited(&met, "old", gone));
        met.insert(server("a", &["a", "c", "d"]), &own);
        assert!(is_awaited(&met, "a", gone), "it knew enough servers to bootstrap");
    }

    #[test]
    fn servers_with_the_same_name_do_not_both_bootstrap() {
        let all = ["a", "b", "c"];
        let at = |address: &str| Introduction { rpc_address: address.to_owned(), ..server("a", &all) };
        let first = at("10.0.0.1:4647");
        let second = at("10.0.0.9:4647");
        let mut met = KnownPeers::default();
        met.insert(first.clone(), &server("b", &all));
        met.insert(second.clone(), &server("b", &all));
        assert_eq!(met.by_name["a"].introduction.rpc_address, first.rpc_address);
        met.insert(Introduction { met: Vec::new(), ..second.clone() }, &server("b", &all));
        assert!(met.by_name["a"].introduction.met.is_empty(), "that one belongs to a cluster");
        let others =
            ["b", "c"].map(|name| Introduction { met_at: vec![first.rpc_address.clone()], ..server(name, &all) });
        assert_eq!(blocker(&first, &others), None);
        assert!(blocker(&second, &others).unwrap().contains("give each server its own name"));
    }
}
