//! Migrations of processes: their state, memory, limits and failures.

mod busy_programs;
mod checkpoints;
mod clock;
mod continuity;
mod convergence;
mod deadlines;
mod downtime_limit;
mod faults;
mod hardware;
mod locks;
mod migration_control;
mod observable_state;
mod post_copy;
mod process_states;
mod queued_data;
mod random_links;
mod slow_links;
mod surroundings;
mod uninterruptible;
