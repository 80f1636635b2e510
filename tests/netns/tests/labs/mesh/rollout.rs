//! The whole cluster is switched to strict and back, with a split and a path intention in between.

use anyhow::Result;
use netns::Cluster;
use netns::mesh::Rollout;

pub fn an_unchanged_job_is_switched_to_strict_under_load(cluster: &mut Cluster) -> Result<()> {
    let rollout = Rollout::start(cluster)?;
    let steps = [
        Rollout::show_plain_text,
        Rollout::switch_to_strict,
        Rollout::split,
        Rollout::deny_a_path,
        Rollout::switch_off,
    ];
    steps.iter().try_for_each(|step| step(&rollout).map(|seen| println!("{seen}")))
}
