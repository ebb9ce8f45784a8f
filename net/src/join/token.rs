//! The join token: a single line without characters that shells or chat programs might change.
//!
//! `hfc2.` and base64url of:
//!
//! ```text
//! version 1 | cluster 16 | id length 1, id | secret 32 | expires i64 |
//! seed count 1, each: 4 or 6, address 4 or 16, port 2, SHA-256 of its public key 32 |
//! first 8 bytes of SHA-256 of all before
//! ```

use crate::bounds::{TOKEN_SEEDS_MAX, TOKEN_TEXT_MAX};
use crate::crypto::{random, sha256};
use crate::identity::ClusterId;
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use hfcache_base::meta::{Timestamp, Token, TokenUse};
use hfcache_base::{Error, Kind, Result};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

const PREFIX: &str = "hfc2.";
const VERSION: u8 = 2;
const CHECKSUM: usize = 8;
const ID_MAX: usize = 32;

/// A member through which a new node can join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed {
    pub addr: SocketAddr,
    /// SHA-256 of its public key, which the joiner checks.
    pub key: [u8; 32],
}

/// Anyone who has it can join until it expires or is revoked, so `Debug` does not show the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub cluster: ClusterId,
    /// Public name, for `token list` and `token revoke`.
    pub id: String,
    pub secret: [u8; 32],
    pub seeds: Vec<Seed>,
    /// Checked against the cluster's clock.
    pub expires: Timestamp,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({} of {})", self.id, self.cluster)
    }
}

impl JoinToken {
    /// Creates a token. There must be 1 to [`TOKEN_SEEDS_MAX`] seeds.
    pub fn new(cluster: ClusterId, seeds: Vec<Seed>, expires: Timestamp) -> Result<Self> {
        if seeds.is_empty() || seeds.len() > TOKEN_SEEDS_MAX {
            let message = format!("a token needs 1 to {TOKEN_SEEDS_MAX} nodes, not {}", seeds.len());
            return Err(Error::new(Kind::Invalid, message).context("create token"));
        }
        let id = HEXLOWER.encode(&random::<5>()?);
        Ok(Self { cluster, id, secret: random()?, seeds, expires })
    }

    /// SHA-256 of the secret, which is all the cluster stores of it.
    pub fn secret_hash(&self) -> [u8; 32] {
        sha256(&self.secret)
    }

    /// The token as stored by the cluster, which admits up to `uses` nodes.
    pub fn record(&self, uses: u32) -> Token {
        let id = self.id.clone();
        let secret_hash = self.secret_hash();
        Token { id, secret_hash, expires: self.expires, uses, revoked: false }
    }

    /// The token as presented when joining.
    pub fn proof(&self) -> TokenUse {
        TokenUse { id: self.id.clone(), secret_hash: self.secret_hash() }
    }

    /// Whether it has expired by this clock. Only for warnings, because a new node's clock may be wrong.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now >= self.expires
    }

    /// Fails if the token is for another cluster.
    pub fn require_cluster(&self, cluster: ClusterId) -> Result<()> {
        if self.cluster != cluster {
            let message = format!("the token is for cluster {}, but this is {cluster}", self.cluster);
            return Err(Error::new(Kind::Unauthorized, message));
        }
        Ok(())
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = vec![VERSION];
        out.extend(self.cluster.0);
        out.push(self.id.len() as u8);
        out.extend(self.id.as_bytes());
        out.extend(self.secret);
        out.extend(self.expires.0.to_le_bytes());
        out.push(self.seeds.len() as u8);
        for seed in &self.seeds {
            match seed.addr.ip() {
                IpAddr::V4(ip) => {
                    out.push(4);
                    out.extend(ip.octets());
                }
                IpAddr::V6(ip) => {
                    out.push(6);
                    out.extend(ip.octets());
                }
            }
            out.extend(seed.addr.port().to_le_bytes());
            out.extend(seed.key);
        }
        let checksum = sha256(&out);
        out.extend(&checksum[..CHECKSUM]);
        write!(f, "{PREFIX}{}", BASE64URL_NOPAD.encode(&out))
    }
}

