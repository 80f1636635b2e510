//! TODO

pub mod history;
pub mod locks;
pub mod oracle;
pub mod watches;
