//! `meshctl ui`: opens the web interface, at a certain object if one is named.

use super::status::{Kind, Match, find};
use anyhow::{Result, bail};
use cli_base::client::{Endpoint, encode, socket};
use nomad_api::replies::OneTimeTokenResponse;
use std::process::{Command, Stdio};

#[derive(clap::Args)]
pub struct Options {
    /// Only print the address, without opening a browser
    #[arg(long)]
    show_url: bool,
    /// Only print a URL with a one-time token that signs a browser in as the current token
    #[arg(long)]
    authenticate: bool,
    /// The ID or ID prefix of a job, allocation or node
    id: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    if socket::of(&endpoint.url()).is_some() {
        bail!("a browser cannot use a unix socket; set a server's HTTP address with -address");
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

/// The query with a one-time token, which signs in whoever opens it first.
fn sign_in(endpoint: &Endpoint) -> Result<String> {
    let reply: OneTimeTokenResponse = endpoint.put("/v1/acl/token/onetime", &())?;
    Ok(format!("?ott={}", encode(&reply.one_time_token.one_time_secret_id)))
}

fn page(Match { kind, id, endpoint }: &Match) -> Result<String> {
    let namespace = endpoint.namespace().unwrap_or_else(|| model::namespace::DEFAULT.to_owned());
    match *kind {
        Kind::Job => Ok(format!("jobs/{}@{}", encode(id), encode(&namespace))),
        Kind::Allocation => Ok(format!("allocations/{id}")),
        Kind::Node => Ok(format!("clients/{id}")),
        Kind::Deployment | Kind::Evaluation => {
            bail!("the web UI has no page for a single {}; specify its job", kind.name())
        }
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
        assert_eq!(sign_in(&cli_base::client::mock::mock_api("200 OK", made)).unwrap(), "?ott=1a-2b");
    }

    #[test]
    fn an_object_has_its_own_address() {
        let here = Endpoint::local(SocketAddr::from(([127, 0, 0, 1], 4646)));
        let page_of =
            |kind, id: &str| page(&Match { kind, id: id.to_owned(), endpoint: here.with_namespace("team a") });
        assert_eq!(page_of(Kind::Job, "web/dispatch-1").unwrap(), "jobs/web%2Fdispatch-1@team%20a");
        assert_eq!(page_of(Kind::Node, "1a2b").unwrap(), "clients/1a2b");
        assert!(page_of(Kind::Evaluation, "1a2b").unwrap_err().to_string().contains("specify its job"));
    }
}
