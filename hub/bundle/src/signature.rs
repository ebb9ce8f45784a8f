//! Signatures of manifests, in the format of minisign.

use super::Bundle;
use hfcache_base::{Error, Kind, Result};
use minisign::{KeyAlgorithm, KeyPair, PublicKey, SecretKey, SecretKeyBox, SignatureBox};
use std::fmt;
use std::io::Cursor;
use std::str::FromStr;

/// The only kind of key that every release can check.
const ALGORITHM: KeyAlgorithm = KeyAlgorithm::Ed25519;

/// Whose bundles to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BundleKey(PublicKey);

/// Signs bundles.
pub struct BundleSigner(SecretKey);

fn invalid(what: impl Into<String>) -> Error {
    Error::new(Kind::Invalid, what.into())
}

/// Without the spaces and empty lines that editors and mail programs add.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Creates a key without a password: the content of its secret file, and its public key.
pub fn generate_key() -> Result<(String, BundleKey)> {
    let failed = |e| Error::new(Kind::Internal, "create a key").with_source(e);
    let pair = KeyPair::generate_unencrypted_keypair(ALGORITHM).map_err(failed)?;
    let secret = pair.sk.to_box(Some("secret key to sign hfcache bundles")).map_err(failed)?;
    Ok((secret.into_string(), BundleKey(pair.pk)))
}

impl FromStr for BundleKey {
    type Err = Error;

    /// Parses a public key as text, or the content of its file.
    fn from_str(text: &str) -> Result<Self> {
        if lines(text).filter(|line| line.starts_with("RW")).count() > 1 {
            return Err(invalid("this has several keys; give each one by itself"));
        }
        let key = PublicKey::from_base64(lines(text).last().unwrap_or_default());
        let key = key.ok().filter(|key| key.algorithm() == ALGORITHM);
        key.map(Self)
            .ok_or_else(|| invalid("this is not an Ed25519 public key of minisign, which starts with RW"))
    }
}

impl fmt::Display for BundleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_base64())
    }
}

impl BundleKey {
    /// The content of its file.
    pub fn to_file(&self) -> String {
        format!("untrusted comment: public key to verify hfcache bundles\n{self}\n")
    }
}

impl BundleSigner {
    /// Reads the content of a secret key's file. Asks for the password if it has one.
    pub fn new(text: &str) -> Result<Self> {
        if text.parse::<BundleKey>().is_ok() {
            return Err(invalid(
                "this is the public key; sign with the secret one, which usually ends in .key",
            ));
        }
        let text = lines(text).collect::<Vec<_>>().join("\n");
        let secret = || SecretKeyBox::from_string(&text);
        let key = match secret().and_then(SecretKeyBox::into_unencrypted_secret_key) {
            Ok(key) => Ok(key),
            Err(_) => secret().and_then(|secret| secret.into_secret_key(None)),
        };
        let key = key.map_err(|e| invalid(format!("read the secret key: {e}")))?;
        if key.algorithm() != ALGORITHM {
            return Err(invalid(format!(
                "bundles need an {ALGORITHM} key; `hfcache bundle keygen` makes one"
            )));
        }
        Ok(Self(key))
    }

    pub(crate) fn sign(&self, manifest: &[u8]) -> Result<String> {
        let comments = (Some("hfcache bundle"), Some("signature of an hfcache bundle"));
        let signed = minisign::sign(None, &self.0, Cursor::new(manifest), comments.0, comments.1);
        signed.map(SignatureBox::into_string).map_err(|e| invalid(format!("sign the manifest: {e}")))
    }
}

impl Bundle {
    pub const fn is_signed(&self) -> bool {
        !self.signatures.is_empty()
    }

    /// Checks that the manifest is signed by one of these keys, and returns that.
    pub fn check_signature(&self, keys: &[BundleKey]) -> Result<BundleKey> {
        let checked = self.signatures.iter().map(|signature| self.check_one(signature, keys));
        checked
            .reduce(|first, spare| first.or_else(|error| spare.map_err(|_| error)))
            .unwrap_or_else(|| Err(Error::new(Kind::Unauthorized, "the bundle is not signed")))
    }

    fn check_one(&self, signature: &str, keys: &[BundleKey]) -> Result<BundleKey> {
        let refused = |what: &str| Err(Error::new(Kind::Unauthorized, what.to_owned()));
        let Ok(signature) = SignatureBox::from_string(signature) else {
            return refused("the signature is damaged");
        };
        let is_by = |key: &BundleKey| {
            minisign::verify(&key.0, &signature, Cursor::new(&self.manifest), true, false, false).is_ok()
        };
        if let Some(key) = keys.iter().find(|key| is_by(key)) {
            return Ok(key.clone());
        }
        if keys.iter().any(|key| key.0.keynum() == signature.keynum()) {
            refused("the manifest was changed after it was signed")
        } else {
            refused("the bundle is signed by another key")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    #[test]
    fn a_key_of_another_kind_is_refused() {
        let pair = KeyPair::generate_unencrypted_keypair(KeyAlgorithm::SlhDsa).unwrap();
        assert!(pair.pk.to_base64().parse::<BundleKey>().is_err());
        let refusal = BundleSigner::new(&pair.sk.to_box(None).unwrap().into_string()).err().unwrap();
        assert!(refusal.to_string().contains("need an Ed25519 key"), "{refusal}");
    }

    #[test]
    fn only_the_right_key_and_manifest_are_accepted() {
        let (secret, key) = generate_key().unwrap();
        let (_, other) = generate_key().unwrap();
        assert_eq!(key.to_string().parse::<BundleKey>().unwrap(), key);
        assert_eq!(key.to_file().parse::<BundleKey>().unwrap(), key);
        assert!(
            (key.to_file() + &other.to_file()).parse::<BundleKey>().is_err(),
            "one of them would be ignored"
        );
        assert!("RWx".parse::<BundleKey>().is_err() && BundleSigner::new("x").is_err());
        let signature = BundleSigner::new(&secret).unwrap().sign(b"{}").unwrap();
        let check = |manifest: &str, signature: Option<&str>, keys: &[BundleKey]| {
            let signatures = Vec::from_iter(signature.map(str::to_owned));
            let bundle = Bundle {
                dir: PathBuf::new(),
                manifest: manifest.into(),
                signatures,
                uses_copy: false,
                author: crate::Author::Anybody,
            };
            bundle.check_signature(keys).map_err(|e| e.to_string())
        };
        assert_eq!(check("{}", Some(&signature), &[other.clone(), key.clone()]), Ok(key.clone()));
        assert!(check("{}", Some(&signature), &[other]).unwrap_err().contains("another key"));
        assert!(check("{ }", Some(&signature), std::slice::from_ref(&key)).unwrap_err().contains("changed"));
        assert!(check("{}", Some("x"), std::slice::from_ref(&key)).unwrap_err().contains("damaged"));
        assert!(check("{}", None, &[key]).unwrap_err().contains("not signed"));
    }
}
