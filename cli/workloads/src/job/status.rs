//! `meshctl job status`, `allocs` and `inspect`.

use super::fields::{status_text, submit_date};
use super::{job_path, regions};
use crate::alloc::status::alloc_table;
use crate::{deployment, eval, health, placement};
use anyhow::{Context, Result};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{self, Reply, columns, key_values, or_empty, or_placeholder, print_json, row, table, time};
use cli_base::wording;
use nomad_api::VolumeClaim;
use nomad_api::replies::{JobHealth, JobHealthStub, JobSubmissionResponse};
use nomad_api::{AllocationListStub, Evaluation, Job, JobChildrenSummary, JobListStub, JobSummary};
use ordered::CollectMap;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The longest cause in a table. `job status ID` prints all of it.
const CAUSE_CHARS_MAX: usize = 200;

/// The states of jobs, by namespace and id.
type States = BTreeMap<(String, String), JobHealthStub>;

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
    pub(super) id: Option<String>,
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
        if jobs.is_empty() {
            return "No running jobs".to_owned();
        }
        job_table(&jobs, &states(endpoint, ""), endpoint.is_all_namespaces())
    })
}

pub fn allocs(endpoint: &Endpoint, id: &str, json: bool) -> Result<()> {
    endpoint
        .get::<Reply<Vec<AllocationListStub>>>(&job_path(id, "/allocations"))?
        .print(json, |allocs| if allocs.is_empty() { "No allocations placed".to_owned() } else { alloc_table(&allocs) })
}

/// Prints the job as JSON: bare, or inside the object that `job run -json` takes.
pub fn inspect(endpoint: &Endpoint, id: &str, version: Option<u64>, bare: bool) -> Result<()> {
    let job: Value = match version {
        Some(version) => super::history::read_version(endpoint, id, version)?,
        None => endpoint.get(&job_path(id, ""))?,
    };
    print_json(&if bare { job } else { json!({ "Job": job }) });
    Ok(())
}

/// Prints the file that a job was submitted as.
pub(crate) fn inspect_source(endpoint: &Endpoint, id: &str, version: Option<u64>, with_variables: bool) -> Result<()> {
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

/// The job's state and causes, if the server has them.
pub(super) fn read_health(endpoint: &Endpoint, id: &str) -> Option<JobHealth> {
    health::read(endpoint, &format!("/v1/mesh/job/{}/health", encode(id)))
}

/// Empty under the name `nomad`, whose tables have Nomad's columns.
fn states(endpoint: &Endpoint, prefix: &str) -> States {
    let path = wording::pick(Some(format!("/v1/mesh/jobs/health?prefix={}", encode(prefix))), None);
    let stubs: Vec<JobHealthStub> = path.and_then(|path| health::read(endpoint, &path)).unwrap_or_default();
    stubs.into_iter().map(|stub| ((stub.namespace.clone(), stub.id.clone()), stub)).collect_map()
}

/// Appends the columns for state and cause to a table that has a heading and a row for each of `jobs`.
fn add_states<'a>(rows: &mut [Vec<String>], jobs: impl Iterator<Item = &'a JobListStub>, states: &States) {
    let Some((heading, rows)) = rows.split_first_mut().filter(|_| !states.is_empty()) else { return };
    heading.extend(row(["State", "Cause"]));
    for (row, job) in rows.iter_mut().zip(jobs) {
        let Some(JobHealthStub { state, cause, .. }) = states.get(&(job.namespace.clone(), job.id.clone())) else {
            continue;
        };
        row.extend([state.clone(), usertext::shorten(cause, CAUSE_CHARS_MAX).into_owned()]);
    }
}

