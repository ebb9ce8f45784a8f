//! `hfcache bundle import`.

use super::Output;
use crate::cli::cache::{describe_stay, managed};
use crate::cli::client::NodeChoice;
use crate::cli::prelude::*;
use crate::handlers::cache::changes::Action;
use hfcache_hub::PlainCache;
use hfcache_hub::bundle::{Bundle, BundleImport, RefChange};
use std::sync::Arc;

#[derive(Debug, Args)]
#[command(
    after_help = "Each file is checked before it appears in the cache, and branches change last. If the command is \
    interrupted, repeat it to continue.\n\n\
    EXAMPLES:\n  \
    hfcache bundle import /media/usb/models --key hfcache-bundle.pub\n  \
    hfcache bundle import /media/usb/models --unsigned --dry-run"
)]
pub struct ImportBundle {
    /// Directory of the bundle
    bundle: PathBuf,
    /// Cache to import into [default: that of the running node]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    #[command(flatten)]
    node: NodeChoice,
    #[command(flatten)]
    trust: super::keys::Trust,
    /// Import without checking who created the bundle
    #[arg(long, conflicts_with = "keys")]
    unsigned: bool,
    /// Move existing branches to the commits in the bundle
    #[arg(long)]
    update_refs: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Imported<'a> {
    dry_run: bool,
    cache: PathBuf,
    files: u64,
    bytes: u64,
    refs: &'a [RefChange],
}

/// `main of org/model: 0123abcd → 4567cdef`.
fn describe(change: &RefChange) -> String {
    let short = |commit: &str| commit.chars().take(8).collect::<String>();
    let name = format!("{} of {}", change.name, change.repository);
    let new = short(&change.new);
    let Some(old) = change.old.as_deref().map(short) else { return format!("{name}: {new} (new)") };
    match change.reason {
        Some(why) => format!("{name}: stays at {old}, because {}", describe_stay(why)),
        None if change.kept => format!("{name}: stays at {old}; use --update-refs to move it to {new}"),
        None => format!("{name}: {old} -> {new}"),
    }
}

impl Imported<'_> {
    fn describe(&self) -> String {
        let mut lines = Vec::new();
        if self.files == 0 && self.refs.iter().all(|change| change.kept) {
            lines.push("Everything in the bundle is in the cache.".to_owned());
        } else {
            let verb = if self.dry_run { "Would import" } else { "Imported" };
            let files = count(self.files, "new file", "new files");
            lines.push(format!("{verb} {files} ({}) into {}.", bytes(self.bytes), self.cache.display()));
        }
        lines.extend(self.refs.iter().map(|change| format!("  {}", describe(change))));
        lines.join("\n")
    }
}

impl ImportBundle {
    pub fn run(self) -> Result<u8> {
        let bundle = Bundle::open(&self.bundle)?;
        let key = (!self.unsigned).then(|| self.trust.require(&bundle)).transpose()?;
        let manifest = bundle.manifest()?;
        let cache = PlainCache::new(self.cache.map_or_else(|| self.node.cache(), Ok)?);
        let node = managed(&cache)?;
        for (node, repo) in
            node.iter().flat_map(|node| manifest.repositories.iter().map(move |repo| (node, repo)))
        {
            node.ask(&repo.id()?, Action::Check)?;
        }
        let cache = node.into_iter().fold(cache, |cache, node| cache.with_inbox(Arc::new(node)));
        let mut import = BundleImport::plan(&bundle.dir, &cache, &manifest, self.update_refs)?;
        if !self.dry_run {
            let bar = self.output.bar(import.bytes(), "importing")?;
            let done = import.run(bundle.source(key.as_ref()), &|n| bar.inc(n));
            bar.finish_and_clear();
            done?;
        }
        let imported = Imported {
            dry_run: self.dry_run,
            cache: cache.path().to_owned(),
            files: import.files() as u64,
            bytes: import.bytes(),
            refs: import.refs(),
        };
        self.output.show(&imported, || imported.describe())?;
        for (repo, file) in import.unpublished() {
            note(&format!(
                "left out {} of {repo}, which the Hub has not published in this commit",
                file.path
            ));
        }
        Ok(import.unpublished().iter().any(|(_, file)| file.differs).into())
    }
}
