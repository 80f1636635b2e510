//! TODO

pub(crate) mod agent;
pub(crate) mod alb;
pub(crate) mod dns;
pub(crate) mod lab;
