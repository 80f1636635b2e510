//! The demo's last part: a job of two services is moved into the service mesh, in a lab of its own.

use crate::progress::step;
use anyhow::Result;
use netns::app;
use netns::mesh::Rollout;

pub fn show() -> Result<()> {
    let mut cluster = app::start_cluster("mesh", 2)?;
    let rollout = Rollout::start(&cluster)?;
    step("in a third lab, two services under load: tcpdump can read their requests", || rollout.show_plain_text())?;
    step("meshctl mesh mode strict: nothing is readable, and no request fails", || rollout.switch_to_strict())?;
    step("meshctl config write: a 90/10 split between two versions", || rollout.split())?;
    step("meshctl config write: an intention that denies one path", || rollout.deny_a_path())?;
    drop(rollout);
    cluster.lab.passed();
    Ok(())
}
