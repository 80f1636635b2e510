//! Extractors and parsers for requests: bodies, query parameters, names, id prefixes and origin.

pub mod audit;
pub mod body;
pub mod denial;
pub mod id_prefix;
pub mod identifiers;
pub mod offload;
pub mod origin;
pub mod params;

use axum::extract::State;
use server::ServerState;
use std::sync::Arc;

/// The extractor with which handlers get the server.
pub type AppState = State<Arc<ServerState>>;
