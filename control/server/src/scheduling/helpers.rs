//! Distributed planning: the leader hands evaluations that its own threads have no time for to the other
//! servers. Those plan from their own copy of the state and propose the results. The leader's broker treats
//! such a delivery like one to its own workers; if a helping server disappears, the evaluation is put back.

use super::planning::Planning;
use super::worker;
use crate::member::Member;
use crate::pb;
use broker::Done;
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
const EXTEND_EVERY: Duration = Duration::from_secs(15);
/// How long a helper keeps its view without being asked. A view keeps old states in memory.
const IDLE_MAX: Duration = Duration::from_secs(30);
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of helpers per server. Each uses one stream, and all share a connection, which servers
/// of the previous release limit to 256.
const HELPERS_MAX: usize = 200;

pub(crate) type Wanted = Pin<Box<dyn Stream<Item = Result<pb::PlanWanted, Status>> + Send>>;

/// Serves one helper on the leader.
pub(crate) fn hand_out(
    member: Arc<Member>,
    helper: ServerId,
    answers: Streaming<pb::PlanMade>,
) -> Result<Wanted, Status> {
    let planning = member.planning().ok_or_else(|| Status::failed_precondition("this server does not lead"))?;
    let (wanted, outbox) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut status = member.status.clone();
        let term = status.borrow().term;
        let leads_no_more = status.wait_for(|status| status.role != Role::Leader || status.term != term);
        tokio::select! {
            () = serve(&planning, &wanted, answers, || member.raft.report_waiting(helper.0)) => {}
            _ = leads_no_more => {}
        }
    });
    Ok(Box::pin(ReceiverStream::new(outbox)))
}

/// `on_wanted` is called before each evaluation, for which the helper has to catch up with the log.
async fn serve(
    planning: &Arc<Planning>,
    wanted: &mpsc::Sender<Result<pb::PlanWanted, Status>>,
    mut answers: Streaming<pb::PlanMade>,
    on_wanted: impl Fn(),
) {
    loop {
        let delivery = tokio::select! {
            delivery = planning.surplus() => delivery,
            // A message without a pending request means that the stream has ended.
            _ = answers.message() => return,
        };
        on_wanted();
        let eval_id = delivery.eval_id.0.as_bytes().to_vec();
        let sent = wanted.send(Ok(pb::PlanWanted { eval_id, index: planning.seen().0 })).await;
        let answer = async {
            loop {
                tokio::select! {
                    answer = answers.message() => break answer.ok().flatten(),
                    () = tokio::time::sleep(EXTEND_EVERY) => drop(planning.extend(&delivery)),
                }
            }
        };
        let Some(answer) = (if sent.is_ok() { answer.await } else { None }) else { return planning.nack(&delivery) };
        match (answer.still_blocked_at, answer.concluded) {
            (Some(index), _) => planning.ack(&delivery, Done::StillBlocked(Index(index))),
            (None, true) => planning.ack(&delivery, Done::Concluded),
            (None, false) => planning.nack(&delivery),
        }
        let released = released_on(&answer);
        if !released.is_empty() {
            planning.announce_room(released);
        }
    }
}

/// Plans for the current leader, with as many concurrent helpers as this server is configured for,
/// until the server stops.
pub(crate) async fn help(member: Arc<Member>, stop: watch::Receiver<bool>) {
    let mut schedulers = member.schedulers.subscribe();
    let helping = async {
        loop {
            let (shared, count) = (Mutex::default(), *schedulers.borrow_and_update());
            let helping = (0..count.min(HELPERS_MAX)).map(|_| keep_helping(&member, &shared));
            tokio::select! {
                _ = futures::future::join_all(helping), if count > 0 => {}
                // The leader hands out anew what was being planned.
                _ = schedulers.changed() => {}
            }
        }
    };
    tokio::select! {
        () = helping => {}
        () = crate::rpc::until(stop) => {}
    }
}

/// The view shared by all helpers. It exists only while any of them is in use.
type SharedPlanning = Mutex<Weak<Planning>>;

async fn keep_helping(member: &Arc<Member>, shared: &SharedPlanning) {
    loop {
        if let Some(leader) = member.leader().filter(|leader| *leader != member.id)
            && let Err(status) = help_leader(member, leader, shared).await
        {
            tracing::debug!(leader = leader.0, reason = status.message(), "not planning for the leader");
        }
        tokio::time::sleep(AGAIN_AFTER).await;
    }
}

async fn help_leader(member: &Arc<Member>, leader: ServerId, shared: &SharedPlanning) -> Result<(), Status> {
    let mut client =
        member.peers.client_for_planning(leader).ok_or_else(|| Status::unavailable("its address is not known"))?;
    let (made, outbox) = mpsc::channel(1);
    let mut asked = client.help(ReceiverStream::new(outbox)).await?.into_inner();
    let mut planning: Option<Arc<Planning>> = None;
    loop {
        let wanted = match tokio::time::timeout(IDLE_MAX, asked.message()).await {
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
        let answer = match is_here(member, Index(wanted.index)).await {
            true => {
                planning.sync_to(Index(wanted.index)).await;
                let done = worker::work_off(planning, id, None, || true).await;
                answer(done, &planning.take_released())
            }
            false => pb::PlanMade::default(),
        };
        if made.send(answer).await.is_err() {
            return Ok(());
        }
    }
}

async fn open(member: &Arc<Member>, shared: &SharedPlanning) -> Result<Arc<Planning>, Status> {
    let mut shared = shared.lock().await;
    if let Some(planning) = shared.upgrade() {
        return Ok(planning);
    }
    let member = Arc::clone(member);
    let planning = tokio::task::spawn_blocking(|| Arc::new(Planning::helping(member))).await;
    let planning = planning.map_err(|_| Status::internal("reading the state failed; this is a defect"))?;
    *shared = Arc::downgrade(&planning);
    Ok(planning)
}

/// Waits for this server's state to reach the leader's. Returns whether it did in time.
async fn is_here(member: &Member, index: Index) -> bool {
    let mut catalog = member.catalog.clone();
    let caught_up = catalog.wait_for(|catalog| catalog.index() >= index);
    tokio::time::timeout(AGAIN_AFTER, caught_up).await.is_ok_and(|caught_up| caught_up.is_ok())
}

fn answer(done: Option<Done>, released: &BTreeSet<NodeId>) -> pb::PlanMade {
    let released = released.iter().map(|node| node.0.as_bytes().to_vec()).collect();
    match done {
        Some(Done::Concluded) => pb::PlanMade { concluded: true, still_blocked_at: None, released },
        Some(Done::StillBlocked(index)) => pb::PlanMade { concluded: true, still_blocked_at: Some(index.0), released },
        None => pb::PlanMade { concluded: false, still_blocked_at: None, released },
    }
}

fn released_on(answer: &pb::PlanMade) -> BTreeSet<NodeId> {
    answer.released.iter().filter_map(|id| uuid::Uuid::from_slice(id).ok()).map(NodeId).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_told_of_released_reservations_whatever_became_of_the_plan() {
        let nodes = BTreeSet::from([1, 2].map(NodeId::from_random));
        for done in [None, Some(Done::Concluded), Some(Done::StillBlocked(Index(7)))] {
            assert_eq!(released_on(&answer(done, &nodes)), nodes);
        }
    }
}
