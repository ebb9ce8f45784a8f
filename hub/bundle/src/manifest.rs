//! `manifest.json`: what a bundle contains, and where. Pure. The format is described in
//! docs/formats/bundle.md.

pub(crate) mod bans;
mod former;
pub(crate) mod mirror;

use super::cells::index_size;
use super::part::{BLOCK, PartEntry, entry_name, parse_entry_name, part_name, part_number, part_size};
use super::seal;
use bans::Bans;
use hfcache_base::meta::Timestamp;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::records::RepoRecords;
use hfcache_layout::etag::{ContentHash, HashKind, is_git_id};
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit, is_hex, split_path};
use hfcache_layout::rules::imported::{Visibility, describe};
use hfcache_layout::tree::{FileSizes, RepoFile, Tree, directories_above};
use hfcache_layout::weights::can_run_code;
pub use mirror::BundledMirror;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The versions of the format. Others are refused.
const PLAIN: u32 = 1;
/// Backups and bundles with restricted repositories have these, because programs that only know the first two
/// would publish them.
const GUARDED: u32 = 3;
/// Bundles with repositories that are gated or private on the Hub have these, for the same reason.
const WITH_VISIBILITY: u32 = 5;
/// Backups with a mirror have these, because other programs would restore them without it.
const WITH_MIRROR: u32 = 7;
/// Each version is followed by its compressed form.
const VERSION_MAX: u32 = WITH_MIRROR + 1;
/// Begins the `backup_of` of a cluster. That of a directory is its absolute path.
pub const CLUSTER_PREFIX: &str = "cluster ";
/// Largest manifest to read, with about a million files.
pub(crate) const MANIFEST_MAX: u64 = 256 << 20;
/// Largest file. No manifest is long enough for three million of them, so that sums of sizes fit.
const SIZE_MAX: u64 = 1 << 42;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub format_version: u32,
    /// When the bundle was created, such as `2026-01-31T12:00:00Z`.
    pub created: String,
    /// The program that created it.
    pub tool: String,
    /// If it is a backup: the cluster or directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_of: Option<String>,
    /// If it is the backup of a cluster: the generation of that, which each recovery raises.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generation: Option<u64>,
    /// If it is a backup: when its last run began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) began: Option<Timestamp>,
    /// If it is a backup: what the cluster keeps out.
    #[serde(default, skip_serializing_if = "Bans::is_empty")]
    pub bans: Bans,
    /// If it is a backup: the other settings of the cluster, in a form that only nodes know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<Value>,
    pub repositories: Vec<BundledRepo>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub records: Vec<BundledRecords>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<BundledMirror>,
    pub parts: Vec<BundlePart>,
}

/// What a repository has besides its commits. A restricted one need not have any of those.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BundledRecords {
    kind: RepoKind,
    name: String,
    pub(crate) records: RepoRecords,
}

/// A repository at one commit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BundledRepo {
    pub kind: RepoKind,
    pub name: String,
    pub commit: String,
    /// Branches and tags that refer to this commit.
    pub refs: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub license: Option<String>,
    /// Whether users need the owner's permission to download it from the Hub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gated: Option<bool>,
    /// See [`BundledRepo::visibility`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) visibility: Option<Visibility>,
    /// Whether `files` lists all files of the commit, as far as anybody knows.
    pub complete_list: bool,
    /// The Hub's description of the repository.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub about: Value,
    pub files: Vec<BundledFile>,
    /// Files that clients have asked for and that do not exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<String>,
    /// In a backup: the files that had a name in the cache, and whose content it does not have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) left_out: FileSizes,
    /// Other names of the repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// How many files had no hash from their publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundledFile {
    pub path: String,
    pub size: u64,
    /// The id of its git object. For a large file, this is its pointer.
    pub oid: String,
    /// Its hash, if that is of a kind which earlier releases do not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<ContentHash>,
    /// Known for LFS files, and for all files in this bundle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lfs: bool,
    /// Whether it was not in the cache when the bundle was created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
}

