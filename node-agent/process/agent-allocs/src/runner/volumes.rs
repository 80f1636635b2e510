//! What a task's volumes need before each of its starts, and what its image's volumes have.

use super::Runner;
use super::background::Outbox;
use crate::AllocContext;
use crate::host_volumes::identity::{IdentityError, VolumeRoot};
use crate::host_volumes::{IMAGE_VOLUMES_DIR, Records, STATE_DIR};
use crate::state_machine::Event;
use drivers::{ImageData, ImageVolumes, WriterLock};
use model::{Allocation, Node, Task, TaskEvent};
use std::fs::File;
use std::io;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use usertext::one_line;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// In the allocation's directory, for volumes that no successor inherits. No task's name begins with a dot.
const OWN_IMAGE_VOLUMES: &str = ".volumes";

/// The agent holds the locks until the supervisor does.
#[derive(Default)]
pub struct HeldLocks {
    pub locks: Vec<WriterLock>,
    files: Vec<File>,
}

/// Waits until each of the task's host volumes is the directory that had the data, and its predecessor has stopped writing.
pub async fn enter(context: &AllocContext, alloc: &Allocation, task: &Task, outbox: &Outbox) -> io::Result<HeldLocks> {
    let mut reported = String::new();
    while alloc.host_volume_names().next().is_some() {
        let node = context.node();
        let records = Records::new(&context.data_dir.root().join(STATE_DIR));
        let own = (alloc.clone(), task.clone());
        match spawn_blocking(move || try_enter(&node, &records, &own.0, &own.1)).await? {
            Ok(held) => return Ok(held),
            Err(message) if message == reported => {}
            Err(message) => {
                tracing::warn!(reason = message, "delaying the start of a task");
                reported.clone_from(&message);
                outbox.send_event(Event::Notice { task: task.name.clone(), kind: TaskEvent::BLOCKED, message }).await;
            }
        }
        // Two allocations that have tried at the same moment must not go on doing so.
        let jitter = agent_core::util::random::random_bits().unwrap_or_default() as u8;
        sleep(RETRY_INTERVAL + Duration::from_millis(jitter.into())).await;
    }
    Ok(HeldLocks::default())
}

/// The error is the message for the task's history.
fn try_enter(node: &Node, records: &Records, alloc: &Allocation, task: &Task) -> Result<HeldLocks, String> {
    let mut held = HeldLocks::default();
    let Some(group) = alloc.task_group() else { return Ok(held) };
    let data = alloc.written_data();
    for request in
        group.host_volumes().filter(|request| !group.is_cache(&request.name) && !group.is_cache(&request.source))
    {
        let name = request.source_of(alloc.slot);
        let Some(root) = VolumeRoot::of(node, &name) else { continue };
        let writes = task.can_write_to(request);
        match if writes { root.check_and_record(records) } else { root.check(records) } {
            Err(error @ IdentityError::Mismatch(_)) => return Err(format!("Waiting for volume {name}: {error}")),
            // The driver reports a directory that is missing.
            Err(IdentityError::File(_)) => continue,
            Ok(()) if !writes || !data.contains(&name) => continue,
            Ok(()) => {}
        }

        // Where there are no locks, no other node is known to have the data.
        let path = root.share().ok().flatten().and_then(|share| share.lock_path);
        let Some(lock) = path.map(|path| WriterLock::new(path, alloc)) else {
            held.locks.extend(root.future_lock_path().map(|path| WriterLock::new(path, alloc)));
            continue;
        };
        match lock.acquire() {
            Ok(Some(file)) => {
                held.files.push(file);
                held.locks.push(lock);
            }
            Ok(None) => {
                return Err(format!(
                    "Waiting for volume {name}: another allocation of this instance, or a restore, still writes to it"
                ));
            }
            Err(error) => return Err(format!("Waiting for volume {name}: failed to lock it: {error}")),
        }
    }
    Ok(held)
}

/// `None` for a task that is no container.
pub fn image_volumes(context: &AllocContext, alloc: &Allocation, task: &Task) -> Option<ImageVolumes> {
    let directory = match alloc.image_volumes() {
        Some(id) => context.data_dir.root().join(IMAGE_VOLUMES_DIR).join(id.to_string()),
        None => context.data_dir.alloc(alloc.id).join(OWN_IMAGE_VOLUMES),
    };
    matches!(task.driver.name(), "docker" | "podman").then(|| ImageVolumes(directory.join(&task.name)))
}

/// Tells the state machine, unless that knows as much. Returns what is known now.
pub async fn report_image_data(volumes: &ImageVolumes, task: &str, known: ImageData, outbox: &Outbox) -> ImageData {
    let found = examine(volumes.clone()).await;
    if found > known {
        outbox.send_event(Event::ImageData { task: task.to_owned(), found }).await;
    }
    found.max(known)
}

async fn examine(volumes: ImageVolumes) -> ImageData {
    let found = spawn_blocking(move || volumes.examine()).await.map_err(io::Error::from).flatten();
    found.unwrap_or_else(|error| {
        tracing::warn!(error = one_line(&error), "failed to examine the volumes of the task's image");
        ImageData::NoVolume
    })
}

impl Runner {
    /// Those that a successor may inherit, which is all that the servers need to know of.
    pub(super) fn inheritable_image_volumes(&self, task: &str) -> Option<ImageVolumes> {
        let alloc = self.machine.alloc();
        alloc.image_volumes().and(image_volumes(&self.context, alloc, super::task_of(alloc, task)?))
    }

    /// Some programs write their data only when they stop.
    pub(super) async fn observe_image_volumes_at_end(&mut self, task: &str) {
        let Some(volumes) = self.inheritable_image_volumes(task) else { return };
        let found = examine(volumes).await;
        if found > ImageData::NoVolume {
            self.apply(Event::ImageData { task: task.to_owned(), found }).await;
        }
    }
}
