//! The help text, the man pages and shell completion.

pub mod completion;
pub mod details;
pub mod examples;
pub mod overview;
