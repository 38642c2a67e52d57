//! The data and the binaries of earlier releases.

mod earlier_binaries;
mod formats_0_1;
mod formats_0_2;
mod formats_0_3;
mod formats_0_4;
mod formats_0_5;
mod stored_cluster;
