//! Tokens: the text that lets a machine into a cluster.
//!
//! A token has two parts. One is the [`Fingerprint`] of the cluster's authority, by which the new machine makes sure that
//! it talks to the right cluster, before it says anything. The other is a key. The machine signs its name and its own key
//! with it, and the authority checks that with the public half, which is all that it keeps. So the token itself is never
//! sent, and neither a node in between nor the authority's files let anybody else in.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::digest::{SHA256, digest};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::credentials::Fingerprint;

/// What each token begins with.
const PREFIX: &str = "migd1-";
/// Bytes at a token's end that show typing errors.
const CHECK: usize = 2;
/// Bytes of a token, before they are written as text.
const BYTES: usize = 32 + 32 + CHECK;
/// Letters of a token: each three bytes are four.
const LETTERS: usize = PREFIX.len() + BYTES / 3 * 4;

/// A token. It lets in whoever knows it, so `Debug` shows only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    seed: [u8; 32],
    authority: Fingerprint,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Token").field(&self.id()).finish()
    }
}

/// Why a text is no token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// It is something else.
    #[error("this is no token of migd, which begins with {PREFIX}")]
    Other,
    /// It lacks its end.
    #[error("the token is cut off: it has {0} letters instead of {LETTERS}; copy the whole line")]
    Cut(usize),
    /// More stands behind it, such as the same token again.
    #[error("the token is too long: it has {0} letters instead of {LETTERS}; was it pasted twice?")]
    Long(usize),
    /// Some letter is wrong.
    #[error("the token has a wrong letter; copy it again")]
    Mistyped,
}

impl Token {
    /// Makes a token from 32 random bytes.
    #[must_use]
    pub fn new(seed: [u8; 32], authority: Fingerprint) -> Token {
        Token { seed, authority }
    }

    /// The authority of the cluster to which the token belongs.
    #[must_use]
    pub fn ca_fingerprint(&self) -> Fingerprint {
        self.authority
    }

    /// By which people and the authority name the token: eight digits that let nobody in.
    #[must_use]
    pub fn id(&self) -> String {
        self.verifier().0[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// What the authority keeps of the token.
    #[must_use]
    pub fn verifier(&self) -> Verifier {
        let public = self.key().public_key().as_ref().try_into();
        Verifier(public.expect("public keys of Ed25519 have 32 bytes"))
    }

    /// Proves that this machine knows the token, for one name and one key alone.
    #[must_use]
    pub fn prove(&self, node: &str, key: &Fingerprint) -> Vec<u8> {
        self.key().sign(&statement(node, key)).as_ref().to_vec()
    }

    fn key(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.seed).expect("any 32 bytes are a seed")
    }
}

/// What is signed with a token.
fn statement(node: &str, key: &Fingerprint) -> Vec<u8> {
    [&b"migd: let in "[..], key.as_bytes(), node.as_bytes()].concat()
}

/// The public half of a token. It lets nobody in.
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
        let body = [self.seed, *self.authority.as_bytes()].concat();
        let check = &sha256(&body)[..CHECK];
        write!(f, "{PREFIX}{}", BASE64.encode([&body, check].concat()))
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Token, BadToken> {
        let text = text.trim();
        let letters = text.strip_prefix(PREFIX).ok_or(BadToken::Other)?;
        match text.chars().count() {
            length if length < LETTERS => return Err(BadToken::Cut(length)),
            length if length > LETTERS => return Err(BadToken::Long(length)),
            _ => {}
        }
        let bytes = BASE64.decode(letters).map_err(|_| BadToken::Mistyped)?;
        let (body, check) = bytes.split_at_checked(64).ok_or(BadToken::Mistyped)?;
        if sha256(body)[..CHECK] != *check {
            return Err(BadToken::Mistyped);
        }
        let (seed, authority) = body.split_at(32);
        let half = |bytes: &[u8]| bytes.try_into().map_err(|_| BadToken::Mistyped);
        Ok(Token { seed: half(seed)?, authority: Fingerprint::from(half(authority)?) })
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
    fn a_token_survives_its_text() {
        let token = Token::new([250; 32], ours());
        let text = token.to_string();
        assert_eq!(text.len(), LETTERS);
        assert!(text.parse() == Ok(token.clone()));
        assert!(format!(" {text}\n").parse() == Ok(token), "as it comes out of a file");
    }

    #[test]
    fn damaged_tokens_say_what_is_wrong() {
        let wrong = |text: &str| text.parse::<Token>().expect_err("it is damaged");
        let text = Token::new([3; 32], ours()).to_string();
        assert_eq!(wrong("hunter2"), BadToken::Other);
        assert_eq!(wrong(&text[..70]), BadToken::Cut(70));
        assert_eq!(wrong(&text.repeat(2)), BadToken::Long(2 * LETTERS));
        for at in PREFIX.len()..text.len() {
            let mut mistyped = text.clone().into_bytes();
            mistyped[at] = if mistyped[at] == b'x' { b'y' } else { b'x' };
            assert_eq!(wrong(std::str::from_utf8(&mistyped).unwrap()), BadToken::Mistyped, "letter {at}");
        }
        assert_eq!(wrong(&text.replacen(|c: char| c.is_lowercase(), "é", 9)), BadToken::Other);
    }

    #[test]
    fn a_proof_holds_for_one_token_one_name_and_one_key() {
        let (token, other) = (Token::new([3; 32], ours()), Token::new([4; 32], ours()));
        let proof = token.prove("b", &Fingerprint::from([1; 32]));
        assert!(token.verifier().accepts(&proof, "b", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&proof, "c", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&proof, "b", &Fingerprint::from([2; 32])));
        assert!(!other.verifier().accepts(&proof, "b", &Fingerprint::from([1; 32])));
        assert!(!token.verifier().accepts(&[], "b", &Fingerprint::from([1; 32])));
    }
}
