//! What a check probes, and how.

use crate::config::ScriptChecks;
use model::alloc::environment::{References, Scope};
use model::interpolation::has_references;
use model::{Allocation, Check, CheckTls, MappedIpv6Prefix, Node};
use std::net::{IpAddr, SocketAddr};

/// A check that should be running, and what it probes.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckPlan {
    pub id: String,
    pub check: Check,
    pub protocol: CheckProtocol,
    /// `None` for script and ttl checks, which connect to nothing.
    pub target: Option<SocketAddr>,
    /// The service listens on IPv6 only.
    pub ipv6: bool,
    /// `name:port` to probe instead of `target`; resolved for every probe.
    pub host: Option<String>,
    /// Evaluate a redirect's own status instead of following it.
    pub disable_redirects: bool,
    /// The task that a script runs in.
    pub task: Option<String>,
}

/// How the target is probed.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum CheckProtocol {
    /// According to the check's kind. Checks of jobs always use this.
    #[default]
    FromKind,
    /// A UDP datagram. The check fails only if it is refused.
    Udp,
    /// A TLS handshake.
    Tls(CheckTls),
    /// An HTTP/2 ping.
    Http2Ping(Option<CheckTls>),
    /// The check's script, on the node instead of in a task.
    Command(ScriptChecks),
}

impl CheckPlan {
    /// Replaces the variables in the check's texts.
    pub fn interpolated(mut self, node: &Node, alloc: &Allocation, address: Option<IpAddr>) -> Self {
        let mut templated: Vec<_> =
            self.check.kind.texts_mut().into_iter().filter(|text| has_references(text)).collect();
        if !templated.is_empty() {
            let mut tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
            let task = tasks.find(|task| Some(&task.name) == self.task.as_ref());
            let references = References::of(&Scope { node, alloc, task, address });
            templated.iter_mut().for_each(|text| **text = references.interpolate(text));
        }
        if let model::CheckKind::Http { path, .. } = &mut self.check.kind
            && !path.starts_with('/')
        {
            path.insert(0, '/');
        }
        self
    }

    /// Points the check of an IPv6 service at the allocation's IPv6 address, once the cluster's IPv6 prefix
    /// is known.
    pub fn with_ipv6_prefix(mut self, prefix: Option<MappedIpv6Prefix>) -> Self {
        let mapped = |target: SocketAddr| Some(SocketAddr::new(prefix?.map_ip(target.ip())?.into(), target.port()));
        if self.ipv6 {
            self.target = self.target.and_then(mapped).or(self.target);
        }
        self
    }
}
