//! How exported services get from one region's catalog into another's.
//!
//! ```text
//! catalog ──Exporter──> ExportUpdate ══ stream ══> Importer ──ImportChange──> Raft ──> catalog
//! ```
//!
//! Both sides live as long as one stream, and begin with nothing. The exporter keeps within [`limits`], so an importer
//! that finds them exceeded can end the stream, and keep what it had. [`Pace`] bounds how often each side works.

mod exporter;
mod importer;
pub mod limits;
mod pace;
#[cfg(test)]
mod tests;

pub use exporter::Exporter;
pub use importer::Importer;
pub use limits::Violation;
pub use pace::Pace;