/// A tar file of the bundle. If it is compressed, size and checksum are those of the compressed file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundlePart {
    pub name: String,
    pub size: u64,
    pub sha256: String,
    /// In the order of the tar file.
    pub entries: Vec<PartEntry>,
    /// In a backup: the number of the run that has last written or read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) checked: Option<u64>,
}

/// Content of a blob in a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    /// The number of the part, from 0.
    pub(crate) part: usize,
    /// Of the header of its entry.
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

/// What the manifest says about a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlobInfo<'a> {
    pub(crate) kind: HashKind,
    pub(crate) size: u64,
    pub(crate) sha256: Option<&'a str>,
    /// Empty if the bundle leaves it out.
    pub(crate) pieces: Vec<Piece>,
}

pub(crate) type Blobs<'a> = HashMap<&'a str, BlobInfo<'a>>;

fn wrong(what: impl std::fmt::Display) -> Error {
    Error::new(Kind::Corrupt, format!("the manifest is invalid: {what}"))
}

impl BundledFile {
    pub(crate) fn new(file: RepoFile, missing: bool) -> Self {
        let sha256 = file.sha256().map(str::to_owned);
        let RepoFile { path, size, oid, hash } = file;
        let hash = Some(hash).filter(|hash| matches!(hash.kind, HashKind::GitSha256 | HashKind::Xet));
        Self { path, size, oid, hash, lfs: sha256.is_some(), sha256, missing }
    }

    pub(crate) fn content_hash(&self) -> ContentHash {
        let sha256 = if self.lfs { self.sha256.as_deref() } else { None };
        self.hash.clone().unwrap_or_else(|| ContentHash::of_fields(&self.oid, sha256, None))
    }

    /// The name of its blob in the cache, which is a hash of its content.
    pub fn etag(&self) -> &str {
        match &self.hash {
            Some(hash) => &hash.name,
            None if self.lfs => self.sha256.as_deref().unwrap_or(&self.oid),
            None => &self.oid,
        }
    }

    /// Whether programs that load this file may run code in it: pickles, and formats that can contain them or
    /// programs.
    pub fn can_run_code(&self) -> bool {
        can_run_code(&self.path)
    }

    fn check(&self) -> Result<()> {
        let hashes_are_valid = is_git_id(&self.oid)
            && self.content_hash().is_valid()
            && self.sha256.as_ref().map_or(!self.lfs, |sha256| is_hex(sha256, 64))
            && self.size <= SIZE_MAX;
        match split_path(&self.path) {
            None => Err(wrong(format!("{:?} is not the path of a file", self.path))),
            Some(_) if !hashes_are_valid => Err(wrong(format!("size and hashes of {:?}", self.path))),
            Some(_) => Ok(()),
        }
    }
}

fn repo_id(kind: RepoKind, name: &str) -> Result<RepoId> {
    RepoId::new(kind, name).ok_or_else(|| wrong(format!("{name:?} is not the name of a repository")))
}

impl BundledRecords {
    pub(crate) fn new(id: &RepoId, records: RepoRecords) -> Self {
        Self { kind: id.kind, name: id.name.clone(), records }
    }

    pub fn id(&self) -> Result<RepoId> {
        repo_id(self.kind, &self.name)
    }

    pub(crate) fn is_of(&self, id: &RepoId) -> bool {
        self.kind == id.kind && self.name == id.name
    }
}

impl BundledRepo {
    pub fn id(&self) -> Result<RepoId> {
        repo_id(self.kind, &self.name)
    }

    pub(crate) fn alias_ids(&self) -> Result<Vec<RepoId>> {
        let id = |name: &String| {
            RepoId::new(self.kind, name).ok_or_else(|| wrong(format!("{name:?} is not an alias")))
        };
        self.aliases.iter().map(id).collect()
    }

    /// The complete list of files, for `trees/COMMIT.json`.
    pub(crate) fn tree(&self) -> Option<Tree> {
        let file = |file: &BundledFile| RepoFile {
            path: file.path.clone(),
            size: file.size,
            oid: file.oid.clone(),
            hash: file.content_hash(),
        };
        let mut files: Vec<RepoFile> = self.files.iter().map(file).collect();
        files.sort_by(|a, b| a.path.cmp(&b.path));
        let mut about = self.about.clone();
        if let Some(visibility) = self.visibility {
            visibility.store_in(&mut about);
        }
        self.complete_list.then(|| Tree::new(files, about))
    }

