//! The images and volumes of containers.
//!
//! A container is a job whose storage names an image, and has a managed volume at `/`: its *writable layer*. So
//! migrations, checkpoints and restarts treat that layer like any other volume.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`image_store`] | this node's images, and `migd image` |
//! | [`distribution`] | sends images to other nodes, and fetches missing ones |
//! | [`image_files`] | reads an image's accounts and directories |
//! | [`own_volumes`] | the writable layer and the anonymous volumes, which go with their job |

pub mod distribution;
pub mod image_files;
pub mod image_store;
pub mod own_volumes;
