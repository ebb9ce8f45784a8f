//! `hfcache bundle inspect`.

use super::{Output, packed};
use crate::commands::prelude::*;
use hfcache_bundle::{Bundle, BundlePart, BundledFile, BundledRepo, Manifest};
use hfcache_layout::{RepoId, Visibility};
use hfcache_node::units::list;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Args)]
#[command(
    after_help = "Reads the manifest only, so the other files may be missing. Does not check the signature; `hfcache \
    bundle verify` does.\n\n\
    EXAMPLE:\n  hfcache bundle inspect /media/usb/models"
)]
pub struct InspectBundle {
    /// Directory of the bundle, or its manifest.json
    bundle: PathBuf,
    #[command(flatten)]
    output: Output,
}

/// What is in a bundle.
#[derive(Serialize)]
pub struct Summary {
    pub created: String,
    tool: String,
    signed: bool,
    compressed: bool,
    /// The size of the files in the parts, without those that an earlier bundle has.
    bytes: u64,
    pub repositories: Vec<InspectedRepo>,
    /// The repositories with commits of which a backup only has the names.
    left_out: BTreeSet<String>,
    mirror: Option<MirrorSummary>,
    parts: Vec<PartSummary>,
}

/// See [`hfcache_bundle::BundledMirror`].
#[derive(Serialize)]
struct MirrorSummary {
    files: u64,
    bytes: u64,
    left_out: u64,
}

#[derive(Serialize)]
pub struct InspectedRepo {
    pub repository: String,
    pub commit: String,
    refs: Vec<String>,
    license: Option<String>,
    gated: Option<bool>,
    /// The readers that it had in a cluster, unless that was everybody.
    #[serde(skip_serializing_if = "Option::is_none")]
    readers: Option<String>,
    visibility: Visibility,
    /// Why an import closes it, although the bundle names no readers.
    #[serde(skip)]
    closed_because: Option<&'static str>,
    files: u64,
    bytes: u64,
    pub missing: Vec<String>,
    pub complete_list: bool,
    /// Pickles and programs, which can run code when they are loaded.
    can_run_code: Vec<String>,
}

#[derive(Serialize)]
struct PartSummary {
    name: String,
    bytes: u64,
    sha256: String,
}

impl InspectedRepo {
    fn new(manifest: &Manifest, repo: &BundledRepo, restricted: &BTreeMap<RepoId, String>) -> Self {
        let paths = |wanted: &dyn Fn(&BundledFile) -> bool| {
            repo.files.iter().filter(|file| wanted(file)).map(|file| file.path.clone()).collect()
        };
        let present = || repo.files.iter().filter(|file| !file.missing);
        let readers = repo.id().ok().and_then(|id| restricted.get(&id).cloned());
        Self {
            repository: repo.id().map_or_else(|_| repo.name.clone(), |id| id.to_string()),
            commit: repo.commit.clone(),
            refs: repo.refs.clone(),
            license: repo.license.clone(),
            gated: repo.gated,
            closed_because: if readers.is_none() { manifest.closed_because(repo) } else { None },
            readers,
            visibility: repo.visibility(),
            files: present().count() as u64,
            bytes: present().map(|file| file.size).sum(),
            missing: paths(&|file| file.missing),
            complete_list: repo.complete_list,
            can_run_code: paths(&|file| !file.missing && file.can_run_code()),
        }
    }

    fn describe(&self) -> String {
        let refs = if self.refs.is_empty() { "no branch".into() } else { escape(&list(&self.refs)) };
        let license = escape(self.license.as_deref().unwrap_or("unknown"));
        let gated = if self.gated == Some(true) { ", gated" } else { "" };
        let mut text = format!(
            "{}\n  commit    {} ({refs})\n  files     {}, {}\n  license   {license}{gated}",
            escape(&self.repository),
            escape(&self.commit),
            self.files,
            bytes(self.bytes)
        );
        text += &match (&self.readers, self.closed_because) {
            (Some(readers), _) => format!("\n  readers   only {readers}"),
            (None, Some(reason)) => format!("\n  readers   not everybody, because {reason}"),
            (None, None) => "\n  readers   everybody".to_owned(),
        };
        for (what, paths) in [("missing ", &self.missing), ("can run code when loaded: ", &self.can_run_code)]
        {
            if !paths.is_empty() {
                text += &format!("\n  {what}  {}", escape(&first_names(paths)));
            }
        }
        text
    }
}

