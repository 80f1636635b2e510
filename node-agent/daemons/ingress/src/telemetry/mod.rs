//! What the ingress tells about its requests.
//!
//! ```text
//!                     ┌─> stats ──> Prometheus, by route
//! finished request    │     ├─> traffic ──> agent ──> servers, by route, instance and caller
//!      record ────────┤     └─> tap ──> agent ──> `meshctl route tap`
//!                     ├─> access_log
//!  trace_context ─────┴─> spans ──> OTLP collector
//! ```

pub(crate) mod access_log;
pub(crate) mod record;
pub(crate) mod spans;
pub(crate) mod stats;
pub(crate) mod tap;
pub(crate) mod trace_context;
pub(crate) mod traffic;
pub(crate) mod tunnel;
pub mod unrouted;

/// The most that taps and spans keep of a text from a client.
const EXCERPT_BYTES_MAX: usize = 512;

fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)]
}
