//! Keys that sign bundles, and those that are trusted.

use super::Output;
use crate::commands::prelude::*;
use crate::parse::read_text;
use anyhow::anyhow;
use hfcache_bundle::{Bundle, BundleKey, generate_key};
use hfcache_node::data::registry;
use serde_json::json;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

/// Largest file with a key.
pub const KEY_MAX: u64 = 4 << 10;

#[derive(Debug, Args)]
#[command(
    after_help = "Creates FILE with the secret key, for `hfcache bundle create --sign`, and FILE with the ending .pub for those \
    who import your bundles. The keys also work with minisign. The secret key has no password; `minisign -G` creates one with a \
    password.\n\n\
    EXAMPLE:\n  hfcache bundle keygen -o hfcache-bundle.key"
)]
pub struct GenerateKey {
    /// File for the secret key
    #[arg(long = "output", short = 'o', value_name = "FILE", default_value = "hfcache-bundle.key")]
    file: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl GenerateKey {
    pub fn run(self) -> Result<u8> {
        let (secret, key) = generate_key()?;
        let public = self.file.with_extension("pub");
        if public == self.file {
            bail!("the ending .pub is for the public key; give the secret key a name that ends in .key");
        }
        if let Some(taken) = [&self.file, &public].into_iter().find(|path| path.exists()) {
            bail!("{} already exists; go on with that key, or choose another name with -o", taken.display());
        }
        create(&self.file, &secret, 0o600)?;
        create(&public, &key.to_file(), 0o644).inspect_err(|_| drop(std::fs::remove_file(&self.file)))?;
        let details = json!({ "secret_key": self.file, "public_key": public, "key": key.to_string() });
        self.output.show(&details, || {
            format!(
                "Secret key: {} (keep it)\nPublic key: {} (give it to those who import your bundles)\n  {key}",
                self.file.display(),
                public.display()
            )
        })?;
        Ok(0)
    }
}

/// Creates a file. Never replaces one: it could be the only copy of a key.
fn create(path: &Path, content: &str, mode: u32) -> Result<()> {
    let file = File::options().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| {
        file.write_all(content.as_bytes())?;
        file.sync_all()
    });
    written.with_context(|| format!("create {}", path.display()))
}

/// Who must have signed a bundle.
#[derive(Clone, Debug, Args)]
pub struct Trust {
    /// Public key that must have signed the bundle, or its file; can be repeated [default: hub.bundle_keys of
    /// the running node]
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,
}

/// What is known about the signature of a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Signature {
    Valid,
    /// There is no key to check it with.
    Unchecked,
    None,
}

impl Signature {
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Valid => "The signature is valid.",
            Self::Unchecked => "The signature was not checked; use --key with the public key.",
            Self::None => "The bundle is not signed.",
        }
    }
}

fn parse(key: &str) -> Result<BundleKey> {
    let text = if Path::new(key).is_file() { read_text(Path::new(key), KEY_MAX)? } else { key.to_owned() };
    if !Path::new(key).exists() && !key.contains("RW") {
        bail!("the file {key} does not exist; copy the public key from the machine that has made the bundle");
    }
    text.parse().map_err(|e| anyhow!("{key}: {e}; use the file ending in .pub from `hfcache bundle keygen`"))
}

impl Trust {
    fn keys(&self) -> Result<Vec<BundleKey>> {
        if !self.keys.is_empty() {
            return self.keys.iter().map(|key| parse(key)).collect();
        }
        registry::running().iter().flat_map(|node| &node.bundle_keys).map(|key| parse(key)).collect()
    }

    /// Checks the signature of a bundle. Fails if the signature is wrong, or if keys are given and there is
    /// none.
    pub fn look(&self, bundle: &Bundle) -> Result<Signature> {
        let keys = self.keys()?;
        match (bundle.is_signed(), keys.is_empty()) {
            (true, true) => Ok(Signature::Unchecked),
            (false, _) if self.keys.is_empty() => Ok(Signature::None),
            _ => {
                bundle.check_signature(&keys)?;
                Ok(Signature::Valid)
            }
        }
    }

    /// The key that has signed a bundle. Fails unless the signature is valid.
    pub fn require(&self, bundle: &Bundle) -> Result<BundleKey> {
        match self.look(bundle)? {
            Signature::Valid => Ok(bundle.check_signature(&self.keys()?)?),
            Signature::Unchecked => bail!(
                "nobody knows who signed this bundle; give the public key of its creator with --key, or use --unsigned if you \
                 trust the bundle"
            ),
            Signature::None => bail!("the bundle is not signed; use --unsigned if you trust it"),
        }
    }
}
