//! Distributed planning: the leader hands evaluations that its own threads have no time for to the other
//! servers. Those plan from their own copy of the state and propose the results. The leader's broker treats
//! such a delivery like one to its own workers; if a helping server disappears, the evaluation is put back.

use super::planner::Planner;
use super::worker;
use crate::pb;
use crate::raft::replica::ServerState;
use broker::Outcome;
use consensus::Role;
use futures::Stream;
use model::{EvalId, Index, NodeId, ServerId};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Well below the broker's deadline for an answer.
const EXTEND_INTERVAL: Duration = Duration::from_secs(15);
/// How long a helper keeps its view without being asked. A view keeps old states in memory.
const IDLE_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of helpers per server. Each uses one stream, and all share a connection, which servers
/// of the previous release limit to 256.
const WORKERS_MAX: usize = 200;

pub(crate) type PlanRequests = Pin<Box<dyn Stream<Item = Result<pb::PlanWanted, Status>> + Send>>;

/// Serves one helper on the leader.
pub(crate) fn accept(
    member: Arc<ServerState>,
    worker_server: ServerId,
    responses: Streaming<pb::PlanMade>,
) -> Result<PlanRequests, Status> {
    let planning = member.planning().ok_or_else(|| Status::failed_precondition("this server does not lead"))?;
    let (wanted, outbox) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut status = member.status.clone();
        let term = status.borrow().term;
        let lost_leadership = status.wait_for(|status| status.role != Role::Leader || status.term != term);
        tokio::select! {
            () = serve(&planning, &wanted, responses, || member.raft.report_waiting(worker_server.0)) => {}
            _ = lost_leadership => {}
        }
    });
    Ok(Box::pin(ReceiverStream::new(outbox)))
}

/// `on_wanted` is called before each evaluation, for which the helper has to catch up with the log.
async fn serve(
    planning: &Arc<Planner>,
    wanted: &mpsc::Sender<Result<pb::PlanWanted, Status>>,
    mut responses: Streaming<pb::PlanMade>,
    on_request: impl Fn(),
) {
    loop {
        let delivery = tokio::select! {
            delivery = planning.next_for_remote() => delivery,
            // A message without a pending request means that the stream has ended.
            _ = responses.message() => return,
        };
        on_request();
        let eval_id = delivery.eval_id.0.as_bytes().to_vec();
        let sent = wanted.send(Ok(pb::PlanWanted { eval_id, index: planning.seen().0 })).await;
        let response = async {
            loop {
                tokio::select! {
                    response = responses.message() => break response.ok().flatten(),
                    () = tokio::time::sleep(EXTEND_INTERVAL) => drop(planning.extend(&delivery)),
                }
            }
        };
        let Some(response) = (if sent.is_ok() { response.await } else { None }) else {
            return planning.nack(&delivery);
        };
        match (response.still_blocked_at, response.concluded) {
            (Some(index), _) => planning.ack(&delivery, Outcome::StillBlocked(Index(index))),
            (None, true) => planning.ack(&delivery, Outcome::Completed),
            (None, false) => planning.nack(&delivery),
        }
        let released = released_on(&response);
        if !released.is_empty() {
            planning.announce_capacity(released);
        }
    }
}

/// Plans for the current leader, with as many concurrent helpers as this server is configured for,
/// until the server stops.
pub(crate) async fn run(member: Arc<ServerState>, stop: watch::Receiver<bool>) {
    let mut schedulers = member.schedulers.subscribe();
    let workers = async {
        loop {
            let (shared, count) = (Mutex::default(), *schedulers.borrow_and_update());
            let workers = (0..count.min(WORKERS_MAX)).map(|_| run_worker(&member, &shared));
            tokio::select! {
                _ = futures::future::join_all(workers), if count > 0 => {}
                // The leader hands out anew what was being planned.
                _ = schedulers.changed() => {}
            }
        }
    };
    tokio::select! {
        () = workers => {}
        () = crate::rpc::until(stop) => {}
    }
}

/// The view shared by all helpers. It exists only while any of them is in use.
type SharedPlanning = Mutex<Weak<Planner>>;

async fn run_worker(member: &Arc<ServerState>, shared: &SharedPlanning) {
    loop {
        if let Some(leader) = member.leader().filter(|leader| *leader != member.id)
            && let Err(status) = work_for_leader(member, leader, shared).await
        {
            tracing::debug!(leader = leader.0, reason = status.message(), "not planning for the leader");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn work_for_leader(member: &Arc<ServerState>, leader: ServerId, shared: &SharedPlanning) -> Result<(), Status> {
    let mut client =
        member.peers.client_for_planning(leader).ok_or_else(|| Status::unavailable("its address is not known"))?;
    let (responses, outbox) = mpsc::channel(1);
    let mut requests = client.help(ReceiverStream::new(outbox)).await?.into_inner();
    let mut planning: Option<Arc<Planner>> = None;
    loop {
        let wanted = match tokio::time::timeout(IDLE_MAX, requests.message()).await {
            Ok(wanted) => wanted?,
            Err(_) => {
                planning = None;
                continue;
            }
        };
        let Some(wanted) = wanted else { return Ok(()) };
        let id = wanted.eval_id.as_slice().try_into().map(|bytes| EvalId(uuid::Uuid::from_bytes(bytes)));
        let id = id.map_err(|_| Status::invalid_argument("eval_id: it is no id"))?;
        let planning = match &planning {
            Some(planning) => planning,
            None => planning.insert(open(member, shared).await?),
        };
        let response = match wait_for_index(member, Index(wanted.index)).await {
            true => {
                planning.sync_to(Index(wanted.index)).await;
                let done = worker::process(planning, id, None, || true).await;
                to_response(done, &planning.take_released())
            }
            false => pb::PlanMade::default(),
        };
        if responses.send(response).await.is_err() {
            return Ok(());
        }
    }
}

async fn open(member: &Arc<ServerState>, shared: &SharedPlanning) -> Result<Arc<Planner>, Status> {
    let mut shared = shared.lock().await;
    if let Some(planning) = shared.upgrade() {
        return Ok(planning);
    }
    let member = Arc::clone(member);
    let planning = tokio::task::spawn_blocking(|| Arc::new(Planner::for_follower(member))).await;
    let planning = planning.map_err(|_| Status::internal("reading the state failed; this is a defect"))?;
    *shared = Arc::downgrade(&planning);
    Ok(planning)
}

/// Waits for this server's state to reach the leader's. Returns whether it did in time.
async fn wait_for_index(member: &ServerState, index: Index) -> bool {
    let mut catalog = member.catalog.clone();
    let caught_up = catalog.wait_for(|catalog| catalog.index() >= index);
    tokio::time::timeout(RETRY_DELAY, caught_up).await.is_ok_and(|caught_up| caught_up.is_ok())
}

fn to_response(done: Option<Outcome>, released: &BTreeSet<NodeId>) -> pb::PlanMade {
    let released = released.iter().map(|node| node.0.as_bytes().to_vec()).collect();
    match done {
        Some(Outcome::Completed) => pb::PlanMade { concluded: true, still_blocked_at: None, released },
        Some(Outcome::StillBlocked(index)) => {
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
        for done in [None, Some(Outcome::Completed), Some(Outcome::StillBlocked(Index(7)))] {
            assert_eq!(released_on(&to_response(done, &nodes)), nodes);
        }
    }
}
