//! Which traffic metrics a request covers, and which its caller may read.
//!
//! Traffic belongs to the service that receives it. Who may read that service sees all of its metrics, but only the
//! names of those callers that they may read too.

use acl::{Capability, Kind, Permission, Verb};
use api_core::request::params::{ALL_NAMESPACES, QueryOptions};
use model::{Node, namespace};
use server::auth::acl::Caller;
use std::sync::Arc;
use traffic::api::Peer;

pub(crate) struct Access {
    caller: Arc<Caller>,
    /// `None` for all namespaces.
    namespace: Option<String>,
}

impl Access {
    pub fn new(options: &QueryOptions) -> Self {
        let namespace = Some(options.namespace()).filter(|name| *name != ALL_NAMESPACES);
        Self { caller: Arc::clone(&options.caller), namespace: namespace.map(str::to_owned) }
    }

    /// Whether the request is for this namespace.
    pub fn covers(&self, namespace: &str) -> bool {
        self.namespace.as_deref().is_none_or(|requested| requested == namespace)
    }

    /// Whether the service is in a requested namespace, and readable.
    pub fn lists_service(&self, key: &str) -> bool {
        self.covers(namespace::split(key).0) && self.service(key)
    }

    pub fn service(&self, key: &str) -> bool {
        self.caller.may(service_permission(key))
    }

    pub fn jobs(&self, namespace: &str) -> bool {
        self.caller.may(job_permission(namespace))
    }

    pub fn node(&self, node: &Node) -> bool {
        self.caller.may(node_permission(&node.name))
    }

    /// Whether the request is for the whole cluster, and its caller may read all nodes.
    pub fn covers_all_nodes(&self) -> bool {
        self.namespace.is_none()
            && self.caller.may(Permission::Prefix { kind: Kind::Node, prefix: "", verb: Verb::Read })
    }

    /// How the caller of a service appears.
    pub fn caller(&self, caller: &traffic::Caller) -> Peer {
        let is_readable = match caller {
            traffic::Caller::Service(key) => self.service(key),
            traffic::Caller::Job(job) => self.jobs(job.namespace()),
            _ => true,
        };
        if is_readable { Peer::of_caller(caller) } else { Peer::hidden() }
    }
}

pub(crate) fn service_permission(key: &str) -> Permission<'_> {
    Permission::Service { namespace: namespace::split(key).0, name: key, verb: Verb::Read }
}

pub(crate) fn job_permission(namespace: &str) -> Permission<'_> {
    Permission::Namespace { namespace, capability: Capability::ReadJob }
}

pub(super) fn node_permission(name: &str) -> Permission<'_> {
    Permission::Resource { kind: Kind::Node, name, verb: Verb::Read }
}
