//! Lets the agent answer health checks that the ingress process leaves waiting, so that kernel ports stay in service while
//! that process gets no CPU time.
//!
//! The agent borrows the listening socket for a moment each time (pidfd_getfd(2)). If it kept a copy, the port would stay
//! bound after the process has ended.

use crate::daemon::admin::{health, service_in, text_response};
use crate::daemon::health::Unhealthy;
use crate::downstream::preamble::skip_proxy_header;
use crate::options::Options;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::sockopt::socket_acceptconn;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::convert::Infallible;
use std::fs;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use tokio::net::TcpStream;

/// The admin port of a running ingress process.
pub struct AdminSocket {
    process: OwnedFd,
    /// The socket's descriptor in that process.
    fd: RawFd,
    port: u16,
}

impl AdminSocket {
    /// Searches the process's descriptors for the socket that listens on this port.
    pub fn find(pid: i32, port: u16) -> io::Result<Self> {
        let process = pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
        let mut socket = Self { process, fd: 0, port };
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let Some(fd) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            socket.fd = fd;
            match socket.borrow() {
                Ok(_) => return Ok(socket),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                Err(_) => {}
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// Whether connections wait to be accepted. Fails once the process has closed the socket.
    pub fn has_waiting(&self) -> io::Result<bool> {
        let listener = self.borrow()?;
        Ok(poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO)? > 0)
    }

    /// Accepts a waiting connection in the process's place. The socket does not block.
    pub fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.borrow()?.accept()?;
        stream.set_nonblocking(true)?;
        TcpStream::from_std(stream)
    }

    fn borrow(&self) -> io::Result<TcpListener> {
        let listener = TcpListener::from(pidfd_getfd(&self.process, self.fd, PidfdGetfdFlags::empty())?);
        // The descriptor's number may have been reused.
        let is_admin_socket = socket_acceptconn(&listener)? && listener.local_addr()?.port() == self.port;
        if is_admin_socket { Ok(listener) } else { Err(io::ErrorKind::NotFound.into()) }
    }
}

/// Answers one request as the admin port would, if it is a health check. `check` gets the service, or `None` for the node.
pub async fn answer_health_check<F>(
    mut stream: TcpStream,
    options: &Options,
    check: impl Fn(Option<String>) -> F,
) -> io::Result<()>
where
    F: Future<Output = Result<(), Unhealthy>>,
{
    if options.expects_proxy_header(stream.peer_addr()?.ip()) {
        skip_proxy_header(&mut stream).await?;
    }
    let service = service_fn(|request: Request<Incoming>| {
        let service = service_in(request.uri().path());
        let checking = (service.is_some() || request.uri().path() == "/health").then(|| check(service));
        async move {
            Ok::<_, Infallible>(match checking {
                Some(checking) => health(checking.await),
                None => {
                    text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{}\n", Unhealthy::Stalled))
                }
            })
        }
    });
    let serving = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    serving.await.map_err(io::Error::other)
}
