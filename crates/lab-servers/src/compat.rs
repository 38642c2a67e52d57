//! Names of earlier releases.

#![allow(missing_docs)]

use std::time::Duration;

use crate::peer;

#[deprecated(note = "renamed to `RECEIVE_FINE_GRAINED`")]
pub const RECEIVE_CLOSELY: u8 = peer::RECEIVE_FINE_GRAINED;
#[deprecated(note = "renamed to `REPORT_INTERVAL`")]
pub const TELL: Duration = peer::REPORT_INTERVAL;
