//! The service mesh with real processes: one server and two nodes, which all scenarios share.
//!
//! `SCENARIO=word` runs only the scenarios whose name contains the word.

mod egress;
mod gateways;
mod http;
mod kernel;
mod rollout;
mod strict;
mod upgrade;
mod visible;

use anyhow::{Result, ensure};
use netns::scenarios::{self, Scenario};
use netns::{Cluster, app};

/// These run at the same time, while the cluster's mode is off. Each changes the settings of its own services only.
const SIDE_BY_SIDE: &[Scenario<Cluster>] = &[
    ("http: splits, routes, retries, path intentions, gRPC", http::requests_follow_config_entries),
    ("gateways: native, ingress, terminating, expose", gateways::outsiders_and_native_programs_meet_the_mesh),
    ("visible: marks, suggestions, audit, default deny", visible::a_service_moves_to_default_deny_without_a_failure),
    ("egress: listed services", egress::a_service_reaches_only_what_it_lists),
    // side by side
];

/// These follow one by one, because they change the whole cluster. Each leaves its mode off and its processes running.
const ALONE: &[(&str, Exclusive)] = &[
    ("rollout", rollout::an_unchanged_job_is_switched_to_strict_under_load),
    ("strict: new work, agent restarts, CA rotation", strict::new_work_restarts_and_a_new_ca_fail_no_request),
    ("upgrade: agents, mesh processes, CA", upgrade::restarts_upgrades_and_a_new_ca_fail_no_request),
    ("kernel: every way, forged source, revocation", kernel::a_strict_cluster_steers_or_refuses_every_connection),
    // alone
];

type Exclusive = fn(&mut Cluster) -> Result<()>;

#[test]
fn services_are_encrypted_routed_and_limited() -> Result<()> {
    let mut cluster = app::start_cluster("mesh", 2)?;
    let mut failures = scenarios::run(&cluster, SIDE_BY_SIDE);
    failures.extend(ALONE.iter().filter_map(|(name, scenario)| scenarios::run_one(name, || scenario(&mut cluster))));
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    cluster.lab.passed();
    Ok(())
}
