//! Counts failed requests behind a stand-in for an Application Load Balancer, at 1,000 POST/s on each path.

use anyhow::{Result, bail, ensure};
use netns::alb::{Exit, Scenario};

const RATE: u32 = 1_000;

/// The last one is the baseline, which has no targets.
const PARTS: [(&str, Scenario); 3] = [
    ("graceful", Scenario { rate: RATE, exit: Exit::Graceful, is_declared: true }),
    ("abrupt", Scenario { rate: RATE, exit: Exit::Abrupt, is_declared: true }),
    ("undeclared", Scenario { rate: RATE, exit: Exit::Abrupt, is_declared: false }),
];

/// Runs these parts, or all of them.
pub fn run(parts: &[String]) -> Result<()> {
    let names = PARTS.map(|(name, _)| name);
    if let Some(unknown) = parts.iter().find(|part| !names.contains(&part.as_str())) {
        bail!("unknown part `{unknown}`: expected one of {}", names.join(", "));
    }
    let mut missed = Vec::new();
    for (name, scenario) in PARTS.into_iter().filter(|(name, _)| parts.is_empty() || parts.iter().any(|p| p == name)) {
        let report = scenario.run()?;
        println!("{report}");
        missed.extend((scenario.is_declared && !report.is_met()).then_some(name));
    }
    ensure!(missed.is_empty(), "targets were missed in: {}", missed.join(", "));
    Ok(())
}
