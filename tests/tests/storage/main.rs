//! Volumes, their copies and backups, and the other files that jobs use.

mod backups;
mod exposure;
mod file_identity;
mod file_operations;
mod file_transfer;
mod full_disks;
mod kept_writes;
mod many_files;
mod node_files;
mod open_files;
mod outdated_copies;
mod own_files;
mod sqlite;
mod standby;
mod standby_integrity;
mod volume_safety;
mod volume_speed;
mod volumes;
