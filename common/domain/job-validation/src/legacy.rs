//! Translation of legacy job constructs: task-level ports, and containers' own addresses.

use model::{AddressMode, Network, NetworkMode, Service, TaskDriver, TaskGroup};
use std::collections::BTreeSet;

/// The kinds of port variables, such as `NOMAD_PORT_http`.
const PORT_VARIABLES: [&str; 6] = ["ADDR", "IP", "PORT", "HOST_ADDR", "HOST_IP", "HOST_PORT"];

/// Settings of a container that apply in a network of its engine only.
const ENGINE_NETWORK_KEYS: [&str; 5] = ["hostname", "ipv4_address", "ipv6_address", "network_aliases", "network_mode"];

/// Whether a value of `port_map` is the node's own port, as in `http = "${NOMAD_PORT_http}"`.
pub fn refers_to_own_port(value: &str, label: &str) -> bool {
    ["PORT", "HOST_PORT"].iter().any(|kind| value == format!("${{{}}}", variable(kind, label)))
}

/// Maximum number of renamed ports in a group: each costs a search in all texts of its task, and may lengthen them.
const RENAMED_MAX: usize = 16;

/// The names that ports of a group's tasks have taken so far.
#[derive(Default)]
pub struct PortNames {
    taken: BTreeSet<String>,
    renamed: usize,
}

impl PortNames {
    /// Takes the name of one of the group's own ports.
    pub fn reserve(&mut self, port: &str) {
        self.taken.insert(port.to_owned());
    }

    /// Claims a port's name. If an earlier port has that name, returns this port's new one.
    pub fn take(&mut self, task: &str, port: &str) -> Option<RenamedPort> {
        if self.taken.insert(port.to_owned()) || self.renamed == RENAMED_MAX {
            return None;
        }
        self.renamed += 1;
        Some(RenamedPort::of(task, port))
    }
}

/// A port of a task whose name another task of the group has taken. It is prefixed with the task's name, which is how
/// other tasks refer to it: `http` of the task `db` is `db_http`.
pub struct RenamedPort {
    pub label: String,
    /// The variables of the port as its task writes them, and as they are now.
    variables: [(String, String); PORT_VARIABLES.len()],
}

impl RenamedPort {
    fn of(task: &str, port: &str) -> Self {
        let label = format!("{task}_{port}");
        Self { variables: PORT_VARIABLES.map(|kind| (variable(kind, port), variable(kind, &label))), label }
    }

    /// Replaces the names of the variables in a text of the task.
    pub fn replace_in(&self, text: &mut String) {
        for (from, to) in &self.variables {
            let mut done = 0;
            while let Some(at) = text[done..].find(from.as_str()).map(|at| done + at) {
                done = at + from.len();
                if !text[done..].starts_with(|next: char| next.is_ascii_alphanumeric() || next == '_') {
                    text.replace_range(at..done, to);
                    done = at + to.len();
                }
            }
        }
    }

    /// Variables by which the task's program still finds its port.
    pub fn env(&self) -> impl Iterator<Item = (String, String)> {
        self.variables.iter().map(|(from, to)| (from.clone(), format!("${{{to}}}")))
    }
}

/// Gives the containers of a group an address of their own if a service or check is to be reached at one, by a port
/// that no container publishes. Returns that service's name.
///
/// Nomad registers the address that Docker's default network gives, which only its node can reach. Here containers have
/// addresses that the whole cluster can reach, in network mode `bridge`.
pub fn promote_to_bridge(group: &mut TaskGroup) -> Option<String> {
    if group.network_mode() != NetworkMode::Host || !group.tasks.iter().all(|task| can_share_network(&task.driver)) {
        return None;
    }
    let published: BTreeSet<&str> = group.tasks.iter().flat_map(|task| task.driver.published_ports()).collect();
    let is_published = |port: &str| published.contains(port);
    let name = group.all_services().find(|service| needs_address(service, is_published))?.name.clone();
    group.network.get_or_insert_with(|| Network::of(NetworkMode::Host, Vec::new())).mode = NetworkMode::Bridge;
    Some(name)
}

/// Whether a task can be in one network with the others of its group.
fn can_share_network(driver: &TaskDriver) -> bool {
    let TaskDriver::Plugin(plugin) = driver else { return false };
    plugin.driver.is_engine() && !ENGINE_NETWORK_KEYS.iter().any(|key| plugin.config.contains_key(*key))
}

fn needs_address(service: &Service, is_published: impl Fn(&str) -> bool) -> bool {
    let own = service.port_label.as_ref();
    let checks = service.checks.iter().map(|check| (check.address_mode, check.port_label.as_ref().or(own)));
    let is_unpublished = |port: &String| !is_published(port);
    checks
        .chain([(service.address_mode, own)])
        .any(|(mode, port)| mode == AddressMode::Driver && port.is_some_and(is_unpublished))
}

fn variable(kind: &str, port: &str) -> String {
    format!("NOMAD_{kind}_{}", port.replace(['-', '.'], "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_follow_a_renamed_port() {
        let mut text =
            "${NOMAD_PORT_http} {{ env \"NOMAD_ADDR_http\" }} $NOMAD_PORT_http_admin ${NOMAD_PORT_a_http}".to_owned();
        RenamedPort::of("b-1", "http").replace_in(&mut text);
        let expect =
            "${NOMAD_PORT_b_1_http} {{ env \"NOMAD_ADDR_b_1_http\" }} $NOMAD_PORT_http_admin ${NOMAD_PORT_a_http}";
        assert_eq!(text, expect);
        let mut names = PortNames::default();
        assert_eq!((0..100).filter(|_| names.take("b", "http").is_some()).count(), RENAMED_MAX);
    }
}
