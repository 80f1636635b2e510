//! Handles a request, whichever version of HTTP it arrived in.

pub(crate) mod client;
pub(crate) mod convert;
pub(crate) mod exchange;
pub(crate) mod forward;
pub(crate) mod forwarded;
pub(crate) mod hold;
pub(crate) mod plan;
pub(crate) mod reply;
pub(crate) mod session;
pub(crate) mod transfer;
