//! `meshctl job status`, `allocs` and `inspect`.

use super::job_path;
use crate::client::{Endpoint, encode};
use crate::commands::workloads::alloc::status::alloc_table;
use crate::commands::workloads::{deployment, eval, placement};
use crate::output::{self, Reply, columns, key_values, or_empty, or_placeholder, print_json, row, table, time};
use anyhow::{Context, Result};
use clap::Args;
use nomad_api::replies::JobSubmissionResponse;
use nomad_api::{AllocationListStub, Evaluation, Job, JobChildrenSummary, JobListStub, JobSummary};
use serde_json::{Value, json};

#[derive(Args, Default)]
pub struct Options {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Show only the job, without its groups and allocations
    #[arg(long, requires = "id")]
    short: bool,
    /// Also list the job's evaluations
    #[arg(long, requires = "id")]
    evals: bool,
    /// Ignored, for compatibility with Nomad: every allocation that is left of the job is always listed
    #[arg(long, hide = true)]
    all_allocs: bool,
    /// The job to show [default: list all jobs]
    id: Option<String>,
}

impl Options {
    pub fn of(id: Option<String>, json: bool) -> Self {
        Self { id, json, ..Self::default() }
    }
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    if let Some(id) = &options.id {
        return show(endpoint, id, options);
    }
    endpoint.get::<Reply<Vec<JobListStub>>>("/v1/jobs")?.print(options.json, |jobs| {
        if jobs.is_empty() { "No running jobs".to_owned() } else { job_table(&jobs, endpoint.is_all_namespaces()) }
    })
}

pub fn allocs(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    endpoint
        .get::<Reply<Vec<AllocationListStub>>>(&job_path(id, "/allocations"))?
        .print(json, |allocs| if allocs.is_empty() { "No allocations placed".to_owned() } else { alloc_table(&allocs) })
}

/// Prints the job as JSON: bare, or inside the object that `job run -json` takes.
pub fn inspect(endpoint: &Endpoint, id: &str, bare: bool) -> Result<()> {
    let job: Value = endpoint.get(&job_path(id, ""))?;
    print_json(&if bare { job } else { json!({ "Job": job }) });
    Ok(())
}

/// Prints the file that a job was submitted as.
pub fn inspect_source(endpoint: &Endpoint, id: &str, version: Option<u64>, with_variables: bool) -> Result<()> {
    let query = version.map(|version| format!("?version={version}")).unwrap_or_default();
    let submission: JobSubmissionResponse =
        endpoint.get_optional(&job_path(id, &format!("/submission{query}")))?.with_context(|| {
            format!("no job file is stored for {id}; `meshctl job inspect {id}` prints the job as JSON")
        })?;
    output::print_document(submission.source.trim_end());
    if with_variables {
        println!("\n# Variable values:\n{}", submission.variables.trim_end());
        submission.variable_flags.iter().for_each(|(name, value)| println!("{name} = {}", json!(value)));
    }
    Ok(())
}

/// A job's status, and whether it was stopped: its allocations may take a while to finish.
pub fn status_text(status: &str, is_stopped: bool) -> String {
    match status {
        _ if !is_stopped => status.to_owned(),
        "dead" => "dead (stopped)".to_owned(),
        _ => format!("{status} (stopping)"),
    }
}

fn job_table(jobs: &[JobListStub], with_namespaces: bool) -> String {
    let mut rows = vec![row(["ID", "Namespace", "Type", "Priority", "Status", "Submit Date"])];
    for job in jobs {
        let status = status_text(&job.status, job.stop);
        rows.push(cells![job.id, job.namespace, job.kind, job.priority, status, time(job.submit_time)].into());
    }
    if !with_namespaces {
        rows.iter_mut().for_each(|row| drop(row.remove(1)));
    }
    columns(&rows)
}

fn show(endpoint: &Endpoint, id: &str, options: &Options) -> Result<()> {
    let reply: Reply<Job> = endpoint.get(&job_path(id, ""))?;
    if options.json {
        print_json(reply.json());
        return Ok(());
    }
    let (job, summary): (Job, JobSummary) = (reply.decode()?, endpoint.get(&job_path(id, "/summary"))?);
    println!("{}", describe(&job, &summary));
    if options.short {
        return Ok(());
    }
    println!();
    if job.periodic.is_some() || job.parameterized_job.is_some() {
        let parent = job.id.unwrap_or_default();
        let jobs: Vec<JobListStub> = endpoint.get(&format!("/v1/jobs?prefix={}", encode(&format!("{parent}/"))))?;
        let JobChildrenSummary { pending, running, dead } = summary.children;
        println!("Children Job Summary\n{}\n", table(["Pending", "Running", "Dead"], [cells![pending, running, dead]]));
        println!("Launched Jobs\n{}", children_table(&jobs, &parent));
        return Ok(());
    }
    println!("Summary\n{}\n", summary_table(&summary));
    let evals: Vec<Evaluation> = endpoint.get(&job_path(id, "/evaluations"))?;
    if options.evals {
        println!("Evaluations\n{}\n", eval::table_of_job(&evals));
    }
    if let Some(blocked) = evals.iter().find(|eval| eval.status == "blocked") {
        println!("Placement Failure\n{}\n", placement::failures(blocked.failed_tg_allocs.as_ref()));
    }
    if let Some(latest) = deployment::latest_of_job(endpoint, id)? {
        println!("Latest Deployment\n{}\n", deployment::describe(&latest));
    }
    println!("Allocations");
    allocs(endpoint, id, false)
}

