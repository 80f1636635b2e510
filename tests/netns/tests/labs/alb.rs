//! A short form of `cargo xtask bench alb`. The demo runs it with the other kind of application.

use anyhow::Result;
use netns::alb::{Exit, Scenario};

#[test]
#[ignore = "needs lab, haproxy"]
fn no_request_fails_behind_a_balancer_that_keeps_its_connections() -> Result<()> {
    println!("{}", Scenario { rate: 200, exit: Exit::Graceful, is_declared: true }.run()?.check()?);
    Ok(())
}
