//! Distributed planning: the leader hands evaluations that its own threads have no time for to the other servers. Those
//! plan from their own copy of the state and propose the results. The leader's broker treats such a delivery like one
//! to its own workers; if the other server disappears, the evaluation is requeued.

use super::planner::Planner;
use super::{JobKinds, Scheduler, worker};
use broker::EvalOutcome;
use consensus::Role;
use futures::Stream;
use futures::future::BoxFuture;
use model::{EvalId, Index, NodeId, ServerId};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};
use wire::pb;

/// Well below the broker's acknowledgement timeout.
const EXTEND_INTERVAL: Duration = Duration::from_secs(15);
/// How long an idle remote worker keeps its view. A view keeps old states in memory.
const IDLE_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of remote workers per server. Each uses one stream, and all share a connection.
const WORKERS_MAX: usize = 200;
/// The metadata of a call with the types of jobs that the caller plans. Without it, it plans all.
const KINDS_KEY: &str = "enabled-schedulers";

pub type PlanRequests = Pin<Box<dyn Stream<Item = Result<pb::PlanWanted, Status>> + Send>>;

/// Serves one remote worker on the leader.
pub fn accept(
    scheduler: Arc<Scheduler>,
    worker_server: ServerId,
    request: Request<Streaming<pb::PlanMade>>,
) -> Result<PlanRequests, Status> {
    let kinds = match request.metadata().get(KINDS_KEY).map(|names| names.to_str()) {
        Some(Ok(names)) => {
            JobKinds::parse(names.split(',')).map_err(|error| Status::invalid_argument(error.to_string()))?
        }
        Some(Err(_)) | None => JobKinds::ALL,
    };
    let responses = request.into_inner();
    let planner = scheduler.planner().ok_or_else(|| Status::failed_precondition("this server is not the leader"))?;
    let (wanted, outbox) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut status = scheduler.replica.status().clone();
        let term = status.borrow().term;
        let lost_leadership = status.wait_for(|status| status.role != Role::Leader || status.term != term);
        tokio::select! {
            () = serve(&planner, kinds, &wanted, responses, || scheduler.replica.raft().report_waiting(worker_server.0)) => {}
            _ = lost_leadership => {}
        }
    });
    Ok(Box::pin(ReceiverStream::new(outbox)))
}

/// `on_request` is called before each evaluation, for which the remote worker has to catch up with the log.
async fn serve(
    planner: &Arc<Planner>,
    kinds: JobKinds,
    wanted: &mpsc::Sender<Result<pb::PlanWanted, Status>>,
    mut responses: Streaming<pb::PlanMade>,
    on_request: impl Fn(),
) {
    loop {
        let delivery = tokio::select! {
            delivery = planner.next_for_remote(kinds) => delivery,
            // A message without a pending request means that the stream has ended.
            _ = responses.message() => return,
        };
        on_request();
        let eval_id = delivery.eval_id.0.as_bytes().to_vec();
        let sent = wanted.send(Ok(pb::PlanWanted { eval_id, index: planner.seen().0 })).await;
        let response = async {
            loop {
                tokio::select! {
                    response = responses.message() => break response.ok().flatten(),
                    () = tokio::time::sleep(EXTEND_INTERVAL) => {
                        planner.extend(&delivery);
                    }
                }
            }
        };
        let Some(response) = (if sent.is_ok() { response.await } else { None }) else {
            planner.nack(&delivery);
            return;
        };
        match (response.still_blocked_at, response.concluded) {
            (Some(index), _) => planner.ack(&delivery, EvalOutcome::StillBlocked(Index(index))),
            (None, true) => planner.ack(&delivery, EvalOutcome::Completed),
            (None, false) => planner.nack(&delivery),
        }
        let released = released_on(&response);
        if !released.is_empty() {
            planner.announce_capacity(released);
        }
    }
}

/// Plans for the current leader, with as many concurrent workers as this server is configured for, until the server
/// stops.
pub fn run(scheduler: Arc<Scheduler>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut schedulers = scheduler.threads.subscribe();
        let mut kinds = scheduler.kinds.subscribe();
        loop {
            let shared = Mutex::default();
            let count = *schedulers.borrow_and_update();
            let workers = (0..count.min(WORKERS_MAX)).map(|_| run_worker(&scheduler, &shared));
            tokio::select! {
                _ = futures::future::join_all(workers), if count > 0 => {}
                // The leader redelivers what was being planned.
                _ = schedulers.changed() => {}
                _ = kinds.changed() => {}
            }
        }
    })
}