    /// Whether the commit comes from a Hub, and is neither an upload nor a folder.
    pub(crate) fn is_download(&self) -> bool {
        self.about["commit"].is_null()
    }

    /// What the Hub calls the repository. A bundle that has not recorded that may have the Hub's description.
    pub fn visibility(&self) -> Visibility {
        let unrecorded = if self.is_download() { Visibility::Unknown } else { Visibility::Local };
        self.visibility.max(Visibility::stored_in(&self.about)).unwrap_or(unrecorded)
    }

    /// Whether it has files, but the content of none.
    pub fn has_only_names(&self) -> bool {
        self.present().next().is_none() && !(self.files.is_empty() && self.left_out.is_empty())
    }

    /// Files whose content is in this bundle or in an earlier one.
    pub(crate) fn present(&self) -> impl Iterator<Item = &BundledFile> {
        self.files.iter().filter(|file| !file.missing)
    }

    pub(crate) fn check(&self) -> Result<()> {
        let name = self.id()?.name;
        self.alias_ids()?;
        if !is_commit(&self.commit) {
            return Err(wrong(format!("{:?} is not a commit", self.commit)));
        }
        if let Some(name) = self.refs.iter().find(|name| split_path(name).is_none()) {
            return Err(wrong(format!("{name:?} is not the name of a branch")));
        }
        let mut others = self.absent.iter().chain(self.left_out.keys());
        if let Some(path) = others.find(|path| split_path(path).is_none()) {
            return Err(wrong(format!("{path:?} is not the path of a file")));
        }
        if self.left_out.values().any(|size| *size > SIZE_MAX) {
            return Err(wrong(format!("size of a file of {name}")));
        }
        self.files.iter().try_for_each(BundledFile::check)?;
        let paths: BTreeSet<&str> = self.files.iter().map(|file| file.path.as_str()).collect();
        let is_directory = |path: &&str| directories_above(path).any(|dir| paths.contains(dir));
        match paths.iter().find(|path| is_directory(path)) {
            None if paths.len() == self.files.len() => Ok(()),
            _ => Err(wrong(format!("two files of {name} have the same path"))),
        }
    }
}

fn is_of_cluster(backup_of: Option<&str>) -> bool {
    backup_of.is_some_and(|source| source.starts_with(CLUSTER_PREFIX))
}

/// Whether the Hub's restriction of a repository counts for an import of such a bundle.
fn has_visibility(backup_of: Option<&str>, repositories: &[BundledRepo]) -> bool {
    !is_of_cluster(backup_of) && repositories.iter().any(|repo| repo.visibility().is_restricted())
}

/// Whether such a bundle is only for its owner, and for programs that know restrictions.
pub(crate) fn is_guarded(
    backup_of: Option<&str>,
    repositories: &[BundledRepo],
    records: &[BundledRecords],
) -> bool {
    backup_of.is_some()
        || has_visibility(backup_of, repositories)
        || records.iter().any(|repo| repo.records.readers.is_some())
}

impl Manifest {
    /// The directories that were imported in place, and have content that this backup leaves out.
    pub fn trees_in_place(&self) -> BTreeSet<&str> {
        let partial = self.repositories.iter().filter(|repo| !repo.left_out.is_empty());
        let commits: BTreeSet<&String> = partial.map(|repo| &repo.commit).collect();
        let origins = self.records.iter().flat_map(|repo| &repo.records.origins);
        let left_out = origins.filter(|(commit, _)| commits.contains(commit));
        left_out.filter_map(|(_, origin)| Some(origin.in_place.as_ref()?.tree.as_str())).collect()
    }

