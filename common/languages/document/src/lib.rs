//! Reads documents in HCL or JSON block by block, and reports every problem with its position. Configuration files and
//! ACL policies are such documents.
//!
//! ```text
//! text -> syntax (one tree, with positions) -> Section (the keys of one block) -> Reader (typed values, problems)
//! ```

pub mod blocks;
mod problem;
mod reader;
mod section;
pub mod syntax;

pub use problem::{ConfigError, Problem};
pub use reader::{PROBLEMS_MAX, Reader};
pub use section::{Section, merge_maps};
