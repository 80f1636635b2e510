//! Address pools, and the state of their addresses.

use model::AddressPool;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct Pool {
    pub name: String,
    pub ranges: Vec<String>,
    pub route_table: Option<u32>,
    pub nodes: Vec<String>,
    pub node_meta: BTreeMap<String, String>,
    pub namespaces: Vec<String>,
    pub ingress: BTreeSet<IpAddr>,
}

/// An address that is in use, as one node or the whole cluster sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AddressStatus {
    pub address: IpAddr,
    pub pool: String,
    /// Empty for an address of the ingress.
    pub services: Vec<String>,
    /// The node that answers for it, or all that have a route to it.
    pub holders: Vec<String>,
    /// Why it last moved, or why a route was added or withdrawn.
    pub reason: String,
    /// When that was, in nanoseconds since 1970.
    pub since: Option<u64>,
    /// The MAC address of another machine that answers for it.
    pub foreign: Option<String>,
    /// Why it is not announced, or not by every node that may.
    pub problems: Vec<String>,
}

impl AddressStatus {
    pub fn new(address: IpAddr, pool: &str, services: Vec<String>) -> Self {
        let (holders, reason, since, foreign, problems) = Default::default();
        Self { address, pool: pool.to_owned(), services, holders, reason, since, foreign, problems }
    }
}

impl From<&AddressPool> for Pool {
    fn from(pool: &AddressPool) -> Self {
        let AddressPool { name, ranges, route_table, nodes, node_meta, namespaces, ingress } = pool.clone();
        let ranges = ranges.iter().map(ToString::to_string).collect();
        Self { name, ranges, route_table, nodes, node_meta, namespaces, ingress }
    }
}

impl TryFrom<Pool> for AddressPool {
    type Error = model::InvalidRange;

    fn try_from(pool: Pool) -> Result<Self, Self::Error> {
        let Pool { name, ranges, route_table, nodes, node_meta, namespaces, ingress } = pool;
        let ranges = ranges.iter().map(|range| range.parse()).collect::<Result<_, _>>()?;
        Ok(Self { name, ranges, route_table, nodes, node_meta, namespaces, ingress })
    }
}
