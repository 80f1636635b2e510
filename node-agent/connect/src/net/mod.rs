//! Plain TCP: sockets in the allocations' network namespaces, and the buffers that bytes pass through.

mod buffer;
mod netns;
mod relay;
pub mod socket;
mod steering;

pub use buffer::Buffer;
pub use netns::{Host, Netns, NetnsId};
pub use relay::relay;
pub use steering::{OpenSteering, Steering, open_pinned};
