//! The service mesh with real processes: one server and two nodes, which all scenarios share.
//!
//! `SCENARIO=word` runs only the scenarios whose name contains the word.

mod certificates;
mod containers;
mod egress;
mod gateway_tls;
mod gateways;
mod http;
mod kernel;
mod policies;
mod proxy_config;
mod rollout;
mod strict;
mod transparency;
mod visible;

use anyhow::Result;
use netns::docker::Engine;
use netns::scenarios::{Scenario, Scenarios};
use netns::{Cluster, app};

/// These run at the same time, while the cluster's mode is off. Each changes the settings of its own services only.
const SIDE_BY_SIDE: &[Scenario<Cluster>] = &[
    ("http: splits, routes, retries, path intentions, gRPC", http::requests_follow_config_entries),
    (
        "gateways: native, ingress, terminating, expose, transparent",
        gateways::outsiders_and_native_programs_meet_the_mesh,
    ),
    ("visible: marks, suggestions, audit, default deny", visible::a_service_moves_to_default_deny_without_a_failure),
    ("egress: listed services", egress::a_service_reaches_only_what_it_lists),
    ("transparency: a program sees the same", transparency::a_program_sees_the_same_with_and_without_the_mesh),
];

/// These follow one by one, because they change the whole cluster. Each leaves its mode off and its processes running.
const ALONE: &[(&str, Exclusive)] = &[
    ("rollout", rollout::an_unchanged_job_is_switched_to_strict_under_load),
    ("strict: new work, restarts, upgrade, CA", strict::new_work_upgrades_and_a_new_ca_fail_no_request),
    ("kernel: every way, forged source, revocation", kernel::a_strict_cluster_redirects_or_refuses_every_connection),
];

const SLOW_SIDE_BY_SIDE: &[Scenario<Cluster>] = &[
    ("ingress gateway: hosts, TLS", gateway_tls::ingress_gateways_choose_by_host_and_end_tls),
    ("terminating gateway: TLS", gateway_tls::a_terminating_gateway_originates_tls),
    ("proxy config: timeouts, limits", proxy_config::timeouts_and_limits_take_effect),
    ("proxy config: warnings", proxy_config::keys_without_effect_are_named),
];

const SLOW_ALONE: &[(&str, Exclusive)] = &[
    ("containers: both networks, strict", containers::containers_are_redirected_in_both_directions),
    ("policies: every caller and callee", policies::every_policy_holds_for_every_kind_of_caller_and_callee),
    ("certificates: expired, of another service", certificates::expired_and_foreign_certificates_are_refused),
];

type Exclusive = fn(&mut Cluster) -> Result<()>;

#[test]
#[ignore = "needs lab, openssl, python"]
fn services_are_encrypted_routed_and_limited() -> Result<()> {
    run(app::start_cluster("mesh", 2)?, SIDE_BY_SIDE, ALONE)
}

#[test]
#[ignore = "slow: starts Docker on each node, and waits for timeouts and expiry; needs lab, docker, iptables, openssl"]
fn containers_gateways_and_certificates_work_in_the_mesh() -> Result<()> {
    // The engines outlive the cluster, whose removal stops their containers.
    let mut engines = Vec::new();
    let mut cluster = app::start_without_agents("edges", 2)?;
    let common_flags = cluster.agent_flags.clone();
    for node in 0..cluster.nodes.len() {
        let engine = Engine::start_on(&cluster.nodes[node].machine)?;
        let socket = ["--docker-socket".to_owned(), engine.socket().display().to_string()];
        engines.push(engine);
        cluster.agent_flags = [&common_flags[..], &socket].concat();
        let token = cluster.token("agent")?;
        cluster.start_agent(node, Some(&token))?;
    }
    run(cluster, SLOW_SIDE_BY_SIDE, SLOW_ALONE)
}

fn run(mut cluster: Cluster, side_by_side: &[Scenario<Cluster>], alone: &[(&str, Exclusive)]) -> Result<()> {
    let scenarios = Scenarios::from_env();
    scenarios.run_together(&cluster, side_by_side);
    for (name, scenario) in alone {
        scenarios.run(name, || scenario(&mut cluster));
    }
    scenarios.finish()?;
    cluster.lab.passed();
    Ok(())
}
