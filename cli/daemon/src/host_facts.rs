//! Collects the facts about this machine that configuration files may depend on.

use anyhow::Result;
use config::compat::Host;
use ordered::CollectMap;
use std::ffi::OsString;

pub fn collect() -> Result<Host> {
    let text = |(name, value): (OsString, OsString)| name.into_string().ok().zip(value.into_string().ok());
    Ok(Host {
        name: cli_base::host::hostname()?,
        // A deleted working directory only matters to relative paths, which are then refused.
        working_dir: std::env::current_dir().unwrap_or_default(),
        interfaces: agent::node::interface_addresses(),
        env: std::env::vars_os().filter_map(text).collect_map(),
        enforces_selinux: std::fs::read_to_string("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.trim() == "1"),
    })
}
