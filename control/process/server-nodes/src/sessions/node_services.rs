//! Commits the services and checks that programs have registered at a node.
//!
//! An agent sends its whole list when a session begins and once a minute, and in between only what has changed. So a
//! failure is only logged: the next whole list repairs it.

use super::SessionContext;
use catalog::Catalog;
use cluster_state::Command;
use model::discovery::validation;
use model::{Epoch, Node, NodeCheck, NodeId, NodeService, RegistrationChanges, Registrations, ValidationError};
use server_core::raft::ProposeError;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Delay before the next attempt when the log accepts no more commands.
pub(super) const OVERLOAD_DELAY: Duration = Duration::from_millis(250);
/// If the services of a node are too large for one command, the output of their checks is cut to
/// this many bytes, then to fewer.
const CHECK_OUTPUT_MAX: usize = 1024;
/// How much is committed as single changes before a whole list has to fit into one command again. This limits what one
/// node can store in the catalog.
const CHANGE_BYTES_MAX: usize = 1 << 20;
/// Further changes are dropped while this much waits for the log.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// What an agent has reported and the log does not have yet.
#[derive(Debug, Default)]
pub(super) struct PendingServices {
    /// The newest whole list. The other fields are changes after it.
    all: Option<Registrations>,
    /// By id; `None` for a service that is gone.
    services: BTreeMap<String, Option<NodeService>>,
    checks: Option<Vec<NodeCheck>>,
    /// Size of the messages that brought the changes.
    change_bytes: usize,
}

impl PendingServices {
    pub fn is_empty(&self) -> bool {
        self.all.is_none() && self.services.is_empty() && self.checks.is_none()
    }

    pub fn on_list(&mut self, all: Registrations) {
        *self = Self { all: Some(all), ..Self::default() };
    }

    pub fn on_changes(&mut self, changes: RegistrationChanges, message_bytes: usize) {
        if self.change_bytes + message_bytes > PENDING_BYTES_MAX {
            return;
        }
        self.change_bytes += message_bytes;
        self.services.extend(changes.removed.into_iter().map(|id| (id, None)));
        self.services.extend(changes.services.into_iter().map(|service| (service.id.clone(), Some(service))));
        self.checks = changes.checks.or(self.checks.take());
    }

    /// The node's whole list after the changes.
    fn into_list(self, catalog: &Catalog, node_id: NodeId) -> Registrations {
        let mut all = self.all.unwrap_or_else(|| Registrations {
            services: catalog
                .registrations()
                .node_services(node_id)
                .map(|service| NodeService::clone(service))
                .collect(),
            checks: catalog.registrations().node_checks(node_id).to_vec(),
        });
        all.services.retain(|service| !self.services.contains_key(&service.id));
        all.services.extend(self.services.into_values().flatten());
        Registrations { checks: self.checks.unwrap_or(all.checks), ..all }
    }
}

/// Commits the reports of one session.
pub(super) struct ServiceCommitter<'a> {
    context: &'a SessionContext,
    node_id: NodeId,
    epoch: Epoch,
    /// What is left of [`CHANGE_BYTES_MAX`] since the last whole list was accepted.
    change_bytes_left: usize,
    /// Ids of invalid services and checks, with the reasons that have been logged.
    skipped: BTreeSet<(String, String)>,
}

impl<'a> ServiceCommitter<'a> {
    pub fn new(context: &'a SessionContext, node_id: NodeId, epoch: Epoch) -> Self {
        Self { context, node_id, epoch, change_bytes_left: 0, skipped: BTreeSet::new() }
    }

    pub async fn commit(&mut self, pending: PendingServices) {
        let catalog = self.context.replica.snapshot();
        let Some(node) = catalog.nodes().get(self.node_id) else { return };
        let committed = if pending.all.is_none() && pending.change_bytes <= self.change_bytes_left {
            let left = self.change_bytes_left - pending.change_bytes;
            self.commit_changes(valid_changes(&catalog, node, pending)).await.map(|()| left)
        } else {
            let all = self.valid_list(&catalog, node, pending.into_list(&catalog, node.id));
            self.commit_list(all).await.map(|()| CHANGE_BYTES_MAX)
        };
        match committed {
            Ok(left) => self.change_bytes_left = left,
            Err(error) => {
                tracing::warn!(node = node.name, %error, "failed to commit the node's services; the agent will report them again");
                self.change_bytes_left = 0;
            }
        }
    }

