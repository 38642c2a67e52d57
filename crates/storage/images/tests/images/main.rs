//! Tests of the crate through its public interface. They need root, skopeo, umoci, docker-registry and openssl.

mod bad_images;
mod builder;
mod escapes;
mod fixture;
mod names;
mod origins;
mod registry;
mod store;
mod tree;
mod unpacking;
