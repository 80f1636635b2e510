//! A worker's open connections. They are checked once a second, so that none of them needs a timer or has to watch for
//! changes. A connection is ended by aborting its task, which resets its sockets.

use crate::gateway::{ExportedConnection, Peer};
use crate::net::Netns;
use crate::shared::Shared;
use crate::tables::{Destination, Protection, Tables, Verdict};
use crate::tls::Identity;
use foldhash::HashMap;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::{AbortHandle, spawn_local};
use traffic::Refusal;

/// Longer than clients keep a tunnel in their pool.
const IDLE_SECONDS_MAX: u32 = 90;

#[derive(Default)]
pub struct Connections {
    open: RefCell<HashMap<u64, (Rc<State>, AbortHandle)>>,
    last_id: Cell<u64>,
}

/// A task's entry, which it keeps up to date.
pub struct Connection {
    all: Rc<Connections>,
    id: u64,
    state: Rc<State>,
}

struct State {
    /// The listener's.
    netns: Arc<Netns>,
    /// With the instance's namespace, if that is on this node.
    activity: RefCell<(Activity, Option<Arc<Netns>>)>,
}

pub enum Activity {
    Busy,
    /// A tunnel between two connections.
    Idle {
        seconds: u32,
    },
    /// Intentions have let it through to an instance on this node.
    Admitted {
        source: Arc<str>,
        protection: Protection,
    },
    /// It was steered to an instance on another node.
    Connected {
        destination: Arc<Destination>,
        was_missing: bool,
    },
    /// Another site's tunnel between two connections, with the certificates that it was made with.
    Spare {
        peer: Arc<Peer>,
        own: Arc<Identity>,
    },
    /// It has come from another region, and is also what the second says.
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
            is_orphaned || activity.has_to_end(shared, tables)
        });
    }

    pub fn close_idle(&self) {
        self.abort_if(|state| matches!(state.activity.borrow().0, Activity::Idle { .. } | Activity::Spare { .. }));
    }

    fn abort_if(&self, has_to_end: impl Fn(&State) -> bool) {
        let ended: Vec<_> = self.open.borrow_mut().extract_if(|_, (state, _)| has_to_end(state)).collect();
        ended.iter().for_each(|(_, (_, task))| task.abort());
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
    fn has_to_end(&mut self, shared: &Shared, tables: &Tables) -> bool {
        match self {
            Self::Busy => false,
            Self::Idle { seconds } => {
                *seconds += 1;
                *seconds > IDLE_SECONDS_MAX
            }
            Self::Admitted { source, protection } => {
                let closes = tables.services.get(&protection.service).is_some_and(|entry| entry.service.close_denied);
                let is_revoked = closes
                    && tables.verdict(source, protection) == Verdict::Deny
                    && !tables.has_path_intention(source, &protection.service);
                if is_revoked {
                    let detail = "an open connection was closed";
                    shared.refusals.lock().record(source, &protection.service, Refusal::Denied, None, detail);
                }
                is_revoked
            }
            // As without the mesh, it ends a second after its instance is gone, whose node may not be able to say so.
            Self::Connected { destination, was_missing } => {
                let is_missing = tables.is_missing(&destination.service, destination.instance.address);
                std::mem::replace(was_missing, is_missing) && is_missing
            }
            Self::Spare { peer, own } => !peer.is_current(own),
            Self::Exported(both) => both.0.has_to_end(tables) || both.1.has_to_end(shared, tables),
        }
    }
}
