//! The steps of `cargo xtask demo regions`.

use super::{EU, US};
use anyhow::Result;
use netns::federation::{Failover, Federation};

pub fn another_region_answers_for_a_lost_one(federation: &mut Federation) -> Result<()> {
    let [us, eu] = federation.regions.get_disjoint_mut([US, EU])?;
    let mut failover = Failover::new(us, eu);
    for (name, step) in Failover::STEPS {
        println!("{name}\n{}", step(&mut failover)?);
    }
    Ok(())
}
