//! What a new bundle should contain: looks up revisions in a cache and describes them.

pub(crate) mod source;
pub(crate) mod visibility;

use super::have::Have;
use super::manifest::mirror::BundledMirror;
use super::manifest::{BundledFile, BundledRecords, BundledRepo, Manifest};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::PlainCache;
use hfcache_cache::cache::directory::found::{FoundCache, FoundCommit, FoundContent, FoundRepo};
use hfcache_cache::cache::directory::hashing::{guess, hash, require_inside, true_kind};
use hfcache_cache::cache::records::{RepoRecords, bringer};
use hfcache_cache::wanted::lacking::{FilesHad, Lacking};
use hfcache_layout::branch::MAIN;
use hfcache_layout::card;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::repo_id::{RepoAt, RepoId};
use hfcache_layout::rules::imported::{Author, Visibility};
use hfcache_layout::rules::names::{Meaning, find_commit};
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::units::first_names;
use serde_json::Value;
use source::{Holder, Lost, Place, Source};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::Read;
use visibility::{AskHub, visibility_of};

/// How much of a model card to search for its license.
const CARD_MAX: u64 = 1 << 20;
const ADVICE: &str =
    "Name the repository and add --download to get what is missing, or use --partial to leave it out";

#[derive(Default)]
pub(crate) struct Scan {
    pub(crate) repositories: Vec<BundledRepo>,
    pub(crate) sources: HashMap<String, Source>,
    /// The names of the blobs, in the order of the files.
    pub(crate) order: Vec<String>,
    pub(crate) records: Vec<BundledRecords>,
    pub(crate) mirror: Option<BundledMirror>,
    /// The sizes of the blobs that the mirror needs, also of those that only an earlier run has.
    pub(crate) of_mirror: HashMap<String, u64>,
    /// The blobs that the other side has.
    have: Have,
    /// What to record about each repository.
    pub(crate) visibility: HashMap<RepoId, Visibility>,
    /// The blobs that several repositories have. A bundle stores them once.
    shared: HashSet<String>,
    /// Blobs with their sizes, of which a repository is known to have the content.
    proven: HashSet<(RepoId, String, u64)>,
    /// A backup goes on without what it cannot read.
    is_backup: bool,
    /// See [`Chosen::require_only_needed_files`].
    only_needed: bool,
    /// What that is, and why.
    pub(crate) failed: Vec<String>,
    /// The blobs that an earlier attempt could not read, with the reasons.
    unreadable: Lost,
    /// The commits of which a backup only has the lists.
    pub(crate) left_out: HashSet<(RepoId, String)>,
    /// The blobs that a backup saves first: no Hub has them, or an earlier run has saved them.
    pub(crate) indispensable: HashSet<String>,
    /// By the blobs of the cards, so that a backup does not read all of them in each run.
    licenses: HashMap<String, Option<String>>,
}

fn not_found(what: String) -> Error {
    Error::new(Kind::NotFound, what)
}

/// Repositories with the commits to pack.
#[derive(Default)]
pub struct Chosen {
    repos: Vec<(FoundRepo, BTreeSet<String>)>,
    visibility: HashMap<RepoId, Visibility>,
    only_needed: bool,
}

impl Chosen {
    /// These revisions, or with none everything.
    pub fn in_cache(cache: &PlainCache, wanted: &[RepoAt]) -> Result<Self> {
        let mut chosen = Self::default();
        let source = FoundCache::new(cache).doing(|| format!("open {}", cache.path().display()))?;
        for repo in if wanted.is_empty() { cache.repos()? } else { Vec::new() } {
            chosen.add_all(source.repo(&repo.id).doing(|| repo.id.to_string())?);
        }
        for at in wanted {
            let repo = cache.find(&at.id)?;
            if !repo.exists()? {
                return Err(not_found(format!("{} is not in the cache; --download gets it", at.id)));
            }
            if chosen.repos.iter().all(|(other, _)| other.id != repo.id) {
                chosen.repos.push((source.repo(&repo.id).doing(|| at.to_string())?, BTreeSet::new()));
            }
            for (found, commits) in chosen.repos.iter_mut().filter(|(found, _)| found.id == repo.id) {
                commits.insert(resolve(found, at)?);
            }
        }
        if chosen.repos.iter().all(|(_, commits)| commits.is_empty()) {
            return Err(not_found(format!("there are no repositories in {}", cache.path().display())));
        }
        Ok(chosen)
    }

