//! A job is one process that runs tests: a whole test program, or one module of the labs.

use super::program::{Program, Test};
use crate::build::root;
use crate::costs::{self, Cost};
use crate::setup;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fmt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

/// The program with the tests in network namespaces. Each of its modules is a job.
pub(super) const LABS: &str = "labs";

/// The programs and lab modules that take longest, in that order. They start first, so that none runs alone at the end.
const LONGEST: [&str; 28] = [
    "dataplane",
    "networks",
    "chaos",
    "cluster",
    "alb",
    "addresses",
    "autoscaling",
    "zero",
    "manual",
    "compose",
    "repairs",
    "essentials",
    "traffic",
    "mesh",
    "federation",
    "tasks",
    "containers",
    "dev",
    "stress",
    "aws_groups",
    "volumes",
    "connect",
    "vault",
    "servers",
    "ingress",
    "connected_udp",
    "host_networks",
    "task_api",
];

/// A job that takes longer has a test that hangs. The longest needs less than half of this.
const TIME_LIMIT: Duration = Duration::from_secs(1200);

/// How much of a failed job's output is repeated after all jobs. Some CI services keep only the end of a long log.
const EXCERPT_LINES_MAX: usize = 60;
const EXCERPT_LINE_BYTES_MAX: usize = 400;

/// Property tests get a fixed seed, so that a result can be repeated. Under `cargo test` they draw a new one.
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";

const TEST_THREADS: &str = "RUST_TEST_THREADS";
/// Tests with needs start whole clusters or containers. With a job for each core, two of them in a job fill the machine.
const THREADS_WITH_NEEDS: usize = 2;
/// The tests of the program `cluster` mostly wait for elections and timeouts.
const THREADS_OF_CLUSTER: usize = 4;

#[derive(Debug, PartialEq)]
pub(super) struct Job {
    pub program: Program,
    /// `None` for the whole program.
    pub module: Option<String>,
    pub tests: Vec<Test>,
}

/// The results of one or more jobs.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Tally {
    pub passed: usize,
    /// A line for each failed test, and for each job that failed without naming a test.
    pub failures: Vec<String>,
    /// The output of the failed jobs, without the lines of tests that passed.
    pub failure_output: String,
    pub costs: Vec<Cost>,
}

impl Job {
    /// The jobs that together run these tests of a program.
    pub fn split(program: &Program, tests: Vec<Test>) -> Vec<Job> {
        let mut by_module: BTreeMap<Option<String>, Vec<Test>> = BTreeMap::new();
        for test in tests {
            let module = test.name.split("::").next().filter(|_| program.is(LABS));
            by_module.entry(module.map(str::to_owned)).or_default().push(test);
        }
        by_module.into_iter().map(|(module, tests)| Job { program: program.clone(), module, tests }).collect()
    }

    /// Jobs with a lower rank start first.
    pub fn rank(&self) -> impl Ord + use<> {
        let position = LONGEST.iter().position(|name| match &self.module {
            Some(module) => module == name,
            None => self.program.is(name),
        });
        (position.unwrap_or(LONGEST.len()), self.program.is_unit_tests)
    }

    /// Runs the job, and prints its output at the end, so that concurrent jobs do not mix their lines.
    pub fn run(&self, harness_arguments: &[String]) -> Tally {
        match self.execute(harness_arguments) {
            Ok((status, output, cost)) => {
                println!("     Running {self} ({:.1} s)\n{output}", cost.elapsed.as_secs_f64());
                Tally { costs: vec![cost], ..Tally::of(&self.to_string(), status, &output) }
            }
            Err(error) => Tally { failures: vec![format!("{self}: {error:#}")], ..Tally::default() },
        }
    }

    /// `None` for the harness's default, which is one for each core.
    fn threads(&self) -> Option<usize> {
        if self.program.is("cluster") {
            return Some(THREADS_OF_CLUSTER);
        }
        self.tests.iter().any(|test| !test.condition.needs.is_empty()).then_some(THREADS_WITH_NEEDS)
    }

