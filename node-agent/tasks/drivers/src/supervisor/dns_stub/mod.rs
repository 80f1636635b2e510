//! Lets a task resolve the cluster's names although its nameservers do not know them.
//!
//! ```text
//! task ──> a loopback address for each of its nameservers ──┬─> the node's resolver, for the cluster's domains
//!                                                           └─> that nameserver, from the task's network
//! ```
//!
//! Each nameserver has its own stub, so the task's library keeps its order, timeouts and search list. The stubs live in the
//! supervisor, so other names depend on neither the agent nor the resolver.

mod engine;
mod relay;
mod resolv_conf;

pub(super) use engine::EngineFile;

use crate::task::cluster_dns::{ClusterDns, query_source};
use crate::task::image::NetworkKind;
use crate::task::spec::{Isolation, TaskSpec};
use daemon::complain;
use relay::{Attachment, Relay, Upstreams};
use std::fs::{self, File};
use std::io::{self, PipeWriter};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

const DOCKER_NAMESERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Serves until it is dropped.
pub(super) struct Stubs {
    _stop: PipeWriter,
}

/// Serves a task whose `resolv.conf` we write, and changes that text in its specification.
pub(super) fn before_start(spec: &mut TaskSpec) -> Option<Stubs> {
    let cluster = spec.cluster_dns.as_ref()?;
    if spec.image().is_some_and(|image| image.network == NetworkKind::None) {
        return None;
    }
    let of_node = fs::read_to_string(resolv_conf::PATH).unwrap_or_default();
    let text = match &spec.isolation {
        Isolation::Exec(root) => root.resolv_conf.as_ref().unwrap_or(&of_node),
        Isolation::Container(task) => task.files.get(resolv_conf::PATH)?,
        Isolation::Raw => return None,
    };
    let follows_node = spec.netns.is_none() && *text == of_node;
    let upstreams = Upstreams { listed: resolv_conf::nameservers(text)?, follows_node };
    let (stubs, text) = logged(start(spec, cluster, spec.netns.as_deref(), text, upstreams, None))?;
    match &mut spec.isolation {
        Isolation::Exec(root) => root.resolv_conf = Some(text),
        Isolation::Container(task) => _ = task.files.insert(resolv_conf::PATH.to_owned(), text),
        Isolation::Raw => {}
    }
    Some(stubs)
}

/// Returns the new text too. `None` if the task needs no stubs, or may need port 53 itself.
fn start(
    spec: &TaskSpec,
    cluster: &ClusterDns,
    netns: Option<&Path>,
    text: &str,
    upstreams: Upstreams,
    attachment: Option<Attachment>,
) -> io::Result<Option<(Stubs, String)>> {
    let asks_resolver = upstreams.listed.iter().all(|server| cluster.answers_at(server.ip()));
    let is_sidecar = |server: &SocketAddr| server.ip().is_loopback() && server.ip() != DOCKER_NAMESERVER;
    if asks_resolver || (netns.is_some() && upstreams.listed.iter().any(is_sidecar)) {
        return Ok(None);
    }
    if netns.is_none() && cluster.is_port_taken {
        return Err(io::Error::other("another program has port 53 of all addresses"));
    }
    let netns = netns.map(File::open).transpose()?;
    let relay = Relay { cluster: cluster.clone(), source: query_source(&spec.alloc_id), netns, upstreams, attachment };
    let (stopped, stop) = io::pipe()?;
    let addresses = relay.serve(stopped)?;
    Ok(Some((Stubs { _stop: stop }, resolv_conf::with_stubs(text, &addresses))))
}

/// The task runs without the stubs, as it must if a program has port 53 of all addresses.
fn logged<T>(started: io::Result<Option<T>>) -> Option<T> {
    started.unwrap_or_else(|error| {
        complain!(
            "failed to serve the cluster's names to the task: {error}; run `meshctl host-dns enable` on the node"
        );
        None
    })
}
