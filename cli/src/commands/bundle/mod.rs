//! `hfcache bundle`: carries repositories to clusters without internet access. Works on ordinary files, with
//! or without a running node; the work is done by `hfcache_bundle`.

mod backup;
pub mod create;
pub mod download;
mod hub;
pub mod import;
pub mod inspect;
pub mod keys;
mod mirror;

use super::cache::{own_home, path_in};
use super::client::NodeChoice;
use super::prelude::*;
use super::terminal::progress_bar;
use anyhow::anyhow;
use hfcache_bundle::{Bundle, Manifest, lacking, verify};
use hfcache_cache::PlainCache;
use hfcache_node::data::registry;
use hfcache_node::units;
use indicatif::ProgressBar;

#[derive(Debug, Subcommand)]
pub enum BundleCommand {
    /// Pack repositories from a cache, a folder or the Hub, or back up the cache
    Create(Box<create::CreateBundle>),
    /// Show what is in a bundle
    Inspect(inspect::InspectBundle),
    /// Check a bundle for damage
    Verify(VerifyBundle),
    /// Add the repositories of a bundle to the cache
    Import(import::ImportBundle),
    /// List the files of a cache, so that `create --have` can leave them out
    Have(create::ListBlobs),
    /// Create a key to sign bundles
    Keygen(keys::GenerateKey),
}

impl BundleCommand {
    pub fn run(self) -> Result<u8> {
        let result = match self {
            Self::Create(c) => c.run(),
            Self::Inspect(c) => c.run(),
            Self::Verify(c) => c.run(),
            Self::Import(c) => c.run(),
            Self::Have(c) => c.run(),
            Self::Keygen(c) => c.run(),
        };
        // These errors include their sources, which would be printed twice.
        result.map_err(|e| e.downcast::<hfcache_base::Error>().map_or_else(|e| e, |e| anyhow!("{e}")))
    }
}

/// How to tell what was done.
#[derive(Clone, Debug, Args)]
pub struct Output {
    /// Print JSON
    #[arg(long, conflicts_with = "quiet")]
    json: bool,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
}

impl Output {
    fn show(&self, details: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        match (self.json, self.quiet) {
            (true, _) => print_json(details),
            (_, true) => Ok(()),
            _ => print(text()),
        }
    }

    /// A progress bar, if there is a terminal.
    fn bar(&self, bytes: u64, what: &'static str) -> Result<ProgressBar> {
        if self.quiet { Ok(ProgressBar::hidden()) } else { progress_bar(bytes, what) }
    }
}

fn indented(lines: &[String]) -> String {
    join_lines(lines).replace('\n', "\n  ")
}

/// The cache that Hugging Face clients of this user have without a cluster.
fn own_cache() -> Result<PathBuf> {
    path_in("HF_HUB_CACHE")
        .or_else(|| Some(own_home()?.join("hub")))
        .context("choose a cache with --cache DIR")
}

/// The cache to read from: the given one, that of a running node, or the user's own.
fn source(cache: Option<&Path>, node: &NodeChoice) -> Result<PlainCache> {
    let path = match cache {
        Some(path) => path.to_owned(),
        None if node.data.is_none() && registry::running().is_empty() => own_cache()?,
        None => node.cache()?,
    };
    // A wrong path would look like an empty cache.
    std::fs::read_dir(&path)
        .with_context(|| format!("open the cache {}; choose another with --cache", path.display()))?;
    Ok(PlainCache::new(path))
}

fn packed(manifest: &Manifest) -> u64 {
    manifest
        .parts
        .iter()
        .flat_map(|part| &part.entries)
        .filter(|entry| !entry.unused)
        .map(|entry| entry.size)
        .sum()
}

#[derive(Debug, Args)]
#[command(
    after_help = "Checks the signature, the checksum of each part, and the content of each file. For a backup, it also \
    checks that no file is missing which its lists name.\n\n\
    EXAMPLE:\n  hfcache bundle verify /media/usb/models --key hfcache-bundle.pub"
)]
pub struct VerifyBundle {
    /// Directory of the bundle
    bundle: PathBuf,
    #[command(flatten)]
    trust: keys::Trust,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Verified {
    bytes: u64,
    signature: keys::Signature,
    damage: Vec<String>,
    lacking: Vec<String>,
}

impl VerifyBundle {
    fn run(self) -> Result<u8> {
        let bundle = Bundle::open(&self.bundle)?;
        let signature = self.trust.look(&bundle)?;
        let manifest = bundle.manifest()?;
        let bytes = packed(&manifest);
        let bar = self.output.bar(bytes, "checking")?;
        let damage = verify(&bundle, &manifest, &|n| bar.inc(n));
        bar.finish_and_clear();
        let damage: Vec<String> = damage?.iter().map(ToString::to_string).collect();
        let verified = Verified { bytes, signature, damage, lacking: lacking(&manifest)? };
        let Verified { damage, lacking, .. } = &verified;
        self.output.show(&verified, || {
            let mut text = match damage.as_slice() {
                [] => format!("No damage in {}. {}", units::bytes(bytes), signature.describe()),
                damage if manifest.backup_of.is_some() => format!(
                    "The backup is damaged:\n  {}\nWhile the cache has these files, delete the damaged parts, and the next run writes them \
                     again. Otherwise keep them: an import takes all that is sound.",
                    indented(damage)
                ),
                damage => format!("The bundle is damaged:\n  {}", indented(damage)),
            };
            if !lacking.is_empty() {
                text += &format!(
                    "\nThe backup lacks these files:\n  {}\nRun it again with the same directory, which adds those that the cache has.",
                    indented(lacking)
                );
            }
            text
        })?;
        Ok(u8::from(!damage.is_empty() || !lacking.is_empty()))
    }
}