    /// Returns the exit status, which is `None` if the process was killed at the time limit, the output and the cost.
    fn execute(&self, harness_arguments: &[String]) -> Result<(Option<ExitStatus>, String, Cost)> {
        let Program { path, package, .. } = &self.program;
        let mut command = Command::new(path);
        command.args(["--include-ignored", "--exact"]).args(self.tests.iter().map(|test| &test.name));
        // The harness refuses a flag that is given twice.
        command.args(harness_arguments.iter().filter(|argument| *argument != "--exact"));
        if let Some(threads) = self.threads() {
            command.env(TEST_THREADS, std::env::var_os(TEST_THREADS).unwrap_or(threads.to_string().into()));
        }
        command.env("PATH", setup::search_path());
        // Where RUST_BACKTRACE is set, every `meshctl` that fails, as those that poll do, would spend 0.4 s on a backtrace.
        command.env("RUST_LIB_BACKTRACE", std::env::var_os("RUST_LIB_BACKTRACE").unwrap_or("0".into()));
        command.current_dir(package).env("CARGO_MANIFEST_DIR", package).stdin(Stdio::null());
        command.env(PROPTEST_SEED, std::env::var_os(PROPTEST_SEED).unwrap_or("1".into()));
        // A file, because a pipe would stay open as long as any process that a test has left behind.
        let output = tempfile::NamedTempFile::new()?;
        command.stdout(output.as_file().try_clone()?).stderr(output.as_file().try_clone()?);
        let child = command.spawn().with_context(|| format!("failed to start {}", path.display()))?;
        let (status, cost) = costs::wait(&self.to_string(), child, TIME_LIMIT)?;
        Ok((status, String::from_utf8_lossy(&std::fs::read(output.path())?).into_owned(), cost))
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = &self.program.source;
        write!(f, "{}", source.strip_prefix(root()).unwrap_or(source).display())?;
        match &self.module {
            Some(module) => write!(f, " {module}"),
            None => Ok(()),
        }
    }
}

impl Tally {
    pub fn add(&mut self, other: Tally) {
        self.passed += other.passed;
        self.costs.extend(other.costs);
        self.failures.extend(other.failures);
        self.failure_output.push_str(&other.failure_output);
    }

    /// Reads the output of Rust's test harness. Only the exit status decides whether the job has failed.
    fn of(job: &str, status: Option<ExitStatus>, output: &str) -> Tally {
        // The last summary counts: a test may start its own program again.
        let summary = output.lines().rfind(|line| line.starts_with("test result: ")).unwrap_or_default();
        let failed_tests = output.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
        let mut failures: Vec<String> = failed_tests.map(|test| format!("{job}: {test}")).collect();
        match status {
            None => failures.push(format!("{job}: killed after {TIME_LIMIT:?}")),
            Some(status) if status.success() => failures.clear(),
            Some(status) if failures.is_empty() => failures.push(format!("{job}: {status}")),
            Some(_) => {}
        }
        let failure_output = if failures.is_empty() { String::new() } else { excerpt(job, output) };
        Tally { passed: number_before(" passed;", summary), failures, failure_output, costs: Vec::new() }
    }
}

/// The end of a job's output, shortened.
fn excerpt(job: &str, output: &str) -> String {
    let lines: Vec<&str> = output.lines().filter(|line| !line.is_empty() && !line.contains(" ... ok")).collect();
    let last = lines[lines.len().saturating_sub(EXCERPT_LINES_MAX)..].iter();
    let last: String =
        last.map(|line| format!("{}\n", &line[..line.floor_char_boundary(EXCERPT_LINE_BYTES_MAX)])).collect();
    format!("     Output of {job}\n{last}")
}

fn number_before(word: &str, summary: &str) -> usize {
    let number = summary.split_once(word).and_then(|(before, _)| before.rsplit(' ').next()?.parse().ok());
    number.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    const OUTPUT: &str =
        "test a ... ok\ntest b::c ... FAILED\n\ntest result: FAILED. 12 passed; 1 failed; 3 ignored; 0";

    #[test]
    fn each_test_is_in_the_job_of_its_top_level_module() {
        let source = "tests/labs/main.rs";
        let labs = Program { path: source.into(), package: "a".into(), source: source.into(), is_unit_tests: false };
        let tests = ["mesh::ingress::a", "ingress::b", "mesh::c"];
        let tests = tests.map(|name| Test { name: name.into(), condition: Default::default() });
        let jobs = Job::split(&labs, tests.into());
        let found: Vec<_> = jobs.iter().map(|job| (job.module.as_deref(), job.tests.len())).collect();
        assert_eq!(found, [(Some("ingress"), 1), (Some("mesh"), 2)]);
    }

    #[test]
    fn the_results_of_later_jobs_are_added_to_a_failure() {
        let mut tally = Tally::of("first", Some(ExitStatus::from_raw(101 << 8)), OUTPUT);
        tally.add(Tally::of(
            "second",
            Some(ExitStatus::from_raw(0)),
            "test result: ok. 5 passed; 0 failed; 0 ignored;",
        ));
        assert_eq!(tally.failures, ["first: b::c"]);
        assert!(tally.failure_output.starts_with("     Output of first\ntest b::c ... FAILED\n"), "{tally:?}");
        assert!(!tally.failure_output.contains("second"));
        assert_eq!(tally.passed, 17);
    }

    #[test]
    fn a_crash_and_a_hang_are_failures_although_they_name_no_test() {
        assert_eq!(Tally::of("job", Some(ExitStatus::from_raw(11)), "").failures, ["job: signal: 11 (SIGSEGV)"]);
        assert_eq!(Tally::of("job", None, "test a ... ok").failures, ["job: killed after 1200s"]);
    }
}
