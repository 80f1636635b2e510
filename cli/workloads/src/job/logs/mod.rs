//! `meshctl job logs`: the output of all allocations of a job, each line with a prefix that says whose it is.
//!
//! ```text
//! allocation list (blocking query) ─┐
//! one thread per log ─► lines ──────┴─► bounded channel ─► main thread: starts readers, prints
//! ```

mod follow;
mod lines;
mod reader;
mod selection;

use anyhow::{Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, encode, is_forbidden};
use lines::Style;
use reader::{Reader, Start};
use selection::{Alloc, Filter, Job};
use std::io::{self, IsTerminal, Write};

const TAIL_LINES: u64 = 10;
const FOLLOWED_LOGS: u16 = 200;

#[derive(Args, Default)]
pub struct Options {
    /// Follow: start near the end, and keep printing new output, also of new allocations
    #[arg(short)]
    follow: bool,
    /// Start near the end
    #[arg(long)]
    tail: bool,
    /// Start this many lines before the end of each log [default: 10 with -f or -tail, or else at the beginning]
    #[arg(short, value_name = "LINES")]
    n: Option<u64>,
    /// Include allocations that have ended [default: the latest ones, if none is running]
    #[arg(long)]
    all: bool,
    /// Only this group
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Only this task
    #[arg(long, value_name = "NAME")]
    task: Option<String>,
    /// Only standard output
    #[arg(long)]
    stdout: bool,
    /// Only standard error
    #[arg(long)]
    stderr: bool,
    /// With -f: how many logs are followed at once; a task has two
    #[arg(long, value_name = "COUNT", default_value_t = FOLLOWED_LOGS, requires = "follow",
          value_parser = clap::value_parser!(u16).range(1..=2000))]
    max_logs: u16,
    /// The job ID
    pub id: String,
}

impl Options {
    pub fn of_job(id: &str, follow: bool, lines: Option<u64>) -> Self {
        Self { id: id.to_owned(), follow, n: lines, max_logs: FOLLOWED_LOGS, ..Self::default() }
    }
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let job_path = format!("/v1/job/{}", encode(&options.id));
    let filter = Filter {
        group: options.group.clone(),
        task: options.task.clone(),
        streams: match (options.stdout, options.stderr) {
            (true, false) => &["stdout"],
            (false, true) => &["stderr"],
            _ => &["stdout", "stderr"],
        },
    };
    filter.check(&endpoint.get::<Job>(&job_path)?)?;
    let list_path = format!("{job_path}/allocations");
    let allocs: Vec<Alloc> = endpoint.get(&list_path)?;
    let start =
        options.n.or((options.tail || options.follow).then_some(TAIL_LINES)).map_or(Start::Beginning, Start::Lines);
    let style = style_of_output();
    let selected = filter.select(&allocs, options.all);
    let result = if options.follow {
        let plan = follow::Plan::new(filter.clone(), &allocs, &selected, start, options.max_logs.into());
        follow::run(endpoint, &list_path, plan, allocs, style, None)
    } else {
        ensure!(!selected.is_empty(), "job `{}` has no such allocations; add -f to wait for them", options.id);
        let readers = selected.iter().flat_map(|alloc| filter.logs(alloc)).map(|log| Reader::new(log, start, style));
        print_once(endpoint, readers, &mut io::stdout())
    };
    // The reader of our output, such as `head`, has seen enough.
    result.or_else(|error| if is_output_closed(&error) { Ok(()) } else { Err(error) })
}

/// Prints the output of the job's current and coming allocations from its beginning, until `await_end` has returned.
pub fn follow_until(
    endpoint: &Endpoint,
    id: &str,
    await_end: impl FnOnce() -> Result<()> + Send + 'static,
) -> Result<()> {
    let filter = Filter { group: None, task: None, streams: &["stdout", "stderr"] };
    let list_path = format!("/v1/job/{}/allocations", encode(id));
    let allocs: Vec<Alloc> = endpoint.get(&list_path)?;
    // An allocation that has not reported yet has no logs, and is the current one all the same.
    let has_pending = allocs.iter().any(|alloc| !alloc.has_ended());
    let mut selected = filter.select(&allocs, false);
    selected.retain(|alloc| !(has_pending && alloc.has_ended()));
    let plan = follow::Plan::new(filter.clone(), &allocs, &selected, Start::Beginning, FOLLOWED_LOGS.into());
    match follow::run(endpoint, &list_path, plan, allocs, style_of_output(), Some(Box::new(await_end))) {
        Err(error) if is_forbidden(&error) => eprintln!("Warning: not showing the job's output: {error:#}"),
        Err(error) if !is_output_closed(&error) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    Ok(())
}

fn style_of_output() -> Style {
    let has_colors = io::stdout().is_terminal() && cli_base::client::env_var("NO_COLOR").is_none();
    if has_colors { Style::Colors } else { Style::Plain }
}

/// Prints one log after the other. One that cannot be read does not keep the others from being printed.
fn print_once(endpoint: &Endpoint, readers: impl Iterator<Item = Reader>, out: &mut impl Write) -> Result<()> {
    let mut failed = 0;
    for mut reader in readers {
        let mut print = |text: String| out.write_all(text.as_bytes()).map_err(|error| OutputError(error).into());
        match reader.read(endpoint, reader::Until::Now, &mut print) {
            Err(error) if error.is::<OutputError>() || is_forbidden(&error) => return Err(error),
            Err(error) => {
                eprintln!("failed to read {}: {error:#}", reader.log);
                failed += 1;
            }
            Ok(()) => {}
        }
    }
    ensure!(
        failed == 0,
        "{failed} of the job's logs could not be read; `meshctl node status` shows whether their nodes are up"
    );
    Ok(())
}

#[derive(Debug, thiserror::Error)]
#[error("failed to write the output")]
struct OutputError(#[source] io::Error);

fn is_output_closed(error: &anyhow::Error) -> bool {
    error.downcast_ref::<OutputError>().is_some_and(|error| error.0.kind() == io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::selection::tests::{ALL, alloc};
    use super::*;
    use cli_base::client::mock::recording_api_with;

    #[test]
    fn a_log_that_cannot_be_read_fails_the_command_but_not_the_others() {
        let (endpoint, _) = recording_api_with(&[
            ("500 Internal Server Error", "no path to the node"),
            ("404 Not Found", "no log files"),
            ("200 OK", r#"{"File":"app.stdout.0","Offset":3,"Data":"aGkK"}"#),
            ("200 OK", ""),
        ]);
        let logs = [alloc("a", "running"), alloc("b", "running")].map(|alloc| ALL.logs(&alloc));
        let readers = logs.into_iter().flatten().map(|log| Reader::new(log, Start::Beginning, Style::Plain));
        let mut out = Vec::new();
        let error = print_once(&endpoint, readers, &mut out).unwrap_err().to_string();
        assert!(error.starts_with("1 of the job's logs"), "{error}");
        assert_eq!(String::from_utf8(out).unwrap(), "b web[0] app stdout | hi\n");
    }
}
