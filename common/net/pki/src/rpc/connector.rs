//! Makes gRPC channels over any kind of stream.
//!
//! tonic's methods for this are generic, so each crate that calls them compiles a whole HTTP/2 client. Those here are
//! neither generic nor `async` nor inlined.

use hyper_util::rt::TokioIo;
use std::io;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Error, Uri};

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

type Connection = TokioIo<Box<dyn Stream>>;

/// Opens the connections of a channel.
pub struct Connector(OpenStream);

struct OpenStream(Box<dyn FnMut() -> BoxFuture<Connection, io::Error> + Send>);

impl Connector {
    /// `open` is called for the first connection, and again after each one is lost.
    pub fn new<F, S>(mut open: impl FnMut() -> F + Send + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        Self(OpenStream(Box::new(move || {
            let opening = open();
            Box::pin(async move {
                let stream: Box<dyn Stream> = Box::new(opening.await?);
                Ok(TokioIo::new(stream))
            })
        })))
    }

    /// Connects now.
    #[inline(never)]
    pub fn connect(self, endpoint: Endpoint) -> BoxFuture<Channel, Error> {
        Box::pin(async move { endpoint.connect_with_connector(self.0).await })
    }

    /// Connects at the channel's first use.
    #[inline(never)]
    pub fn connect_lazy(self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(self.0)
    }
}

impl Service<Uri> for OpenStream {
    type Response = Connection;
    type Error = io::Error;
    type Future = BoxFuture<Connection, io::Error>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        (self.0)()
    }
}
