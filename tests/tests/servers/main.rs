//! Unmodified servers and applications under load.

mod container_servers;
mod databases;
mod mpi;
mod operator_week;
mod programs;
mod stock_programs;
mod stock_servers;
