//! Volumes, their copies and backups, and the other files that jobs use.

mod backups;
mod exposure;
mod file_identity;
mod file_operations;
mod file_transfer;
mod full_disks;
mod kept_writes;
mod node_files;
mod open_files;
mod own_files;
mod sqlite;
mod standby;
mod standby_integrity;
mod volume_safety;
mod volume_speed;
mod volumes;
