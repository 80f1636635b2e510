//! The address of a request's client, which stays with the request when it is forwarded.

use crate::{Endpoints, UnixPeer};
use axum::extract::Request;
use axum::http::{Extensions, HeaderName, HeaderValue};
use std::fmt;
use std::net::IpAddr;

const HEADER: HeaderName = HeaderName::from_static("x-meshctl-source");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Ip(IpAddr),
    /// A process of this user, at a Unix socket.
    Unix(u32),
}

impl Source {
    /// `None` at a task's API socket, and if whoever forwarded the request did not say.
    pub fn of(extensions: &Extensions) -> Option<Self> {
        let connected =
            || extensions.get::<Endpoints>().map(|endpoints| Self::Ip(endpoints.client.ip().to_canonical()));
        let local = || extensions.get::<UnixPeer>().map(|peer| Self::Unix(peer.uid));
        connected().or_else(local).or_else(|| extensions.get().copied())
    }

    /// Believes what a forwarded request says of its client. Only for requests from authenticated nodes and regions.
    pub fn adopt_forwarded(request: &mut Request) {
        let source = request.headers_mut().remove(HEADER).and_then(|value| Self::parse(value.to_str().ok()?));
        source.map(|source| request.extensions_mut().insert(source));
    }

    /// Replaces whatever the client has claimed.
    pub(crate) fn set_header(request: &mut Request) {
        match Self::of(request.extensions()).and_then(|source| HeaderValue::try_from(source.to_string()).ok()) {
            Some(value) => request.headers_mut().insert(HEADER, value),
            None => request.headers_mut().remove(HEADER),
        };
    }

    fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("unix:") {
            Some(uid) => uid.parse().ok().map(Self::Unix),
            None => text.parse().ok().map(Self::Ip),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(uid) => write!(f, "unix:{uid}"),
        }
    }
}
