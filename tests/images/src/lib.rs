//! Builds container images for tests and benchmarks, from programs of this machine. No public registry is needed.

mod image;
mod layer;
pub mod programs;
pub mod registry;

pub use image::{Blob, Image, MediaTypes, own_architecture};
pub use layer::Layer;
