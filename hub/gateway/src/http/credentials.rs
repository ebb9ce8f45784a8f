//! Users with a token of their own for the other Hub.

use serde::{Deserialize, Serialize};
use std::fmt;

/// What all tokens of the Hub begin with. Others are none of its business.
const PREFIX: &str = "hf_";

/// A token for the upstream Hub. It is only sent there, and never stored or logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubToken(String);

pub type TokenHash = [u8; 32];

impl HubToken {
    pub fn new(text: &str) -> Option<Self> {
        text.starts_with(PREFIX).then(|| Self(text.to_owned()))
    }

    /// One that an administrator or a command has been given. A mirror may have tokens of its own.
    pub fn of_any_form(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// Tells tokens apart without keeping them.
    pub fn hash(&self) -> TokenHash {
        blake3::hash(self.0.as_bytes()).into()
    }

    pub(crate) fn secret(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for HubToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamCredentials {
    /// The user's ID in the cluster.
    pub uid: u32,
    pub token: HubToken,
}

/// A request of the login with a browser (RFC 8628).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginStep {
    /// Gets the code that the user enters.
    Device,
    /// Gets a token, or renews it.
    Token,
    /// Revokes a token (RFC 7009).
    Revoke,
}

impl LoginStep {
    pub const fn path(self) -> [&'static str; 2] {
        match self {
            Self::Device => ["oauth", "device"],
            Self::Token => ["oauth", "token"],
            Self::Revoke => ["oauth", "revoke"],
        }
    }
}
