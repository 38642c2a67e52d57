//! The join tokens that a CA has issued. Their file holds only public keys, so reading it doesn't allow joining.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::credentials::{CredentialsError, Fingerprint, write_private};
use crate::token::{Token, Verifier};

/// The file's name, in the `identity` subdirectory of a state directory.
pub const FILE: &str = "tokens.json";
/// How long an expired token stays on record, so that using it is reported as "expired" rather than "unknown".
const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

/// The CA's record of a join token. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedToken {
    /// The token's public ID.
    pub id: String,
    verifier: Verifier,
    /// When the token was issued.
    pub created_ms: u64,
    /// When the token expires, or when it was revoked.
    pub expires_ms: u64,
    /// The existing node whose name the joining machine takes over. Such a token is single-use.
    pub replaces: Option<String>,
    /// Why the token became invalid before its expiry.
    pub ended: Option<EndReason>,
    /// The nodes that have joined with the token.
    pub joined: Vec<String>,
}

/// Why a token became invalid before its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndReason {
    /// An operator revoked the token.
    Withdrawn,
    /// The token was single-use and has been used.
    Used,
}

/// Why a join token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    /// This CA never issued the token, or has already dropped its record.
    #[error("the join token is unknown")]
    Unknown,
    /// The token has expired.
    #[error("the join token has expired")]
    Expired,
    /// An operator revoked the token.
    #[error("the join token was revoked")]
    Withdrawn,
    /// The token was single-use and has been used.
    #[error("the join token is single-use and was already used")]
    Used,
}

/// All join tokens of a CA.
#[derive(Debug)]
pub struct IssuedTokens {
    /// The directory of [`FILE`]; `None` if the tokens are only kept in memory.
    folder: Option<PathBuf>,
    all: Vec<IssuedToken>,
}

impl IssuedTokens {
    /// Loads the tokens from `folder`. A missing file means that there are none.
    ///
    /// # Errors
    /// The file can't be read, or is damaged.
    pub fn load(folder: &Path) -> Result<IssuedTokens, CredentialsError> {
        let path = || folder.join(FILE).display().to_string();
        let all = match std::fs::read(folder.join(FILE)) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| CredentialsError::Content {
                path: path(),
                reason: format!("{error}; if you delete this file, existing join tokens become invalid"),
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(CredentialsError::File { path: path(), source }),
        };
        Ok(IssuedTokens { folder: Some(folder.to_owned()), all })
    }

    /// Parses the output of [`IssuedTokens::to_text`]. Later changes are not saved to a file.
    ///
    /// # Errors
    /// The JSON is invalid.
    pub fn from_text(text: &[u8]) -> Result<IssuedTokens, serde_json::Error> {
        Ok(IssuedTokens { folder: None, all: serde_json::from_slice(text)? })
    }

    /// Serializes the tokens as JSON.
    #[must_use]
    pub fn to_text(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(&self.all).expect("tokens are plain data")
    }

