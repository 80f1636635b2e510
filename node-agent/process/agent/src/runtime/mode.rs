//! Decides whether an agent in mode `auto` gets a data path, and reduces the configuration of those that have none.
//!
//! A network namespace can hold only one data path: overlay addresses, routes and socket hooks of two would conflict.

use crate::{handover, preflight};
use agent_core::config::{AgentConfig, AgentMode};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use usertext::one_line;

/// Abstract sockets belong to a network namespace, and vanish with their process.
const CLAIM: &str = "meshctl-data-path";
/// The end of the name of a node's overlay link, which outlives its agent.
const OVERLAY_LINK_SUFFIX: &str = "mesh0";

/// Replaces [`AgentMode::Auto`]. The socket keeps later agents in that mode from attaching a second data path.
pub(super) fn resolve(config: AgentConfig) -> (AgentConfig, Option<UnixDatagram>) {
    let (mode, claim) = match config.mode {
        AgentMode::Full => (AgentMode::Full, claim()),
        // Running tasks depend on the data path that an earlier agent has attached.
        AgentMode::Auto if has_own_pins(&config) => (AgentMode::Full, claim()),
        AgentMode::Auto => match try_claim(&config) {
            Ok(claim) => (AgentMode::Full, Some(claim)),
            Err(reason) => {
                tracing::warn!(
                    reason,
                    "running without the data path: tasks can use only the host's network, and the node has no load \
                     balancing, ingress or service mesh"
                );
                (AgentMode::NoDataPath, None)
            }
        },
        reduced => (reduced, None),
    };
    (with_mode(config, mode), claim)
}

/// Sets the mode, and removes the settings that it does not use.
pub(super) fn with_mode(config: AgentConfig, mode: AgentMode) -> AgentConfig {
    if mode.has_data_path() {
        return AgentConfig { mode, ..config };
    }
    let ingress = config.ingress.filter(|_| config.is_dev);
    AgentConfig { mode, uplink: None, follows_uplink: false, ingress, ..config }
}

fn has_own_pins(config: &AgentConfig) -> bool {
    let id = handover::node_id(&config.data_dir).ok().flatten();
    id.is_some_and(|id| config.data_path.pin_root.join(id.to_string()).exists())
}

/// The error is the reason for the log.
fn try_claim(config: &AgentConfig) -> Result<UnixDatagram, String> {
    preflight::check_data_path_support(config).map_err(|error| one_line(&error))?;
    let claim = claim().ok_or("another agent in this network namespace has the data path")?;
    match foreign_overlay_link(config) {
        Some(link) => {
            Err(format!("another node's data path is attached (interface {link}); see `meshctl agent purge`"))
        }
        None => Ok(claim),
    }
}

fn claim() -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(CLAIM).ok()?).ok()
}

fn foreign_overlay_link(config: &AgentConfig) -> Option<String> {
    let own = handover::node_id(&config.data_dir).ok().flatten().map(|id| id.short());
    let names = nix::ifaddrs::getifaddrs().ok()?.map(|entry| entry.interface_name);
    names.into_iter().find(|name| is_foreign_overlay_link(name, own.as_deref()))
}

/// Such links are named `mc`, the first four digits of the node's id, and [`OVERLAY_LINK_SUFFIX`].
fn is_foreign_overlay_link(name: &str, own: Option<&str>) -> bool {
    let node = name.strip_prefix("mc").and_then(|rest| rest.strip_suffix(OVERLAY_LINK_SUFFIX));
    node.is_some_and(|node| node.len() == 4 && !own.is_some_and(|own| own.starts_with(node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_falls_back_where_the_data_path_cannot_work() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        (config.data_dir, config.data_path.pin_root) = (dir.path().join("data"), dir.path().join("no-bpffs"));
        config.uplink = Some("eth0".to_owned());
        let (auto, claim) = resolve(AgentConfig { mode: AgentMode::Auto, ..config.clone() });
        assert_eq!((auto.mode, auto.uplink, auto.ingress), (AgentMode::NoDataPath, None, None));
        assert!(claim.is_none());
        assert_eq!(with_mode(config.clone(), AgentMode::Full).uplink, config.uplink);
    }

    #[test]
    fn only_overlay_links_of_other_nodes_count() {
        let is_foreign = |name| is_foreign_overlay_link(name, Some("0a1b2c3d"));
        assert_eq!(["mcffffmesh0", "mc0a1bmesh0", "mesh0", "eth0"].map(is_foreign), [true, false, false, false]);
    }
}
