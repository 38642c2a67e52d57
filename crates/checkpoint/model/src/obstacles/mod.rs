//! TODO

pub mod blocker;
pub mod cause;
pub mod move_obstacle;
