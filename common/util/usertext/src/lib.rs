//! Text that users supply: how it is decoded and parsed on the way in, and escaped on the way out.
//!
//! Every text file goes through [`encoding`], so that a file saved by Notepad or PowerShell means the same as the clean
//! one.

pub mod encoding;
mod error;
pub mod escape;
pub mod json;
mod nearest;
mod shorten;
pub mod yaml;

pub use error::one_line;
pub use nearest::nearest;
pub use scalar;
pub use shorten::shorten;
