//! `meshctl ui`: opens the web interface, at a certain object if one is named.

use crate::client::socket;
use crate::client::{Endpoint, encode};
use crate::commands::cluster::status::{Match, find};
use crate::output::json::text;
use anyhow::{Result, bail};
use serde_json::Value;
use std::process::{Command, Stdio};

#[derive(clap::Args)]
pub struct Options {
    /// Only print the address, without opening a browser
    #[arg(long)]
    show_url: bool,
    /// Only print an address that signs a browser in with the token that this command uses
    #[arg(long)]
    authenticate: bool,
    /// A job, allocation or node: the id, or its first characters
    id: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    if socket::of(&endpoint.url()).is_some() {
        bail!("a browser cannot use a socket: name the HTTP address of a server with -address");
    }
    let found = options.id.as_ref().map(|id| find(endpoint, id)).transpose()?;
    let page = found.map(|found| page(&found)).transpose()?.unwrap_or_default();
    let sign_in = if options.authenticate { sign_in(endpoint)? } else { String::new() };
    let url = format!("{}/ui/{page}{sign_in}", endpoint.url());
    println!("{url}");
    // Everybody on this machine can read the arguments of a browser, and use the link first.
    if !options.show_url && !options.authenticate {
        open(&url);
    }
    Ok(())
}

/// The part of an address that signs in whoever opens it first.
fn sign_in(endpoint: &Endpoint) -> Result<String> {
    let made: Value = endpoint.put("/v1/acl/token/onetime", &())?;
    Ok(format!("?ott={}", encode(&text(&made["OneTimeToken"], "OneTimeSecretID"))))
}

fn page(Match { kind, id, endpoint }: &Match) -> Result<String> {
    let namespace = endpoint.namespace().unwrap_or_else(|| model::namespace::DEFAULT.to_owned());
    match *kind {
        "job" => Ok(format!("jobs/{}@{}", encode(id), encode(&namespace))),
        "allocation" => Ok(format!("allocations/{id}")),
        "node" => Ok(format!("clients/{id}")),
        other => bail!("the web interface shows each {other} on its job's page: name the job"),
    }
}

/// Most servers have no browser. The address is printed already, so that is no error.
fn open(url: &str) {
    let quiet = || Stdio::null();
    drop(Command::new("xdg-open").arg(url).stdin(quiet()).stdout(quiet()).stderr(quiet()).spawn());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    #[test]
    fn a_link_signs_in_with_a_one_time_token() {
        let made = "{\"OneTimeToken\":{\"OneTimeSecretID\":\"1a-2b\"}}";
        assert_eq!(sign_in(&crate::client::mock_api("200 OK", made)).unwrap(), "?ott=1a-2b");
    }

    #[test]
    fn an_object_has_its_own_address() {
        let here = Endpoint::local(SocketAddr::from(([127, 0, 0, 1], 4646)));
        let page_of =
            |kind, id: &str| page(&Match { kind, id: id.to_owned(), endpoint: here.with_namespace("team a") });
        assert_eq!(page_of("job", "web/dispatch-1").unwrap(), "jobs/web%2Fdispatch-1@team%20a");
        assert_eq!(page_of("node", "1a2b").unwrap(), "clients/1a2b");
        assert!(page_of("evaluation", "1a2b").unwrap_err().to_string().contains("name the job"));
    }
}
