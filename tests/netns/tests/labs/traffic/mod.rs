//! What operators see of a cluster's traffic and failures, with real processes from the kernel to the browser.
//!
//! The scenarios mostly wait for the servers' steps of ten seconds, so they share one cluster and run side by side.
//! `SCENARIO=word` runs only those whose name contains the word.

mod callers;
mod delay;
mod deployments;
mod monitoring;
mod route;
mod screenshots;
mod session;
mod shop;
mod task_logs;
mod web;
mod web_live;

use anyhow::Result;
use netns::scenarios::Scenarios;
use shop::Shop;

type Scenario = netns::scenarios::Scenario<Shop>;

/// A packet's trace and a tap of flows load kernel programs. Until the verifier is done, the node applies no routing and
/// serves no metrics, which takes long beside all other scenarios. So this runs before them, and [`LAST`] after them.
const FIRST: &[Scenario] = &[("route: a node's kernel", route::reads_a_nodes_kernel)];

const LAST: &[Scenario] = &[("route: tap of failed connections", route::follows_failed_connections)];

/// These only look at the shop.
const WHILE_HEALTHY: &[Scenario] = &[
    ("route: routes and top", route::shows_routes_and_rates_of_all_nodes),
    ("route: trace and tap", route::explains_and_follows_requests),
    ("monitoring: promtool on metrics", monitoring::promtool_accepts_all_metrics),
    ("web interface of a healthy shop", web::shows_who_calls_whom),
];

/// These follow, once `payments` exits with code 3 whenever it starts.
const ONCE_BROKEN: &[Scenario] = &[
    ("route: the failing edge", route::shows_the_failing_edge_and_its_cause),
    ("cause in job status", deployments::job_status_names_the_exit_code_with_log_lines),
    ("web interface of a broken shop", web::finds_the_failing_edge_and_its_cause),
];

/// These run beside the others, and leave the shop's jobs and routes alone. No two scenarios may share a job's name.
const WITH_OWN_JOBS: &[Scenario] = &[
    ("callers in the host network", callers::jobs_and_processes_of_the_node_are_counted_exactly),
    ("canary with errors", deployments::a_canary_with_errors_is_reverted),
    ("canary without errors", deployments::a_good_canary_is_promoted),
    ("monitoring: Prometheus", monitoring::dashboards_and_rules_find_their_data),
    ("monitoring: alert rules", monitoring::alerts_fire_when_they_should),
    ("logs: sink", task_logs::a_short_task_reaches_a_sink_that_was_absent),
    ("logs: job logs", task_logs::job_logs_follows_old_and_new_allocations),
];

#[test]
#[ignore = "needs lab, chromium, prometheus, prometheus-consul"]
fn traffic_and_failures_are_visible_from_anywhere() -> Result<()> {
    let mut shop = Shop::open()?;
    let scenarios = Scenarios::from_env();
    scenarios.run_together(&shop, FIRST);
    std::thread::scope(|scope| {
        scope.spawn(|| scenarios.run_together(&shop, WITH_OWN_JOBS));
        scenarios.run_together(&shop, WHILE_HEALTHY);
        let crashed = netns::app::crash(&shop.cluster, "payments");
        shop.broken.get_or_init(|| ());
        match crashed {
            Ok(()) => scenarios.run_together(&shop, ONCE_BROKEN),
            Err(error) => scenarios.add_failure("failed to break payments", &error),
        }
    });
    scenarios.run_together(&shop, LAST);
    scenarios.finish()?;
    shop.cluster.lab.passed();
    Ok(())
}
