//! Unmodified servers and applications under load.

mod container_servers;
mod job;
mod jvm;
mod mpi;
mod operator_week;
mod programs;
mod table;