fn describe(job: &Job, summary: &JobSummary) -> String {
    let joined = |names: &Option<Vec<String>>| names.as_deref().unwrap_or_default().join(",");
    let mut fields = fields![
        "ID" => or_empty(job.id.as_ref()),
        "Name" => or_empty(job.name.as_ref()),
        "Submit Date" => submit_date(job),
        "Type" => or_empty(job.kind.as_ref()),
        "Priority" => or_empty(job.priority),
        "Datacenters" => joined(&job.datacenters),
        "Namespace" => or_empty(job.namespace.as_ref()),
        "Node Pool" => or_empty(job.node_pool.as_ref()),
        "Status" => status_text(job.status.as_deref().unwrap_or_default(), job.stop == Some(true)),
        "Periodic" => job.periodic.is_some(),
        "Parameterized" => job.parameterized_job.is_some(),
    ];
    if job.periodic.is_some() {
        fields.extend(fields!["Next Periodic Launch" => summary.next_periodic_launch.as_deref().unwrap_or("<none>")]);
    }
    if let Some(parameters) = &job.parameterized_job {
        fields.extend(fields![
            "Payload" => or_empty(parameters.payload.as_ref()),
            "Required Metadata" => or_placeholder(joined(&parameters.meta_required), "<none>"),
            "Optional Metadata" => or_placeholder(joined(&parameters.meta_optional), "<none>"),
        ]);
    }
    key_values(&fields)
}

pub(super) fn submit_date(job: &Job) -> String {
    time(job.submit_time.and_then(|nanos| u64::try_from(nanos).ok()).unwrap_or(0))
}

/// The jobs that a periodic or parameterized job has launched.
fn children_table(jobs: &[JobListStub], parent: &str) -> String {
    let children = jobs.iter().filter(|job| job.parent_id == parent);
    let rows: Vec<_> = children.map(|job| cells![job.id, status_text(&job.status, job.stop)]).collect();
    if rows.is_empty() { "None".to_owned() } else { table(["ID", "Status"], rows) }
}

fn summary_table(summary: &JobSummary) -> String {
    let rows = summary.summary.iter().map(|(group, count)| {
        cells![group, count.queued, count.starting, count.running, count.failed, count.complete, count.lost]
    });
    table(["Task Group", "Queued", "Starting", "Running", "Failed", "Complete", "Lost"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::mock::decode;

    #[test]
    fn a_stopped_job_is_marked_as_stopping_or_stopped() {
        assert_eq!([status_text("dead", false), status_text("dead", true)], ["dead", "dead (stopped)"]);
        assert_eq!(status_text("running", true), "running (stopping)");
        let listed = job_table(&[decode(json!({ "ID": "web", "Stop": true, "Status": "dead" }))], false);
        assert!(listed.contains("  dead (stopped)  "), "{listed}");
    }

    #[test]
    fn parent_jobs_show_their_schedule_parameters_and_children() {
        let summary = decode(json!({ "NextPeriodicLaunch": "2026-03-02T00:00:00Z" }));
        let periodic = describe(&decode(json!({ "Periodic": {} })), &summary);
        assert!(periodic.contains("\nNext Periodic Launch = 2026-03-02T00:00:00Z"), "{periodic}");
        let parameters = json!({ "Payload": "required", "MetaRequired": ["day"], "MetaOptional": [] });
        let text = describe(&decode(json!({ "ParameterizedJob": parameters })), &JobSummary::default());
        assert!(text.ends_with("= required\nRequired Metadata = day\nOptional Metadata = <none>"), "{text}");
        let jobs = json!([{ "ID": "a/1", "ParentID": "a", "Status": "dead" }, { "ID": "a/b", "Status": "running" }]);
        assert_eq!(children_table(&decode::<Vec<_>>(jobs), "a"), "ID   Status\na/1  dead");
    }
}
