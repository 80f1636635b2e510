//! What the session tells the servers about the node's service mesh. The servers wait for every node before each step of
//! a rollout or a CA rotation, so progress is sent at once, and not with the next periodic message.

use model::{Generation, MeshReport, Pressure, RoutingSnapshot};
use tokio::sync::watch;
use wire::session::AgentMessage;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshProgress {
    /// `None` while the node has no part in a rollout.
    pub report: Option<MeshReport>,
    /// `None` while the node has no mesh proxy.
    pub trust: Option<MeshTrust>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshTrust {
    /// The CAs that the process trusts, in PEM.
    pub authorities: String,
    /// Whether all its certificates are from the signing one.
    pub is_renewed: bool,
}

impl MeshProgress {
    /// For a process that an earlier agent has left. It may have older CAs and certificates than this one, so a rotation
    /// has to wait until it has been asked.
    pub fn adopted() -> Self {
        Self { report: None, trust: Some(MeshTrust { authorities: String::new(), is_renewed: false }) }
    }
}

/// Remembers what one session has been told.
pub(super) struct ProgressReporter {
    mesh: watch::Receiver<MeshProgress>,
    applied: watch::Receiver<Generation>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    heartbeat: (Generation, Option<MeshReport>),
    trust: Option<MeshTrust>,
}

/// The message that is due.
pub(super) enum Due {
    Heartbeat,
    Trust,
}

impl ProgressReporter {
    pub fn new(
        mesh: watch::Receiver<MeshProgress>,
        applied: watch::Receiver<Generation>,
        routing: watch::Receiver<Option<RoutingSnapshot>>,
    ) -> Self {
        let trust = mesh.borrow().trust.clone();
        Self { mesh, applied, routing, heartbeat: (Generation(0), None), trust }
    }

    /// Can be canceled.
    pub async fn next(&mut self) -> Due {
        loop {
            let MeshProgress { report, trust } = self.mesh.borrow_and_update().clone();
            let step = self.routing.borrow().as_ref().map_or(0, |routing| routing.mesh.policy.index.0);
            let has_applied_step = self.heartbeat.0.0 < step && step <= self.applied.borrow_and_update().0;
            if has_applied_step || report != self.heartbeat.1 {
                return Due::Heartbeat;
            }
            if std::mem::replace(&mut self.trust, trust) != self.trust {
                return Due::Trust;
            }
            tokio::select! {
                Ok(()) = self.mesh.changed() => {}
                Ok(()) = self.applied.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    pub fn heartbeat(&mut self, pressure: Pressure) -> AgentMessage {
        self.heartbeat = (*self.applied.borrow(), self.mesh.borrow().report.clone());
        AgentMessage::Heartbeat { applied_routing: Some(self.heartbeat.0), mesh: self.heartbeat.1.clone(), pressure }
    }

    /// The agent's own `Trusted` message, if it holds for the mesh proxy too. `authorities` are the agent's.
    pub fn trusted(&self, own: AgentMessage, authorities: &str) -> Option<AgentMessage> {
        match (own, &self.mesh.borrow().trust) {
            (_, Some(mesh)) if mesh.authorities != authorities => None,
            (AgentMessage::Trusted { authorities, is_renewed }, Some(mesh)) => {
                Some(AgentMessage::Trusted { authorities, is_renewed: is_renewed && mesh.is_renewed })
            }
            (own, _) => Some(own),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use model::{Index, MeshPolicy, RoutedMesh};
    use std::sync::Arc;

    #[test]
    fn an_applied_step_is_reported_at_once_and_other_routing_is_not() {
        let policy = Arc::new(MeshPolicy { index: Index(7), ..MeshPolicy::default() });
        let routing = RoutingSnapshot { mesh: RoutedMesh { policy, ..RoutedMesh::default() }, ..Default::default() };
        let mesh = watch::Sender::default();
        let applied = watch::Sender::new(Generation(0));
        let mut reporter =
            ProgressReporter::new(mesh.subscribe(), applied.subscribe(), watch::channel(Some(routing)).1);
        let sends = [6, 8, 9].map(|generation| {
            applied.send_replace(Generation(generation));
            reporter.next().now_or_never().map(|_| reporter.heartbeat(Pressure::default())).is_some()
        });
        assert_eq!(sends, [false, true, false]);
    }

    #[test]
    fn a_node_confirms_a_ca_only_once_its_mesh_process_has_it() {
        let mesh = watch::Sender::<MeshProgress>::default();
        let reporter = ProgressReporter::new(mesh.subscribe(), watch::channel(Generation(0)).1, watch::channel(None).1);
        let trusted = |is_renewed| AgentMessage::Trusted { authorities: vec![[1; 32]], is_renewed };
        let confirms = |trust: Option<(&str, bool)>| {
            let trust =
                trust.map(|(authorities, is_renewed)| MeshTrust { authorities: authorities.into(), is_renewed });
            mesh.send_replace(MeshProgress { report: None, trust });
            reporter.trusted(trusted(true), "new")
        };
        assert_eq!(confirms(None), Some(trusted(true)));
        assert_eq!(confirms(Some(("old", true))), None);
        assert_eq!(confirms(Some(("new", false))), Some(trusted(false)));
        assert_eq!(confirms(Some(("new", true))), Some(trusted(true)));
        mesh.send_replace(MeshProgress::adopted());
        assert_eq!(reporter.trusted(trusted(true), "new"), None);
    }
}
