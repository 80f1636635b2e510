//! `meshctl lock`: runs a program while it holds a lock, like `consul lock`. Only one of several callers runs
//! at a time; when it ends, the next one starts.

use crate::client::{Endpoint, is_not_there, part};
use anyhow::{Context, Result, bail};
use clap::Args;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::future::poll_fn;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Name of the locked key below the prefix.
const LOCK_KEY: &str = ".lock";
const TTL: Duration = Duration::from_secs(15);
const RENEW_EVERY: Duration = Duration::from_secs(3);
const CHILD_TICK: Duration = Duration::from_millis(100);
/// How long the program has to end once it is told to.
const CHILD_GRACE: Duration = Duration::from_secs(5);
/// How long after the last renewal the program may run. What is left of the TTL is enough to end it.
const SURE_FOR: Duration = Duration::from_secs(9);
const RENEWAL_MAX: Duration = Duration::from_secs(2);
/// The most time that any request may take. Includes [`HELD_WAIT`].
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// How long one request waits for a change of the key. Must be shorter than the session's TTL.
const HELD_WAIT: Duration = Duration::from_secs(5);
const FREE_WAIT: Duration = Duration::from_secs(1);

#[derive(Args)]
pub struct LockArguments {
    /// How many may hold the lock at once; only 1 is supported so far
    #[arg(short = 'n', value_name = "LIMIT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1))]
    _limit: u32,
    /// A name for the session, to recognize it by
    #[arg(long, default_value = "")]
    name: String,
    /// Give up if the lock cannot be acquired within this time, such as 30s
    #[arg(long, alias = "try", value_parser = usertext::scalar::duration)]
    timeout: Option<Duration>,
    /// Ignored, for scripts written for Consul: requests are repeated for as long as the lock is certain
    #[arg(long, hide = true)]
    monitor_retry: Option<u32>,
    /// Ignored, for scripts written for Consul: only a single word is given to the shell
    #[arg(long, hide = true)]
    shell: bool,
    /// Pass standard input on to the program
    #[arg(long)]
    pass_stdin: bool,
    /// Exit with the program's exit code; otherwise with 0 whenever it ran
    #[arg(long)]
    child_exit_code: bool,
    /// Print what happens
    #[arg(long)]
    verbose: bool,
    /// The prefix of the lock's key
    prefix: String,
    /// The program and its arguments; a single word is given to the shell
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    program: Vec<String>,
}

pub fn run(endpoint: &Endpoint, arguments: &LockArguments) -> Result<ExitCode> {
    let session = Session::open(endpoint, &arguments.name)?;
    let ended = session.run(arguments);
    session.hurried().end();
    Ok(match (ended?, arguments.child_exit_code) {
        (status, true) => ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)),
        (_, false) => ExitCode::SUCCESS,
    })
}

/// The key's state at the last request.
#[derive(Default)]
struct Seen {
    index: u64,
    is_held: bool,
}

/// A session. If this process dies, the servers end it by its TTL.
struct Session {
    endpoint: Endpoint,
    id: String,
}

impl Session {
    fn open(endpoint: &Endpoint, name: &str) -> Result<Self> {
        let endpoint = endpoint.timed(REQUEST_MAX);
        let name = if name.is_empty() { "meshctl lock" } else { name };
        let body = json!({ "Name": name, "TTL": format!("{}s", TTL.as_secs()) });
        let opened: Value = endpoint.put("/v1/session/create", &body)?;
        let id = opened["ID"].as_str().context("the answer to /v1/session/create names no session")?.to_owned();
        Ok(Self { endpoint, id })
    }

    /// Runs the program while this session holds the lock.
    fn run(&self, arguments: &LockArguments) -> Result<ExitStatus> {
        let key = format!("{}/{LOCK_KEY}", arguments.prefix.trim_matches('/'));
        let say = |text: &str| {
            if arguments.verbose {
                eprintln!("{text}");
            }
        };
        say(&format!("Attempting lock acquisition of {key}"));
        self.acquire(&key, arguments.timeout)?;
        let held = self.hurried();
        let renewed = held.renew()?;
        let shares_group = has_terminal() || arguments.pass_stdin;
        let ending = asked_to_end(shares_group)?;
        say("Lock acquired; starting the program");
        let ended = hold_for(start(arguments, shares_group)?, renewed, &held.keep_renewing(), &ending);
        let ended = ended.with_context(|| key.clone())?;
        self.put(&key, "release")?;
        Ok(ended)
    }

