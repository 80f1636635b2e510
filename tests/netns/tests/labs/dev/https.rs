//! HTTPS in `meshctl dev`: uploaded certificates, and a port that others want too.

use super::local::Local;
use anyhow::{Context, Result, ensure};
use serde_json::json;
use std::fs;
use std::net::TcpListener;

/// A path of the cluster's own API, and part of its response.
const PATH: &str = "v1/status/leader";
const RESPONSE: &str = "127.0.0.1:";

/// Routes all requests to the cluster's own API, which saves starting a task. It expects its own address as the host.
fn add_route(local: &Local) -> Result<()> {
    let service =
        json!({ "Name": "api", "Address": "127.0.0.1", "Port": local.http.port(), "Tags": ["urlprefix-/ host=dst"] });
    local.shell(&format!("curl -sSf -X PUT -d '{service}' http://{}/v1/agent/service/register", local.consul)).map(drop)
}

/// The port in the printed `curl` command.
fn port_in(curl: &str) -> Result<u16> {
    Ok(curl.trim_end_matches('/').rsplit(':').next().context("no port")?.parse()?)
}

#[test]
#[ignore = "needs meshctl, curl"]
fn two_clusters_serve_https_side_by_side_and_use_uploaded_certificates() -> Result<()> {
    let one = Local::new()?;
    let other = Local::new()?;
    // Neither ingress has opened its ports when the second cluster chooses one.
    let first = one.start(one.unprivileged()?, &[])?;
    let second = other.start(other.unprivileged()?, &[])?;
    for (local, dev) in [(&one, &first), (&other, &second)] {
        add_route(local)?;
        local.expect(&format!("{}{PATH}", dev.hint("curl --cacert")?), RESPONSE)?;
    }

    let port = port_in(&first.hint("curl --cacert")?)?;
    for host in ["shop.test", "localhost"] {
        let made = rcgen::generate_simple_self_signed([host.to_owned()])?;
        fs::write(one.file("cert.pem"), made.cert.pem())?;
        fs::write(one.file("key.pem"), made.signing_key.serialize_pem())?;
        let name = host.replace('.', "-");
        one.meshctl(&format!("var put -out none meshctl/certificates/{name} cert=@cert.pem key=@key.pem"))?;
        let curl = format!("curl -sS --cacert cert.pem --resolve {host}:{port}:127.0.0.1 https://{host}:{port}/{PATH}");
        one.expect(&curl, RESPONSE)?;
    }
    first.interrupt()?;
    second.interrupt()
}

#[test]
#[ignore = "needs meshctl, curl"]
fn http_works_although_another_program_takes_the_https_port_after_the_start() -> Result<()> {
    let local = Local::new()?;
    let address = fixtures::reserved_address();
    let dev = local.start(local.unprivileged()?, &["-ingress-tls", &address.to_string()])?;
    let _program = TcpListener::bind(address)?;
    add_route(&local)?;
    local.expect(&format!("curl -sS http://{}/{PATH}", local.ingress), RESPONSE)?;
    local.expect("cat dev.log", "serving no HTTPS")?;
    dev.interrupt()?;

    let output = local.dev(local.unprivileged()?, &["-ingress-tls", &address.to_string()]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(error.contains("ingress-tls: failed to bind"), "a port that is taken at the start gave: {error}");
    Ok(())
}
