//! Services across regions: what other regions export to this one, and when traffic goes there.
//!
//! ```text
//! other region's instances ──export──> ServiceExport ──stream, Raft──> Import (with local VIPs) ──routing──> agents
//! ```
//!
//! Regions' address ranges may overlap, so nothing here has an address of another region's instance.

pub mod caller;
pub mod import;
pub mod policy;
pub mod routed;
pub mod target;

pub use caller::{remote_caller, split_caller};
pub use import::{Import, ImportKey, ImportScope, InstanceGroup, RegionGateway, ServiceExport};
pub use policy::DeclaredPolicy;
pub use routed::{FederationDelta, RoutedFederation, RoutedRegion};
pub use target::{Destination, RegionPlan, RemoteTarget, Share};
