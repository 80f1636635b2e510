//! Ids and counters as distinct types, so that the compiler catches mix-ups.

use crate::namespace::DEFAULT;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use uuid::Uuid;

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name(pub Uuid);

        impl $name {
            /// Makes an id from 128 random bits of the caller's, marked as a version 4 UUID (RFC 9562).
            pub fn from_random(bits: u128) -> Self {
                Self(uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid())
            }

            /// The first eight hex digits, as shown in tables.
            pub fn short(&self) -> String {
                self.0.to_string()[..8].to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = uuid::Error;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                Uuid::parse_str(text).map(Self)
            }
        }
    };
}

uuid_id!(
    /// A machine with an agent; chosen by the agent at its first start and kept in its data directory.
    #[derive(PartialOrd, Ord)]
    NodeId
);
uuid_id!(
    /// One placed instance of a task group. The second half encodes the plan and then the node,
    /// and is compared first. So the allocations of one plan are adjacent in ordered maps, and within them those of
    /// one node.
    AllocId
);
uuid_id!(
    /// A request to reconcile a job.
    #[derive(PartialOrd, Ord)]
    EvalId
);
uuid_id!(
    /// The rolling update of a job to one version.
    #[derive(PartialOrd, Ord)]
    DeploymentId
);
uuid_id!(
    /// Holds locks on keys; see `lock`.
    #[derive(PartialOrd, Ord)]
    LockSessionId
);
uuid_id!(
    /// The public identifier of an ACL token.
    #[derive(PartialOrd, Ord)]
    AccessorId
);
uuid_id!(
    /// A link between two clusters; the same on both sides.
    #[derive(PartialOrd, Ord)]
    LinkId
);
uuid_id!(
    /// A `UserEvent`.
    EventId
);
uuid_id!(
    /// A [`crate::PreparedQuery`].
    #[derive(PartialOrd, Ord)]
    QueryId
);
uuid_id!(
    /// A `DynamicVolume`.
    #[derive(PartialOrd, Ord)]
    HostVolumeId
);
uuid_id!(
    /// An ACL role.
    #[derive(PartialOrd, Ord)]
    RoleId
);
uuid_id!(
    /// A `BindingRule`.
    #[derive(PartialOrd, Ord)]
    BindingRuleId
);
uuid_id!(
    /// One of Consul's ACL policies. Nomad's have only names.
    #[derive(PartialOrd, Ord)]
    PolicyId
);
uuid_id!(
    /// An intention, for Consul's routes that do not name its two services.
    #[derive(PartialOrd, Ord)]
    IntentionId
);

impl AllocId {
    /// Mixes the node into an id whose second half identifies a plan, so that the plan's allocations sort by node.
    pub fn on(self, node: NodeId) -> Self {
        const OF_NODE: u128 = 0xffff;
        Self(Uuid::from_u128(self.0.as_u128() ^ (node.0.as_u128() & OF_NODE)))
    }
}

impl Ord for AllocId {
    #[inline] // most of the time that the catalog's maps take
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |id: &Self| id.0.as_u128().rotate_left(64);
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for AllocId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

counter!(
    /// The Raft log index at which the catalog changed; what `X-Nomad-Index` carries.
    Index
);
counter!(
    /// Grows with every pushed state; a receiver refuses a smaller one than it holds.
    Generation
);
counter!(
    /// Grows with every registration of a node; messages of an older epoch are refused.
    Epoch
);
counter!(
    /// A server's Raft id; never 0.
    ServerId
);

/// A job's name within its namespace. The same name in two namespaces means two jobs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId {
    /// `None` is `default`, which most jobs are in.
    namespace: Option<Arc<str>>,
    /// Shared, because each write to a table of the catalog copies dozens of neighbouring keys.
    name: Arc<str>,
}

impl JobId {
    /// An empty namespace means `default`.
    pub fn new(namespace: &str, name: impl Into<String>) -> Self {
        let is_default = matches!(namespace, "" | DEFAULT);
        Self { namespace: (!is_default).then(|| namespace.into()), name: Arc::from(name.into()) }
    }

    pub fn in_default(name: impl Into<String>) -> Self {
        Self { namespace: None, name: Arc::from(name.into()) }
    }

    /// The id of another job in the same namespace.
    pub fn sibling(&self, name: impl Into<String>) -> Self {
        Self { namespace: self.namespace.clone(), name: Arc::from(name.into()) }
    }

    /// The job's name without its namespace.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or(DEFAULT)
    }

    /// The id as one text, for the replicated log and messages. Ids in `default` consist of the name alone.
    pub fn to_text(&self) -> String {
        match &self.namespace {
            None => self.name.to_string(),
            Some(namespace) => format!("{}{TEXT_SEPARATOR}{namespace}", self.name),
        }
    }

    pub fn from_text(text: String) -> Self {
        match text.split_once(TEXT_SEPARATOR) {
            None => Self::in_default(text),
            Some((name, namespace)) => Self::new(namespace, name),
        }
    }
}

/// Separates namespace and name; job names cannot contain it.
const TEXT_SEPARATOR: char = '\0';

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            None => f.write_str(&self.name),
            Some(namespace) => write!(f, "{}@{namespace}", self.name),
        }
    }
}

impl fmt::Debug for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_ids_sort_by_plan_then_node() {
        let id =
            |own: u128, plan: u128, node| AllocId::from_random(own << 64 | plan << 16).on(NodeId::from_random(node));
        assert!([id(8, 1, 1), id(9, 1, 1), id(2, 1, 2), id(7, 1, 2), id(1, 2, 1)].is_sorted());
    }

    #[test]
    fn a_jobs_id_is_its_name_and_its_namespace() {
        for (namespace, name, shown) in [("default", "web", "web"), ("", "web", "web"), ("dev", "web", "web@dev")] {
            let id = JobId::new(namespace, name);
            assert_eq!(JobId::from_text(id.to_text()), id);
            assert_eq!((id.name(), id.to_string().as_str()), (name, shown));
        }
        assert_ne!(JobId::new("dev", "web"), JobId::in_default("web"));
        assert_eq!(JobId::new("dev", "web").sibling("db"), JobId::new("dev", "db"));
        // The text of a job in `default` is its name.
        assert_eq!(JobId::from_text("web".to_owned()), JobId::in_default("web"));
    }
}
