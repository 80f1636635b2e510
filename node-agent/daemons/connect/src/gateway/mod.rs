//! Connections to other sites: other regions, and other networks of this region.
//!
//! ```text
//! caller's node ══════════> local gateway ═════════ WAN ═══════> remote gateway ═════════> instance's node
//! outbound::connect_to_site   inbound::serve_local                 inbound::serve_peer       crate::inbound
//!                             outbound::connect_to_peer_gateway
//! ```
//!
//! Each hop is a tunnel, in which a connection begins with a [`Forward`] frame. After the first hop, a certificate
//! names only the gateway, so that frame carries the caller as a forwarded identity.
//!
//! No handshake across the WAN lies on a connection's path. `links` makes tunnels in advance and stores them in
//! `idle_tunnels`, in whichever direction the two gateways can connect. Separate `heartbeat` connections tell each
//! `group` which of its gateways are alive.

mod forward;
mod group;
mod handshake;
mod heartbeat;
mod idle_tunnels;
mod inbound;
mod links;
mod outbound;
mod peer;
pub mod protocol;
mod table;

pub use forward::Forward;
pub use group::Path;
pub use heartbeat::answer_node;
pub use inbound::{ExportedConnection, PeerTunnel, serve_local, serve_peer};
pub use links::{accept, supervise};
pub use outbound::{connect_to_peer_gateway, connect_to_site};
pub use peer::Peer;
pub use table::Table;