    /// Adds all branches and tags of a repository, or all commits if it has none. Leaves out those of which nothing
    /// is here.
    pub fn add_all(&mut self, repo: FoundRepo) {
        let here = repo.commits.iter().filter(|found| !found.is_only_known());
        let here: BTreeSet<String> = here.map(|found| found.commit.clone()).collect();
        let named: BTreeSet<String> = repo.refs.iter().map(|(_, commit)| commit.clone()).collect();
        let commits = if named.is_disjoint(&here) { here } else { &named & &here };
        self.repos.push((repo, commits));
    }

    /// Lets a commit lack files that jobs do not need, such as other formats of its weights. See [`Lacking`].
    pub fn require_only_needed_files(&mut self) {
        self.only_needed = true;
    }

    /// See [`FoundRepo::assume_complete`].
    pub fn assume_complete(&mut self) -> Result<()> {
        for (repo, commits) in &mut self.repos {
            repo.commits.retain(|found| commits.contains(&found.commit));
            repo.assume_complete().doing(|| repo.id.to_string())?;
        }
        Ok(())
    }

    /// Gets the lists of files that the source lacks, as after `load_dataset` or `from_pretrained`.
    pub fn fetch_lists(&mut self, ask: &dyn Fn(&RepoId, &str) -> Option<Tree>) {
        for (repo, commits) in &mut self.repos {
            for found in &mut repo.commits {
                let is_needed = found.tree.is_none() && commits.contains(&found.commit);
                let Some(list) = is_needed.then(|| ask(&repo.id, &found.commit)).flatten() else { continue };
                repo.skipped.extend(found.take_list(list));
            }
        }
    }

    /// Finds out what the Hub calls each repository. `is_in_cluster` says whether they are in the cache of one.
    pub fn ask_hub(&mut self, is_in_cluster: bool, ask: AskHub<'_>) {
        for (repo, commits) in self.repos.iter().filter(|(_, commits)| !commits.is_empty()) {
            let packed: Vec<_> =
                repo.commits.iter().filter(|found| commits.contains(&found.commit)).collect();
            self.visibility.insert(repo.id.clone(), visibility_of(repo, &packed, is_in_cluster, ask));
        }
    }

    /// Files that do not belong to their repositories.
    pub fn skipped(&self) -> Vec<String> {
        self.repos
            .iter()
            .flat_map(|(repo, _)| repo.skipped.iter().map(|path| format!("{path} of {}", repo.id)))
            .collect()
    }
}

/// The commit of a revision, or of the default branch.
fn resolve(repo: &FoundRepo, at: &RepoAt) -> Result<String> {
    let revision = at.revision.as_deref().unwrap_or(MAIN);
    let commits = || repo.commits.iter().map(|found| found.commit.as_str());
    let of_ref = |name| repo.refs.iter().find(|(other, _)| other == name).map(|(_, commit)| commit.as_str());
    let commit = Meaning::of(revision)
        .refs
        .into_iter()
        .into_iter()
        .find_map(of_ref)
        .or_else(|| commits().find(|commit| *commit == revision));
    commit.or_else(|| find_commit(revision, commits())).map(str::to_owned).ok_or_else(|| {
        let known: Vec<&str> = repo.refs.iter().map(|(name, _)| name.as_str()).chain(commits()).collect();
        not_found(if known.is_empty() {
            format!("{} is not in the cache", at.id)
        } else {
            format!("{} has no revision {revision} here; choose one of {}", at.id, known.join(", "))
        })
    })
}

/// The license in the header of a model card.
fn license(text: &str) -> Option<String> {
    card::license(&card::info(text)).map(str::to_owned)
}

