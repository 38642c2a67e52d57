//! Pki.

pub mod enroll;
pub mod issue;
pub mod renew;
pub mod secure;
pub mod tokens;
