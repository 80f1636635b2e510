//! What all parts of a node's agent build on. The crate `agent` has the overview of those parts.
//!
//! Modules import only from those above them:
//!
//! | module | owns |
//! |---|---|
//! | [`util`], [`config`] | helpers, and the configuration as plain values |
//! | [`datapath`], [`mesh`] | the traits through which others use the data path and the service mesh |
//! | [`node`] | this machine: data directory, state file, fingerprint |
//! | [`cluster`] | enrollment, the session, RPCs to the servers |
//! | [`checks`] | health checks |
//! | [`fixtures`] | values for tests |

pub mod checks;
pub mod cluster;
pub mod config;
pub mod datapath;
pub mod fixtures;
pub mod mesh;
pub mod node;
pub mod util;
