//! The cluster's certificate authority (CA), node certificates and join tokens.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`issue`] | the CA's side: decides which machines get a certificate |
//! | [`enroll`] | the requester's side: obtains a certificate |
//! | [`renew`] | renews this node's certificate |
//! | [`tokens`] | creates, lists and revokes join tokens |
//! | [`secure`] | introduces certificates in a running, unsecured cluster |

pub mod enroll;
pub mod issue;
pub mod renew;
pub mod secure;
pub mod tokens;
