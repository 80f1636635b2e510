//! Simulated clients, and the checks of what they observe.

pub mod history;
pub mod locks;
pub mod oracle;
pub mod watches;
