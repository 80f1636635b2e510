//! Runs a program inside a task over Nomad's websocket protocol: JSON frames with input, output,
//! terminal size and exit code. The frame `{"signal": "SIGTERM"}` is an extension.
//!
//! The program ends when the websocket closes, or when the client stops answering pings.

use super::params::{HttpResult, QueryParams, alloc_id};
use crate::ApiState;
use axum::Extension;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::extract::{Path, State};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use drivers::{ExecInput, ExecOutput, ExecOverrides, ExecReceiver, ExecRequest, ExecSender, ExecStreams, HandleError};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt, stream};
use http_util::{HttpError, Revocation};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{interval, timeout};

const FRAME_BYTES_MAX: usize = 1 << 20;
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Clients respond to pings, so one that has been silent for this long has disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(35);
/// How long to wait for the client to receive the exit code.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn open(
    State(agent): State<ApiState>,
    Path(id): Path<String>,
    params: QueryParams,
    until: Option<Extension<Revocation>>,
    upgrade: WebSocketUpgrade,
) -> HttpResult {
    check_enabled(&agent)?;
    let request = ExecRequest { argv: argv(&params)?, tty: params.flag("tty", false)?, ..ExecRequest::default() };
    let permit = agent.acquire_reader_permit()?;
    let task = agent.allocs.task(alloc_id(&id)?, params.get("task").map(str::to_owned)).await?;
    let streams = task.exec(&request).await.map_err(|error| exec_failed(&error, ""))?;
    Ok(serve(upgrade, until, permit, |socket| relay(socket, streams)))
}

/// With `user`, `dir` and `env`. Without `command`, it runs that of a held container.
pub async fn open_as(
    State(agent): State<ApiState>,
    Path(id): Path<String>,
    params: QueryParams,
    until: Option<Extension<Revocation>>,
    upgrade: WebSocketUpgrade,
) -> HttpResult {
    check_enabled(&agent)?;
    let argv = if params.get("command").is_some() { argv(&params)? } else { Vec::new() };
    let env = serde_json::from_str(params.get("env").unwrap_or("{}"));
    let env = env.map_err(|_| HttpError::bad_request("invalid env: expected a JSON object of strings"))?;
    let request = ExecRequest { argv, tty: params.flag("tty", false)?, env };
    let [user, work_dir] = ["user", "dir"].map(|name| params.get(name).map(str::to_owned));
    let permit = agent.acquire_reader_permit()?;
    let task = agent.allocs.task(alloc_id(&id)?, params.get("task").map(str::to_owned)).await?;
    let streams = task.exec_as(&request, ExecOverrides { user, work_dir }).await;
    let streams =
        streams.map_err(|error| exec_failed(&error, "; a task that is older than 0.5.0 has to restart first"))?;
    Ok(serve(upgrade, until, permit, |socket| relay(socket, streams)))
}

pub(super) fn check_enabled(agent: &ApiState) -> Result<(), HttpError> {
    if agent.config().tasks.disable_remote_exec {
        let reason = "remote exec is disabled on this node; see `client.disable_remote_exec`";
        return Err(HttpError::forbidden(format!("Permission denied: {reason}")));
    }
    Ok(())
}

/// Runs a session, and holds `permit`, until it ends or the caller's token is revoked.
pub(super) fn serve<F: Future<Output = ()> + Send + 'static>(
    upgrade: WebSocketUpgrade,
    until: Option<Extension<Revocation>>,
    permit: impl Send + 'static,
    session: impl FnOnce(WebSocket) -> F + Send + 'static,
) -> Response {
    upgrade.max_message_size(FRAME_BYTES_MAX).on_upgrade(async move |socket| {
        let Extension(until) = until.unwrap_or_else(|| Extension(Revocation::never()));
        tokio::select! {
            () = session(socket) => {}
            () = until => {}
        }
        drop(permit);
    })
}

fn exec_failed(error: &HandleError, advice: &str) -> HttpError {
    match error {
        HandleError::Refused(reason) => HttpError::bad_request(reason.clone()),
        error => HttpError::internal(usertext::one_line(error) + advice),
    }
}

/// Parses the command line, which Nomad's clients send as JSON.
fn argv(params: &QueryParams) -> Result<Vec<String>, HttpError> {
    let text = params.get("command").unwrap_or("[]");
    let words: Result<Vec<String>, _> = serde_json::from_str(text);
    match words {
        Ok(words) if words.first().is_some_and(|word| !word.is_empty()) => Ok(words),
        _ => Err(HttpError::bad_request("invalid command: expected a JSON array such as [\"ls\", \"-l\"]")),
    }
}

