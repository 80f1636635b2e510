//! What the catalog stores of other regions' services, and the messages and commands that update it.

use imbl::OrdMap;
use model::LinkId;
use model::federation::import::{Import, ImportKey, RegionGateway, ServiceExport};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The datacenters and gateways that a region announces to other regions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionProfile {
    pub datacenters: BTreeSet<String>,
    /// The gateways that are not down, ordered by node.
    pub gateways: Vec<RegionGateway>,
}

/// A linked region that has answered a request for its exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionRecord {
    pub link: LinkId,
    pub region: String,
    /// The name of the importing region, which only the servers' configuration has otherwise.
    pub local_region: String,
    pub profile: RegionProfile,
    /// Whether its servers answer, so that its imports are current.
    pub is_reachable: bool,
}

/// Everything that the catalog stores of other regions' services. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportState {
    /// By name.
    pub regions: OrdMap<String, Arc<RegionRecord>>,
    pub imports: OrdMap<ImportKey, Arc<Import>>,
    /// The region that each datacenter's name, in lower case, belongs to.
    pub datacenter_owners: OrdMap<String, String>,
}

/// A message of the stream from the exporting region to the importing one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportUpdate {
    /// Set if it has changed.
    pub profile: Option<RegionProfile>,
    pub set: Vec<ServiceExport>,
    pub remove: Vec<String>,
    /// The receiver now has everything.
    pub is_complete: bool,
    /// How many exported services are left out, because they exceed the limits.
    pub omitted: u32,
}

/// Changes the imports of one region. Refused if its link is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportChange {
    pub record: RegionRecord,
    pub set: Vec<ServiceExport>,
    pub remove: Vec<String>,
}
