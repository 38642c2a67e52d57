//! The copies of volumes on a node.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`storage`] | the node's directories, images and scratch directories |
//! | [`root`] | one open copy |
//! | [`lookup`] | what the node has at a path |
//! | [`locks`] | exclusive use of a volume, and the commands that write to its files |
//! | [`mark`] | the extended attribute that says whose copy a tree is, and whether it is complete |
//! | [`seal`] | whether another program has changed a stale copy |
//! | [`baseline`] | which files at a target are old versions of a volume's, and so may be replaced |
//! | [`retirement`], [`retired_path`] | take a stale directory from its path, and find it again |
//! | [`allowance`] | the memory that transfers may use |
//! | [`provenance`] | which directories migd has created |

pub(crate) mod allowance;
pub(crate) mod baseline;
pub(crate) mod locks;
pub(crate) mod lookup;
pub(crate) mod mark;
pub(crate) mod provenance;
pub(crate) mod retired_path;
pub(crate) mod retirement;
pub(crate) mod root;
pub(crate) mod seal;
pub(crate) mod storage;
