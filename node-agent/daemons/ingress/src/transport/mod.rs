//! Connections to clients and instances as streams of bytes: buffers, time limits and `splice`.
//!
//! A connection holds a buffer only while there is data in it. So an idle one costs little, and a busy thread keeps
//! using the same few buffers, which are in the processor's cache.

mod batch;
mod buffer;
mod connection;
mod pipe;
pub mod probe;
mod socket;
mod stall;

pub use batch::BatchedStream;
pub use buffer::Buffer;
pub use connection::{Connection, Io, Reader, Stream, Writer};
pub use pipe::Pipe;
pub use socket::{Socket, keep_alive, node_lost};
pub use stall::StallTimer;