    pub(crate) fn new(
        created: String,
        backup_of: Option<String>,
        repositories: Vec<BundledRepo>,
        records: Vec<BundledRecords>,
        parts: Vec<BundlePart>,
        is_compressed: bool,
    ) -> Self {
        let version = if has_visibility(backup_of.as_deref(), &repositories) {
            WITH_VISIBILITY
        } else if is_guarded(backup_of.as_deref(), &repositories, &records) {
            GUARDED
        } else {
            PLAIN
        };
        let format_version = version + u32::from(is_compressed);
        let tool = format!("hfcache {}", env!("CARGO_PKG_VERSION"));
        Self {
            format_version,
            created,
            tool,
            backup_of,
            generation: None,
            began: None,
            bans: Bans::default(),
            settings: Vec::new(),
            repositories,
            records,
            mirror: None,
            parts,
        }
    }

    /// What was removed from the cache after this time may still be in a backup.
    pub fn scanned_after(&self) -> Timestamp {
        // Backups of 0.3.0 only tell when their run has ended.
        let ended = || self.created.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_second);
        self.began.unwrap_or_else(|| Timestamp((ended() - 86_400).saturating_mul(1_000_000_000)))
    }

    /// Whether it is a backup of this source, and no recovery has happened since.
    pub fn is_backup_of(&self, source: &str, generation: Option<u64>) -> bool {
        self.backup_of.as_deref() == Some(source) && self.generation == generation
    }

    pub fn is_of_cluster(&self) -> bool {
        is_of_cluster(self.backup_of.as_deref())
    }

    /// Whether only its owner may read its files.
    pub const fn is_guarded(&self) -> bool {
        self.format_version >= GUARDED
    }

    /// The repositories whose readers it names, each with these readers in words.
    pub fn restricted(&self) -> BTreeMap<RepoId, String> {
        self.records
            .iter()
            .filter_map(|repo| repo.id().ok().zip(repo.records.readers.as_ref().map(describe)))
            .collect()
    }

    /// Why an import without a gateway closes a repository whose readers the bundle does not name.
    pub fn closed_because(&self, repo: &BundledRepo) -> Option<&'static str> {
        if self.is_of_cluster() { None } else { repo.visibility().closed_because() }
    }

    /// The repositories of which it has anything.
    pub fn repos(&self) -> Result<BTreeSet<RepoId>> {
        self.repositories
            .iter()
            .map(BundledRepo::id)
            .chain(self.records.iter().map(BundledRecords::id))
            .collect()
    }

    pub const fn is_compressed(&self) -> bool {
        self.format_version.is_multiple_of(2)
    }

    /// Parses and checks a manifest. It may come from anybody.
    pub fn parse(json: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Version {
            format_version: u32,
        }
        if seal::is_broken(json) {
            return Err(wrong("it is damaged, and has no sound copy"));
        }
        let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
        let version: Version = serde_json::from_slice(json).map_err(wrong)?;
        if !(PLAIN..=VERSION_MAX).contains(&version.format_version) {
            let what = format!(
                "the bundle has format version {}, and this hfcache reads {PLAIN} to {VERSION_MAX}; use \
                 another version of hfcache",
                version.format_version
            );
            return Err(Error::new(Kind::Version, what));
        }
        let mut manifest: Self = serde_json::from_slice(json).map_err(wrong)?;
        if manifest.backup_of.is_some() {
            manifest.convert_kept_paths(json)?;
        }
        manifest.blobs()?;
        Ok(manifest)
    }

    /// The names of all blobs that somebody has who has imported this bundle and those before it.
    pub fn blob_names(&self) -> BTreeSet<String> {
        let files = self.repositories.iter().flat_map(BundledRepo::present);
        files.map(|file| file.etag().to_owned()).collect()
    }

    pub(crate) fn to_json(&self) -> Result<Vec<u8>> {
        // A backup lists every commit, and more of them fit without indentation.
        let json =
            if self.backup_of.is_some() { serde_json::to_vec(self) } else { serde_json::to_vec_pretty(self) };
        let mut json = json.map_err(|e| Error::new(Kind::Internal, "encode the manifest").with_source(e))?;
        if self.backup_of.is_some() {
            json = seal::seal(&json);
        } else {
            json.push(b'\n');
        }
        if json.len() as u64 > MANIFEST_MAX {
            let what = match self.backup_of {
                Some(_) => "too many files for a backup; remove old commits with `hfcache prune`",
                None => "too many files for one bundle; create several with fewer repositories",
            };
            return Err(Error::new(Kind::TooLarge, what));
        }
        Ok(json)
    }

    /// All blobs by name. Fails if anything in the manifest is invalid or contradicts itself.
    pub(crate) fn blobs(&self) -> Result<Blobs<'_>> {
        let mut branches = BTreeMap::new();
        let mut blobs = Blobs::new();
        let mut commits = BTreeSet::new();
        for repo in &self.repositories {
            repo.check()?;
            let id = (repo.kind.plural(), repo.name.as_str());
            if !commits.insert((id, &repo.commit)) {
                return Err(wrong(format!("{} is listed twice at commit {}", repo.name, repo.commit)));
            }
            for branch in &repo.refs {
                if branches.insert((id, branch), &repo.commit).is_some() {
                    return Err(wrong(format!("branch {branch} of {} has two commits", repo.name)));
                }
            }
            for file in repo.present() {
                let blob = blobs.entry(file.etag()).or_insert_with(|| BlobInfo {
                    kind: file.content_hash().kind,
                    size: file.size,
                    sha256: file.sha256.as_deref(),
                    pieces: Vec::new(),
                });
                if (blob.size, blob.sha256) != (file.size, file.sha256.as_deref()) {
                    return Err(wrong(format!("blob {} is described in two ways", file.etag())));
                }
            }
        }
        let mut named = BTreeSet::new();
        for repo in &self.records {
            if !named.insert(repo.id()?) {
                return Err(wrong(format!("the records of {} are listed twice", repo.name)));
            }
        }
        self.add_mirror_blobs(&mut blobs)?;
        self.add_pieces(&mut blobs)?;
        Ok(blobs)
    }

    fn add_pieces<'a>(&'a self, blobs: &mut Blobs<'a>) -> Result<()> {
        let mut unfinished = None;
        let is_backup = self.backup_of.is_some();
        let mut next = 0;
        for (number, part) in self.parts.iter().enumerate() {
            // A backup leaves gaps where it has removed parts.
            let own = part_number(&part.name).filter(|own| is_backup && *own > next).unwrap_or(next);
            if part.name != part_name(own, self.is_compressed()) || !is_hex(&part.sha256, 64) {
                return Err(wrong(format!("part {:?}", part.name)));
            }
            next = own + 1;
            let mut offset = 0;
            for entry in &part.entries {
                let unexpected = || wrong(format!("entry {:?} of {}", entry.name, part.name));
                let (etag, _) = parse_entry_name(&entry.name).ok_or_else(unexpected)?;
                if entry.unused {
                    if !is_backup || unfinished.is_some() || entry.size > SIZE_MAX {
                        return Err(unexpected());
                    }
                    offset += BLOCK + entry.size.next_multiple_of(BLOCK);
                    continue;
                }
                let blob = blobs.get_mut(etag).ok_or_else(unexpected)?;
                let before: u64 = blob.pieces.iter().map(|piece| piece.size).sum();
                let continues = !blob.pieces.is_empty();
                let is_whole = !continues && entry.size == blob.size;
                // Pieces follow each other, so that a reader needs to remember one blob only.
                if unfinished != continues.then_some(etag)
                    || entry.size > blob.size - before
                    || entry.name != entry_name(etag, (!is_whole).then_some(blob.pieces.len()))
                {
                    return Err(unexpected());
                }
                unfinished = (before + entry.size < blob.size).then_some(etag);
                blob.pieces.push(Piece { part: number, offset, size: entry.size });
                offset += BLOCK + entry.size.next_multiple_of(BLOCK);
            }
            let plain = part_size(&part.entries);
            let sizes = if self.is_compressed() {
                index_size(plain)..=plain + index_size(plain)
            } else {
                plain..=plain
            };
            if !sizes.contains(&part.size) {
                return Err(wrong(format!("size of {}", part.name)));
            }
        }
        match unfinished {
            Some(etag) => Err(wrong(format!("blob {etag} is not complete"))),
            None => Ok(()),
        }
    }
}
