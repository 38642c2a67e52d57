//! Keeps this node's copies and the store in agreement, by the rules of [`lifecycle::copies`].
//!
//! | module | purpose |
//! | --- | --- |
//! | [`own_copy`] | reads this node's copy for those rules |
//! | [`staleness`] | the age of a stale copy |
//! | [`survey`] | finds the copies on all nodes |
//! | [`users`] | the jobs that have a volume |
//! | [`resize`] | grows a managed volume |
//! | [`registration`] | enters this node's volumes in a restored store |
//! | [`leaving`] | marks a copy as stale after an interrupted transfer |
//! | [`unclaimed`] | unmarks a directory after an interrupted start |
//! | [`retirement`] | takes the directories that have left from their paths |
//! | [`crashes`] | the copies whose timestamps may hide a job's last writes |
//! | [`superseded`] | sets aside the newer copies of a job that has failed over |
//! | [`replaced`] | keeps the data from before an import |

pub mod crashes;
pub mod leaving;
pub(crate) mod own_copy;
pub mod registration;
pub(crate) mod replaced;
pub mod resize;
pub mod retirement;
pub mod staleness;
pub mod superseded;
pub mod survey;
pub(crate) mod unclaimed;
pub mod users;
