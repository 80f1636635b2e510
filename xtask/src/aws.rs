//! Tests the Terraform module in deploy/aws without AWS: lints it, applies its example to moto with the commands of
//! docs/install/aws.md, and boots the rendered user data in a lab, up to a job that answers through a stand-in for the
//! ALB.
//!
//! moto has a network namespace with only a loopback interface, and no machine of the lab has a route out of it.

mod account;
mod audit;
mod balancer;
mod ecr;
mod fleet;
mod guide;
mod host;
mod job_roles;
mod metadata;
mod state;
mod tools;
mod vpc;

use crate::build;
use crate::progress::step;
use crate::setup;
use account::Account;
use anyhow::{Context, Result};
use clap::ValueEnum;
use fleet::Fleet;
use netns::Lab;
use state::State;
use std::path::PathBuf;

/// Each stage includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Stage {
    /// Format, validate, tflint, and the module's checks of its inputs
    Lint,
    /// Also apply and destroy against moto, and check the IAM policies
    Apply,
    /// Also boot the machines and run the example job
    Lab,
}

pub fn run(stage: Stage, binary: Option<PathBuf>) -> Result<()> {
    setup::lab()?;
    Lab::reap_dead()?;
    step("install OpenTofu, the AWS provider and tflint", || tools::install().map(|()| String::new()))?;
    let mut lab = Lab::new("aws")?;
    let account = Account::new(&lab)?;
    step("format, validate, tflint", || account.lint())?;
    step("invalid inputs are refused", || account.test_inputs())?;
    if stage != Stage::Lint {
        step("install moto and the AWS CLI", || tools::install_moto().map(|()| String::new()))?;
        let binary = binary.map_or_else(build::meshctl, Ok)?;
        step("pack the binary as a release", || account.pack(&binary))?;
        let _moto = account.start_moto()?;
        step("guide: create the cluster", || account.create())?;
        let state = account.state()?;
        step("the roles' permissions", || audit::check_roles(&state))?;
        step("a failed wait cannot taint the servers", || audit::check_capacity_waits(&state))?;
        step("NLBs keep the connections of a draining node", || audit::check_target_groups(&state))?;
        step("a refresh waits for NLBs", || audit::check_warmups(&state))?;
        step("ALBs with HTTPS pass gRPC on in HTTP/2", || audit::check_grpc_rules(&state))?;
        step("only the issuer's two documents are public", || audit::check_public_objects(&state))?;
        step("shellcheck on the user data", || audit::check_user_data(&state))?;
        if stage == Stage::Lab {
            run_fleet(&lab, &account, &state)?;
        }
        step("guide: remove everything", || account.destroy())?;
    }
    lab.passed();
    // Each machine has a copy of the binary there.
    std::fs::remove_dir_all(host::work_dir()).context("failed to remove target/aws/work")
}

fn run_fleet(lab: &Lab, account: &Account<'_>, state: &State) -> Result<()> {
    let mut fleet = Fleet::new(lab, account, state)?;
    step("user data installs and starts meshctl", || fleet.boot())?;
    step("every machine joins and completes its launch hook", || fleet.wait_for_launch_hooks())?;
    step("start the stand-ins for the ALBs", || fleet.start_balancers())?;
    step("guide: connect", || account.follow_guide("Connect"))?;
    step("guide: run a job", || fleet.run_job())?;
    step("a node pulls from ECR with its role, and without a helper", || ecr::pull(lab, account))?;
    step("the web interface answers through its ALB", || fleet.check_web_interface())?;
    step("Prometheus finds and scrapes every machine", || fleet.check_metrics())?;
    step("install the AWS CLI for tasks", || fleet.install_aws_cli())?;
    step("guide: give a job an IAM role", || job_roles::follow_guide(account))?;
    step("no other job gets that role", || job_roles::check_other_jobs(account))?;
    step("the issuer follows a key rotation", || job_roles::check_rotation(account))?;
    step("the ALB follows the route tags", || fleet.follow_tags(true))?;
    step("switching that off removes the rules", || fleet.follow_tags(false))?;
    step("scale-in drains a node while requests go on", || fleet.scale_in())?;
    step("guide: all servers are lost", || fleet.lose_and_restore_servers())?;
    step("no secret is in the state or the user data", || audit::check_secrets(account))
}
