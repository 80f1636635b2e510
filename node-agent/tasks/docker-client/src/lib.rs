//! Client for container engines with Docker's API on a Unix socket: dockerd, and Podman's compatible
//! service.
//!
//! ```text
//! ContainerSpec (stored with the task) ──body──> the engine's JSON
//!         |
//!       Engine ── image: a single pull for all processes of the node, last use recorded for garbage collection
//!         |────── container: create, attach, start, wait, kill, remove, exec, stats
//!         └────── sandbox: a small container in the allocation's network namespace, which tasks can join
//! ```
//!
//! Containers, sandboxes and images are labelled or recorded, so that foreign ones are never touched.

mod archive;
mod create_body;
mod credentials;
mod engine;
mod error;
mod exec;
mod frames;
mod image;
mod requests;
mod sandbox;
mod spec;

pub use credentials::{CredentialsError, RegistryCredentials};
pub use engine::{Engine, ListedContainer, Status};
pub use error::EngineError;
pub use exec::{ExecOptions, ExecSession};
pub use frames::{Chunk, Frames, Output};
pub use image::{clear_locks, collect_images, image_name};
pub use requests::Version;
pub use sandbox::{SandboxSpec, sandbox_name};
pub use spec::*;
