//! Functions that request the cluster's data: services, nodes, keys and variables, and the task's files.

mod grouping;
mod keys;
mod lazy;
mod nodes;
mod query;
mod services;
mod variables;

pub use lazy::lazy_field;
pub use variables::items_method;

use super::Table;

pub const TABLES: [&[Table]; 5] = [grouping::TABLES, keys::TABLES, nodes::TABLES, services::TABLES, variables::TABLES];
