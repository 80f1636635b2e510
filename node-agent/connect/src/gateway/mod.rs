//! Connections to other regions, and to other networks of this one.
//!
//! ```text
//! caller's node ══> local gateway ══ WAN ══> remote gateway ══> instance's node
//!    outbound         inbound, outbound         inbound           crate::inbound
//! ```
//!
//! Each hop is a tunnel, and begins a connection with a [`Forward`]. Beside the tunnels, `heartbeat` connections tell each
//! `group` which gateways are alive, and `links` keep its `spares` filled, in whichever direction can be dialled.

mod forward;
mod group;
mod handshake;
mod heartbeat;
mod inbound;
mod links;
mod outbound;
mod peer;
pub mod protocol;
mod spares;
mod table;

pub use forward::Forward;
pub use group::Path;
pub use heartbeat::answer_node;
pub use inbound::{ExportedConnection, PeerTunnel, serve_local, serve_peer};
pub use links::{accept, supervise};
pub use outbound::{cross, leave};
pub use peer::Peer;
pub use table::Table;