/// The view shared by all remote workers. It exists only while any of them is in use.
type SharedPlanner = Mutex<Weak<Planner>>;

async fn run_worker(scheduler: &Arc<Scheduler>, shared: &SharedPlanner) {
    loop {
        if let Some(leader) = scheduler.replica.leader().filter(|leader| *leader != scheduler.replica.id())
            && let Err(status) = work_for_leader(scheduler, leader, shared).await
        {
            tracing::debug!(
                leader = leader.0,
                reason = status.message(),
                "remote worker disconnected from the leader; will retry"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn work_for_leader(scheduler: &Arc<Scheduler>, leader: ServerId, shared: &SharedPlanner) -> Result<(), Status> {
    // The worker opens the call, so the leader's requests arrive as the call's response stream.
    let mut client = scheduler
        .replica
        .peers()
        .client_for_planning(leader)
        .ok_or_else(|| Status::unavailable("the leader's address is not known yet"))?;
    let (responses, outbox) = mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(outbox));
    let kinds = scheduler.kinds().names().join(",").parse().expect("the names are ASCII");
    request.metadata_mut().insert(KINDS_KEY, kinds);
    let mut requests = client.help(request).await?.into_inner();

    let mut planner: Option<Arc<Planner>> = None;
    loop {
        let wanted = match tokio::time::timeout(IDLE_MAX, requests.message()).await {
            Ok(wanted) => wanted?,
            Err(_) => {
                // An idle worker lets go of its view, which keeps old states in memory.
                planner = None;
                continue;
            }
        };
        let Some(wanted) = wanted else { return Ok(()) };
        let Ok(id) = uuid::Uuid::from_slice(&wanted.eval_id).map(EvalId) else {
            return Err(Status::invalid_argument("eval_id: not a valid UUID"));
        };

        // Plan only from a state that has reached the index that the leader asks for.
        let planner = match &planner {
            Some(planner) => planner,
            None => planner.insert(open(scheduler, shared).await?),
        };
        let response = if wait_for_index(scheduler, Index(wanted.index)).await {
            planner.sync_to(Index(wanted.index)).await;
            let done = worker::process(planner, id, None, || true).await;
            to_response(done, &planner.take_released())
        } else {
            pb::PlanMade::default()
        };
        if responses.send(response).await.is_err() {
            return Ok(());
        }
    }
}

async fn open(scheduler: &Arc<Scheduler>, shared: &SharedPlanner) -> Result<Arc<Planner>, Status> {
    let mut shared = shared.lock().await;
    if let Some(planner) = shared.upgrade() {
        return Ok(planner);
    }
    let scheduler = Arc::clone(scheduler);
    let planner = tokio::task::spawn_blocking(|| Arc::new(Planner::for_follower(scheduler))).await;
    let planner = planner.map_err(|_| Status::internal("failed to build the scheduler's view; this is a bug"))?;
    *shared = Arc::downgrade(&planner);
    Ok(planner)
}

/// Waits for this server's state to reach the leader's. Returns whether it did in time.
async fn wait_for_index(scheduler: &Scheduler, index: Index) -> bool {
    let mut catalog = scheduler.replica.catalog().clone();
    let caught_up = catalog.wait_for(|catalog| catalog.index() >= index);
    tokio::time::timeout(RETRY_DELAY, caught_up).await.is_ok_and(|caught_up| caught_up.is_ok())
}

fn to_response(done: Option<EvalOutcome>, released: &BTreeSet<NodeId>) -> pb::PlanMade {
    let released = released.iter().map(|node| node.0.as_bytes().to_vec()).collect();
    match done {
        Some(EvalOutcome::Completed) => pb::PlanMade { concluded: true, still_blocked_at: None, released },
        Some(EvalOutcome::StillBlocked(index)) => {
            pb::PlanMade { concluded: true, still_blocked_at: Some(index.0), released }
        }
        None => pb::PlanMade { concluded: false, still_blocked_at: None, released },
    }
}

fn released_on(response: &pb::PlanMade) -> BTreeSet<NodeId> {
    response.released.iter().filter_map(|id| uuid::Uuid::from_slice(id).ok()).map(NodeId).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_reservations_are_reported_with_any_outcome() {
        let nodes = BTreeSet::from([1, 2].map(NodeId::from_random));
        for done in [None, Some(EvalOutcome::Completed), Some(EvalOutcome::StillBlocked(Index(7)))] {
            assert_eq!(released_on(&to_response(done, &nodes)), nodes);
        }
    }
}
