//! Extractors and parsers for requests: bodies, query parameters, names, id prefixes and origin.

pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod denial;
pub(crate) mod id_prefix;
pub(crate) mod identifiers;
pub(crate) mod offload;
pub(crate) mod origin;
pub(crate) mod params;

use axum::extract::State;
use server::ServerState;
use std::sync::Arc;

/// The extractor with which handlers get the server.
pub(crate) type AppState = State<Arc<ServerState>>;
