//! Three regions of real processes, 80 ms apart and with packet loss. All use the same addresses, and `eu` is behind NAT.
//!
//! `SCENARIO=word` runs only the scenarios whose name contains the word.

mod failover;
mod far;
mod members;
mod services;
mod web;

use anyhow::Result;
use netns::federation::{Access, Federation, Quality, RegionOptions};
use netns::scenarios::Scenarios;

const US: usize = 0;
const EU: usize = 1;
const AP: usize = 2;

const REGIONS: [RegionOptions; 3] = [
    RegionOptions { name: "us", access: Access::Public, gateways: &[false, true, true] },
    RegionOptions { name: "eu", access: Access::BehindNat, gateways: &[true] },
    RegionOptions { name: "ap", access: Access::Public, gateways: &[true] },
];

/// Each leaves all machines connected and their processes running.
const SCENARIOS: &[(&str, Scenario)] = &[
    ("members: join one, know all", members::a_region_that_joins_one_knows_all),
    ("services: exports, traffic, intentions, gateways", services::exported_services_are_reached_through_gateways),
    ("web: the page of regions", web::the_web_interface_shows_the_regions),
    ("failover: weights, a lost region, a lost service", failover::another_region_answers_for_a_lost_one),
    ("far: a datacenter behind NAT", far::a_far_datacenter_is_reached_through_gateways),
];

type Scenario = fn(&mut Federation) -> Result<()>;

#[test]
#[ignore = "needs lab, nft, vde, chromium"]
fn regions_share_services_and_jobs() -> Result<()> {
    let mut federation = Federation::start(Quality::DISTANT, &REGIONS)?;
    let scenarios = Scenarios::from_env();
    for (name, scenario) in SCENARIOS {
        scenarios.run(name, || scenario(&mut federation));
    }
    scenarios.finish()?;
    federation.passed();
    Ok(())
}
