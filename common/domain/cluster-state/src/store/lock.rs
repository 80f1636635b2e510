//! Sessions and locks on keys, as in Consul. A lock is advisory, and lasts as long as the session that holds
//! it.
//!
//! Timeouts are measured by the leader's clock alone; the leader then proposes to end what has expired. So
//! clocks of different machines are never compared.

use model::{Index, LockSessionId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The shortest TTL of a session. It is long enough that one slow request does not lose a lock.
pub const TTL_MIN: Duration = Duration::from_secs(10);

/// The shortest TTL that the catalog accepts. A server's configuration may lower [`TTL_MIN`] this far.
pub const TTL_FLOOR: Duration = Duration::from_secs(1);

pub const TTL_MAX: Duration = Duration::from_secs(86_400);
pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
pub const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);

/// A session, which can hold keys. It ends on request, when its TTL expires without a renewal, with its checks, and
/// with its node unless `survives_node` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockSession {
    pub id: LockSessionId,
    pub name: String,
    pub node_id: Option<NodeId>,
    /// Keep the session while its node is down.
    pub survives_node: bool,
    /// Ids of checks that programs have registered at the node. The session ends when one of them is critical or gone.
    pub checks: BTreeSet<String>,
    /// The session must be renewed within this time. `None`: it never expires.
    pub ttl: Option<Duration>,
    /// After the session has ended, its keys cannot be acquired for this long.
    pub lock_delay: Duration,
    pub behavior: SessionBehavior,
    pub created_at_index: Index,
    /// When the session was created or last renewed.
    pub renewed_at_index: Index,
    pub details: SessionDetails,
}

/// Settings that few sessions use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionDetails {
    /// The node without an agent that the session and its checks belong to. The session ends with it.
    pub external_node: Option<String>,
    /// The TTL as it was given, unless that was in seconds.
    pub ttl: String,
    /// Those of the session's checks that were given as checks of services.
    pub service_checks: BTreeSet<String>,
}

/// What happens to a session's keys when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionBehavior {
    Release,
    Delete,
}

/// A key that cannot be acquired yet, because its last holder may still believe that it has the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockDelay {
    pub key: String,
    pub delay: Duration,
    /// When the last holder's session ended.
    pub since: Index,
}

/// A key's new value, with the session that acquires or releases it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedWrite {
    pub key: String,
    pub value: Vec<u8>,
    pub flags: u64,
    pub session: LockSessionId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockChange {
    Create(LockSession),
    Renew {
        id: LockSessionId,
    },
    /// Ends a session. If `renewed_at` is set, nothing happens if the session was renewed after it.
    Destroy {
        id: LockSessionId,
        renewed_at: Option<Index>,
    },
    /// Refused while another session holds the key, or if its lock delay has not passed.
    Acquire(LockedWrite),
    /// Refused unless the session holds the key.
    Release(LockedWrite),
    /// The lock delays of these keys have passed. Each index says when the delay began; later ones stay.
    ExpireDelays(Vec<(String, Index)>),
}

/// Where the keys are that represent the locks of variables. Clients cannot change them as keys.
pub const VARIABLE_LOCK_PREFIX: &str = "nomad/variables/";

/// The key that represents the lock of a variable.
pub fn variable_key(namespace: &str, path: &str) -> String {
    format!("{VARIABLE_LOCK_PREFIX}{namespace}/{path}")
}

impl SessionBehavior {
    pub fn as_str(self) -> &'static str {
        match self {
            SessionBehavior::Release => "release",
            SessionBehavior::Delete => "delete",
        }
    }
}
