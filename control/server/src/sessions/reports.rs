//! Incoming messages of a session: heartbeats take effect at once, and reports of allocations and
//! services go into the log.

use super::{Session, Trusted};
use crate::barred::{BARRED, is_barred};
use crate::clock;
use crate::evals;
use crate::member::{Member, ProposeError};
use crate::pb;
use crate::refusals::Refusal;
use catalog::Catalog;
use liveness::{PROBERS, Report};
use model::{
    AllocId, AllocUpdate, Allocation, Command, DesiredStatus, Epoch, EvalTrigger, Job, JobId, Node, NodeCheck, NodeId,
    NodeService, NodeStatus, Registrations, Timestamp, features, rules,
};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tonic::Streaming;
use wire::session::AgentMessage;

/// Delay before the next attempt when the log accepts no more commands.
const CROWDED_DELAY: Duration = Duration::from_millis(250);
/// How long the log may take for the last reports of a session that has ended.
const LAST_REPORTS_WITHIN: Duration = Duration::from_secs(5);
/// If the services of a node are too large for one command, the output of their checks is cut to
/// this many bytes, then to fewer.
const CHECK_OUTPUT_MAX: usize = 1024;
/// Number of allocations reported by one command. If it is still too large for the log, it is split in half.
const UPDATES_MAX: usize = 256;

/// Why a session with this epoch must end. After a node was declared down its allocations have been
/// replaced, and only a new hello brings it back. An agent that was suspended for some seconds does
/// not know that it has to send one.
fn reason_to_end(catalog: &Catalog, node_id: NodeId, epoch: Epoch) -> Option<&'static str> {
    let is_given_up = |node: &Arc<Node>| node.epoch == epoch && node.status == NodeStatus::Down;
    match catalog.node(node_id) {
        _ if is_barred(catalog, node_id) => Some(BARRED),
        Some(node) if is_given_up(node) => Some("its node counts as down; the agent is to say hello again"),
        _ => None,
    }
}

/// Reports of a node that are not in the log yet. Only the newest one for each allocation is kept,
/// so the size is limited by what the node runs, however long the log takes.
#[derive(Default)]
struct Inbox {
    said: Mutex<Said>,
    news: Notify,
}

#[derive(Default)]
struct Said {
    allocs: BTreeMap<AllocId, AllocUpdate>,
    registered: Option<Registrations>,
    /// The session has ended, so nothing follows.
    is_last: bool,
}

impl Inbox {
    fn change(&self, change: impl FnOnce(&mut Said)) {
        change(&mut self.said.lock().unwrap_or_else(PoisonError::into_inner));
        self.news.notify_one();
    }