    /// The same session for requests that must not take long.
    fn hurried(&self) -> Self {
        Self { endpoint: self.endpoint.timed(RENEWAL_MAX), id: self.id.clone() }
    }

    /// Waits until this session holds the key.
    fn acquire(&self, key: &str, timeout: Option<Duration>) -> Result<()> {
        let (began, mut seen) = (Instant::now(), Seen::default());
        while !self.put(key, "acquire")? {
            let left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(began.elapsed()));
            if left.is_zero() {
                bail!("the lock {key} is held by somebody else; a longer -timeout waits for it");
            }
            self.renew()?;
            seen = self.look_again(key, &seen, left)?;
        }
        Ok(())
    }

    /// Waits for a change of the key, but only briefly: the end of a lock delay is no change.
    fn look_again(&self, key: &str, seen: &Seen, left: Duration) -> Result<Seen> {
        let wait = left.min(if seen.is_held { HELD_WAIT } else { FREE_WAIT }).as_millis();
        let path = format!("{}?index={}&wait={wait}ms", crate::store::key_path(key), seen.index);
        let found = self.endpoint.get::<Value>(&path).unwrap_or_else(|_| {
            // The key was deleted, or a server is gone; the next attempt will show.
            std::thread::sleep(left.min(FREE_WAIT));
            Value::Null
        });
        let index = found[0]["ModifyIndex"].as_u64().unwrap_or_default();
        Ok(Seen { index, is_held: !found[0]["Session"].is_null() })
    }

    /// Acquires or releases the key, as `action` says. Returns whether that succeeded.
    fn put(&self, key: &str, action: &str) -> Result<bool> {
        let path = format!("{}?{action}={}", crate::store::key_path(key), part(&self.id));
        self.endpoint.put_bytes(&path, b"")
    }

    /// Renews the session. Returns when that was asked for, as the TTL may count from then.
    fn renew(&self) -> Result<Instant> {
        let asked = Instant::now();
        self.endpoint.put::<Value>(&format!("/v1/session/renew/{}", part(&self.id)), &json!({})).map(|_| asked)
    }

    /// Renews the session from a thread of its own, until nobody listens to the outcomes.
    fn keep_renewing(self) -> Receiver<Result<Instant>> {
        let (outcomes, renewals) = mpsc::channel();
        std::thread::spawn(move || {
            std::thread::sleep(RENEW_EVERY);
            while outcomes.send(self.renew()).is_ok() {
                std::thread::sleep(RENEW_EVERY);
            }
        });
        renewals
    }

    fn end(&self) {
        // If this fails, the session ends by its TTL.
        let _ = self.endpoint.put::<Value>(&format!("/v1/session/destroy/{}", part(&self.id)), &json!({}));
    }
}

/// Waits for the program to end. Ends it when this process is asked to end, and before the lock may be somebody else's,
/// even if a renewal has not been answered yet.
fn hold_for(
    mut program: Program,
    mut renewed: Instant,
    renewals: &Receiver<Result<Instant>>,
    ending: &Receiver<()>,
) -> Result<ExitStatus> {
    loop {
        if let Some(status) = program.status()? {
            return Ok(status);
        }
        if ending.try_recv().is_ok() {
            return program.end();
        }
        match renewals.recv_timeout(CHILD_TICK) {
            Ok(Ok(asked)) => renewed = asked,
            Ok(Err(error)) if is_not_there(&error) => {
                program.end()?;
                return Err(error.context("the lock is lost; the program was stopped"));
            }
            // A server may be unreachable for a moment.
            Ok(Err(error)) => eprintln!("not renewed, trying again: {error:#}"),
            Err(_) => {}
        }
        if renewed.elapsed() >= SURE_FOR {
            program.end()?;
            bail!("no server renewed the session for {} s; the program was stopped", SURE_FOR.as_secs());
        }
    }
}

/// Reports when this process is asked to end, unless it was started to ignore that, as by `nohup`.
fn asked_to_end(shares_group: bool) -> Result<Receiver<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let entered = runtime.enter();
    let ignored = ignored_signals();
    let kinds = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate(), SignalKind::hangup()];
    let heeded = kinds.into_iter().filter(|kind| (ignored >> (kind.as_raw_value() - 1)) & 1 == 0);
    let mut signals = heeded.map(signal).collect::<io::Result<Vec<_>>>()?;
    if !shares_group {
        // Ctrl-Z would stop this process alone, and the program would go on after the lock is lost.
        drop(signal(SignalKind::from_raw(Signal::SIGTSTP as i32))?);
    }
    drop(entered);
    let (asked, ending) = mpsc::channel();
    std::thread::spawn(move || {
        runtime.block_on(poll_fn(|context| {
            let is_asked = signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
            if is_asked { Poll::Ready(()) } else { Poll::Pending }
        }));
        asked.send(())
    });
    Ok(ending)
}

