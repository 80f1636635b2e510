//! `meshctl dev -example`: runs the example job and sends a first request through the ingress.

use super::example_server::fetch;
use super::{Options, print_status};
use anyhow::{Context, Result, anyhow, ensure};
use consul_api::ServiceEntry;
use http_client::blocking::{Body, Client};
use http_client::{Method, Request};
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const JOB: &str = include_str!("../../../../examples/hello.nomad.hcl");

/// The job's services, with their numbers of instances.
const SERVICES: [(&str, usize); 2] = [("web", 2), ("front", 1)];

/// The port that the job's `proto=tcp` tag opens.
const TCP_PORT: u16 = 8081;

/// Generous, for emulated machines.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// Fails if the job's tasks, which run as `nobody`, may not execute this binary. Its directory does not matter.
pub fn check_binary() -> Result<()> {
    let mode = std::fs::metadata("/proc/self/exe").context("failed to inspect this binary")?.permissions().mode();
    ensure!(
        mode & 0o001 != 0,
        "the example runs this binary as user nobody, who may not execute it; run `chmod o+x {}`",
        super::executable_path()
    );
    Ok(())
}

/// Starts the job and prints its first response. `node` is the node's address.
pub async fn run(options: &Options, node: IpAddr) -> Result<()> {
    print_status("starting job \"hello\": service front calls two instances of service web");
    let jobs = format!("http://{}/v1/jobs", options.http);
    tokio::task::spawn_blocking(move || register(&jobs)).await?.context("failed to register the job")?;
    let route = format!("http://{}/", options.ingress);
    let response = first_response(options.consul, &route).await?;
    print_status(&format!(
        "the example is running\n\n  $ curl {route}\n  {}\n\n  \
         HTTP route:     {route}\n  \
         TCP port:       http://{node}:{TCP_PORT}/ (service web, balanced in the kernel)\n  \
         Web interface:  http://{}/ui/\n\n\
         In another shell, try `meshctl job status hello` and `meshctl route`. Ctrl-C stops and removes everything.",
        response.trim_end(),
        options.http
    ));
    Ok(())
}

/// Sends a request without a proxy, as all of the example's addresses are on this machine. Returns the response's body.
pub fn send(method: Method, url: &str, body: impl Into<Body>) -> Result<String> {
    let request = Request::builder().method(method).uri(url).body(body.into())?;
    let response = Client { timeout: Some(REQUEST_TIMEOUT), ..Client::default() }.send(request)?;
    ensure!(response.status().is_success(), "unexpected status {}", response.status());
    Ok(response.into_body().text()?)
}

fn register(url: &str) -> Result<()> {
    let parsed = jobspec::parse_hcl_with("hello.nomad.hcl", JOB, &jobspec::Inputs::default());
    let job = nomad_api::Job::as_written(&parsed.map_err(|error| anyhow!("{error}"))?.job);
    let request = json!({ "Job": job, "Submission": { "Source": JOB, "Format": "hcl2" } });
    send(Method::PUT, url, request.to_string()).map(drop)
}

/// Waits for all instances first, so that the route's counters do not start with failed requests.
async fn first_response(consul: SocketAddr, route: &str) -> Result<String> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let attempt = async || {
        for (service, count) in SERVICES {
            let passing = fetch(format!("http://{consul}/v1/health/service/{service}?passing")).await?;
            let passing = serde_json::from_str::<Vec<ServiceEntry>>(&passing)?.len();
            ensure!(passing >= count, "service {service} has {passing} of {count} healthy instances");
        }
        fetch(route.to_owned()).await.with_context(|| format!("no response from {route}"))
    };
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            response => return response,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_job_opens_the_port_that_is_printed() {
        assert!(JOB.contains(&format!("\"urlprefix-:{TCP_PORT} proto=tcp\"")));
    }
}
