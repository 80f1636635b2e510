//! Some ids contain slashes, which not every client escapes: those of dispatched and periodic jobs
//! (`etl/dispatch-…`, `cron/periodic-…`), and those that programs choose for their services and checks.

use axum::http::Uri;

const JOB: &str = "/v1/job/";
const CHILD_JOB_MARKERS: [&str; 2] = ["/dispatch-", "/periodic-"];
/// Paths of Consul's API that end with the id of a service or check. The first match applies.
const CONSUL_ID_ROUTES: [&str; 9] = [
    "/v1/agent/service/deregister/",
    "/v1/agent/service/maintenance/",
    "/v1/agent/service/",
    "/v1/agent/health/service/id/",
    "/v1/agent/check/deregister/",
    "/v1/agent/check/pass/",
    "/v1/agent/check/warn/",
    "/v1/agent/check/fail/",
    "/v1/agent/check/update/",
];

/// The URI with the slashes in such an id escaped, so that routes see it as one segment. `None` if nothing
/// has to change.
pub(crate) fn escape_id_slashes(uri: &Uri) -> Option<Uri> {
    let path = escape_job_id(uri.path()).or_else(|| escape_consul_id(uri.path()))?;
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some((path + &query).parse().ok()?);
    Uri::from_parts(parts).ok()
}

fn escape_job_id(path: &str) -> Option<String> {
    let rest = path.strip_prefix(JOB)?;
    let (parent, child) = rest.split_at(CHILD_JOB_MARKERS.iter().filter_map(|child| rest.rfind(child)).max()?);
    Some(format!("{JOB}{}{}", parent.replace('/', "%2F"), child.replacen('/', "%2F", 1)))
}

fn escape_consul_id(path: &str) -> Option<String> {
    let (route, id) = CONSUL_ID_ROUTES.iter().find_map(|route| Some((route, path.strip_prefix(route)?)))?;
    id.contains('/').then(|| format!("{route}{}", id.replace('/', "%2F")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slash_in_an_id_is_no_separator() {
        for (input, expect) in [
            ("/v1/job/etl/dispatch-1-a", Some("/v1/job/etl%2Fdispatch-1-a")),
            ("/v1/job/a/b/periodic-1/allocations?index=3", Some("/v1/job/a%2Fb%2Fperiodic-1/allocations?index=3")),
            ("/v1/job/etl/dispatch-1-a/periodic-2/summary", Some("/v1/job/etl%2Fdispatch-1-a%2Fperiodic-2/summary")),
            ("/v1/job/etl%2Fdispatch-1-a/summary", None),
            ("/v1/job/etl/dispatch", None),
            ("/v1/job/cron/periodic/force", None),
            ("/v1/job/dispatch-it/plan", None),
            ("/v1/var/job/dispatch-it", None),
            ("/v1/agent/service/deregister/pg/node-1", Some("/v1/agent/service/deregister/pg%2Fnode-1")),
            ("/v1/agent/check/pass/service:pg/a?note=b/c", Some("/v1/agent/check/pass/service:pg%2Fa?note=b/c")),
            ("/v1/agent/service/pg/node-1?wait=1s", Some("/v1/agent/service/pg%2Fnode-1?wait=1s")),
            ("/v1/agent/service/deregister/web-1", None),
            ("/v1/agent/service/register", None),
        ] {
            let uri = escape_id_slashes(&input.parse().unwrap());
            assert_eq!(uri.map(|uri| uri.to_string()).as_deref(), expect, "{input}");
        }
    }
}
