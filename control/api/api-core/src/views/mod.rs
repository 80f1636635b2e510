//! Records of the catalog as clients see them, where more than one API returns the same form.

pub mod cluster;
pub mod instances;
pub mod intentions;
pub mod jobs;
pub mod kv;
pub mod tokens;

/// Go's zero time.
pub const NO_TIME: &str = "0001-01-01T00:00:00Z";
