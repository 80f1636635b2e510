//! Checks whether a machine is fit to be a node, and advises what to do about it. `facts` collects,
//! `evaluate` draws the conclusions. Nothing is changed, except that a trial of native XDP attaches a program for a
//! moment.

mod evaluate;
mod facts;
mod finding;
mod port_owner;
mod xdp;

pub use evaluate::evaluate;
pub use facts::{Facts, gather};
pub use finding::{Finding, Level};
