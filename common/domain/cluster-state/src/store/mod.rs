//! Data that users and tasks store in the cluster: Consul's key-value store, and Nomad's variables. The items
//! of variables are sealed before they are proposed, so that neither log nor snapshots contain secrets in the
//! clear.

pub mod lock;
pub mod user_event;
pub mod variable_history;

use crate::discovery::{ExternalOp, ExternalRecord};
use crate::store::lock::LockedWrite;
use crate::store::variable_history::VariableHistory;
use model::{Index, LockSessionId, Timestamp};
use std::sync::Arc;

/// Consul's limit for a value.
pub const KV_VALUE_BYTES_MAX: usize = 512 << 10;
/// Maximum length of keys and paths, which are searched by prefix and shown in lists.
pub const KEY_BYTES_MAX: usize = 512;
/// Limit for the values that one transaction reads, which travel with its outcome.
pub const READ_BYTES_MAX: usize = 2 << 20;
/// Nomad's limit for a variable's items.
pub const VARIABLE_BYTES_MAX: usize = 64 << 10;

/// A key's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvEntry {
    pub key: String,
    pub value: Vec<u8>,
    /// For clients' own use.
    pub flags: u64,
    /// The session that holds the key's lock.
    pub session: Option<LockSessionId>,
    /// How often the lock was acquired.
    pub lock_index: u64,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// A change of keys. If `cas` is set, the change is refused unless the key last changed at this index; 0: the
/// key must not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvChange {
    Set {
        key: String,
        value: Vec<u8>,
        flags: u64,
        cas: Option<Index>,
    },
    Delete {
        key: String,
        cas: Option<Index>,
    },
    /// Deletes every key that starts with this.
    DeletePrefix {
        prefix: String,
    },
}

/// One operation of a transaction, which sees the effects of those before it. If any fails, none takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOp {
    Change(KvChange),
    Acquire(LockedWrite),
    Release(LockedWrite),
    Read {
        key: String,
        /// Fail if the key does not exist, instead of reading an empty value.
        must_exist: bool,
    },
    ReadPrefix {
        prefix: String,
    },
    /// Fails unless the key last changed at this index.
    CheckIndex {
        key: String,
        index: Index,
    },
    /// Fails unless the session holds the key.
    CheckSession {
        key: String,
        session: LockSessionId,
    },
    CheckAbsent {
        key: String,
    },
    External(Box<ExternalOp>),
}

/// What an operation of a transaction read or wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnResult {
    /// Without its value unless the operation read it.
    Key(Arc<KvEntry>),
    External(ExternalRecord),
}

impl TxnOp {
    pub fn is_write(&self) -> bool {
        match self {
            TxnOp::Change(_) | TxnOp::Acquire(_) | TxnOp::Release(_) => true,
            TxnOp::External(step) => matches!(**step, ExternalOp::Change { .. }),
            TxnOp::Read { .. }
            | TxnOp::ReadPrefix { .. }
            | TxnOp::CheckIndex { .. }
            | TxnOp::CheckSession { .. }
            | TxnOp::CheckAbsent { .. } => false,
        }
    }
}

/// A variable as it is stored. Reading its items requires the servers' seal key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable {
    pub namespace: String,
    pub path: String,
    pub sealed: Vec<u8>,
    pub created_at: Timestamp,
    pub modified_at: Timestamp,
    pub created_at_index: Index,
    pub modified_at_index: Index,
    pub history: VariableHistory,
}

/// A change of a variable. Refused while somebody else holds its lock. `cas` works as for keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VariableChange {
    Set {
        namespace: String,
        path: String,
        sealed: Vec<u8>,
        cas: Option<Index>,
        /// Set if the writer holds the variable's lock; refused once the lock is lost.
        lock: Option<LockSessionId>,
    },
    Delete {
        namespace: String,
        path: String,
        cas: Option<Index>,
    },
}

/// Why the key is not valid, if it is not. Keys must not be empty; `/` separates their parts.
pub fn key_problem(key: &str) -> Option<&'static str> {
    if key.is_empty() {
        Some("is empty")
    } else if key.len() > KEY_BYTES_MAX {
        Some("is longer than 512 bytes")
    } else if key.chars().any(char::is_control) {
        Some("must not contain control characters")
    } else {
        None
    }
}

/// As [`key_problem`], for a variable's path: Nomad only allows letters, digits and `-_~/`.
pub fn path_problem(path: &str) -> Option<&'static str> {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'~' | b'/');
    match key_problem(path) {
        Some(problem) => Some(problem),
        None if path.len() > 128 => Some("is longer than 128 bytes"),
        None if !path.bytes().all(usable) => Some("may only contain letters, digits and `-_~/`"),
        None if path.starts_with('/') || path.ends_with('/') || path.contains("//") => {
            Some("has an empty path segment")
        }
        None if is_job_template(path) => None,
        None if path == "nomad"
            || path.starts_with("nomad/") && path != "nomad/jobs" && !path.starts_with("nomad/jobs/") =>
        {
            Some("is reserved; below `nomad/`, only `nomad/jobs` is allowed")
        }
        None => None,
    }
}

/// Whether Nomad's web interface keeps a job template at this path.
pub fn is_job_template(path: &str) -> bool {
    path.strip_prefix("nomad/job-templates/").is_some_and(|name| !name.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_follow_nomads_rules() {
        for good in ["a", "app/db", "nomad/jobs", "nomad/jobs/web/group", "A-1_~z"] {
            assert_eq!(path_problem(good), None, "{good}");
        }
        for bad in ["", "/a", "a/", "a//b", "a b", "nomad", "nomad/x", "nomad/jobsx", "ä", "a.b"] {
            assert!(path_problem(bad).is_some(), "{bad}");
        }
        assert!(path_problem(&"a".repeat(129)).is_some());
        assert!(key_problem("any key, really").is_none() && key_problem("a\nb").is_some());
    }
}
