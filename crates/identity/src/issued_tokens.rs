//! The tokens that an authority has given out: a file beside the authority's, with nothing in it that lets anybody in.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::credentials::{CredentialsError, Fingerprint, write_private};
use crate::token::{Token, Verifier};

#[doc(hidden)]
pub use crate::compat::in_issued_tokens::*;

/// The file's name, in the folder `identity` of a state directory.
pub const FILE: &str = "tokens.json";
/// How long a token is remembered after its end, so that its late use gets a fitting answer.
const REMEMBERED_MS: u64 = 7 * 24 * 3_600_000;

/// A token as its authority knows it. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedToken {
    /// By which people name it.
    pub id: String,
    verifier: Verifier,
    /// When it was made.
    pub created_ms: u64,
    /// When it ends, or ended because it was withdrawn or used up.
    pub expires_ms: u64,
    /// The node in whose place it lets a machine in. Such a token works once.
    pub replaces: Option<String>,
    /// Why it ended before its time.
    pub ended: Option<EndReason>,
    /// The nodes that joined with it.
    pub joined: Vec<String>,
}

/// Why a token ended before its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndReason {
    /// An operator withdrew it.
    Withdrawn,
    /// It works once, and was used.
    Used,
}

/// Why a token lets nobody in.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidToken {
    /// This authority has not made it, or long ago.
    #[error("this token is not known here")]
    Unknown,
    /// Its time is over.
    #[error("this token has expired")]
    Expired,
    /// An operator withdrew it.
    #[error("this token was withdrawn")]
    Withdrawn,
    /// It works once.
    #[error("this token was used already, and works once")]
    Used,
}

/// All tokens of an authority.
#[derive(Debug)]
pub struct IssuedTokens {
    /// Where the file is, if they are in one.
    folder: Option<PathBuf>,
    all: Vec<IssuedToken>,
}

impl IssuedTokens {
    /// Reads the file in this folder; without it there are no tokens.
    ///
    /// # Errors
    /// When it can't be read, or is damaged.
    pub fn load(folder: &Path) -> Result<IssuedTokens, CredentialsError> {
        let path = || folder.join(FILE).display().to_string();
        let all = match std::fs::read(folder.join(FILE)) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| CredentialsError::Content {
                path: path(),
                reason: format!("{error}; without this file, machines need new tokens"),
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(CredentialsError::File { path: path(), source }),
        };
        Ok(IssuedTokens { folder: Some(folder.to_owned()), all })
    }

    /// Reads what [`IssuedTokens::to_text`] has written. Changes stay in memory.
    ///
    /// # Errors
    /// When it is damaged.
    pub fn from_text(text: &[u8]) -> Result<IssuedTokens, serde_json::Error> {
        Ok(IssuedTokens { folder: None, all: serde_json::from_slice(text)? })
    }

    /// The tokens as text.
    #[must_use]
    pub fn to_text(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(&self.all).expect("tokens are plain data")
    }

    /// Makes a token out of 32 random bytes.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn issue(
        &mut self,
        seed: [u8; 32],
        authority: Fingerprint,
        valid: Duration,
        replaces: Option<String>,
        now_ms: u64,
    ) -> Result<(Token, IssuedToken), CredentialsError> {
        let token = Token::new(seed, authority);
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
        self.all.retain(|old| old.expires_ms.saturating_add(REMEMBERED_MS) > now_ms);
        self.all.push(issued.clone());
        self.save()?;
        Ok((token, issued))
    }

    /// Those that let machines in now.
    pub fn valid(&self, now_ms: u64) -> impl Iterator<Item = &IssuedToken> {
        self.all.iter().filter(move |token| token.ended.is_none() && token.expires_ms > now_ms)
    }

    /// Ends a token. Returns whether it was valid.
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

    /// The token with which a machine of this name and key proved that it may join.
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

    struct Scene {
        folder: tempfile::TempDir,
        tokens: IssuedTokens,
        key: Fingerprint,
    }

    impl Scene {
        fn new() -> Scene {
            let folder = tempfile::tempdir().unwrap();
            Scene { tokens: IssuedTokens::load(folder.path()).unwrap(), folder, key: Fingerprint::of(b"key of b") }
        }

        fn issue(&mut self, seed: u8, replaces: Option<&str>) -> Token {
            let authority = Fingerprint::of(b"authority");
            self.tokens.issue([seed; 32], authority, HOUR, replaces.map(Into::into), 0).unwrap().0
        }

        fn check(&self, token: &Token, now_ms: u64) -> Result<(), InvalidToken> {
            // As the authority's daemon finds them after a restart.
            let tokens = IssuedTokens::load(self.folder.path()).unwrap();
            tokens.check(&token.id(), &token.prove("b", &self.key), "b", &self.key, now_ms).map(drop)
        }
    }

    #[test]
    fn a_token_lets_machines_in_until_it_ends() {
        let mut scene = Scene::new();
        let (token, other) = (scene.issue(1, None), scene.issue(2, None));
        assert_eq!(scene.check(&token, HOUR_MS - 1), Ok(()));
        assert_eq!(scene.check(&token, HOUR_MS), Err(InvalidToken::Expired));
        scene.tokens.record_join(&token.id(), "b").unwrap();
        assert_eq!(scene.check(&token, 0), Ok(()), "it is for several machines");
        assert!(scene.tokens.revoke(&token.id(), 5).unwrap());
        assert!(!scene.tokens.revoke(&token.id(), 5).unwrap(), "only once");
        assert_eq!(scene.check(&token, 6), Err(InvalidToken::Withdrawn));
        assert_eq!(scene.tokens.valid(6).map(|token| &token.id).collect::<Vec<_>>(), [&other.id()]);
        assert_eq!(scene.check(&Token::new([9; 32], other.ca_fingerprint()), 0), Err(InvalidToken::Unknown));
    }

    #[test]
    fn a_token_that_replaces_a_node_works_once() {
        let mut scene = Scene::new();
        let token = scene.issue(1, Some("b"));
        assert_eq!(scene.check(&token, 0), Ok(()));
        scene.tokens.record_join(&token.id(), "b").unwrap();
        assert_eq!(scene.check(&token, 0), Err(InvalidToken::Used));
    }

    #[test]
    fn the_file_lets_nobody_in() {
        let mut scene = Scene::new();
        let token = scene.issue(1, None);
        let text = std::fs::read_to_string(scene.folder.path().join(FILE)).unwrap();
        assert!(text.contains(&token.id()) && !text.contains(&token.to_string()[..40]), "{text}");
        std::fs::write(scene.folder.path().join(FILE), "[{").unwrap();
        assert!(IssuedTokens::load(scene.folder.path()).unwrap_err().to_string().contains("new tokens"));
    }
}
