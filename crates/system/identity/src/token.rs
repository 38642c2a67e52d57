//! Join tokens: the secret strings that admit a machine to a cluster.
//!
//! A token has two parts. The [`Fingerprint`] of the CA lets the joining machine authenticate the cluster before it
//! sends anything. An Ed25519 private key lets it sign its node name and node key; the CA stores only the public key.
//! The token itself is never sent, so neither an intermediate node nor a reader of the CA's token file can reuse it.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::digest::{SHA256, digest};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::credentials::Fingerprint;

const PREFIX: &str = "migd1-";
/// Length of the trailing checksum, which detects typing errors.
const CHECKSUM_LEN: usize = 2;
/// Length of a token before Base64 encoding.
const BYTES: usize = 32 + 32 + CHECKSUM_LEN;
/// Length of a token in characters.
const TEXT_LEN: usize = PREFIX.len() + BYTES / 3 * 4;

/// A join token. It is a secret, so `Debug` shows only its ID.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    seed: [u8; 32],
    ca: Fingerprint,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Token").field(&self.id()).finish()
    }
}

/// Why a string is not a valid join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// The prefix is missing.
    #[error("not a migd join token: it must begin with {PREFIX}")]
    Other,
    /// The string is too short; it has this many characters.
    #[error("the token is cut off: it has {0} characters instead of {TEXT_LEN}; copy the whole line")]
    Cut(usize),
    /// The string is too long, for example because the token was pasted twice.
    #[error("the token is too long: it has {0} characters instead of {TEXT_LEN}; was it pasted twice?")]
    Long(usize),
    /// The encoding or the checksum is wrong.
    #[error("the token has a wrong character; copy it again")]
    Mistyped,
}

impl Token {
    /// Makes a token from 32 random bytes.
    #[must_use]
    pub fn new(seed: [u8; 32], ca: Fingerprint) -> Token {
        Token { seed, ca }
    }

    /// The fingerprint of the CA that issued the token.
    #[must_use]
    pub fn ca_fingerprint(&self) -> Fingerprint {
        self.ca
    }

    /// The token's public ID: eight hexadecimal digits that reveal nothing secret.
    #[must_use]
    pub fn id(&self) -> String {
        self.verifier().0[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The token's public key, which the CA stores.
    #[must_use]
    pub fn verifier(&self) -> Verifier {
        let public = self.key().public_key().as_ref().try_into();
        Verifier(public.expect("public keys of Ed25519 have 32 bytes"))
    }

    /// Proves knowledge of the token. The proof is valid only for this node name and key.
    #[must_use]
    pub fn prove(&self, node: &str, key: &Fingerprint) -> Vec<u8> {
        self.key().sign(&statement(node, key)).as_ref().to_vec()
    }

    fn key(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.seed).expect("any 32 bytes are a seed")
    }
}

/// The message that a proof signs. Its text is part of the protocol.
fn statement(node: &str, key: &Fingerprint) -> Vec<u8> {
    [&b"migd: let in "[..], key.as_bytes(), node.as_bytes()].concat()
}

/// The public key of a join token. It can verify proofs but not create them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Verifier([u8; 32]);

impl Verifier {
    /// Whether a proof was made with the token, for this name and key.
    #[must_use]
    pub fn accepts(&self, proof: &[u8], node: &str, key: &Fingerprint) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(&statement(node, key), proof).is_ok()
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = [self.seed, *self.ca.as_bytes()].concat();
        let check = &sha256(&body)[..CHECKSUM_LEN];
        write!(f, "{PREFIX}{}", BASE64.encode([&body, check].concat()))
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Token, BadToken> {
        let text = text.trim();
        let letters = text.strip_prefix(PREFIX).ok_or(BadToken::Other)?;
        match text.chars().count() {
            length if length < TEXT_LEN => return Err(BadToken::Cut(length)),
            length if length > TEXT_LEN => return Err(BadToken::Long(length)),
            _ => {}
        }
        let bytes = BASE64.decode(letters).map_err(|_| BadToken::Mistyped)?;
        let (body, check) = bytes.split_at_checked(64).ok_or(BadToken::Mistyped)?;
        if sha256(body)[..CHECKSUM_LEN] != *check {
            return Err(BadToken::Mistyped);
        }
        let (seed, ca) = body.split_at(32);
        let half = |bytes: &[u8]| bytes.try_into().map_err(|_| BadToken::Mistyped);
        Ok(Token { seed: half(seed)?, ca: Fingerprint::from(half(ca)?) })
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ours() -> Fingerprint {
        Fingerprint::from([7; 32])
    }

    #[test]
    fn a_token_round_trips_through_text() {
        let token = Token::new([250; 32], ours());
        let text = token.to_string();
        assert_eq!(text.len(), TEXT_LEN);
        assert!(text.parse() == Ok(token.clone()));
        assert!(format!(" {text}\n").parse() == Ok(token), "as it comes out of a file");
    }

    #[test]
    fn malformed_tokens_get_specific_errors() {
        let wrong = |text: &str| text.parse::<Token>().expect_err("it is damaged");
        let text = Token::new([3; 32], ours()).to_string();
        assert_eq!(wrong("hunter2"), BadToken::Other);
        assert_eq!(wrong(&text[..70]), BadToken::Cut(70));
        assert_eq!(wrong(&text.repeat(2)), BadToken::Long(2 * TEXT_LEN));
        for at in PREFIX.len()..text.len() {
            let mut mistyped = text.clone().into_bytes();
            mistyped[at] = if mistyped[at] == b'x' { b'y' } else { b'x' };
            assert_eq!(wrong(std::str::from_utf8(&mistyped).unwrap()), BadToken::Mistyped, "letter {at}");
        }
        assert_eq!(wrong(&text.replacen(|c: char| c.is_lowercase(), "é", 9)), BadToken::Other);
    }

    #[test]
    fn a_proof_is_valid_for_one_token_name_and_key() {
        let (token, other) = (Token::new([3; 32], ours()), Token::new([4; 32], ours()));
        let proof = token.prove("b", &Fingerprint::from([1; 32]));
        assert!(token.verifier().accepts(&proof, "b", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&proof, "c", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&proof, "b", &Fingerprint::from([2; 32])));
        assert!(!other.verifier().accepts(&proof, "b", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&[], "b", &Fingerprint::from([1; 32])));
    }
}
