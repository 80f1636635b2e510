//! Translates Compose files into jobs, volumes and variables.
//!
//! ```text
//! compose.yaml, .env ──load──► Project ──translate──► Plan
//! ```
//!
//! [`load()`] does what `docker compose config` does. Every value keeps its file and line, and whether it came from the
//! environment. The crate reads only through [`Files`].

mod files;
mod images;
mod load;
mod node;
mod order;
mod ownership;
mod plan;
mod problem;
mod recovery;
mod translate;

pub use files::{Entry, Files, Owner};
pub use images::ChosenImages;
pub use load::{Options, Project, has_default_file, load};
pub use order::{NextStep, Progress, ServiceState};
pub use ownership::{CreatedVolumes, DownScope, KeepReason};
pub use plan::{
    Build, Condition, Copied, Dependency, Intention, Kind, Plan, Port, PullPolicy, Requirement, Service, Variables,
    Volume,
};
pub use problem::{Position, Problem, Problems};
pub use recovery::RunningInstance;
pub use translate::{
    ONE_OFF_META, OneOff, SERVICE_META, Settings, dns_label, translate, translate_one_off, variable_prefix,
};
