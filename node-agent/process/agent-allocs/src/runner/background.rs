//! A runner's background work, and the channel through which its results come back.

use super::adopt::SearchResult;
use super::launch::{LaunchFailure, StartedTask};
use super::{Runner, tasks_of};
use crate::EventMessage;
use crate::state_machine::{Event, TaskEnd};
use agent_core::datapath::AllocNetwork;
use drivers::HandleError;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinError};
use tokio::time::sleep;
use tracing::Instrument;
use usertext::one_line;

/// The result of background work.
pub enum Message {
    /// An event that goes to the state machine as it is. For the other messages the runner has work of its own first.
    Event(Event),
    SetupDone(AllocNetwork),
    Launched {
        task: String,
        result: Result<StartedTask, LaunchFailure>,
    },
    Ended {
        task: String,
        end: TaskEnd,
    },
    /// A supervisor that did not answer has been asked again.
    Searched {
        task: String,
        result: Result<SearchResult, HandleError>,
    },
    /// The teardown is complete, which ends the runner.
    TornDown,
}

/// Sends messages to the runner. They are boxed, because a channel allocates space for many of them up front, and a
/// node may have a thousand runners.
#[derive(Clone)]
pub struct Outbox(mpsc::Sender<Box<Message>>);

pub fn channel() -> (Outbox, mpsc::Receiver<Box<Message>>) {
    let (sender, receiver) = mpsc::channel(64);
    (Outbox(sender), receiver)
}

impl Outbox {
    async fn send(&self, message: Message) {
        // This fails only if the runner has ended, and then the message no longer matters.
        let _ = self.0.send(Box::new(message)).await;
    }

    pub async fn send_event(&self, event: Event) {
        self.send(Message::Event(event)).await;
    }

    /// Returns a function that adds an entry to the history of each of these tasks. It is for the modules that know
    /// nothing of the runner, such as those for volumes and templates.
    pub fn history_writer(
        &self,
        tasks: Vec<String>,
    ) -> impl Fn(EventMessage) -> BoxFuture<'static, ()> + Send + Sync + use<> {
        let outbox = self.clone();
        move |(kind, message)| {
            let outbox = outbox.clone();
            let tasks = tasks.clone();
            Box::pin(async move {
                for task in tasks {
                    outbox.send_event(Event::Notice { task, kind, message: message.clone() }).await;
                }
            })
        }
    }
}

impl Runner {
    /// Runs work in the background, in the current span.
    pub(super) fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.work.spawn(work.in_current_span())
    }

    /// Like [`Self::spawn`], and sends the result to the runner.
    pub(super) fn spawn_with_result(&mut self, work: impl Future<Output = Message> + Send + 'static) -> AbortHandle {
        let outbox = self.outbox.clone();
        self.spawn(async move {
            let message = work.await;
            outbox.send(message).await;
        })
    }

    /// Ties background work to the current process of a task.
    pub(super) fn abort_when_task_ends(&mut self, task: &str, work: AbortHandle) {
        self.task_work.entry(task.to_owned()).or_default().push(work);
    }

    /// Sets a timer. It cannot be canceled, so the state machine ignores the event if that no longer applies.
    pub(super) fn send_after(&mut self, delay: Duration, event: Event) {
        self.spawn_with_result(async move {
            sleep(delay).await;
            Message::Event(event)
        });
    }

    /// Like [`Self::send_after`], but after the delay it also waits for the HTTP connections of draining instances.
    pub(super) fn send_after_drain(&mut self, delay: Duration, event: Event) {
        let data_path = Arc::clone(&self.context.data_path);
        let alloc_id = self.machine.alloc().id;
        self.spawn_with_result(async move {
            sleep(delay).await;
            if let Err(error) = data_path.drain_connections(alloc_id, delay).await {
                tracing::warn!(error = one_line(&error), "failed to wait for connections to drain; stopping anyway");
            }
            Message::Event(event)
        });
    }

    /// An [`Outbox::history_writer`] for what concerns the whole allocation, which has no history of its own.
    pub(super) fn alloc_history_writer(&self) -> impl Fn(EventMessage) -> BoxFuture<'static, ()> + Send + Sync + use<> {
        let tasks = tasks_of(self.machine.alloc()).iter().map(|task| task.name.clone()).collect();
        self.outbox.history_writer(tasks)
    }
}

/// A panic in background work.
#[derive(Debug, thiserror::Error)]
#[error("internal error: {0}; please report this as a bug")]
pub struct Panicked(String);

/// Runs work and returns a panic as an error. Without this, the runner would wait forever for the work's result.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panicked> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.map_err(|payload| Panicked(panic_text(&*payload).to_owned()))
}

fn panic_text(payload: &(dyn Any + Send)) -> &str {
    if let Some(text) = payload.downcast_ref::<&str>() {
        return text;
    }
    payload.downcast_ref::<String>().map_or("see the agent's log", String::as_str)
}

/// Logs a panic that the work did not catch itself. Work that was aborted is no failure.
pub fn log_if_panicked(finished: Result<(), JoinError>) {
    if let Err(error) = finished
        && error.is_panic()
    {
        tracing::error!(%error, "background work of the allocation panicked; please report this as a bug");
    }
}