    /// An invalid service or check does not keep the others out.
    fn valid_list(&mut self, catalog: &Catalog, node: &Node, mut all: Registrations) -> Registrations {
        let mut invalid = BTreeSet::new();
        for service in std::mem::take(&mut all.services) {
            let service = catalog.admit_node_service(service);
            match catalog.check_reported_service(node, &service) {
                Ok(()) => all.services.push(service),
                Err(reason) => {
                    invalid.insert((service.id, reason.to_string()));
                }
            }
        }
        invalid.extend(remove_invalid(&mut all.checks));
        // The agent repeats its list; each reason is logged once.
        for (id, reason) in invalid.difference(&self.skipped) {
            log_invalid(node, id, reason);
        }
        self.skipped = invalid;
        all
    }

    async fn commit_list(&self, mut all: Registrations) -> Result<(), ProposeError> {
        let node_id = self.node_id;
        let epoch = self.epoch;
        let mut output_max = CHECK_OUTPUT_MAX;
        // The agent repeats its list, so there may be nothing new, also after shortening.
        while !is_unchanged(&self.context.replica.snapshot(), node_id, &all) {
            let Registrations { services, checks } = all.clone();
            match self.propose(Command::SetNodeServices { node_id, epoch, services, checks }).await {
                // The output of checks matters less than whether they pass.
                Err(ProposeError::TooLarge { .. }) if output_max > 0 => {
                    all.truncate_output(output_max);
                    output_max /= 4;
                }
                result => return result,
            }
        }
        Ok(())
    }

    async fn commit_changes(&self, changes: RegistrationChanges) -> Result<(), ProposeError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.propose(Command::ChangeNodeServices { node_id: self.node_id, epoch: self.epoch, changes }).await
    }

    async fn propose(&self, command: Command) -> Result<(), ProposeError> {
        loop {
            match self.context.replica.propose(command.clone()).await {
                Err(error) if is_transient(&error) => tokio::time::sleep(OVERLOAD_DELAY).await,
                result => return result.map(drop),
            }
        }
    }
}

/// Whether a report that has failed this way is proposed again. The same report twice does no harm.
pub(super) fn is_transient(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::Overloaded
            | ProposeError::DiskStalled
            | ProposeError::DiskFull
            | ProposeError::DiskFullWithoutLeader
            | ProposeError::OutcomeUnknown
    )
}

/// The changes that the catalog accepts and does not have yet. As with a whole list, an invalid service is absent.
fn valid_changes(catalog: &Catalog, node: &Node, pending: PendingServices) -> RegistrationChanges {
    let mut changes = RegistrationChanges::default();
    for (id, service) in pending.services {
        let mut service = service.map(|service| catalog.admit_node_service(service));
        if let Some(admitted) = &service
            && let Err(reason) = catalog.check_reported_service(node, admitted)
        {
            log_invalid(node, &id, reason.as_str());
            service = None;
        }
        let stored = catalog.registrations().node_service_by_id(node.id, &id).map(AsRef::as_ref);
        if service.as_ref() == stored {
            continue;
        }
        match service {
            Some(service) => changes.services.push(service),
            None => changes.removed.push(id),
        }
    }
    if let Some(mut checks) = pending.checks {
        for (id, reason) in &remove_invalid(&mut checks) {
            log_invalid(node, id, reason);
        }
        changes.checks = Some(checks).filter(|checks| checks != catalog.registrations().node_checks(node.id));
    }
    changes
}

fn log_invalid(node: &Node, id: &str, reason: &str) {
    tracing::warn!(node = node.name, id, reason, "ignoring an invalid service or check of the node");
}

/// Removes the checks of a node for which the catalog would refuse all of them. Returns their ids and the reasons.
fn remove_invalid(checks: &mut Vec<NodeCheck>) -> Vec<(String, String)> {
    let mut invalid = Vec::new();
    for check in std::mem::take(checks) {
        if let Err(reason) = validation::node_check(&check) {
            invalid.push((check.id, reason.to_string()));
        } else if checks.len() == validation::NODE_CHECKS_MAX {
            let reason =
                ValidationError::new(format!("the node exceeds the limit of {} checks", validation::NODE_CHECKS_MAX));
            invalid.push((check.id, reason.to_string()));
        } else {
            checks.push(check);
        }
    }
    invalid
}