fn job_table(jobs: &[JobListStub], states: &States, with_namespaces: bool) -> String {
    let mut rows = vec![row(["ID", "Namespace", "Type", "Priority", "Status", "Submit Date"])];
    for job in jobs {
        let status = status_text(&job.status, job.stop);
        rows.push(cells![job.id, job.namespace, job.kind, job.priority, status, time(job.submit_time)].into());
    }
    add_states(&mut rows, jobs.iter(), states);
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
    let job: Job = reply.decode()?;
    let summary: JobSummary = endpoint.get(&job_path(id, "/summary"))?;
    let health = read_health(endpoint, id);
    println!("{}", describe(&job, &summary, wording::pick(health.as_ref(), None)));
    if options.short {
        return Ok(());
    }
    println!();
    let JobHealth { causes, omitted_causes, analyses, .. } = health.unwrap_or_default();
    health::print(&health::sections(endpoint, &causes, omitted_causes, &analyses));
    if job.multiregion.is_some() {
        println!("Regions\n{}\n", regions::table(&regions::read(endpoint, id)?));
    }
    print_volumes(endpoint, id);
    if job.periodic.is_some() || job.parameterized_job.is_some() {
        let parent = job.id.unwrap_or_default();
        let jobs: Vec<JobListStub> = endpoint.get(&format!("/v1/jobs?prefix={}", encode(&format!("{parent}/"))))?;
        let JobChildrenSummary { pending, running, dead } = summary.children;
        let of_dispatched = wording::pick(None, job.parameterized_job.as_ref());
        let (counts, list) = of_dispatched.map_or(("Children", "Launched"), |_| ("Parameterized", "Dispatched"));
        println!("{counts} Job Summary\n{}\n", table(["Pending", "Running", "Dead"], [cells![pending, running, dead]]));
        println!("{list} Jobs\n{}", children_table(&jobs, &states(endpoint, &format!("{parent}/")), &parent));
        return Ok(());
    }
    println!("Summary\n{}\n", summary_table(&summary));
    if job
        .task_groups
        .iter()
        .flatten()
        .any(|group| group.scaling.as_ref().is_some_and(|scaling| scaling.auto.is_some()))
    {
        println!("{}\n", super::autoscaling::describe(endpoint, id)?);
    }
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

/// Where the job's data is, and whether it is backed up. Scripts read Nomad's output, and a token may not see volumes.
fn print_volumes(endpoint: &Endpoint, id: &str) {
    if wording::pick(false, true) {
        return;
    }
    let claims: Vec<VolumeClaim> =
        endpoint.get(&format!("/v1/volumes/claims?system=true&job_id={}", encode(id))).unwrap_or_default();
    if claims.is_empty() {
        return;
    }
    println!("Volumes\n{}", crate::volume_status::claim_table(&claims));
    for problem in crate::volume_status::backup_problems(endpoint, &claims) {
        println!("{problem}");
    }
    println!();
}

fn describe(job: &Job, summary: &JobSummary, health: Option<&JobHealth>) -> String {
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
    ];
    fields.extend(health.map(|health| ("State", state_text(health))));
    fields.extend(fields!["Periodic" => job.periodic.is_some(), "Parameterized" => job.parameterized_job.is_some()]);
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

fn state_text(JobHealth { state, healthy, desired, .. }: &JobHealth) -> String {
    if healthy < desired { format!("{state} ({healthy} of {desired} allocations healthy)") } else { state.clone() }
}

/// The jobs that a periodic or parameterized job has launched.
fn children_table(jobs: &[JobListStub], states: &States, parent: &str) -> String {
    let children = jobs.iter().filter(|job| job.parent_id == parent);
    let mut rows = vec![row(["ID", "Status"])];
    rows.extend(children.clone().map(|job| cells![job.id, status_text(&job.status, job.stop)].into()));
    add_states(&mut rows, children, states);
    if rows.len() == 1 { "None".to_owned() } else { columns(&rows) }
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
    use cli_base::client::mock::decode;

    #[test]
    fn a_stopped_job_is_marked_as_stopping_or_stopped() {
        assert_eq!([status_text("dead", false), status_text("dead", true)], ["dead", "dead (stopped)"]);
        assert_eq!(status_text("running", true), "running (stopping)");
        let listed =
            job_table(&[decode(json!({ "ID": "web", "Stop": true, "Status": "dead" }))], &States::new(), false);
        assert!(listed.contains("  dead (stopped)  "), "{listed}");
    }

    #[test]
    fn state_and_cause_follow_the_columns_that_scripts_know() {
        let job = |namespace| json!({ "ID": "web", "Namespace": namespace, "Type": "service", "Status": "running" });
        let stub = decode(json!({ "State": "Failed", "Cause": "task `a` printed \u{1b}[2J" }));
        let states = States::from([(("team".to_owned(), "web".to_owned()), stub)]);
        let expected = "ID   Type     Priority  Status   Submit Date  State   Cause\n\
                        web  service  0         running  N/A\n\
                        web  service  0         running  N/A          Failed  task `a` printed \\u001b[2J";
        assert_eq!(job_table(&[decode(job("default")), decode(job("team"))], &states, false), expected);
    }

    #[test]
    fn parent_jobs_show_their_schedule_parameters_and_children() {
        let summary = decode(json!({ "NextPeriodicLaunch": "2026-03-02T00:00:00Z" }));
        let periodic = describe(&decode(json!({ "Periodic": {} })), &summary, None);
        assert!(periodic.contains("\nNext Periodic Launch = 2026-03-02T00:00:00Z"), "{periodic}");
        let parameters = json!({ "Payload": "required", "MetaRequired": ["day"], "MetaOptional": [] });
        let text = describe(&decode(json!({ "ParameterizedJob": parameters })), &JobSummary::default(), None);
        assert!(text.ends_with("= required\nRequired Metadata = day\nOptional Metadata = <none>"), "{text}");
        let jobs = json!([{ "ID": "a/1", "ParentID": "a", "Status": "dead" }, { "ID": "a/b", "Status": "running" }]);
        assert_eq!(children_table(&decode::<Vec<_>>(jobs), &States::new(), "a"), "ID   Status\na/1  dead");
    }
}
