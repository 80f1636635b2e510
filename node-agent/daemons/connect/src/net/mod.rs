//! Plain TCP: sockets in the allocations' network namespaces, and the buffers that bytes pass through.

mod buffer;
mod held;
mod netns;
mod redirect;
mod relay;
pub mod socket;

pub use buffer::Buffer;
pub use held::{HeldConnection, HeldConnections};
pub use netns::{Host, Netns, NetnsId};
pub use redirect::{OpenRedirectHooks, RedirectHooks, open_pinned};
pub use relay::relay;

use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// Limits the time of an IO operation. Exceeding the limit is an error of the kind `TimedOut`.
pub async fn within<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, operation).await?
}
