//! What marks a request as forwarded by a node or by another region.

use model::NodeId;

/// Prefix of Consul's paths in the requests that nodes and regions forward.
pub const CONSUL_PREFIX: &str = "/consul";

/// The node whose agent forwarded the request.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedBy(pub NodeId);

/// Marks requests that come from another region.
#[derive(Clone, Copy)]
pub struct FromRegion;

/// Marks a request for which the agent of a server's machine has checked that a local process, and no task, sent it.
#[derive(Clone, Copy)]
pub struct FromLocalProcess;
