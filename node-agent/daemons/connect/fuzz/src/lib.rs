//! Fuzz targets for what another node sends to the mesh proxy. The two parsers are private to the crate and depend on
//! nothing else in it, so their files are compiled here.

#[path = "../../src/tls"]
pub mod tls {
    pub mod record;
}
#[path = "../../src/tunnel/frame.rs"]
pub mod tunnel;

mod targets;

pub use targets::{tls_record, tunnel_frame};
