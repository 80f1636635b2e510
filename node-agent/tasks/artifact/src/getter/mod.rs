//! Downloaders for the protocols of artifact sources, like go-getter's getters: HTTP, Git, S3 and Cloud Storage.

pub(crate) mod bucket;
pub(crate) mod gcs;
pub(crate) mod git;
pub(crate) mod http;
mod listing;
pub(crate) mod s3;
