//! TODO

pub(crate) mod bucket;
pub(crate) mod gcs;
pub(crate) mod git;
pub(crate) mod http;
pub(crate) mod s3;