/// A file that is in no list.
fn described(repo: &FoundRepo, path: &str, content: &FoundContent) -> Result<RepoFile> {
    let etag = match &content.etag {
        Some(etag) => etag.clone(),
        None => {
            let file = content.place.open()?;
            require_inside(&file, &repo.dir)?;
            hash(&file, guess(&file)?, &|_| ())?.name
        }
    };
    Ok(RepoFile::of_blob(path.to_owned(), etag, content.size))
}

/// The blobs that are in more than one of these repositories.
fn shared<'a>(
    repos: impl Iterator<Item = &'a FoundRepo>,
    more: &HashSet<(RepoId, String, u64)>,
) -> HashSet<String> {
    let mut first: HashMap<&String, &RepoId> = HashMap::new();
    let mut shared = HashSet::new();
    let mut all: Vec<_> = more.iter().map(|(id, etag, _)| (id, etag)).collect();
    for repo in repos {
        let files = repo.commits.iter().flat_map(|commit| &commit.files);
        all.extend(files.filter_map(|(_, content)| Some((&repo.id, content.as_ref().ok()?.etag.as_ref()?))));
    }
    for (id, etag) in all {
        if *first.entry(etag).or_insert(id) != id {
            shared.insert(etag.clone());
        }
    }
    shared
}

impl Scan {
    pub(crate) fn new(chosen: &Chosen, have: &Have, partial: bool) -> Result<Self> {
        let shared = shared(chosen.repos.iter().map(|(repo, _)| repo), &HashSet::new());
        let (have, visibility) = (have.clone(), chosen.visibility.clone());
        let mut scan = Self { shared, have, visibility, only_needed: chosen.only_needed, ..Self::default() };
        for (repo, commits) in &chosen.repos {
            for commit in commits {
                let nothing = FoundCommit { commit: commit.clone(), ..FoundCommit::default() };
                let found = repo.commits.iter().find(|found| found.commit == *commit).unwrap_or(&nothing);
                scan.add(repo, found, partial).doing(|| repo.id.to_string())?;
            }
            let readers = repo.restriction.as_ref().map(|restriction| restriction.readers.clone());
            let mut records = RepoRecords { readers, ..repo.records.clone() };
            records.origins.retain(|commit, _| commits.contains(commit));
            if !records.origins.values().any(|origin| bringer(origin).is_some()) {
                records.origins.clear();
            }
            if !commits.is_empty() && records != RepoRecords::default() {
                scan.records.push(BundledRecords::new(&repo.id, records));
            }
        }
        Ok(scan)
    }

