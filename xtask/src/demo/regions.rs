//! `cargo xtask demo --regions`: one job in two regions, each of which answers for the other.

use crate::progress::step;
use anyhow::Result;
use netns::federation::{Access, Failover, Federation, Quality, RegionOptions};

pub fn run() -> Result<()> {
    super::prepare()?;
    super::remove_old_labs()?;
    let region = |name, access| RegionOptions { name, access, gateways: &[true] };
    let options = [region("us", Access::Public), region("eu", Access::BehindNat)];
    let mut federation = Federation::start(Quality::DISTANT, &options)?;
    let [us, eu] = federation.regions.get_disjoint_mut([0, 1])?;
    step("two regions with the same addresses, 80 ms apart; eu is behind NAT", || eu.meshctl("region list"))?;
    let mut failover = Failover::new(us, eu);
    Failover::STEPS.into_iter().try_for_each(|(name, show)| step(name, || show(&mut failover)))?;
    drop(failover);
    federation.passed();
    Ok(())
}
