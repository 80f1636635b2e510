//! `meshctl job run`, `validate`, `revert` and `start`: register a job version and monitor its deployment.

use super::file::JobFile;
use super::stability::Proof;
use super::{batch, job_path, outcome, regions, status};
use crate::{deployment, eval, health};
use anyhow::{Result, ensure};
use clap::Args;
use cli_base::client::Endpoint;
use cli_base::output::print_json;
use cli_base::program::Program;
use cli_base::wording;
use model::JobSource;
use nomad_api::replies::{JobHealth, JobValidateResponse};
use nomad_api::{
    Evaluation, Job, JobRegisterRequest, JobRegisterResponse, JobRevertRequest, JobSubmission, JobSummary,
};
use serde_json::json;
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    /// Return as soon as the job is registered
    #[arg(long)]
    detach: bool,
    /// Wait until a batch job has ended, print its output, and exit with its result
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
    /// Print the job as JSON and register nothing
    #[arg(long)]
    output: bool,
    /// Register only if the job still has this modify index, which `job plan` shows; 0: only if the job is new
    #[arg(long, value_name = "INDEX")]
    check_index: Option<u64>,
    /// Keep the groups' current counts instead of those in the file
    #[arg(long)]
    preserve_counts: bool,
    /// Keep the tasks' current resources instead of those in the file
    #[arg(long)]
    preserve_resources: bool,
    /// Register a multiregion job in the regions that can be reached, and leave out the others
    #[arg(long)]
    skip_unreachable: bool,
    /// The evaluation's priority, from 1 to 100 [default: the job's priority]
    #[arg(long, value_name = "PRIORITY")]
    eval_priority: Option<u8>,
    /// Ignored, for compatibility with Nomad: Sentinel policies are not supported
    #[arg(long, hide = true)]
    policy_override: bool,
    #[command(flatten)]
    file: JobFile,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let job = options.file.read(endpoint)?;
    if options.wait {
        batch::check_waitable(&job)?;
    }
    let endpoint = &endpoint.for_job(&job);
    let multiregion = job.multiregion.clone();
    let source = job.source.clone().unwrap_or_default();
    let job = Job::as_written(&job);
    if options.output {
        print_json(&json!({ "Job": job }));
        return Ok(ExitCode::SUCCESS);
    }
    let id = job.id.clone().unwrap_or_default();
    // Reading the file has printed these, with their positions.
    let printed = job.warnings();
    let request = JobRegisterRequest {
        preserve_resources: options.preserve_resources,
        job: Some(job),
        enforce_index: options.check_index.is_some(),
        job_modify_index: options.check_index.unwrap_or(0),
        preserve_counts: options.preserve_counts,
        eval_priority: options.eval_priority.unwrap_or(0).into(),
        submission: submission(&source),
        skip_unreachable: options.skip_unreachable,
        rollout: None,
    };
    let mut reply: JobRegisterResponse = endpoint.put("/v1/jobs", &request)?;
    let further: Vec<&str> = reply.warnings.lines().filter(|line| !printed.iter().any(|known| known == line)).collect();
    reply.warnings = further.join("\n");
    match multiregion {
        Some(block) => monitor_rollout(endpoint, &id, &reply, &block, options.detach),
        None if options.wait => {
            print_warnings(&reply);
            batch::wait_for_eval(endpoint, &reply.eval_id)
        }
        None => monitor_registration(endpoint, &id, &reply, options.detach),
    }
}

/// Monitors the evaluation in the addressed region, if that has one, and then all regions.
fn monitor_rollout(
    endpoint: &Endpoint,
    id: &str,
    reply: &JobRegisterResponse,
    block: &model::Multiregion,
    detach: bool,
) -> Result<ExitCode> {
    print_warnings(reply);
    println!("Job registration successful");
    let code =
        if reply.eval_id.is_empty() { ExitCode::SUCCESS } else { eval::monitor(endpoint, &reply.eval_id, detach)? };
    if detach || code == ExitCode::FAILURE {
        return Ok(code);
    }
    let with_rollout = regions::endpoint_with_rollout(endpoint, id, &reply.rollout_id, block);
    if !regions::monitor(&with_rollout, id, &reply.rollout_id, block.on_failure)? {
        return Ok(ExitCode::FAILURE);
    }
    if code == ExitCode::SUCCESS && !reply.eval_id.is_empty() {
        outcome::confirm_routes(endpoint, id)
    } else {
        Ok(code)
    }
}

fn print_warnings(reply: &JobRegisterResponse) {
    if !reply.warnings.is_empty() {
        eprintln!("Job Warnings:\n{}\n", reply.warnings);
    }
}

pub fn revert(endpoint: &Endpoint, id: &str, version: u64, detach: bool) -> Result<ExitCode> {
    let request = JobRevertRequest { job_id: id.to_owned(), job_version: version, enforce_prior_version: None };
    monitor_registration(endpoint, id, &endpoint.put(&job_path(id, "/revert"), &request)?, detach)
}

/// Registers the latest version of a stopped job again.
pub fn start(endpoint: &Endpoint, id: &str, detach: bool) -> Result<ExitCode> {
    let job: Job = endpoint.get(&job_path(id, ""))?;
    ensure!(job.stop == Some(true), "job {id} is not stopped");
    let code = revert(endpoint, id, job.version.unwrap_or(0), detach)?;
    let serves = matches!(job.kind.as_deref(), Some("service" | "system"));
    if serves && !detach && code == ExitCode::SUCCESS && Program::current() == Program::Meshctl {
        return outcome::await_success(endpoint, id, Proof::IfDisturbed, outcome::HEALTH_TIMEOUT).map(outcome::code_of);
    }
    Ok(code)
}

