//! Booleans and durations in requests. Clients of Nomad and Consul write both in Go's syntax.

use std::time::Duration;
use usertext::scalar::{go_bool, go_duration};

pub fn parse_bool(text: &str) -> Option<bool> {
    go_bool(text).ok()
}

pub fn parse_duration(text: &str) -> Option<Duration> {
    go_duration(text).ok()
}
