//! `meshctl dev -example`: runs the example job and sends a first request through the ingress.

use super::example_client::{fetch, send};
use super::{Cluster, hints, print_status};
use anyhow::{Context, Result, anyhow, ensure};
use http_client::Method;
use nomad_api::routes::RouteReport;
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const JOB: &str = include_str!("../../../../examples/hello.nomad.hcl");
/// The same services for a node without a data path.
const REDUCED_JOB: &str = include_str!("../../../../examples/hello-raw-exec.nomad.hcl");
/// The ingress's address in that job.
const REDUCED_JOB_INGRESS: &str = "127.0.0.1:9999";

/// The job's services, with their numbers of instances.
const SERVICES: [(&str, usize); 2] = [("web", 2), ("front", 1)];

/// The port that the job's `proto=tcp` tag opens.
const TCP_PORT: u16 = 8081;

/// Generous, for emulated machines.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(100);

/// Fails if the job's tasks, which run as `nobody`, may not execute this binary. Its directory does not matter.
pub fn check_binary() -> Result<()> {
    let mode = std::fs::metadata("/proc/self/exe").context("failed to inspect this binary")?.permissions().mode();
    ensure!(
        mode & 0o001 != 0,
        "the example runs this binary as user nobody, who may not execute it; run `chmod o+x {}`",
        hints::executable_path()
    );
    Ok(())
}

/// Starts the job and prints its first response.
pub async fn run(cluster: &Cluster<'_>) -> Result<()> {
    let options = cluster.options;
    print_status("starting job \"hello\": service front calls two instances of service web");
    let source = match cluster.reduced {
        None => JOB.to_owned(),
        Some(_) => REDUCED_JOB.replace(REDUCED_JOB_INGRESS, &options.ingress.to_string()),
    };
    let jobs = format!("http://{}/v1/jobs", options.http);
    tokio::task::spawn_blocking(move || register(&jobs, &source)).await?.context("failed to register the job")?;

    let route = format!("http://{}/", options.ingress);
    let routed: &[&str] = if cluster.reduced.is_some() { &["front", "web"] } else { &["front"] };
    let response = first_response(options.http, &route, routed).await?;
    let tcp_port = match cluster.reduced {
        None => format!(
            "TCP port:       http://{}:{TCP_PORT}/ (service web, balanced in the kernel)\n  ",
            cluster.config.address
        ),
        Some(_) => String::new(),
    };
    print_status(&format!(
        "the example is running\n\n  $ curl {route}\n  {response}\n\n  \
         HTTP route:     {route}\n  \
         HTTPS:          {curl}\n  \
         {tcp_port}\
         DNS:            dig +short @{dns_ip} -p {dns_port} web.cluster\n  \
         Web interface:  http://{http}/ui/\n\n\
         In another shell, try `{client} job status hello` and `{client} route`. Ctrl-C stops and removes everything.",
        response = response.trim_end(),
        curl = cluster.https.curl_command(),
        dns_ip = options.dns.ip(),
        dns_port = options.dns.port(),
        http = options.http,
        client = hints::client(options.http),
    ));
    Ok(())
}

fn register(url: &str, source: &str) -> Result<()> {
    let parsed = jobspec::parse_hcl_with("hello.nomad.hcl", source, &jobspec::Inputs::default());
    let job = nomad_api::Job::as_written(&parsed.map_err(|error| anyhow!("{error}"))?.job);
    let request = json!({ "Job": job, "Submission": { "Source": source, "Format": "hcl2" } });
    send(Method::PUT, url, request.to_string()).map(drop)
}

/// Waits for all instances first, so that the route's counters do not start with failed requests.
async fn first_response(api: SocketAddr, route: &str, routed: &[&str]) -> Result<String> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let attempt = async || {
        let report = fetch(format!("http://{api}/v1/mesh/routes")).await?;
        check_ready(&serde_json::from_str(&report)?, routed)?;
        fetch(route.to_owned()).await.with_context(|| format!("no response from {route}"))
    };
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            response => return response,
        }
    }
}

/// Fails unless the node's data path and its ingress have all instances. Both learn of them later than the catalog does.
/// `routed` names the services that have an HTTP route.
fn check_ready(report: &RouteReport, routed: &[&str]) -> Result<()> {
    for (name, count) in SERVICES {
        let service = report.services.iter().find(|service| service.name == name);
        let service = service.with_context(|| format!("service {name} has no instances"))?;
        let healthy =
            service.backends.iter().filter(|backend| backend.proto == "tcp" && backend.state == "active").count();
        ensure!(healthy >= count, "service {name} has {healthy} of {count} healthy instances");
        ensure!(
            !routed.contains(&name) || !service.http.is_empty(),
            "the ingress has no route to service {name}; see the warnings above"
        );
        for route in &service.http {
            let known = route.instances.len();
            ensure!(known >= count, "route `{}` has {known} of {count} instances", route.route);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nomad_api::routes::{HttpRoute, RouteBackend, RouteService};

    fn service(name: &str, states: &[&str], in_ingress: Option<usize>) -> RouteService {
        let backend = |state| -> RouteBackend {
            let fields = json!({
                "alloc_id": "a", "node": "n", "address": "127.0.0.1", "port": 80, "weight": 1, "state": state,
                "ring_share": 0, "packets": 0, "bytes": 0, "flows": 0,
            });
            serde_json::from_value(fields).unwrap()
        };
        let route = in_ingress.map(|count| HttpRoute {
            instances: (0..count).map(|index| (index.to_string(), 0.5)).collect(),
            ..HttpRoute::default()
        });
        let backends = states.iter().map(backend).collect();
        RouteService { name: name.to_owned(), backends, http: Vec::from_iter(route), ..RouteService::default() }
    }

    #[test]
    fn the_first_request_waits_for_the_data_path_and_the_ingress() {
        let is_ready = |front_in_ingress, second_web, web_in_ingress| {
            let services = vec![
                service("front", &["active"], front_in_ingress),
                service("web", &["active", second_web], web_in_ingress),
            ];
            check_ready(&RouteReport { services, ..RouteReport::default() }, &["front"]).is_ok()
        };
        assert!(is_ready(Some(1), "active", Some(2)));
        assert!(is_ready(Some(1), "active", None), "with a data path, web has no HTTP route");
        assert!(!is_ready(None, "active", None));
        assert!(!is_ready(Some(0), "active", Some(2)));
        assert!(!is_ready(Some(1), "active", Some(1)));
        assert!(!is_ready(Some(1), "critical", None));
    }

    #[test]
    fn the_reduced_job_also_waits_for_the_route_to_web() {
        let services = vec![service("front", &["active"], Some(1)), service("web", &["active"; 2], None)];
        let error = check_ready(&RouteReport { services, ..RouteReport::default() }, &["front", "web"]).unwrap_err();
        assert!(error.to_string().contains("no route to service web"), "{error}");
    }

    #[test]
    fn the_job_opens_the_port_that_is_printed() {
        assert!(JOB.contains(&format!("\"urlprefix-:{TCP_PORT} proto=tcp\"")));
    }

    #[test]
    fn the_reduced_job_calls_the_ingress_at_the_address_that_is_replaced() {
        assert!(REDUCED_JOB.contains(&format!("\"http://{REDUCED_JOB_INGRESS}/web\"")));
    }
}
