//! Guarantee 6: random unplanned failures, one after the other in one cluster, each with its time limit.

use super::Options;
use crate::failover::{FailoverLab, Path, SCENARIOS, Variant, promise};
use anyhow::{Result, ensure};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::time::Instant;

/// Prints the failures as they happen. It needs a machine that does nothing else.
pub fn run(options: &Options) -> Result<()> {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(options.seed);
    let variant = [Variant::Plain, Variant::StrictMesh, Variant::PreferNode][random.random_range(0..3)];
    println!("seed {}: {variant:?}", options.seed);
    let mut lab = FailoverLab::start(variant, 3, options.binary.clone())?;
    let ends_at = Instant::now() + options.duration;
    let mut violations = 0;
    while Instant::now() < ends_at {
        let scenario = SCENARIOS[random.random_range(0..SCENARIOS.len())];
        let (_, limit) = promise(scenario);
        println!("{scenario:?}");
        for (path, failures) in Path::OURS.into_iter().zip(lab.run(scenario, &Path::OURS)?) {
            if failures.last > limit {
                println!("VIOLATION of guarantee 6: {}: requests failed for {:.1?}", path.name(), failures.last);
                violations += 1;
            }
        }
    }
    ensure!(violations == 0, "seed {} had {violations} violations", options.seed);
    lab.cluster.lab.passed();
    Ok(())
}
