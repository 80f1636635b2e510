//! The servers' HTTP API.