    /// An empty one to which these repositories will be added. `last` is the backup that it continues.
    pub(crate) fn for_backup<'a>(
        repos: impl Iterator<Item = &'a FoundRepo>,
        last: Option<&Manifest>,
        of_mirror: impl Iterator<Item = &'a String>,
        unreadable: Lost,
    ) -> Self {
        let mut proven = HashSet::new();
        let mut licenses = HashMap::new();
        for repo in last.iter().flat_map(|last| &last.repositories) {
            let Ok(id) = repo.id() else { continue };
            proven.extend(repo.present().map(|file| (id.clone(), file.etag().to_owned(), file.size)));
            let card = repo.present().find(|file| file.path == card::README && repo.license.is_some());
            licenses.extend(card.map(|card| (card.etag().to_owned(), repo.license.clone())));
        }
        let indispensable = proven.iter().map(|(_, etag, _)| etag.clone()).collect();
        Self {
            shared: shared(repos, &proven).into_iter().chain(of_mirror.cloned()).collect(),
            proven,
            unreadable,
            indispensable,
            licenses,
            is_backup: true,
            ..Self::default()
        }
    }

    /// Fails unless a file may be packed. Whoever can write to a repository could give any file the name of a
    /// private blob, and would get its content with the import.
    fn admit(
        &mut self,
        repo: &RepoId,
        content: &FoundContent,
        listed: Option<&RepoFile>,
    ) -> Result<(), String> {
        let Some(etag) = &content.etag else { return Ok(()) };
        if let Some(reason) = self.unreadable.get(&(Holder::Repo(repo.clone()), etag.clone())) {
            return Err(reason.clone());
        }
        if self.is_backup && listed.is_some_and(|listed| listed.size != content.size) {
            return Err("it does not have the size that the list of files names".into());
        }
        let key = (repo.clone(), etag.clone(), content.size);
        if !self.shared.contains(etag) || self.proven.contains(&key) {
            return Ok(());
        }
        let me = Author::User(rustix::process::geteuid().as_raw());
        let is_right = || {
            let is_ours = [Author::Root, me].contains(&content.place.author()?);
            std::io::Result::Ok(
                is_ours || true_kind(&content.place.open()?, &ContentHash::of_name(etag), &|_| ())?.is_some(),
            )
        };
        if !is_right().map_err(|e| e.to_string())? {
            return Err("the content is damaged".into());
        }
        self.proven.insert(key);
        Ok(())
    }

    /// The names and sizes of all blobs that the manifest is to name.
    pub(crate) fn wanted(&self) -> HashMap<&str, u64> {
        let files = self.repositories.iter().flat_map(BundledRepo::present);
        let of_mirror = self.of_mirror.iter().map(|(etag, size)| (etag.as_str(), *size));
        files.map(|file| (file.etag(), file.size)).chain(of_mirror).collect()
    }

    /// No Hub has the mirror, so its content comes before that which one has.
    pub(crate) fn add_mirror(&mut self, mirror: BundledMirror, sources: Vec<Source>) {
        for source in sources {
            if !self.sources.contains_key(&source.hash.name) {
                self.order.push(source.hash.name.clone());
                self.sources.insert(source.hash.name.clone(), source);
            }
        }
        self.order.sort_by_key(|etag| !self.of_mirror.contains_key(etag));
        self.mirror = Some(mirror);
    }

    /// Names and sizes, in their order.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = (&str, u64)> {
        self.order.iter().filter_map(|etag| Some((etag.as_str(), self.sources.get(etag)?.size)))
    }

    pub(crate) fn add(&mut self, repo: &FoundRepo, found: &FoundCommit, partial: bool) -> Result<()> {
        let refs =
            repo.refs.iter().filter(|(_, at)| *at == found.commit).map(|(name, _)| name.clone()).collect();
        let mut held = BTreeMap::new();
        for (path, content) in &found.files {
            let listed = found.tree.as_ref().and_then(|tree| tree.file(path));
            match content.clone().and_then(|content| self.admit(&repo.id, &content, listed).map(|()| content))
            {
                Ok(content) => drop(held.insert(path.clone(), content)),
                Err(error) if self.is_backup => {
                    self.failed.push(format!("{path} of {}@{:.8}: {error}", repo.id, found.commit));
                }
                Err(error) if !partial => {
                    return Err(Error::new(
                        Kind::Corrupt,
                        format!("{path}: {error}. --partial leaves it out"),
                    ));
                }
                Err(_) => {}
            }
        }
        let license = held.get(card::README).map(|card| self.license(card)).transpose()?.flatten();
        let about = found.tree.as_ref().map(|tree| tree.about.clone()).unwrap_or_default();
        let complete_list = found.tree.is_some() || found.is_whole && held.len() == found.files.len();
        let listed = match &found.tree {
            Some(tree) => tree.files.clone(),
            None => {
                held.iter().map(|(path, content)| described(repo, path, content)).collect::<Result<_>>()?
            }
        };
        let mut files: Vec<_> = listed.into_iter().map(|file| self.file(repo, file, &mut held)).collect();
        // The list has all that a manifest says about a large file, so it need not be here.
        for file in files
            .iter_mut()
            .filter(|file| file.content_hash().kind.is_large() && self.have.has(&repo.id, file.etag()))
        {
            file.missing = false;
        }
        if !self.is_backup {
            self.check_missing(repo, found, &files, partial)?;
        }
        let visibility = self.visibility.get(&repo.id).copied();
        let described =
            about["info"].get("gated").or(about.get("gated")).map(|gated| *gated != Value::Bool(false));
        let bundled = BundledRepo {
            kind: repo.id.kind,
            name: repo.id.name.clone(),
            commit: found.commit.clone(),
            refs,
            license,
            gated: if visibility == Some(Visibility::Gated) { Some(true) } else { described },
            visibility,
            complete_list,
            about,
            files,
            absent: found.absent.clone(),
            left_out: found.left_out.clone(),
            aliases: repo.aliases.iter().map(|alias| alias.name.clone()).collect(),
            unchecked: Some(found.unchecked).filter(|files| *files > 0),
        };
        bundled.check()?;
        self.repositories.push(bundled);
        Ok(())
    }

    /// Fails if a commit lacks files that a bundle has to carry. `files` are those of its manifest.
    fn check_missing(
        &self,
        repo: &FoundRepo,
        found: &FoundCommit,
        files: &[BundledFile],
        partial: bool,
    ) -> Result<()> {
        let mut missing: BTreeSet<&str> =
            files.iter().filter(|file| file.missing).map(|file| file.path.as_str()).collect();
        if missing.len() == files.len() && !found.is_empty() {
            return Err(not_found("none of its files is in the cache. Get them with --download".into()));
        }
        if partial {
            return Ok(());
        }
        let mut all = files.len();
        // Without a list, only the snapshot tells of them.
        if found.tree.is_none() {
            missing.extend(found.dropped.iter().map(String::as_str));
            all += found.dropped.len();
        }
        if self.only_needed {
            let had = found.files.iter().map(|(path, _)| path).chain(&found.dropped);
            let packed = files.iter().filter(|file| !file.missing).map(|file| &file.path);
            let had: FilesHad =
                had.chain(packed).map(|path| (path.clone(), !missing.contains(path.as_str()))).collect();
            let lacking = Lacking::new(repo.id.kind, found.tree.as_ref(), &had);
            return lacking.require_here().map_err(|reason| not_found(format!("{reason}. {ADVICE}")));
        }
        // The client has only fetched what its program needs. The command names the rest once the bundle is written.
        if missing.is_empty() || found.is_list_fetched && found.dropped.is_empty() {
            return Ok(());
        }
        let (count, names) = (missing.len(), first_names(missing));
        Err(not_found(format!("{count} of {all} files are not in the cache: {names}. {ADVICE}")))
    }

    fn license(&mut self, card: &FoundContent) -> Result<Option<String>> {
        if let Some(known) = card.etag.as_ref().and_then(|etag| self.licenses.get(etag)) {
            return Ok(known.clone());
        }
        let found = match read_start(card) {
            // It is reported when its content is saved.
            Err(_) if self.is_backup => None,
            text => license(&text?),
        };
        self.licenses.extend(card.etag.clone().map(|etag| (etag, found.clone())));
        Ok(found)
    }

    fn file(
        &mut self,
        repo: &FoundRepo,
        file: RepoFile,
        held: &mut BTreeMap<String, FoundContent>,
    ) -> BundledFile {
        let content = held.remove(&file.path);
        let file = BundledFile::new(file, content.is_none());
        if let Some(content) = content
            && !self.sources.contains_key(file.etag())
        {
            let source = Source {
                hash: file.content_hash(),
                size: file.size,
                place: Place::Cache(content.place),
                holder: Holder::Repo(repo.id.clone()),
                file: format!("{} of {}", file.path, repo.id),
            };
            self.sources.insert(file.etag().to_owned(), source);
            self.order.push(file.etag().to_owned());
        }
        file
    }
}

fn read_start(file: &FoundContent) -> Result<String> {
    let mut text = Vec::new();
    file.place.open()?.take(CARD_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_license_is_in_the_header_of_the_card() {
        let card = "---\ntags:\n- x\nlicense: \"apache-2.0\"\n---\nlicense: other\n";
        assert_eq!(license(card).as_deref(), Some("apache-2.0"));
        for card in ["", "license: mit", "---\ntags: x\n---\nlicense: mit", "---\nlicense:\n---"] {
            assert_eq!(license(card), None, "{card}");
        }
    }
}
