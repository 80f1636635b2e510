//! Runs the autoscaler on the leader: collects the nodes' load reports and wake requests, and proposes what the
//! `autoscaler` crate decides.

use autoscaler::{Autoscaler, Change, Now};
use catalog::Catalog;
use cluster_state::EvalTrigger;
use futures::StreamExt;
use futures::future::BoxFuture;
use model::mesh::identity::job_identity;
use model::{ConnectRules, JobId, NodeId, namespace};
use parking_lot::Mutex;
use server_core::auth::acl::Callers;
use server_core::auth::connect;
use server_core::clock;
use server_core::raft::Replica;
use server_core::state::evals;
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use traffic::{Caller, LoadReport, Wake};

pub use autoscaler::Status;

/// Half the interval of the reports, so that a spike waits little for its decision.
const TICK: Duration = Duration::from_millis(500);
/// The least time between two looks at wake requests.
const WAKE_PAUSE: Duration = Duration::from_millis(20);
/// Nodes repeat their wake requests, so those beyond this number are dropped.
const WAKES_MAX: usize = 16_384;
/// A node's reports that wait for a step. Only a slow step lets them pile up.
const QUEUED_PER_NODE_MAX: usize = 4;
const PROPOSALS_MAX: usize = 64;

pub struct Autoscaling {
    replica: Arc<Replica>,
    inbox: Mutex<Inbox>,
    has_wakes: Notify,
    /// `None` unless this server leads and some group is autoscaled.
    autoscaler: Mutex<Option<Autoscaler>>,
    started: Instant,
}

#[derive(Default)]
struct Inbox {
    reports: HashMap<NodeId, Vec<LoadReport>>,
    wakes: BTreeSet<Wake>,
}

/// Frees the state when leadership is lost. The next leader must not decide by old windows.
struct ResetOnDrop<'a>(&'a Autoscaling);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.reset();
    }
}

impl Autoscaling {
    pub fn new(replica: Arc<Replica>) -> Self {
        Self {
            replica,
            inbox: Mutex::default(),
            has_wakes: Notify::new(),
            autoscaler: Mutex::default(),
            started: Instant::now(),
        }
    }

    pub fn on_report(&self, node: NodeId, report: LoadReport) {
        let mut inbox = self.inbox.lock();
        let queued = inbox.reports.entry(node).or_default();
        if queued.len() == QUEUED_PER_NODE_MAX {
            queued.remove(0);
        }
        queued.push(report);
    }

    pub fn on_wakes(&self, wakes: Vec<Wake>) {
        let mut inbox = self.inbox.lock();
        let room = WAKES_MAX.saturating_sub(inbox.wakes.len());
        inbox.wakes.extend(wakes.into_iter().take(room));
        self.has_wakes.notify_one();
    }

    /// Empty on a follower. It may wait for a step, which takes some milliseconds.
    pub fn status(&self, job: &JobId) -> Vec<Status> {
        self.autoscaler.lock().as_ref().map(|autoscaler| autoscaler.status(job)).unwrap_or_default()
    }

