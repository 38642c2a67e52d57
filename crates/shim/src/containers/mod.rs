//! The containers of a job that runs from images. A job with one container is a group of one.
//!
//! | module | content |
//! | --- | --- |
//! | [`table`] | their state, which the control thread reads and a migration carries |
//! | [`inode_ranges`] | the inode numbers of their images' files |

pub(crate) mod inode_ranges;
pub mod table;
