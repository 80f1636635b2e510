//! Read access to an allocation's files and task logs, for Nomad's `client/fs` routes.

pub mod browse;
pub mod logs;
