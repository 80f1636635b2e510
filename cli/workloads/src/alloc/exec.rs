//! `meshctl alloc exec` and `job action`: run a program inside a task, connected to this terminal or these pipes.
//!
//! Nomad's websocket carries JSON frames in both directions. Reading and writing run concurrently: a program
//! that is blocked on its output reads no input.

use super::websocket::{Socket, connect};
use super::{Access, resolve_alloc_or_job, single_task};
use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::host::runtime;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use nomad_api::replies::ExecOutputFrame;
use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};
use serde_json::json;
use std::io::{Read, Write, stdin, stdout};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

/// How long the connection may be silent before it counts as lost. The node sends something every ten
/// seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Args)]
pub struct Options {
    /// The task; required if the group has several
    #[arg(long, value_name = "NAME")]
    task: Option<String>,
    #[command(flatten)]
    terminal: Terminal,
    /// Treat the ID as a job ID, and pick one of its allocations
    #[arg(long)]
    job: bool,
    /// The ID or a prefix of it
    id: String,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<String>,
}

/// How the command is connected to the local terminal or pipes.
#[derive(Args)]
pub struct Terminal {
    /// Pass standard input to the command [default: true]
    #[arg(short, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, value_name = "BOOL")]
    i: Option<bool>,
    /// Allocate a pseudo-terminal [default: true if standard input and output are terminals]
    #[arg(short, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, value_name = "BOOL")]
    t: Option<bool>,
    /// The escape character: at the start of a line and followed by `.`, it closes the connection; `none` disables it
    #[arg(short, value_name = "CHARACTER", default_value = "~")]
    e: String,
}

/// A message for the node.
enum Input {
    Stdin(Vec<u8>),
    StdinClosed,
    Resize,
    Signal(&'static str),
}

/// Runs the program, and exits with its exit code.
pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let alloc = resolve_alloc_or_job(endpoint, &options.id, options.job, Access::Change)?;
    let task = options.task.clone().map_or_else(|| single_task(&alloc), Ok)?;
    let command = serde_json::to_string(&options.command)?;
    let id = &alloc.id;
    let task = encode(&task);
    let command = encode(&command);
    options.terminal.attach(endpoint, &format!("/v1/client/allocation/{id}/exec?task={task}&command={command}"))
}

impl Terminal {
    /// Attaches to the exec session at `path`, which has a query string. Exits with the command's exit code.
    pub fn attach(&self, endpoint: &Endpoint, path: &str) -> Result<ExitCode> {
        let tty = self.t.unwrap_or_else(has_terminal);
        ensure!(!tty || has_terminal(), "-t requires a terminal; omit it to use pipes");
        let escape = parse_escape(&self.e)?.filter(|_| tty);
        let code = Streams { is_interactive: self.i.unwrap_or(true), tty, escape }.attach(endpoint, path)?;
        // Exit at once: the thread that reads standard input cannot be woken.
        std::process::exit(code)
    }
}

/// A [`Terminal`] without its defaults.
pub(crate) struct Streams {
    pub is_interactive: bool,
    pub tty: bool,
    pub escape: Option<u8>,
}

impl Streams {
    /// Returns the command's exit code.
    pub fn attach(self, endpoint: &Endpoint, path: &str) -> Result<i32> {
        let Self { is_interactive, tty, escape } = self;
        runtime()?.block_on(async {
            let socket = connect(endpoint, &format!("{path}&tty={tty}")).await?;
            let _raw = tty.then(RawTerminal::enter).transpose()?;
            run_session(socket, is_interactive, escape, tty).await
        })
    }
}

pub(crate) fn has_terminal() -> bool {
    isatty(stdin()) && isatty(stdout())
}

fn parse_escape(text: &str) -> Result<Option<u8>> {
    match text.as_bytes() {
        _ if text == "none" => Ok(None),
        [one] if one.is_ascii() => Ok(Some(*one)),
        _ => bail!("invalid -e `{text}`: expected a single character or `none`"),
    }
}

async fn run_session(socket: Socket, interactive: bool, escape: Option<u8>, tty: bool) -> Result<i32> {
    let (to_node, from_node) = socket.split();
    let (input_sender, inputs) = mpsc::channel(4);
    if interactive {
        let typed = input_sender.clone();
        thread::spawn(move || read_stdin(&typed, EscapeFilter::new(escape)));
    } else {
        let _ = input_sender.send(Input::StdinClosed).await;
    }
    if tty {
        let _ = input_sender.send(Input::Resize).await;
    }
    tokio::select! {
        code = receive_output(from_node) => code,
        detached = send_input(to_node, inputs) => detached,
        error = forward_signals(input_sender, tty) => error,
    }
}

/// Sends input to the node. Ends when the user leaves with the escape character.
async fn send_input(mut to: SplitSink<Socket, Message>, mut inputs: mpsc::Receiver<Input>) -> Result<i32> {
    while let Some(input) = inputs.recv().await {
        let frame = match input {
            Input::Stdin(bytes) if bytes.is_empty() => {
                let _ = to.send(Message::Close(None)).await;
                return Ok(0);
            }
            Input::Stdin(bytes) => json!({ "stdin": { "data": STANDARD.encode(bytes) } }),
            Input::StdinClosed => json!({ "stdin": { "close": true } }),
            Input::Signal(name) => json!({ "signal": name }),
            Input::Resize => {
                let Ok(size) = tcgetwinsize(stdout()) else { continue };
                json!({ "tty_size": { "width": size.ws_col, "height": size.ws_row } })
            }
        };
        if to.send(Message::Text(frame.to_string().into())).await.is_err() {
            break;
        }
    }
    // The other side of the connection reports how the program ended.
    std::future::pending().await
}

