//! A worker's open connections. They are checked once a second, so that none of them needs a timer or has to watch for
//! changes. A connection is ended by aborting its task, which resets its sockets.

use crate::gateway::{ExportedConnection, Peer};
use crate::net::Netns;
use crate::shared::Shared;
use crate::tables::{Destination, IntentionVerdict, Protection, Tables};
use crate::tls::Identity;
use foldhash::HashMap;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::{AbortHandle, spawn_local};
use traffic::MeshRefusal;

/// This is longer than clients keep a tunnel in their pool, so that the client is the one to close it.
const IDLE_SECONDS_MAX: u32 = 90;

#[derive(Default)]
pub struct Connections {
    open: RefCell<HashMap<u64, (Rc<State>, AbortHandle)>>,
    last_id: Cell<u64>,
}

/// A task's entry among the open connections. The task keeps it up to date with what it is doing.
pub struct Connection {
    all: Rc<Connections>,
    id: u64,
    state: Rc<State>,
}

struct State {
    /// The listener's network namespace.
    netns: Arc<Netns>,
    /// What the task is doing, and the instance's network namespace if that is on this node.
    activity: RefCell<(Activity, Option<Arc<Netns>>)>,
}

/// What a connection is doing, which decides when the worker ends it.
pub enum Activity {
    /// It ends only by itself, or with its network namespace.
    Busy,
    /// A tunnel between two connections. It ends when it has been idle for too long.
    Idle { seconds: u32 },
    /// Intentions have let it through to an instance on this node. If the service asks for that, it ends when they deny
    /// the caller.
    Admitted { source: Arc<str>, protection: Protection },
    /// It was redirected to an instance on another node, and ends when that instance leaves its service.
    Connected { destination: Arc<Destination>, was_missing: bool },
    /// Another site's tunnel between two connections. It ends when the certificates that it was made with are replaced.
    IdlePeerTunnel { peer: Arc<Peer>, own: Arc<Identity> },
    /// It has come from another region. It ends with its export, or when the inner activity says so.
    Exported(Box<(ExportedConnection, Activity)>),
}

impl Connections {
    pub fn spawn<F>(self: &Rc<Self>, netns: Arc<Netns>, serve: impl FnOnce(Connection) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        let state = Rc::new(State { netns, activity: RefCell::new((Activity::Busy, None)) });
        let task = spawn_local(serve(Connection { all: Rc::clone(self), id, state: Rc::clone(&state) }));
        self.open.borrow_mut().insert(id, (state, task.abort_handle()));
    }

    pub fn on_second(&self, shared: &Shared, tables: &Tables) {
        self.abort_if(|state| {
            let (activity, instance_netns) = &mut *state.activity.borrow_mut();
            let is_orphaned = state.netns.is_gone() || instance_netns.as_deref().is_some_and(Netns::is_gone);
            is_orphaned || activity.must_end(shared, tables)
        });
    }

    pub fn close_idle(&self) {
        self.abort_if(|state| {
            matches!(state.activity.borrow().0, Activity::Idle { .. } | Activity::IdlePeerTunnel { .. })
        });
    }

    fn abort_if(&self, must_end: impl Fn(&State) -> bool) {
        let ended: Vec<_> = self.open.borrow_mut().extract_if(|_, (state, _)| must_end(state)).collect();
        for (_, (_, task)) in &ended {
            task.abort();
        }
    }
}

impl Connection {
    pub fn set(&self, activity: Activity, instance_netns: Option<&Arc<Netns>>) {
        *self.state.activity.borrow_mut() = (activity, instance_netns.cloned());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.all.open.borrow_mut().remove(&self.id);
    }
}

impl Activity {
    fn must_end(&mut self, shared: &Shared, tables: &Tables) -> bool {
        match self {
            Self::Busy => false,
            Self::Idle { seconds } => {
                *seconds += 1;
                *seconds > IDLE_SECONDS_MAX
            }
            Self::Admitted { source, protection } => {
                let closes = tables.services.get(&protection.service).is_some_and(|entry| entry.service.close_denied);
                let is_revoked = closes
                    && tables.verdict(source, protection) == IntentionVerdict::Deny
                    && !tables.has_path_intention(source, &protection.service);
                if is_revoked {
                    let detail = "an open connection was closed";
                    shared.refusals.lock().record(source, &protection.service, MeshRefusal::Denied, None, detail);
                }
                is_revoked
            }
            // As without the mesh, the connection ends a second after its instance is gone. The instance's node may be
            // dead, and unable to send a reset.
            Self::Connected { destination, was_missing } => {
                let is_missing = tables.is_missing(&destination.service, destination.instance.address);
                let was_missing = std::mem::replace(was_missing, is_missing);
                was_missing && is_missing
            }
            Self::IdlePeerTunnel { peer, own } => !peer.is_current(own),
            Self::Exported(exported) => {
                let (export, activity) = &mut **exported;
                export.must_end(tables) || activity.must_end(shared, tables)
            }
        }
    }
}
