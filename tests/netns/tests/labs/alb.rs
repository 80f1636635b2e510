//! A short form of `cargo xtask bench alb`.

use anyhow::Result;
use netns::alb::{Direct, Exit, Scenario};

#[test]
#[ignore = "needs lab, haproxy"]
fn no_request_fails_behind_a_balancer_that_keeps_its_connections() -> Result<()> {
    let scenario = Scenario { rate: 200, exit: Exit::Graceful, direct: Direct::DeclaredPort, prefers_node: false };
    println!("{}", scenario.run_with_both_exits()?.check()?);
    Ok(())
}

#[test]
#[ignore = "needs lab, haproxy"]
fn no_request_fails_behind_a_balancer_that_follows_the_route_tags() -> Result<()> {
    let scenario = Scenario { rate: 100, exit: Exit::Graceful, direct: Direct::Slot, prefers_node: false };
    println!("{}", scenario.run()?.check()?);
    Ok(())
}
