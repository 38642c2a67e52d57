//! Deprecated aliases that keep the paths of earlier releases working.

#![allow(deprecated, missing_docs, non_upper_case_globals)]

use std::io::{Read, Write};
use std::path::Path;

use rustls::pki_types::CertificateDer;

use crate::ca::{CaError, NodeKey};
use crate::{Credentials, CredentialsError, Expelled, Fingerprint};

#[deprecated(note = "renamed to `identity::ca`")]
pub mod authority {
    pub use crate::ca::*;
    #[deprecated(note = "renamed to `identity::ca::CertificateAuthority`")]
    pub type Authority = crate::ca::CertificateAuthority;
    #[deprecated(note = "renamed to `identity::ca::CaError`")]
    pub use crate::ca::CaError as AuthorityError;
    #[deprecated(note = "renamed to `identity::ca::CERTIFICATE_LIFETIME`")]
    pub const VALID: std::time::Duration = crate::ca::CERTIFICATE_LIFETIME;
    #[deprecated(note = "renamed to `identity::ca::verify_signature`")]
    pub use crate::ca::verify_signature as has_signed;
}

// Former names in modules that still exist. Each of these modules re-exports its part.

pub(crate) mod in_credentials {
    #[deprecated(note = "renamed to `identity::credentials::describe_handshake_error`")]
    pub use crate::credentials::describe_handshake_error as explain;
}

pub(crate) mod in_issued_tokens {
    #[deprecated(note = "renamed to `identity::issued_tokens::EndReason`")]
    pub use crate::issued_tokens::EndReason as Ended;
}

pub(crate) mod in_link {
    #[deprecated(note = "renamed to `identity::link::placeholder_server_name`")]
    pub use crate::link::placeholder_server_name as nobody;
}

#[doc(hidden)]
impl NodeKey {
    #[deprecated(note = "renamed to `load_or_generate`")]
    pub fn keep(folder: &Path) -> Result<NodeKey, CaError> {
        Self::load_or_generate(folder)
    }

    #[deprecated(note = "renamed to `remove`")]
    pub fn forget(folder: &Path) {
        Self::remove(folder)
    }

    #[deprecated(note = "renamed to `into_credentials`")]
    pub fn with(
        self,
        certificate: CertificateDer<'static>,
        authority: CertificateDer<'static>,
    ) -> Result<Credentials, CredentialsError> {
        self.into_credentials(certificate, authority)
    }
}

#[doc(hidden)]
impl Credentials {
    #[deprecated(note = "renamed to `with_expelled_keys`")]
    pub fn sharing(self, expelled: Expelled) -> Result<Self, CredentialsError> {
        self.with_expelled_keys(expelled)
    }

    #[deprecated(note = "renamed to `ca_fingerprint`")]
    pub fn authority(&self) -> Fingerprint {
        self.ca_fingerprint()
    }

    #[deprecated(note = "renamed to `ca_certificate`")]
    pub fn authority_certificate(&self) -> &CertificateDer<'static> {
        self.ca_certificate()
    }
}

#[doc(hidden)]
impl crate::token::Token {
    #[deprecated(note = "renamed to `ca_fingerprint`")]
    pub fn authority(&self) -> Fingerprint {
        self.ca_fingerprint()
    }
}

#[doc(hidden)]
impl crate::issued_tokens::IssuedTokens {
    #[deprecated(note = "renamed to `revoke`")]
    pub fn withdraw(&mut self, id: &str, now_ms: u64) -> Result<bool, CredentialsError> {
        self.revoke(id, now_ms)
    }

    #[deprecated(note = "renamed to `record_join`")]
    pub fn note_joined(&mut self, id: &str, node: &str) -> Result<(), CredentialsError> {
        self.record_join(id, node)
    }
}

#[doc(hidden)]
impl<S: Read + Write> crate::link::Link<S> {
    #[deprecated(note = "renamed to `wants_write`")]
    pub fn waits_to_write(&self, more: bool) -> bool {
        self.wants_write(more)
    }
}