/// Whether the catalog has exactly this.
fn is_unchanged(catalog: &Catalog, node_id: NodeId, all: &Registrations) -> bool {
    let mut in_catalog_order: Vec<&NodeService> = all.services.iter().collect();
    in_catalog_order.sort_by_cached_key(|service| service.instance_id());
    catalog.registrations().node_services(node_id).map(AsRef::as_ref).eq(in_catalog_order)
        && catalog.registrations().node_checks(node_id) == all.checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::Health;
    use server_core::state::fixtures::node;
    use std::sync::Arc;

    fn service(id: &str, port: u16) -> NodeService {
        NodeService { node_id: node(1).id, id: id.to_owned(), port, ..fixtures::node_service() }
    }

    fn check(id: &str) -> NodeCheck {
        let (name, kind, notes, output) = Default::default();
        NodeCheck { id: id.to_owned(), name, kind, notes, health: Health::Passing, output }
    }

    fn catalog(services: &[NodeService]) -> Catalog {
        let node_services = services.to_vec();
        Catalog::from_image(CatalogImage { nodes: vec![Arc::new(node(1))], node_services, ..CatalogImage::default() })
    }

    fn changes(services: &[NodeService], removed: &[&str]) -> RegistrationChanges {
        let removed = removed.iter().map(|id| (*id).to_owned()).collect();
        RegistrationChanges { services: services.to_vec(), removed, checks: None }
    }

    #[test]
    fn changes_apply_to_the_newest_list_or_else_to_the_catalog() {
        let catalog = catalog(&[service("a", 1), service("b", 1)]);
        let listed = |list: Option<Vec<NodeService>>| {
            let mut pending = PendingServices::default();
            pending.on_changes(changes(&[service("early", 1)], &[]), 1);
            list.into_iter().for_each(|services| pending.on_list(Registrations { services, checks: Vec::new() }));
            pending.on_changes(RegistrationChanges { checks: Some(vec![check("disk")]), ..changes(&[], &["a"]) }, 1);
            pending.on_changes(changes(&[service("c", 1)], &[]), 1);
            pending.on_changes(changes(&[service("c", 2)], &[]), 1);
            pending.on_changes(changes(&[service("dropped", 1)], &[]), PENDING_BYTES_MAX);
            let all = pending.into_list(&catalog, node(1).id);
            assert_eq!(all.checks, [check("disk")]);
            all.services
        };
        assert_eq!(listed(None), [service("b", 1), service("c", 2), service("early", 1)]);
        assert_eq!(listed(Some(vec![service("a", 1), service("d", 1)])), [service("d", 1), service("c", 2)]);
    }

    #[test]
    fn only_valid_and_new_changes_are_committed() {
        let catalog = catalog(&["same", "changed", "broken", "gone"].map(|id| service(id, 1)));
        let broken = |id| NodeService { address: Some([127, 0, 0, 1].into()), ..service(id, 1) };
        let reported = [service("same", 1), service("changed", 2), broken("broken"), broken("new")];
        let mut pending = PendingServices::default();
        let checks = Some(vec![check("a\nb")]);
        pending.on_changes(RegistrationChanges { checks, ..changes(&reported, &["gone", "unknown"]) }, 1);
        assert_eq!(valid_changes(&catalog, &node(1), pending), changes(&[service("changed", 2)], &["broken", "gone"]));
    }

    #[test]
    fn only_invalid_node_checks_are_skipped() {
        let mut checks = vec![check("disk"), check("a\nb"), check("load")];
        let invalid = remove_invalid(&mut checks);
        assert_eq!(checks, [check("disk"), check("load")]);
        assert_eq!(invalid.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["a\nb"]);

        let mut checks: Vec<NodeCheck> =
            (0..=validation::NODE_CHECKS_MAX).map(|number| check(&number.to_string())).collect();
        assert_eq!(remove_invalid(&mut checks).len(), 1);
        assert_eq!(validation::node_checks(&checks), Ok(()));
    }
}