    async fn next(&self) -> Said {
        self.news.notified().await;
        std::mem::take(&mut self.said.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Reads a message. The times of its reports on allocations become those of this server's clock.
pub(super) fn decode(message: pb::AgentMessage, member: &Member) -> Result<AgentMessage, wire::ConvertError> {
    let (sent_at, now) = (Timestamp(message.sent_at), clock::now());
    let mut message = AgentMessage::try_from(message)?;
    let updates = match &mut message {
        AgentMessage::Hello(hello) => &mut hello.allocs[..],
        AgentMessage::Allocs(updates) => updates,
        _ => &mut [],
    };
    if !updates.is_empty() {
        // A copy, because nothing can be applied while the state itself is borrowed.
        let catalog = member.snapshot();
        for update in updates {
            update.date(catalog.alloc(update.alloc_id).map(AsRef::as_ref), sent_at, now);
        }
    }
    Ok(message)
}

impl Session {
    /// Processes the stream until it ends, goes silent or is cancelled. Reading does not wait for
    /// the log, because a node whose reports take long to commit is still alive.
    pub(super) async fn listen(
        self,
        member: Arc<Member>,
        inbound: Streaming<pb::AgentMessage>,
        canceled: watch::Receiver<bool>,
    ) {
        let inbox = Inbox::default();
        let mut committing = pin!(self.commit(&member, &inbox));
        let reason = tokio::select! {
            reason = self.hear(&member, inbound, canceled, &inbox) => reason,
            reason = &mut committing => return self.end(&member, &reason),
        };
        self.end(&member, &reason);
        // A node may hang up for good right after it reported that its work is done. If it is back already, the log refuses
        // what this session still has.
        if member.is_leader() {
            inbox.change(|said| said.is_last = true);
            let _ = tokio::time::timeout(LAST_REPORTS_WITHIN, committing).await;
        }
    }

    async fn hear(
        &self,
        member: &Member,
        mut inbound: Streaming<pb::AgentMessage>,
        mut canceled: watch::Receiver<bool>,
        inbox: &Inbox,
    ) -> String {
        let silence_max = member.timing.heartbeat_interval * 4;
        loop {
            let message = tokio::select! {
                message = tokio::time::timeout(silence_max, inbound.message()) => message,
                _ = canceled.changed() => return "replaced or this server leads no more".to_owned(),
            };
            match message {
                Ok(Ok(Some(message))) => {
                    member.sessions.on_heard(self.node_id, self.serial);
                    if let Err(reason) = self.handle(member, message, inbox) {
                        return reason;
                    }
                }
                Ok(Ok(None)) => return "the agent ended it".to_owned(),
                Ok(Err(status)) => {
                    member.refusals.count_status(&status);
                    return status.message().to_owned();
                }
                Err(_) => return format!("nothing heard for {silence_max:?}"),
            }
        }
    }

    fn handle(&self, member: &Member, message: pb::AgentMessage, inbox: &Inbox) -> Result<(), String> {
        if !member.is_leader() {
            return Err("this server leads no more".to_owned());
        }
        if let Some(reason) = reason_to_end(&member.catalog.borrow(), self.node_id, self.epoch) {
            return Err(reason.to_owned());
        }
        let message = decode(message, member).map_err(|error| {
            member.refusals.count(Refusal::Malformed);
            error.to_string()
        });
        match message? {
            AgentMessage::Heartbeat => {}
            AgentMessage::Probes { answering, unreachable } => {
                let unreachable: BTreeSet<NodeId> = unreachable.into_iter().take(PROBERS * 2).collect();
                let answering =
                    answering.into_iter().filter(|id| !unreachable.contains(id)).take(PROBERS * 2).collect();
                member.sessions.on_report(self.node_id, self.serial, Report { answering, unreachable });
            }
            AgentMessage::Trusted { authorities, is_renewed } => {
                let trusted = Some(Trusted { authorities, is_renewed });
                member.sessions.with(self.node_id, self.serial, |registration| registration.trusted = trusted);
            }
            AgentMessage::Hello(_) => return Err("a second hello".to_owned()),
            AgentMessage::Allocs(updates) => {
                let catalog = member.snapshot();
                let is_its_own = |update: &AllocUpdate| {
                    let node_id = catalog.alloc(update.alloc_id).map(|alloc| alloc.node_id);
                    if node_id.is_some_and(|node_id| node_id != self.node_id) {
                        member.refusals.count(Refusal::Denied);
                    }
                    node_id == Some(self.node_id)
                };
                let known = updates.into_iter().filter(is_its_own);
                inbox.change(|said| said.allocs.extend(known.map(|update| (update.alloc_id, update))));
            }
            AgentMessage::Services(registered) => inbox.change(|said| said.registered = Some(registered)),
        }
        Ok(())
    }

    /// Commits reports. Returns the reason if that fails; the agent then reports everything again
    /// in its next hello.
    async fn commit(&self, member: &Member, inbox: &Inbox) -> String {
        let mut left_out = BTreeSet::new();
        loop {
            let Said { allocs, registered, is_last } = inbox.next().await;
            let updates: Vec<AllocUpdate> = allocs.into_values().collect();
            while let Err(error) = report(member, self.node_id, self.epoch, &updates).await {
                // The same report again does no harm.
                if !matches!(
                    error,
                    ProposeError::Overloaded
                        | ProposeError::DiskStalled
                        | ProposeError::DiskFull
                        | ProposeError::DiskFullWithoutLeader
                        | ProposeError::OutcomeUnknown
                ) {
                    return error.to_string();
                }
                tokio::time::sleep(CROWDED_DELAY).await;
            }
            if let Some(registered) = registered {
                self.register(member, registered, &mut left_out).await;
            }
            if is_last {
                return "everything is reported".to_owned();
            }
        }
    }

    /// Commits what is registered at the node. Failures are only logged, because the agent periodically reports
    /// everything again.
    async fn register(
        &self,
        member: &Member,
        mut registered: Registrations,
        left_out: &mut BTreeSet<(String, String)>,
    ) {
        let catalog = member.snapshot();
        let Some(node) = catalog.node(self.node_id) else { return };
        let mut wrong = BTreeSet::new();
        // An invalid service or check does not keep the others out.
        registered.services.retain(|service| {
            let checked = catalog.check_node_service(node, service);
            checked.map_err(|reason| wrong.insert((service.id.clone(), reason))).is_ok()
        });
        wrong.extend(remove_wrong(&mut registered.checks));
        // The agent repeats its list; each reason is logged once.
        for (id, reason) in wrong.difference(left_out) {
            tracing::warn!(node = node.name, id, reason, "a service or check of the node is left out");
        }
        *left_out = wrong;
        if catalog.feature_level() < features::NODE_CHECKS {
            registered.checks.clear();
        }
        if catalog.feature_level() < features::TAGGED_ADDRESSES {
            registered.services.iter_mut().for_each(|service| service.tagged_addresses.clear());
        }
        if is_known(&catalog, self.node_id, &registered) {
            return;
        }
        let (node_id, epoch) = (self.node_id, self.epoch);
        let mut output_max = CHECK_OUTPUT_MAX;
        loop {
            let Registrations { services, checks } = registered.clone();
            let told = Command::SetNodeServices { node_id, epoch, services, checks };
            match member.propose(told).await {
                Ok(_) => return,
                Err(ProposeError::Overloaded) => tokio::time::sleep(CROWDED_DELAY).await,
                // The output of checks matters less than whether they pass.
                Err(ProposeError::TooLarge { .. }) if output_max > 0 => {
                    registered.shorten(output_max);
                    output_max /= 4;
                    // The agent periodically repeats the full report, so there may be nothing new
                    // after shortening.
                    if is_known(&member.snapshot(), node_id, &registered) {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(node = %node_id, %error, "services that are registered at the node are not taken in");
                    return;
                }
            }
        }
    }

    fn end(self, member: &Member, reason: &str) {
        // The leader decides whether the node becomes suspect. An agent that restarts is back soon.
        member.sessions.close(self.node_id, self.serial);
        tracing::info!(node = %self.node_id, epoch = self.epoch.0, reason, "session ended");
    }
}

/// Whether a program that registers itself at the node may use the address. The node alone cannot tell.
pub(crate) fn check_address(member: &Member, node_id: NodeId, address: &str) -> pb::CheckReply {
    let catalog = member.snapshot();
    let Some(node) = catalog.node(node_id) else { return pb::CheckReply::default() };
    let checked = match address.parse() {
        Ok(address) => catalog.check_address(node, address),
        Err(_) => Err("it is no IP address".to_owned()),
    };
    checked.map_or_else(
        |reason| pb::CheckReply { status: 400, refusal: Some(format!("Address: {reason}")) },
        |()| pb::CheckReply::default(),
    )
}

/// Removes the checks of a node for which the catalog would refuse all of them. Returns their ids and the reasons.
fn remove_wrong(checks: &mut Vec<NodeCheck>) -> Vec<(String, String)> {
    let (mut kept, mut wrong) = (0, Vec::new());
    checks.retain(|check| {
        let checked = match rules::node_check(check) {
            Ok(()) if kept == rules::NODE_CHECKS_MAX => {
                Err(format!("the node has more than {} checks of its own", rules::NODE_CHECKS_MAX))
            }
            checked => checked,
        };
        kept += usize::from(checked.is_ok());
        checked.map_err(|reason| wrong.push((check.id.clone(), reason))).is_ok()
    });
    wrong
}

/// Whether the catalog has exactly this.
fn is_known(catalog: &Catalog, node_id: NodeId, registered: &Registrations) -> bool {
    catalog.node_services(node_id).map(|known| &**known).eq(in_order(&registered.services))
        && catalog.node_checks(node_id) == registered.checks
}

/// Sorted like the services in the catalog.
fn in_order(services: &[NodeService]) -> Vec<&NodeService> {
    let mut services: Vec<&NodeService> = services.iter().collect();
    services.sort_by_key(|service| service.instance_id());
    services
}

/// Commits a node's reports on its allocations, with evaluations for the jobs that need them.
pub(super) async fn report(
    member: &Member,
    node_id: NodeId,
    epoch: Epoch,
    updates: &[AllocUpdate],
) -> Result<(), ProposeError> {
    let mut parts: Vec<&[AllocUpdate]> = updates.chunks(UPDATES_MAX).rev().collect();
    while let Some(part) = parts.pop() {
        match report_part(member, node_id, epoch, part.to_vec()).await {
            Err(ProposeError::TooLarge { .. }) if part.len() > 1 => {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
            other => other?,
        }
    }
    Ok(())
}

async fn report_part(
    member: &Member,
    node_id: NodeId,
    epoch: Epoch,
    updates: Vec<AllocUpdate>,
) -> Result<(), ProposeError> {
    let evaluation = |job: &Arc<Job>| evals::for_job(job, EvalTrigger::AllocUpdate);
    let evals = jobs_to_look_at(&member.snapshot(), &updates).into_iter().map(evaluation).collect();
    member.propose(Command::UpdateAllocs { node_id, epoch, updates, evals }).await.map(drop)
}

/// Jobs to evaluate: an allocation that should run has ended, or one became healthy while outdated
/// ones wait to be replaced.
fn jobs_to_look_at<'a>(catalog: &'a Catalog, updates: &[AllocUpdate]) -> Vec<&'a Arc<Job>> {
    let (mut ended, mut turned_healthy) = (BTreeSet::new(), BTreeSet::new());
    for (alloc, update) in updates.iter().filter_map(|update| Some((catalog.alloc(update.alloc_id)?, update))) {
        if ended_early(alloc, update) {
            ended.insert(alloc.job_id());
        } else if !turned_healthy.contains(alloc.job_id()) && turns_healthy(alloc, update) {
            turned_healthy.insert(alloc.job_id());
        }
    }
    // Checked once per job, because it looks at all of the job's allocations.
    turned_healthy.retain(|job_id| has_outdated(catalog, job_id));
    ended.union(&turned_healthy).filter_map(|job_id| catalog.job(job_id)).collect()
}

fn ended_early(alloc: &Allocation, update: &AllocUpdate) -> bool {
    alloc.desired == DesiredStatus::Run && alloc.is_live() && update.client.is_terminal()
}

fn turns_healthy(alloc: &Allocation, update: &AllocUpdate) -> bool {
    !alloc.is_healthy()
        && Allocation { client: update.client, checks: update.checks.clone(), ..alloc.clone() }.is_healthy()
}

fn has_outdated(catalog: &Catalog, job_id: &JobId) -> bool {
    let Some(newest) = catalog.job(job_id).map(|job| job.version).filter(|version| *version > 0) else { return false };
    let mut live = catalog.allocs_of_job(job_id).filter(|alloc| alloc.is_live());
    live.any(|alloc| alloc.job.version != newest && alloc.desired == DesiredStatus::Run)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::node;
    use model::{CatalogImage, Health};

    #[test]
    fn a_node_that_was_given_up_while_its_session_lasted_has_to_say_hello_again() {
        let with = |status| {
            let nodes = vec![Arc::new(Node { status, ..node(1) })];
            Catalog::from_image(CatalogImage { nodes, ..CatalogImage::default() })
        };
        let ends = |status, epoch| reason_to_end(&with(status), node(1).id, Epoch(epoch)).is_some();
        assert!(ends(NodeStatus::Down, 1));
        assert!(!ends(NodeStatus::Disconnected, 1) && !ends(NodeStatus::Down, 2));
    }

    #[tokio::test]
    async fn what_a_node_says_right_before_it_hangs_up_counts() {
        let inbox = Inbox::default();
        inbox.change(|said| said.registered = Some(Registrations::default()));
        inbox.change(|said| said.is_last = true);
        let said = inbox.next().await;
        assert!(said.registered.is_some() && said.is_last);
    }

    #[test]
    fn only_the_wrong_checks_of_a_node_are_left_out() {
        let check = |id: &str| NodeCheck {
            id: id.to_owned(),
            name: String::new(),
            kind: String::new(),
            notes: String::new(),
            health: Health::Passing,
            output: String::new(),
        };
        let mut checks = vec![check("disk"), check("a\nb"), check("load")];
        let wrong = remove_wrong(&mut checks);
        assert_eq!(checks, [check("disk"), check("load")]);
        assert_eq!(wrong.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["a\nb"]);

        let mut checks: Vec<NodeCheck> =
            (0..=rules::NODE_CHECKS_MAX).map(|number| check(&number.to_string())).collect();
        assert_eq!(remove_wrong(&mut checks).len(), 1);
        assert_eq!(rules::node_checks(&checks), Ok(()));
    }
}
