//! Runs tests/conformance/differential, which compares meshctl with the real Nomad and Consul.

use crate::build::{self, run as call};
use crate::setup;
use anyhow::Result;
use netns::artifacts::{CONSUL, NOMAD};
use std::process::Command;

const DIRECTORY: &str = "tests/conformance/differential";
const OPENTOFU: &str = "1.11.5";
const CONSUL_PROVIDER: &str = "2.23.0";

pub fn run(arguments: &[String]) -> Result<()> {
    setup::run()?;
    let nomad = setup::conda_tool("nomad", NOMAD)?;
    let consul = setup::conda_tool("consul", CONSUL)?;
    let meshctl = build::meshctl()?;
    build::lab_programs()?;
    let mut test = setup::as_root(setup::python()?);
    with_script(&mut test).arg("--meshctl").arg(meshctl).arg("--nomad").arg(nomad).arg("--consul").arg(consul);
    test.arg("--tofu").arg(setup::conda_file("opentofu", OPENTOFU, "bin/tofu")?);
    test.arg("--providers").arg(setup::conda_file("terraform-provider-consul", CONSUL_PROVIDER, "plugins")?);
    call(test.args(arguments))
}

/// Checks that the manual's list of differences is current.
pub fn check_docs() -> Result<()> {
    call(with_script(&mut Command::new(setup::python()?)).args(["--docs", "check"]))
}

pub fn write_docs() -> Result<()> {
    call(with_script(&mut Command::new(setup::python()?)).args(["--docs", "write"]))
}

fn with_script(python: &mut Command) -> &mut Command {
    python.arg("-B").arg(format!("{DIRECTORY}/run.py"))
}
