//! Commands that run jobs: `run`, `start`, `stop`, `restart`, `upgrade`, `update`, `wait`, `kill` and `rm`.

pub mod container;
pub(crate) mod docker_options;
mod environment;
pub mod foreground;
pub mod health;
pub mod kill;
pub mod lifecycle;
pub mod placement;
mod printer;
pub mod ready;
pub mod refresh;
pub mod settings;
pub mod standby;
pub mod upgrade;
pub mod wait;