pub fn validate(endpoint: &Endpoint, file: &JobFile) -> Result<()> {
    let job = file.read(endpoint)?;
    validate_on_server(&endpoint.for_job(&job), &job)?;
    println!("Job validation successful");
    Ok(())
}

/// Monitors an evaluation, and then the deployment that it started or continued.
pub fn monitor_eval_and_deployment(endpoint: &Endpoint, eval_id: &str, detach: bool) -> Result<ExitCode> {
    let code = eval::monitor(endpoint, eval_id, detach)?;
    if detach || code == ExitCode::FAILURE {
        return Ok(code);
    }
    let eval: Evaluation = endpoint.get(&format!("/v1/evaluation/{eval_id}"))?;
    let endpoint = &endpoint.with_namespace(&eval.namespace);
    let job: Job = endpoint.get(&job_path(&eval.job_id, ""))?;
    let latest = deployment::latest_of_job(endpoint, &eval.job_id)?;
    let Some(latest) = latest.filter(|latest| Some(latest.job_version) == job.version) else {
        if code != ExitCode::SUCCESS {
            let JobHealth { causes, omitted_causes, .. } =
                status::read_health(endpoint, &eval.job_id).unwrap_or_default();
            health::print_last(health::sections(endpoint, &causes, omitted_causes, &[]));
        } else if Program::current() == Program::Meshctl {
            return outcome::confirm_without_deployment(endpoint, &job, &eval);
        }
        return Ok(code);
    };
    if !deployment::monitor(endpoint, &latest.id)? {
        return Ok(ExitCode::FAILURE);
    }
    // Allocations that had to wait, as for the port of their predecessor, may have been placed by now.
    if code != ExitCode::SUCCESS {
        let summary: JobSummary = endpoint.get(&job_path(&eval.job_id, "/summary"))?;
        if summary.summary.values().any(|group| group.queued > 0) {
            return Ok(code);
        }
    }
    outcome::confirm(endpoint, &eval.job_id)
}

/// The job file for the servers to store. `None` if it is over their limit: together with a large job, it could exceed
/// the maximum size of a request.
fn submission(source: &JobSource) -> Option<JobSubmission> {
    if source.size() > JobSource::BYTES_MAX {
        eprintln!("Warning: the job file is too large to be stored; `meshctl job inspect -hcl` will not show it.");
        return None;
    }
    Some(JobSubmission {
        source: source.text.clone(),
        format: source.format.clone(),
        variables: source.variable_files.clone(),
        variable_flags: Some(source.variables.clone()),
    })
}

/// Prints a registration's warnings, and monitors its evaluation and deployment. Periodic and parameterized jobs have
/// neither.
fn monitor_registration(endpoint: &Endpoint, id: &str, reply: &JobRegisterResponse, detach: bool) -> Result<ExitCode> {
    print_warnings(reply);
    if !reply.eval_id.is_empty() {
        if detach {
            wording::print_for_nomad("Job registration successful");
        }
        return monitor_eval_and_deployment(endpoint, &reply.eval_id, detach);
    }
    println!("Job registration successful");
    let label = wording::pick("Next launch", "Approximate next launch time");
    // The job is registered, whether or not its next launch can be read.
    match endpoint.get::<JobSummary>(&job_path(id, "/summary")) {
        Ok(summary) => summary.next_periodic_launch.iter().for_each(|next| println!("{label}: {next}")),
        Err(error) => eprintln!("Warning: failed to read the next launch time: {error}"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Servers check more than the CLI can, such as cron expressions and time zones. If none is available, the local checks
/// have to do.
fn validate_on_server(endpoint: &Endpoint, job: &model::Job) -> Result<()> {
    match endpoint.put::<JobValidateResponse>("/v1/validate/job", &json!({ "Job": Job::as_written(job) })) {
        Ok(reply) => ensure!(reply.error.is_empty(), "job validation failed:\n{}", reply.error),
        Err(error) => eprintln!("Warning: skipped server-side validation: {error:#}"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::{mock_api, recording_api_with};

    #[test]
    fn reverting_a_periodic_job_has_no_evaluation_to_monitor() {
        let reverted = revert(&mock_api("200 OK", r#"{ "EvalID": "" }"#), "nightly", 1, false);
        assert_eq!(reverted.unwrap(), ExitCode::SUCCESS);
    }

    #[test]
    fn start_reverts_a_stopped_job_to_its_latest_version() {
        let (endpoint, requests) =
            recording_api_with(&[("200 OK", r#"{ "Stop": true, "Version": 3 }"#), ("200 OK", r#"{ "EvalID": "" }"#)]);
        assert_eq!(start(&endpoint, "web", true).unwrap(), ExitCode::SUCCESS);
        let request = requests.iter().nth(1).expect("a second request");
        assert!(request.starts_with("PUT /v1/job/web/revert ") && request.contains("\"JobVersion\":3"), "{request}");
        assert!(start(&mock_api("200 OK", r#"{ "Stop": false }"#), "web", true).is_err());
    }

    #[test]
    fn a_job_is_valid_unless_a_server_rejects_it() {
        let job = model::Job::named("web");
        let rejecting = mock_api("200 OK", r#"{ "Error": "periodic: `x` is not a time zone" }"#);
        let error = validate_on_server(&rejecting, &job).unwrap_err().to_string();
        assert!(error.ends_with("`x` is not a time zone"), "{error}");
        assert!(validate_on_server(&mock_api("200 OK", r#"{ "Error": "" }"#), &job).is_ok());
        assert!(validate_on_server(&mock_api("403 Forbidden", "no token"), &job).is_ok());
    }
}
