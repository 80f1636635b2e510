//! TODO

pub(crate) mod firewall;
pub(crate) mod loopback;
pub(crate) mod networks;
pub(crate) mod ports;
