//! Warns when kernel tables fill up, while there is still time to act.

use bpf_loader::FlowPressure;
use dataplane::MapImage;
use nomad_api::routes::TableFill;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};

/// Fill level from which a table counts as nearly full.
const NEARLY_FULL: f64 = 0.8;
const FLOWS: &str = "flows";
const CHOICES: &str = "choices";
const EXTERNAL_PORTS: &str = "outside_ports";
const AFFINITIES: &str = "affinities";
const MASQUERADE: &str = "masquerade";
const NAMES: &str = "names";
/// How to raise the limit without disruption.
const REMEDY: &str = "increase `client.flows` and restart the agent, which keeps connections open";

pub type Tables = BTreeMap<String, TableFill>;

/// Usage of the maps that the kernel programs write.
#[derive(Clone, Copy, Debug, Default)]
pub struct KernelUsage {
    /// Flows to this node's instances.
    pub flows: FlowPressure,
    /// Backends chosen for clients' flows.
    pub choices: FlowPressure,
    /// Ports for the external instance that has the most connections.
    pub external_ports: FlowPressure,
    /// Affinity entries.
    pub affinities: FlowPressure,
    /// `None` while nftables masquerades.
    pub masquerade: Option<FlowPressure>,
    /// The names that the kernel answers for, and the map's capacity.
    pub names: (u32, u32),
}

/// Fill levels of the tables that the agent writes, and of the kernel's.
pub fn tables(image: &MapImage, usage: &KernelUsage) -> Tables {
    let KernelUsage { flows, choices, external_ports, affinities, masquerade, names } = usage;
    let filled = image.usage().map(|(table, used, capacity)| (table.to_owned(), TableFill { used, capacity }));
    let entries = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let flows = [(FLOWS, flows), (CHOICES, choices), (EXTERNAL_PORTS, external_ports), (AFFINITIES, affinities)];
    let flows = flows.into_iter().chain(masquerade.as_ref().map(|pressure| (MASQUERADE, pressure)));
    let flows = flows.map(|(table, pressure)| {
        (table.to_owned(), TableFill { used: entries(pressure.confirmed), capacity: entries(pressure.capacity) })
    });
    let (used, capacity) = *names;
    filled.into_iter().chain(flows).chain([(NAMES.to_owned(), TableFill { used, capacity })]).collect_map()
}

/// Messages for tables that are nearly full, with advice, by table.
pub fn notices(tables: &Tables) -> BTreeMap<String, String> {
    let is_nearly_full = |fill: &TableFill| f64::from(fill.used) > NEARLY_FULL * f64::from(fill.capacity);
    let notice = |(table, fill): (&String, &TableFill)| (table.clone(), notice(table, fill));
    tables.iter().filter(|(_, fill)| is_nearly_full(fill)).map(notice).collect_map()
}

fn notice(table: &str, TableFill { used, capacity }: &TableFill) -> String {
    let effect = match table {
        EXTERNAL_PORTS => {
            return format!(
                "connections to one external instance use {used} of the {capacity} source ports that this node has \
                 for it; when all are in use, new connections are dropped: lower `client.min_outside_port`, register \
                 more instances, or spread clients over more nodes"
            );
        }
        FLOWS => format!("new connections to instances here will be refused: {REMEDY}"),
        AFFINITIES => format!("clients of services with `mesh.affinity` may get another instance: {REMEDY}"),
        MASQUERADE => "allocations' new connections to the outside are dropped: spread them over more nodes, or set \
             `client.masquerade = \"nftables\"` and raise `net.netfilter.nf_conntrack_max`"
            .to_owned(),
        NAMES => "DNS queries for further names are slower, because the resolver process answers them".to_owned(),
        CHOICES => {
            format!("connections will no longer stay with their instance when a service's instances change: {REMEDY}")
        }
        _ => "new entries will be skipped: stop unused services, or spread them over several clusters".to_owned(),
    };
    format!("the kernel's table of {table} holds {used} of {capacity} entries; when it is full, {effect}")
}

/// Logs once when a table becomes nearly full, and again only after it has recovered.
#[derive(Debug, Default)]
pub struct UsageAlerts {
    logged: BTreeSet<String>,
}

impl UsageAlerts {
    pub fn check(&mut self, tables: &Tables) -> Vec<String> {
        let notices = notices(tables);
        self.logged.retain(|table| notices.contains_key(table));
        notices.into_iter().filter(|(table, _)| self.logged.insert(table.clone())).map(|(_, notice)| notice).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nearly_full_map_is_logged_once_until_it_recovers() {
        let mut alerts = UsageAlerts::default();
        let mut check = |confirmed| {
            let flows = FlowPressure { capacity: 1_000, confirmed, ..FlowPressure::default() };
            alerts.check(&tables(&MapImage::default(), &KernelUsage { flows, names: (0, 1), ..KernelUsage::default() }))
        };
        assert!(check(800).is_empty());
        let warnings = check(801);
        assert!(
            warnings[0].contains("flows holds 801 of 1000") && warnings[0].contains("restart the agent"),
            "{warnings:?}"
        );
        assert!(check(950).is_empty());
        assert!(check(100).is_empty());
        assert_eq!(check(900).len(), 1);
    }

    #[test]
    fn external_port_exhaustion_suggests_a_remedy() {
        let external_ports = FlowPressure { capacity: 10, confirmed: 9, ..Default::default() };
        let usage = KernelUsage { external_ports, names: (0, 1), ..KernelUsage::default() };
        let warnings = notices(&tables(&MapImage::default(), &usage));
        assert!(warnings.len() == 1 && warnings[EXTERNAL_PORTS].contains("9 of the 10 source ports"), "{warnings:?}");
    }
}