/// The signals that this process ignores, as bits.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap_or_default();
    u64::from_str_radix(mask.trim(), 16).unwrap_or_default()
}

fn start(arguments: &LockArguments, shares_group: bool) -> Result<Program> {
    let mut command = program(&arguments.program)?;
    command.stdin(if arguments.pass_stdin { Stdio::inherit() } else { Stdio::null() });
    let started = Program::start(command, shares_group);
    started.with_context(|| format!("cannot start {:?}", arguments.program[0]))
}

/// How to run a program with its arguments; a single word is given to the shell.
pub fn program(words: &[String]) -> Result<Command> {
    Ok(match words {
        [line] => {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", line]);
            shell
        }
        [program, words @ ..] => {
            let mut command = Command::new(program);
            command.args(words);
            command
        }
        [] => bail!("no program to run"),
    })
}

/// Whether there is a terminal, at which a program may ask for a password. In a group of its own, it would be stopped for
/// that, and would hold the lock for ever.
fn has_terminal() -> bool {
    std::fs::File::open("/dev/tty").is_ok()
}

struct Program {
    child: Child,
    /// Whom signals go to: the program's process group, which has a negative number, or the program alone.
    target: Pid,
}

impl Program {
    /// Starts the program, in a process group of its own unless it shares the caller's: then what it starts can be ended
    /// with it.
    fn start(mut command: Command, shares_group: bool) -> io::Result<Self> {
        if !shares_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let pid = child.id().cast_signed();
        Ok(Self { child, target: Pid::from_raw(if shares_group { pid } else { -pid }) })
    }

    fn status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("cannot wait for the program")
    }

    /// Ends the program, and what it has started even if the program itself ends first.
    fn end(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        let began = Instant::now();
        while self.is_there()? {
            if began.elapsed() >= CHILD_GRACE {
                self.signal(Signal::SIGKILL)?;
                break;
            }
            std::thread::sleep(CHILD_TICK);
        }
        self.child.wait().context("cannot wait for the program")
    }

    fn is_there(&mut self) -> Result<bool> {
        // A program that has ended is there until its status was read.
        self.status()?;
        Ok(kill(self.target, None) != Err(Errno::ESRCH))
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        match kill(self.target, signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error).context("cannot stop the program"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    fn program(line: &str) -> Program {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).stdout(Stdio::piped());
        Program::start(shell, false).expect("a program")
    }

    #[test]
    fn what_the_program_has_started_ends_with_it() {
        let mut program = program("sleep 600 & echo; wait");
        let mut output = program.child.stdout.take().expect("its output");
        output.read_exact(&mut [0]).expect("a line");
        let ((_outcomes, renewals), (asked, ending)) = (mpsc::channel(), mpsc::channel());
        asked.send(()).expect("somebody listens");
        hold_for(program, Instant::now(), &renewals, &ending).expect("it ends as asked");
        rustix::fs::fcntl_setfl(&output, rustix::fs::OFlags::NONBLOCK).expect("sets");
        assert_eq!(output.read(&mut [0]).expect("nobody has the output open"), 0);
    }

    #[test]
    fn a_program_is_stopped_in_time_though_no_renewal_is_answered() {
        let (_outcomes, renewals) = mpsc::channel();
        let long_ago = Instant::now().checked_sub(SURE_FOR).expect("a time");
        let lost = hold_for(program("sleep 600"), long_ago, &renewals, &mpsc::channel().1);
        let lost = lost.expect_err("the lock is lost");
        assert!(lost.to_string().contains("no server renewed the session"), "{lost}");
        assert!(SURE_FOR + CHILD_GRACE < TTL && RENEW_EVERY + RENEWAL_MAX < SURE_FOR);
    }

    #[test]
    fn a_program_is_stopped_at_once_when_the_session_is_gone() {
        let session =
            Session { endpoint: crate::client::answering("404 Not Found", "no such session"), id: "1".into() };
        let (outcomes, renewals) = mpsc::channel();
        outcomes.send(session.renew()).expect("somebody listens");
        let lost = hold_for(program("sleep 600"), Instant::now(), &renewals, &mpsc::channel().1);
        let lost = lost.expect_err("the session is gone");
        assert!(is_not_there(&lost), "{lost:#}");
    }
}