fn bad(reason: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(Kind::Invalid, reason).context("read join token")
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, n: usize) -> Result<&'a [u8]> {
        let (head, tail) =
            self.0.split_at_checked(n).ok_or_else(|| bad("it is damaged: it is incomplete"))?;
        self.0 = tail;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N)?);
        Ok(out)
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // Editors add a byte order mark, and mail programs break long lines.
        let text: String = text.chars().filter(|c| !c.is_whitespace() && *c != '\u{feff}').collect();
        let body = text.strip_prefix(PREFIX).ok_or_else(|| {
            bad(if text.starts_with("hfc") && text.contains('.') {
                "it is for another version; use the same hfcache on both nodes"
            } else {
                "it does not start with \"hfc2.\"; copy the whole line that `hfcache token create` printed"
            })
        })?;
        if text.len() > TOKEN_TEXT_MAX {
            return Err(bad("it is too long"));
        }
        let damaged = "it is damaged: copy the whole line again";
        let bytes = BASE64URL_NOPAD.decode(body.as_bytes()).map_err(|_| bad(damaged))?;
        let at = bytes.len().checked_sub(CHECKSUM).ok_or_else(|| bad(damaged))?;
        let (bytes, checksum) = bytes.split_at(at);
        if sha256(bytes)[..CHECKSUM] != *checksum {
            return Err(bad(damaged));
        }
        let mut r = Reader(bytes);
        let version = r.byte()?;
        if version != VERSION {
            let message = format!("it has version {version}, but this program supports {VERSION}");
            return Err(Error::new(Kind::Version, message).context("read join token"));
        }
        let cluster = ClusterId(r.array()?);
        let id_len = usize::from(r.byte()?);
        let id = std::str::from_utf8(r.take(id_len)?).map_err(|_| bad(damaged))?.to_owned();
        if id.is_empty() || id.len() > ID_MAX || !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(bad(damaged));
        }
        let secret = r.array()?;
        let expires = Timestamp(i64::from_le_bytes(r.array()?));
        let count = usize::from(r.byte()?);
        if count == 0 || count > TOKEN_SEEDS_MAX {
            return Err(bad(damaged));
        }
        let mut seeds = Vec::with_capacity(count);
        for _ in 0..count {
            let ip: IpAddr = match r.byte()? {
                4 => r.array::<4>()?.into(),
                6 => r.array::<16>()?.into(),
                _ => return Err(bad(damaged)),
            };
            let addr = SocketAddr::new(ip, u16::from_le_bytes(r.array()?));
            seeds.push(Seed { addr, key: r.array()? });
        }
        if !r.0.is_empty() {
            return Err(bad(damaged));
        }
        Ok(Self { cluster, id, secret, seeds, expires })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        let seed = |addr: &str, key| Seed { addr: addr.parse().unwrap(), key: [key; 32] };
        let seeds = vec![seed("10.0.0.1:7000", 1), seed("[fe80::1]:7001", 2)];
        JoinToken::new(ClusterId([7; 16]), seeds, Timestamp(1_000)).unwrap()
    }

    #[test]
    fn the_line_is_plain_and_comes_back_as_it_was() {
        let token = token();
        let text = token.to_string();
        assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)), "{text}");
        assert_eq!(format!(" {text}\n").parse::<JoinToken>().unwrap(), token);
        let mailed = format!("\u{feff}{}\r\n {}\r\n", &text[..40], &text[40..]);
        assert_eq!(mailed.parse::<JoinToken>().unwrap(), token);
        assert_eq!(token.proof().secret_hash, token.record(1).secret_hash);
        assert!(!format!("{token:?}").contains(&text[20..]));
        assert!(token.is_expired(Timestamp(1_000)) && !token.is_expired(Timestamp(999)));
    }

    #[test]
    fn damage_of_any_kind_is_refused_with_a_hint() {
        let text = token().to_string();
        for cut in 0..text.len() {
            assert_eq!(text[..cut].parse::<JoinToken>().unwrap_err().kind(), Kind::Invalid);
        }
        for at in PREFIX.len()..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            let e = String::from_utf8(bytes).unwrap().parse::<JoinToken>().unwrap_err();
            assert!(e.to_string().contains("damaged"), "{e}");
        }
        let e = "eyJhbGciOi".parse::<JoinToken>().unwrap_err();
        assert!(e.to_string().contains("does not start with"), "{e}");
        let e = text.replace("hfc2.", "hfc1.").parse::<JoinToken>().unwrap_err();
        assert!(e.to_string().contains("another version"), "{e}");
        let e = format!("hfc2.{}", "A".repeat(9_999)).parse::<JoinToken>().unwrap_err();
        assert!(e.to_string().contains("too long"), "{e}");
    }

    #[test]
    fn a_foreign_token_is_told_apart() {
        let token = token();
        token.require_cluster(token.cluster).unwrap();
        let e = token.require_cluster(ClusterId([9; 16])).unwrap_err();
        assert_eq!(e.kind(), Kind::Unauthorized);
    }

    #[test]
    fn seeds_are_bounded() {
        let seed = Seed { addr: "[2001:db8::1]:65535".parse().unwrap(), key: [255; 32] };
        let token = |seeds| JoinToken::new(ClusterId([7; 16]), vec![seed; seeds], Timestamp(0));
        assert!(token(0).is_err() && token(TOKEN_SEEDS_MAX + 1).is_err());
        let most = token(TOKEN_SEEDS_MAX).unwrap();
        assert_eq!(most.to_string().parse::<JoinToken>().unwrap(), most);
    }
}
