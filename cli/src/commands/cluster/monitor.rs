//! `meshctl monitor`: streams the log of a server or agent.

use crate::client::{Endpoint, encode};
use crate::output::copy;
use anyhow::Result;
use clap::Args;

#[derive(Args)]
pub struct Options {
    /// The log level: trace, debug, info, warn or error
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Stream the log of this node's agent instead of the server's
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let node = options.node_id.as_deref().map(|id| format!("&node_id={}", encode(id))).unwrap_or_default();
    let path = format!("/v1/agent/monitor?plain=true&log_level={}{node}", encode(&options.log_level));
    copy(endpoint.open(&path)?, std::io::stdout()).map(drop)
}
