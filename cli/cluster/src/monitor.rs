//! `meshctl monitor`: streams the log of a server or agent.

use anyhow::Result;
use clap::Args;
use cli_base::client::{Endpoint, with_query};
use cli_base::output::copy;

#[derive(Args)]
pub struct Options {
    /// The log level: trace, debug, info, warn or error
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Stream the log of this node's agent instead of the server's
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Stream the log of the server with this name, or of the `leader`
    #[arg(long, value_name = "NAME", conflicts_with = "node_id")]
    server_id: Option<String>,
    /// Print each line as JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let node = options
        .node_id
        .as_deref()
        .map(|id| cli_base::nodes::resolve_id(endpoint, id).unwrap_or_else(|_| id.to_owned()));
    let query = [
        ("log_level", Some(options.log_level.as_str())),
        ("log_json", options.json.then_some("true")),
        ("node_id", node.as_deref()),
        ("server_id", options.server_id.as_deref()),
    ];
    let path = with_query("/v1/agent/monitor?plain=true", query);
    copy(endpoint.open(&path)?, std::io::stdout()).map(drop)
}
