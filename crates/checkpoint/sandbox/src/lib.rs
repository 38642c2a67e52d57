//! TODO

#![allow(missing_docs, reason = "items are public only for the other layers of `checkpoint`")]

mod compat;
pub mod container;
pub mod enter;
mod failure;
pub mod files;
pub mod freeze;
pub mod init;
pub mod mountinfo;
pub mod mounts;
pub mod name_server;
pub mod namespaces;
pub mod sandbox;
pub mod sysv;
pub mod terminals;
pub mod threads;
pub mod view;
