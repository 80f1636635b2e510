//! `meshctl job restart`. With any of Nomad's flags, and always under the name `nomad`, it restarts or reschedules the
//! job's allocations batch by batch. Otherwise the servers replace them in a deployment.

use super::status::read_health;
use super::{create_eval, job_path, register};
use crate::placement::failures;
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum};
use cli_base::client::{Endpoint, encode, is_not_found};
use cli_base::output::{short_id, timestamp};
use cli_base::program::Program;
use cli_base::prompt;
use nomad_api::replies::AllocStopResponse;
use nomad_api::{Allocation, AllocationListStub, Evaluation, Job};
use ordered::SharedSort;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a queued restart is explained, which costs the servers more than a poll.
const POLLS_PER_EXPLANATION: u64 = 10;
const NOTHING_RUNS: &str = "nothing was restarted, because no such allocation runs; see `meshctl job status`";
/// Each allocation of a batch has a thread and a connection, so larger batches are worked off in parts of this size.
const PARALLEL_MAX: usize = 64;

#[derive(Args)]
pub struct Options {
    /// Return immediately instead of monitoring the deployment
    #[arg(long, conflicts_with = "Batches")]
    detach: bool,
    #[command(flatten)]
    batches: Batches,
    /// The job ID
    pub(super) id: String,
}

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Restarting in place, in batches")]
struct Batches {
    /// How many allocations to restart at once, or a percentage of them such as 25% [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = BatchSize::parse)]
    batch_size: Option<BatchSize>,
    /// The pause between batches, such as 30s, or `ask`
    #[arg(long, value_name = "DURATION", value_parser = BatchWait::parse)]
    batch_wait: Option<BatchWait>,
    /// Only allocations of this group; may be repeated
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Only this task; may be repeated [default: all running tasks]
    #[arg(long = "task", value_name = "NAME", conflicts_with_all = ["all_tasks", "reschedule"])]
    tasks: Vec<String>,
    /// Also run the tasks that have ended again, in the order of their lifecycle
    #[arg(long)]
    all_tasks: bool,
    /// Stop the allocations and wait for their replacements, which may be on other nodes
    #[arg(long)]
    reschedule: bool,
    /// With -reschedule, do not wait for `shutdown_delay`; restarts in place never do
    #[arg(long)]
    no_shutdown_delay: bool,
    /// What to do after a batch with errors; `ask` goes on with -yes, and fails without a terminal [default: ask]
    #[arg(long, value_name = "ACTION", value_enum)]
    on_error: Option<OnError>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum BatchSize {
    Count(usize),
    Percent(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum BatchWait {
    For(Duration),
    Ask,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum OnError {
    Ask,
    Fail,
}

pub fn run(endpoint: &Endpoint, Options { detach, batches, id }: &Options) -> Result<ExitCode> {
    if Program::current() == Program::Meshctl && *batches == Batches::default() || *detach {
        let eval_id = create_eval(endpoint, &format!("/v1/mesh/job/{}/restart", encode(id)), &json!({}))?;
        let code = register::monitor_eval_and_deployment(endpoint, &eval_id, *detach)?;
        if !detach && code == ExitCode::SUCCESS {
            let version = endpoint.get::<Job>(&job_path(id, ""))?.version;
            let all: Vec<AllocationListStub> = endpoint.get(&job_path(id, "/allocations"))?;
            let is_affected = |alloc: &AllocationListStub| {
                Some(alloc.job_version) == version
                    || (alloc.desired_status == "run" && alloc.client_status == "running")
            };
            ensure!(all.iter().any(is_affected), NOTHING_RUNS);
        }
        return Ok(code);
    }
    let job: Job = endpoint.get(&job_path(id, ""))?;
    batches.check(&job)?;
    let all: Vec<AllocationListStub> = endpoint.get(&job_path(id, "/allocations"))?;
    let restart = Restart { endpoint, options: batches, before: &all };
    restart.run(&batches.select(&all)).map(|()| ExitCode::SUCCESS)
}

impl BatchSize {
    fn parse(text: &str) -> Result<Self> {
        let size = match text.strip_suffix('%') {
            Some(percent) => percent.parse().ok().filter(|percent| (1..=100).contains(percent)).map(Self::Percent),
            None => text.parse().ok().filter(|count| *count > 0).map(Self::Count),
        };
        size.context("expected a number from 1, or a percentage from 1% to 100%")
    }

    fn of(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (total * percent).div_ceil(100).max(1),
        }
    }
}

impl BatchWait {
    fn parse(text: &str) -> Result<Self> {
        Ok(if text == "ask" { Self::Ask } else { Self::For(usertext::scalar::duration(text)?) })
    }
}

impl Batches {
    /// Checks everything that can be known before the first allocation is touched.
    fn check(&self, job: &Job) -> Result<()> {
        let can_ask = prompt::assumes_yes() || prompt::is_interactive();
        ensure!(self.batch_wait != Some(BatchWait::Ask) || can_ask, "-batch-wait=ask needs a terminal; set a duration");
        ensure!(
            !self.reschedule || job.kind.as_deref() != Some("sysbatch"),
            "allocations of sysbatch jobs are not rescheduled; leave out -reschedule"
        );
        let groups = || job.task_groups.iter().flatten();
        let unknown = self.groups.iter().filter(|name| !groups().any(|group| group.name.as_ref() == Some(name)));
        let mut problems: Vec<String> = unknown.map(|name| format!("Group {name:?} not found in the job")).collect();
        let selected = groups().filter(|group| self.has_group(group.name.as_deref().unwrap_or_default()));
        let tasks: Vec<_> = selected.flat_map(|group| group.tasks.iter().flatten()).map(|task| &task.name).collect();
        let unknown = self.tasks.iter().filter(|name| !tasks.iter().any(|task| task.as_ref() == Some(name)));
        problems.extend(unknown.map(|name| format!("Task {name:?} not found in the selected groups")));
        // Nomad restarts what it finds.
        ensure!(problems.is_empty() || Program::current() == Program::Nomad, "{}", problems.join("\n"));
        problems.iter().for_each(|problem| eprintln!("Warning: {problem}"));
        Ok(())
    }

    fn has_group(&self, name: &str) -> bool {
        self.groups.is_empty() || self.groups.iter().any(|group| group == name)
    }

    /// The allocations to restart, ordered by name.
    fn select<'a>(&self, all: &'a [AllocationListStub]) -> Vec<&'a AllocationListStub> {
        let is_selected = |alloc: &&AllocationListStub| {
            (alloc.desired_status.as_str(), alloc.client_status.as_str()) == ("run", "running")
                && self.has_group(&alloc.task_group)
                && (self.tasks.is_empty() || self.tasks_of(alloc).next().is_some())
        };
        let mut selected: Vec<_> = all.iter().filter(is_selected).collect();
        selected.shared_sort_by_key(|alloc| (&alloc.task_group, alloc.name.len(), &alloc.name, &alloc.id));
        selected
    }

    /// The tasks named by `-task` that the allocation has.
    fn tasks_of<'a>(&'a self, alloc: &'a AllocationListStub) -> impl Iterator<Item = &'a String> {
        alloc.task_states.iter().flat_map(|states| states.keys()).filter(|name| self.tasks.contains(name))
    }
}

struct Restart<'a> {
    endpoint: &'a Endpoint,
    options: &'a Batches,
    /// The job's allocations when the command began.
    before: &'a [AllocationListStub],
}