    /// Issues a token derived from 32 random bytes.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn issue(
        &mut self,
        seed: [u8; 32],
        ca: Fingerprint,
        valid: Duration,
        replaces: Option<String>,
        now_ms: u64,
    ) -> Result<(Token, IssuedToken), CredentialsError> {
        let token = Token::new(seed, ca);
        let valid_ms = u64::try_from(valid.as_millis()).unwrap_or(u64::MAX);
        let issued = IssuedToken {
            id: token.id(),
            verifier: token.verifier(),
            created_ms: now_ms,
            expires_ms: now_ms.saturating_add(valid_ms),
            replaces,
            ended: None,
            joined: Vec::new(),
        };
        self.all.retain(|old| old.expires_ms.saturating_add(RETENTION_MS) > now_ms);
        self.all.push(issued.clone());
        self.save()?;
        Ok((token, issued))
    }

    /// The tokens that are valid at `now_ms`.
    pub fn valid(&self, now_ms: u64) -> impl Iterator<Item = &IssuedToken> {
        self.all.iter().filter(move |token| token.ended.is_none() && token.expires_ms > now_ms)
    }

    /// Revokes a token. Returns whether it was valid.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn revoke(&mut self, id: &str, now_ms: u64) -> Result<bool, CredentialsError> {
        let is_valid = self.valid(now_ms).any(|token| token.id == id);
        if is_valid {
            self.change(id, |token| {
                token.ended = Some(EndReason::Withdrawn);
                token.expires_ms = now_ms;
            })?;
        }
        Ok(is_valid)
    }

    /// Verifies a joining machine's proof for this node name and key, and returns the token that it used.
    ///
    /// # Errors
    /// [`InvalidToken`].
    pub fn check(
        &self,
        id: &str,
        proof: &[u8],
        node: &str,
        key: &Fingerprint,
        now_ms: u64,
    ) -> Result<&IssuedToken, InvalidToken> {
        let token = self.all.iter().find(|token| token.id == id && token.verifier.accepts(proof, node, key));
        let token = token.ok_or(InvalidToken::Unknown)?;
        match token.ended {
            Some(EndReason::Withdrawn) => Err(InvalidToken::Withdrawn),
            Some(EndReason::Used) => Err(InvalidToken::Used),
            None if token.expires_ms <= now_ms => Err(InvalidToken::Expired),
            None => Ok(token),
        }
    }

    /// Records that a node joined with a token.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn record_join(&mut self, id: &str, node: &str) -> Result<(), CredentialsError> {
        self.change(id, |token| {
            if !token.joined.iter().any(|joined| joined == node) {
                token.joined.push(node.to_owned());
            }
            if token.replaces.is_some() {
                token.ended = Some(EndReason::Used);
            }
        })
    }

    fn change(&mut self, id: &str, change: impl Fn(&mut IssuedToken)) -> Result<(), CredentialsError> {
        self.all.iter_mut().filter(|token| token.id == id).for_each(change);
        self.save()
    }

    fn save(&self) -> Result<(), CredentialsError> {
        self.folder.as_ref().map_or(Ok(()), |folder| write_private(folder, FILE, &self.to_text()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);
    const HOUR_MS: u64 = 3_600_000;

    struct Fixture {
        folder: tempfile::TempDir,
        tokens: IssuedTokens,
        key: Fingerprint,
    }

    impl Fixture {
        fn new() -> Fixture {
            let folder = tempfile::tempdir().unwrap();
            Fixture { tokens: IssuedTokens::load(folder.path()).unwrap(), folder, key: Fingerprint::of(b"key of b") }
        }

        fn issue(&mut self, seed: u8, replaces: Option<&str>) -> Token {
            let ca = Fingerprint::of(b"ca");
            self.tokens.issue([seed; 32], ca, HOUR, replaces.map(Into::into), 0).unwrap().0
        }

        fn check(&self, token: &Token, now_ms: u64) -> Result<(), InvalidToken> {
            // Reload from disk, as the daemon does after a restart.
            let tokens = IssuedTokens::load(self.folder.path()).unwrap();
            tokens.check(&token.id(), &token.prove("b", &self.key), "b", &self.key, now_ms).map(drop)
        }
    }

    #[test]
    fn a_token_is_valid_until_it_expires_or_is_revoked() {
        let mut fixture = Fixture::new();
        let (token, other) = (fixture.issue(1, None), fixture.issue(2, None));
        assert_eq!(fixture.check(&token, HOUR_MS - 1), Ok(()));
        assert_eq!(fixture.check(&token, HOUR_MS), Err(InvalidToken::Expired));
        fixture.tokens.record_join(&token.id(), "b").unwrap();
        assert_eq!(fixture.check(&token, 0), Ok(()), "it is for several machines");
        assert!(fixture.tokens.revoke(&token.id(), 5).unwrap());
        assert!(!fixture.tokens.revoke(&token.id(), 5).unwrap(), "only once");
        assert_eq!(fixture.check(&token, 6), Err(InvalidToken::Withdrawn));
        assert_eq!(fixture.tokens.valid(6).map(|token| &token.id).collect::<Vec<_>>(), [&other.id()]);
        assert_eq!(fixture.check(&Token::new([9; 32], other.ca_fingerprint()), 0), Err(InvalidToken::Unknown));
    }

    #[test]
    fn a_token_that_replaces_a_node_works_once() {
        let mut fixture = Fixture::new();
        let token = fixture.issue(1, Some("b"));
        assert_eq!(fixture.check(&token, 0), Ok(()));
        fixture.tokens.record_join(&token.id(), "b").unwrap();
        assert_eq!(fixture.check(&token, 0), Err(InvalidToken::Used));
    }

    #[test]
    fn the_token_file_contains_no_secret() {
        let mut fixture = Fixture::new();
        let token = fixture.issue(1, None);
        let text = std::fs::read_to_string(fixture.folder.path().join(FILE)).unwrap();
        assert!(text.contains(&token.id()) && !text.contains(&token.to_string()[..40]), "{text}");
        std::fs::write(fixture.folder.path().join(FILE), "[{").unwrap();
        assert!(IssuedTokens::load(fixture.folder.path()).unwrap_err().to_string().contains("become invalid"));
    }
}
