//! What a route requires of its caller.

use acl::{Capability, Kind, Verb};

/// The permission that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No token is required, or the handler checks the caller itself.
    Open,
    /// The capability in the request's namespace, or in any one if the request is for all namespaces.
    Namespace(Capability),
    /// The capability in the namespace that the body names. If the URL names none, any namespace is enough
    /// here, and the handler checks again.
    BodyNamespace(Capability),
    /// The capability in the namespace of the allocation, evaluation or deployment in the path.
    Alloc(Capability),
    Eval(Capability),
    Deployment(Capability),
    /// Access to all objects of the kind.
    All(Kind, Verb),
    /// Access to the object that is the first parameter of the path.
    Named(Kind, Verb),
    /// Access to at least one object of the kind. The response contains only what the caller may see.
    AnyOf(Kind, Verb),
    /// Access to the node in the path. The path contains its id, but access rules contain its name.
    Node(Verb),
    /// Access to the key in the path. A recursive read needs access to any key, and its response is filtered.
    Key(Verb),
    /// Access to the key in the path, or to all keys with this prefix if the request is recursive.
    KeyPrefix(Verb),
    /// Access to the service in the path.
    Service(Verb),
    /// Read access to jobs in the namespace, or to at least one service.
    ServiceList,
    /// Access to the variable in the path.
    Variable(Verb),
    /// A task of the allocation in the path, or permission to control that allocation.
    OwnCheck,
    /// Permission to run programs in the allocation. If a task runs without isolation, permission to run
    /// them on the node.
    Exec,
    /// That, and permission to submit jobs: only who could run the task as another user may do so for a command.
    ExecAs,
    /// Whatever the agent's own route requires, to which the request is forwarded.
    AgentRoute,
    Management,
    /// The route affects the whole cluster, and so the other API too. The ACLs of both must grant the access.
    Cluster(Kind, Verb),
    /// The same for the cluster's whole state: a management token of Nomad's, and `acl:write` of Consul's.
    ClusterManagement,
    /// An invalid token is ignored, and the handler decides whether the caller may create the first one.
    Bootstrap,
    /// The route is known but not supported, and responds with 501 to any caller.
    Unsupported,
}

impl Requirement {
    pub fn affects_cluster(self) -> bool {
        matches!(self, Self::Cluster(..) | Self::ClusterManagement)
    }
}