impl Restart<'_> {
    fn run(&self, allocs: &[&AllocationListStub]) -> Result<()> {
        if allocs.is_empty() {
            ensure!(Program::current() == Program::Nomad, NOTHING_RUNS);
            println!("No allocations to restart");
            return Ok(());
        }
        let size = self.options.batch_size.unwrap_or(BatchSize::Count(1)).of(allocs.len());
        let count = allocs.len().div_ceil(size);
        let mut wait = self.options.batch_wait;
        let mut failed = 0;
        println!("==> {}: Restarting {} allocations", timestamp(), allocs.len());
        for (number, batch) in (1..).zip(allocs.chunks(size)) {
            println!("==> {}: Restarting batch {number} of {count}", timestamp());
            let errors: Vec<_> = batch.chunks(PARALLEL_MAX).flat_map(|part| self.restart_all(part)).collect();
            errors.iter().for_each(|error| eprintln!("    {}: {error:#}", timestamp()));
            failed += errors.len();
            if number < count {
                let goes_on = (errors.is_empty() || self.goes_on_after_error()?) && pause(&mut wait)?;
                ensure!(goes_on, "job restart stopped after batch {number} of {count}");
            }
        }
        ensure!(failed == 0, "job restart finished with errors: {failed} of {} allocations failed", allocs.len());
        println!("==> {}: Job restart finished\n\nJob restarted successfully!", timestamp());
        Ok(())
    }

    fn goes_on_after_error(&self) -> Result<bool> {
        let may_ask =
            self.options.on_error != Some(OnError::Fail) && (prompt::assumes_yes() || prompt::is_interactive());
        Ok(may_ask && prompt::confirm("Ignore the errors above and proceed with the next batch?")?)
    }

    fn restart_all(&self, allocs: &[&AllocationListStub]) -> Vec<anyhow::Error> {
        let one = |alloc: &AllocationListStub| {
            let outcome = if self.options.reschedule { self.reschedule(alloc) } else { self.restart_in_place(alloc) };
            outcome.with_context(|| format!("failed to restart allocation {:?}", short_id(&alloc.id)))
        };
        thread::scope(|scope| {
            let threads: Vec<_> = allocs.iter().map(|alloc| scope.spawn(move || one(alloc))).collect();
            let outcomes = threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("panicked"))));
            outcomes.filter_map(Result::err).collect()
        })
    }

    fn restart_in_place(&self, stub: &AllocationListStub) -> Result<()> {
        let read = || self.endpoint.get::<Allocation>(&format!("/v1/allocation/{}", stub.id));
        let before = read()?;
        let named: Vec<&String> = self.options.tasks_of(stub).collect();
        let id = short_id(&stub.id);
        let group = &stub.task_group;
        println!("    {}: Restarting tasks in allocation {id:?} for group {group:?}", timestamp());
        let requests = if named.is_empty() { vec![""] } else { named.iter().map(|name| name.as_str()).collect() };
        let mut is_queued = false;
        for task in requests {
            let request = json!({ "TaskName": task, "AllTasks": self.options.all_tasks });
            if self.queue(stub, &request)? {
                is_queued = true;
            } else {
                self.endpoint.put::<IgnoredAny>(&format!("/v1/client/allocation/{}/restart", stub.id), &request)?;
            }
        }
        self.wait_until(stub, is_queued, || {
            let now = read()?;
            // A start-first group replaces its only allocation, and stops it once the replacement is healthy.
            let is_replaced = is_queued && now.desired_status == "stop" && !now.next_allocation.is_empty();
            Ok(is_replaced || has_restarted(&before, &now, &named)?)
        })
    }

    /// Asks for a restart that waits for the job's limits. Returns `false` if the caller has to act itself.
    fn queue(&self, stub: &AllocationListStub, request: &Value) -> Result<bool> {
        match self.endpoint.put::<Value>(&format!("/v1/client/allocation/{}/queue-restart", stub.id), request) {
            Ok(reply) => Ok(reply["Queued"] == true),
            // Nomad does not have the route.
            Err(error) if is_not_found(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Polls until `is_done`. For a queued restart it says what that waits for, and fails if restarts have halted.
    fn wait_until(&self, stub: &AllocationListStub, is_queued: bool, is_done: impl Fn() -> Result<bool>) -> Result<()> {
        let mut told = String::new();
        for polls in 1_u64.. {
            if is_done()? {
                break;
            }
            thread::sleep(POLL_INTERVAL);
            if !is_queued || polls % POLLS_PER_EXPLANATION != 0 {
                continue;
            }
            let causes = read_health(self.endpoint, &stub.job_id).map(|health| health.causes).unwrap_or_default();
            let Some(cause) = causes
                .iter()
                .find(|cause| ["gate", "preparation"].contains(&&*cause.kind) && cause.group == stub.task_group)
            else {
                continue;
            };
            ensure!(cause.severity != "error", "{}; it stays queued", cause.message);
            if cause.message != told {
                println!("    {}: {}", timestamp(), cause.message);
                told.clone_from(&cause.message);
            }
        }
        Ok(())
    }

    fn reschedule(&self, old: &AllocationListStub) -> Result<()> {
        println!("    {}: Rescheduling allocation {:?} for group {:?}", timestamp(), short_id(&old.id), old.task_group);
        let path = format!("/v1/allocation/{}/stop?no_shutdown_delay={}", old.id, self.options.no_shutdown_delay);
        let is_queued = self.queue(old, &json!({ "Reschedule": true }))?;
        if is_queued {
            self.wait_until(old, is_queued, || {
                let now: Allocation = self.endpoint.get(&format!("/v1/allocation/{}", old.id))?;
                Ok(now.desired_status != "run" || !matches!(now.client_status.as_str(), "pending" | "running"))
            })?;
        }
        if !is_queued || self.options.no_shutdown_delay {
            self.endpoint.put::<AllocStopResponse>(&path, &json!({}))?;
        }
        loop {
            let all: Vec<AllocationListStub> = self.endpoint.get(&job_path(&old.job_id, "/allocations"))?;
            match self.replacement(old, &all).map(|new| (short_id(&new.id), new.client_status.as_str())) {
                Some((id, "running" | "complete")) => {
                    println!("    {}: Allocation {:?} replaced by {id:?}", timestamp(), short_id(&old.id));
                    return Ok(());
                }
                Some((_, "pending")) => {}
                Some((id, status)) => bail!("its replacement {id:?} is {status}; see `meshctl alloc status {id}`"),
                // Until the allocation has ended, its replacement may be waiting for its ports or volumes.
                None if all.iter().any(|alloc| alloc.id == old.id && alloc.client_status == "running") => {}
                None => self.check_replaceable(old)?,
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn replacement<'a>(
        &self,
        old: &AllocationListStub,
        all: &'a [AllocationListStub],
    ) -> Option<&'a AllocationListStub> {
        let replaces = |alloc: &&AllocationListStub| {
            alloc.name == old.name
                && (old.job_type != "system" || alloc.node_id == old.node_id)
                && self.before.iter().all(|known| known.id != alloc.id)
        };
        all.iter().filter(replaces).max_by_key(|alloc| alloc.create_index)
    }

    /// Fails if the scheduler, given a moment to use what the allocation has freed, places no replacement.
    fn check_replaceable(&self, old: &AllocationListStub) -> Result<()> {
        thread::sleep(5 * POLL_INTERVAL);
        let evals: Vec<Evaluation> = self.endpoint.get(&job_path(&old.job_id, "/evaluations"))?;
        let all: Vec<AllocationListStub> = self.endpoint.get(&job_path(&old.job_id, "/allocations"))?;
        if self.replacement(old, &all).is_some() || evals.iter().any(|eval| eval.status == "pending") {
            return Ok(());
        }
        let newest = evals.iter().max_by_key(|eval| eval.modify_index);
        bail!("no replacement was placed\n{}", failures(newest.and_then(|eval| eval.failed_tg_allocs.as_ref())))
    }
}

/// Whether the tasks that ran `before` have started again. `named`: only these, unless it is empty.
fn has_restarted(before: &Allocation, now: &Allocation, named: &[&String]) -> Result<bool> {
    ensure!(
        now.desired_status == "run" && matches!(now.client_status.as_str(), "pending" | "running" | "complete"),
        "it is {}: {}",
        if now.desired_status == "run" { &now.client_status } else { "being stopped" },
        now.client_description
    );
    let restarted = before.task_states.iter().filter(|(name, _)| named.is_empty() || named.contains(name));
    let mut restarted = restarted.filter(|(_, old)| old.state == "running");
    Ok(restarted.all(|(name, old)| {
        now.task_states.get(name).is_none_or(|new| match new.state.as_str() {
            "running" => new.started_at != old.started_at,
            "dead" => !new.failed && (new.started_at != old.started_at || now.client_status == "complete"),
            _ => false,
        })
    }))
}

/// Waits before the next batch. Returns whether to go on. A duration as the answer applies to all further batches.
fn pause(wait: &mut Option<BatchWait>) -> Result<bool> {
    while *wait == Some(BatchWait::Ask) && !prompt::assumes_yes() {
        match prompt::ask("Proceed with the next batch? [Y/n/<wait duration>]")?.as_str() {
            "" | "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            answer => *wait = BatchWait::parse(answer).ok().or(*wait),
        }
    }
    if let Some(BatchWait::For(duration)) = *wait {
        println!(
            "==> {}: Waiting {} before restarting the next batch",
            timestamp(),
            humantime::format_duration(duration)
        );
        thread::sleep(duration);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::{decode, recording_api_with};

    fn stub(name: &str, status: &str, task: &str) -> AllocationListStub {
        let group = name.split('[').next();
        decode(json!({
            "ID": name, "Name": name, "TaskGroup": group, "DesiredStatus": "run", "ClientStatus": status,
            "TaskStates": { task: {} },
        }))
    }

    #[test]
    fn percentages_are_rounded_up() {
        let sizes = ["3", "25%", "1%", "100%", "0", "0%", "101%", "-1", "1.5"];
        let of_ten = sizes.map(|text| BatchSize::parse(text).ok().map(|size| size.of(10)));
        assert_eq!(of_ten, [Some(3), Some(3), Some(1), Some(10), None, None, None, None, None]);
    }

    #[test]
    fn running_allocations_of_the_named_groups_and_tasks_are_selected() {
        let all = [
            stub("web[10]", "running", "app"),
            stub("web[2]", "running", "app"),
            stub("web[3]", "failed", "app"),
            stub("db[0]", "running", "postgres"),
        ];
        let names = |batches: Batches| batches.select(&all).iter().map(|alloc| alloc.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(Batches::default()), ["db[0]", "web[2]", "web[10]"]);
        assert_eq!(names(Batches { groups: vec!["db".into()], ..Batches::default() }), ["db[0]"]);
        assert_eq!(names(Batches { tasks: vec!["app".into()], ..Batches::default() }), ["web[2]", "web[10]"]);
    }

    #[test]
    fn a_restart_is_over_when_the_task_has_started_again() {
        let alloc = |status: &str, state: &str, started: &str| -> Allocation {
            let tasks = json!({ "app": { "State": state, "StartedAt": started }, "init": { "State": "dead" } });
            decode(json!({ "DesiredStatus": "run", "ClientStatus": status, "TaskStates": tasks }))
        };
        let check = |now| has_restarted(&alloc("running", "running", "1"), &now, &[]).ok();
        assert_eq!(check(alloc("running", "running", "1")), Some(false));
        assert_eq!(check(alloc("pending", "pending", "1")), Some(false));
        assert_eq!(check(alloc("running", "running", "2")), Some(true));
        assert_eq!(check(alloc("failed", "dead", "2")), None);
    }

    #[test]
    fn an_error_keeps_later_batches_from_being_touched() {
        let (endpoint, requests) =
            recording_api_with(&[("200 OK", "{}"), ("200 OK", "{}"), ("500 Internal Server Error", "no path")]);
        let all = [stub("a", "running", "app"), stub("b", "running", "app")];
        let options = Batches { on_error: Some(OnError::Fail), ..Batches::default() };
        let error = Restart { endpoint: &endpoint, options: &options, before: &all }.run(&options.select(&all));
        assert_eq!(error.unwrap_err().to_string(), "job restart stopped after batch 1 of 2");
        assert!(requests.iter().last().is_some_and(|text| text.starts_with("PUT /v1/client/allocation/a/restart")));
    }
}