/// Transfers data until either the program or the client ends, and then ends the other.
async fn relay(socket: WebSocket, streams: ExecStreams) {
    let (to_client, mut from_client) = socket.split();
    let (sender, receiver) = streams.split();
    tokio::select! {
        () = send_output(to_client, receiver) => {}
        () = receive_input(&mut from_client, sender) => return,
    }
    // Closing a connection with unread data resets it, and the client would lose the last frames.
    let _ = timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = from_client.next().await {} }).await;
}

async fn send_output(mut to: SplitSink<WebSocket, Message>, receiver: ExecReceiver) {
    let outputs = stream::unfold(receiver, async |mut receiver| Some((receiver.next().await?, receiver)));
    tokio::pin!(outputs);
    let mut pings = interval(PING_INTERVAL);
    loop {
        let output = tokio::select! {
            output = outputs.next() => output,
            _ = pings.tick() => match to.send(Message::Ping(Vec::new().into())).await {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        let (frame, end) = match &output {
            Some(ExecOutput::Stdout(bytes)) => (json!({ "stdout": data(bytes) }), None),
            Some(ExecOutput::Stderr(bytes)) => (json!({ "stderr": data(bytes) }), None),
            Some(ExecOutput::Exited(code)) => {
                (json!({ "exited": true, "result": { "exit_code": code } }), Some((close_code::NORMAL, "")))
            }
            None => (json!({}), Some((close_code::ERROR, "lost the connection to the task's supervisor"))),
        };
        if to.send(Message::Text(frame.to_string().into())).await.is_err() {
            return;
        }
        if let Some((code, reason)) = end {
            let _ = to.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
            return;
        }
    }
}

fn data(bytes: &[u8]) -> Value {
    json!({ "data": STANDARD.encode(bytes) })
}

async fn receive_input(from: &mut SplitStream<WebSocket>, mut sender: ExecSender) {
    while let Ok(Some(Ok(message))) = timeout(IDLE_TIMEOUT, from.next()).await {
        let text = match &message {
            Message::Text(text) => text.as_bytes(),
            Message::Binary(bytes) => bytes,
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) => continue,
        };
        // Not a valid frame, so not one of our or Nomad's clients.
        let Ok(frame) = serde_json::from_slice::<Frame>(text) else { return };
        for input in frame.inputs() {
            // A program that has exited accepts no input, but its exit code is still on its way to the client.
            let _ = sender.send(input).await;
        }
    }
}

/// A frame from the client. Unknown keys are ignored: clients send their version first, and empty
/// frames as heartbeats.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Frame {
    stdin: Option<Stdin>,
    tty_size: Option<Size>,
    signal: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Stdin {
    data: Option<String>,
    close: bool,
}

/// Clients omit a dimension that is zero.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Size {
    width: u16,
    height: u16,
}

impl Frame {
    fn inputs(self) -> Vec<ExecInput> {
        let stdin = self.stdin.unwrap_or_default();
        let bytes = stdin.data.and_then(|data| STANDARD.decode(data).ok()).filter(|bytes| !bytes.is_empty());
        let size = self.tty_size.map(|size| ExecInput::Resize { width: size.width, height: size.height });
        let parts = [
            size,
            bytes.map(ExecInput::Stdin),
            stdin.close.then_some(ExecInput::CloseStdin),
            self.signal.map(ExecInput::Signal),
        ];
        parts.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expect: &[ExecInput]) {
        let frame: Frame = serde_json::from_str(text).expect("a frame");
        assert_eq!(frame.inputs(), expect, "{text}");
    }

    #[test]
    fn frames_are_read_as_nomads_clients_write_them() {
        check(r#"{"stdin":{"data":"aGk="}}"#, &[ExecInput::Stdin(b"hi".to_vec())]);
        check(r#"{"stdin":{"data":null,"close":true}}"#, &[ExecInput::CloseStdin]);
        check(r#"{"tty_size":{"height":24,"width":80}}"#, &[ExecInput::Resize { width: 80, height: 24 }]);
        check(r#"{"signal":"SIGINT"}"#, &[ExecInput::Signal("SIGINT".to_owned())]);
        check(r#"{"version":1,"auth_token":""}"#, &[]);
        check(r#"{"tty_size":{}}"#, &[ExecInput::Resize { width: 0, height: 0 }]);
        check("{}", &[]);
    }
}