async fn receive_output(mut from: SplitStream<Socket>) -> Result<i32> {
    let connection_lost = "lost the connection to the task; the command was terminated";
    loop {
        let message = timeout(IDLE_TIMEOUT, from.next()).await.context(connection_lost)?;
        let text = match message.context(connection_lost)?.context(connection_lost)? {
            Message::Text(text) => text,
            Message::Close(Some(reason)) => bail!("{connection_lost} ({})", reason.reason),
            _ => continue,
        };
        let frame: ExecOutputFrame = serde_json::from_str(&text).context("failed to decode a frame from the node")?;
        for (output, is_error) in [(frame.stdout, false), (frame.stderr, true)] {
            if let Some(output) = output {
                write(&STANDARD.decode(output.data)?, is_error)?;
            }
        }
        if frame.exited == Some(true) {
            return Ok(frame.result.map_or(1, |result| result.exit_code));
        }
    }
}

fn write(bytes: &[u8], is_error: bool) -> std::io::Result<()> {
    if is_error {
        return std::io::stderr().write_all(bytes);
    }
    let mut out = stdout().lock();
    out.write_all(bytes)?;
    out.flush()
}

/// Forwards signals. Without a terminal, those that would end this process are sent to the program; with one,
/// changes of the window's size are.
async fn forward_signals(inputs: mpsc::Sender<Input>, tty: bool) -> Result<i32> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut resized = signal(SignalKind::window_change())?;
    loop {
        let input = tokio::select! {
            _ = interrupt.recv() => Input::Signal("SIGINT"),
            _ = terminate.recv() => Input::Signal("SIGTERM"),
            _ = resized.recv() => if tty { Input::Resize } else { continue },
        };
        let _ = inputs.send(input).await;
    }
}

/// Reads standard input until its end. An empty chunk means that the user disconnects.
fn read_stdin(inputs: &mpsc::Sender<Input>, mut escape: EscapeFilter) {
    let mut buffer = [0; 16 << 10];
    loop {
        let count = stdin().lock().read(&mut buffer).unwrap_or(0);
        let input = match escape.filter(&buffer[..count]) {
            _ if count == 0 => Input::StdinClosed,
            Some(bytes) if bytes.is_empty() => continue,
            Some(bytes) => Input::Stdin(bytes),
            None => Input::Stdin(Vec::new()),
        };
        if inputs.blocking_send(input).is_err() || count == 0 {
            return;
        }
    }
}

/// Looks for the escape character followed by `.` at the start of a line.
struct EscapeFilter {
    character: Option<u8>,
    at_start: bool,
    /// An escape character was read, and is held back until the next one tells what it means.
    held: bool,
}

impl EscapeFilter {
    fn new(character: Option<u8>) -> Self {
        Self { character, at_start: true, held: false }
    }

    /// The bytes to send, or `None` if the user disconnects.
    fn filter(&mut self, typed: &[u8]) -> Option<Vec<u8>> {
        let mut passed = Vec::with_capacity(typed.len() + 1);
        for byte in typed {
            match (std::mem::take(&mut self.held), self.character) {
                (true, _) if *byte == b'.' => return None,
                // The escape character typed twice is sent once.
                (true, Some(character)) if *byte == character => {}
                (true, Some(character)) => passed.push(character),
                (false, Some(character)) if self.at_start && *byte == character => {
                    self.held = true;
                    continue;
                }
                _ => {}
            }
            passed.push(*byte);
            self.at_start = matches!(byte, b'\r' | b'\n');
        }
        Some(passed)
    }
}

/// Switches the terminal to raw mode, in which every key goes to the program. Dropping it restores the
/// terminal.
struct RawTerminal(Termios);

impl RawTerminal {
    fn enter() -> Result<Self> {
        let before = tcgetattr(stdin()).context("failed to read the terminal settings")?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw).context("failed to switch the terminal to raw mode")?;
        Ok(Self(before))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(chunks: &[&str], expect: Option<&str>) {
        let mut escape = EscapeFilter::new(Some(b'~'));
        let mut passed = Vec::new();
        for chunk in chunks {
            match escape.filter(chunk.as_bytes()) {
                Some(bytes) => passed.extend(bytes),
                None => return assert_eq!(expect, None, "{chunks:?}"),
            }
        }
        assert_eq!(expect, Some(String::from_utf8(passed).expect("text").as_str()), "{chunks:?}");
    }

    #[test]
    fn only_an_escape_at_the_start_of_a_line_disconnects() {
        check(&["~."], None);
        check(&["ls\r", "~", "."], None);
        check(&["a~.\r"], Some("a~.\r"));
        check(&["~~."], Some("~."));
        check(&["~x\r"], Some("~x\r"));
        check(&["cd ~\rls ~.\r"], Some("cd ~\rls ~.\r"));
    }
}
