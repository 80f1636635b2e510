//! TODO

pub(crate) mod duties;
pub(crate) mod rejections;