    /// Runs while this server leads.
    pub fn run(self: Arc<Self>, callers: Arc<Callers>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.reset();
            let _reset = ResetOnDrop(&self);
            let mut next_tick = Instant::now();
            loop {
                // Check the clock too: with a wake always pending, the timeout would never fire.
                let is_tick =
                    timeout_at(next_tick, self.has_wakes.notified()).await.is_err() || next_tick <= Instant::now();
                if is_tick {
                    next_tick = Instant::now() + TICK;
                }

                let catalog = self.replica.snapshot();
                if catalog.jobs().autoscaled().next().is_none() {
                    self.reset();
                    continue;
                }
                let this = Arc::clone(&self);
                let callers = Arc::clone(&callers);
                let Ok(changes) = spawn_blocking(move || this.decide(&catalog, &callers, is_tick)).await else {
                    return;
                };
                futures::stream::iter(changes).for_each_concurrent(PROPOSALS_MAX, |change| self.propose(change)).await;
                sleep(WAKE_PAUSE).await;
            }
        })
    }

    fn reset(&self) {
        *self.autoscaler.lock() = None;
        *self.inbox.lock() = Inbox::default();
    }

    /// Between two ticks, a step is taken only for a group that a caller wakes.
    fn decide(&self, catalog: &Catalog, callers: &Callers, is_tick: bool) -> Vec<Change> {
        let now = Now { monotonic: self.started.elapsed(), wall: clock::now() };
        let mut slot = self.autoscaler.lock();
        let Some(autoscaler) = slot.as_mut() else {
            // The first step reads the groups, without which the wake requests mean nothing.
            return slot.insert(Autoscaler::default()).step(catalog, now);
        };
        let Inbox { reports, wakes } = std::mem::take(&mut *self.inbox.lock());
        for (node, reports) in reports {
            for report in reports {
                autoscaler.on_report(node, report, now);
            }
        }
        let rules = LazyCell::new(|| connect::rules(callers, catalog));
        let mut is_due = is_tick;
        for wake in wakes {
            if autoscaler.jobs_of(&wake.service).any(|job| may_wake(catalog, job, &wake, || &rules)) {
                is_due |= autoscaler.on_wake(&wake.service);
            } else {
                tracing::debug!(service = &*wake.service, caller = ?wake.caller, "ignored a wake request");
            }
        }
        if is_due { autoscaler.step(catalog, now) } else { Vec::new() }
    }

    async fn propose(&self, change: Change) {
        let job = change.job.id.clone();
        let group = change.group.clone();
        let decision = change.message.clone();
        let eval = evals::for_job(&change.job, EvalTrigger::JobRegister);
        match self.replica.propose(change.into_command(eval)).await {
            Ok(_) => tracing::info!(%job, group, decision, "autoscaled a group"),
            Err(error) => tracing::info!(%job, group, decision, %error, "failed to autoscale a group; will retry"),
        }
    }
}

/// Whether intentions let the caller connect. A caller that cannot be identified may wake the service: the instance's
/// node still decides about its connection.
fn may_wake<'r>(catalog: &Catalog, job: &JobId, wake: &Wake, rules: impl FnOnce() -> &'r ConnectRules) -> bool {
    let Some(job) = catalog.jobs().get(job) else { return false };
    let name = namespace::split(&wake.service).1;
    let mut services = job.groups.iter().flat_map(|group| group.all_services());
    let is_enforced =
        services.any(|service| service.name == name && (service.is_guarded() || service.connect.is_some()));
    if catalog.mesh().policy().suspends_denials(&wake.service) {
        return true;
    }
    let identities = identities(catalog, &wake.caller);
    if identities.is_empty() {
        return true;
    }

    // Without `enforce`, a service accepts the callers that no intention matches.
    let by_intentions_alone;
    let rules = if is_enforced {
        rules()
    } else {
        by_intentions_alone = ConnectRules::new(catalog.mesh().intentions().map(|intention| intention.rule()), true);
        &by_intentions_alone
    };
    for source in rules.judged(&identities, &wake.service) {
        if rules.allow(source, &wake.service) {
            return true;
        }
        // An intention with permissions decides each request by itself.
        if let Some(intention) = catalog.mesh().intention(source, &wake.service)
            && intention.permissions().is_some()
        {
            return true;
        }
    }
    false
}

/// An allocation may connect if any of its services may.
fn identities(catalog: &Catalog, caller: &Caller) -> Vec<String> {
    match caller {
        Caller::Service(service) => {
            let alloc = catalog.services().instances_of(service).find_map(|one| catalog.allocs().get(one.alloc_id));
            let all = alloc.and_then(|alloc| Some(alloc.identities(catalog.nodes().get(alloc.node_id)?)));
            all.unwrap_or_else(|| vec![service.to_string()])
        }
        Caller::Job(id) => catalog.jobs().get(id).map(|job| job_identity(job)).into_iter().collect(),
        Caller::Ingress | Caller::Node | Caller::Outside | Caller::Region(_) | Caller::Other => Vec::new(),
    }
}
