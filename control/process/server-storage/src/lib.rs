//! The servers' part in the data that nodes keep: moves of host volumes, and the images that users push.

pub mod image_volumes;
pub mod pushed_images;
pub mod volume_moves;