impl Summary {
    pub fn new(manifest: &Manifest, signed: bool) -> Self {
        let part = |part: &BundlePart| PartSummary {
            name: part.name.clone(),
            bytes: part.size,
            sha256: part.sha256.clone(),
        };
        let restricted = manifest.restricted();
        let (named, saved): (Vec<_>, Vec<_>) = manifest
            .repositories
            .iter()
            .partition(|repo| manifest.backup_of.is_some() && repo.has_only_names());
        Self {
            created: manifest.created.clone(),
            tool: manifest.tool.clone(),
            signed,
            compressed: manifest.is_compressed(),
            bytes: packed(manifest),
            repositories: saved
                .into_iter()
                .map(|repo| InspectedRepo::new(manifest, repo, &restricted))
                .collect(),
            left_out: named.into_iter().filter_map(|repo| Some(repo.id().ok()?.to_string())).collect(),
            mirror: manifest.mirror.as_ref().map(|mirror| MirrorSummary {
                files: mirror.files,
                bytes: mirror.bytes,
                left_out: mirror.left_out,
            }),
            parts: manifest.parts.iter().map(part).collect(),
        }
    }

    /// How many repositories an import closes because nobody knows what the Hub calls them.
    pub fn unknown(&self) -> u64 {
        let closed = self.repositories.iter().filter(|repo| repo.closed_because.is_some());
        let unknown = closed.filter(|repo| repo.visibility == Visibility::Unknown);
        unknown.map(|repo| &repo.repository).collect::<BTreeSet<_>>().len() as u64
    }

    /// A sentence for each repository that an import closes because it is gated or private on the Hub.
    pub fn closed(&self) -> BTreeSet<String> {
        let restricted = self.repositories.iter().filter(|repo| repo.visibility.is_restricted());
        let sentence = |repo: &InspectedRepo| {
            Some(format!(
                "Not everybody can read {} after an import, because {}.",
                repo.repository, repo.closed_because?
            ))
        };
        restricted.filter_map(sentence).collect()
    }

    pub fn describe_size(&self) -> String {
        let names: BTreeSet<_> = self.repositories.iter().map(|repo| &repo.repository).collect();
        let mut repos = count(names.len() as u64, "repository", "repositories");
        if let Some(mirror) = &self.mirror {
            repos += &format!(" and a mirror with {}", count(mirror.files, "file", "files"));
        }
        let mut text =
            format!("{repos}, {} in {}", bytes(self.bytes), count(self.parts.len() as u64, "part", "parts"));
        if self.compressed {
            text += &format!(", compressed to {}", bytes(self.parts.iter().map(|part| part.bytes).sum()));
        }
        if !self.left_out.is_empty() {
            text += &format!(
                ", and the names of files that it leaves out in {}",
                count(self.left_out.len() as u64, "repository", "repositories")
            );
        }
        text
    }

    fn describe(&self) -> String {
        let repos: Vec<String> = self.repositories.iter().map(InspectedRepo::describe).collect();
        let signed = if self.signed { "signed" } else { "not signed" };
        format!(
            "{}\ncreated {} by {}, {signed}\n\n{}",
            self.describe_size(),
            escape(&self.created),
            escape(&self.tool),
            repos.join("\n\n")
        )
    }
}

impl InspectBundle {
    pub fn run(self) -> Result<u8> {
        let bundle = Bundle::open(&self.bundle)?;
        let summary = Summary::new(&bundle.manifest()?, bundle.is_signed());
        self.output.show(&summary, || summary.describe())?;
        Ok(0)
    }
}
