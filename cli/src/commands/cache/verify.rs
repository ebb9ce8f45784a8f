//! `hfcache verify`.

use super::{CacheOptions, is_readable, node_of, require_commit, select_stored, short, stored};
use crate::commands::prelude::*;
use crate::commands::terminal::{progress_bar, spinner};
use hfcache_cache::{Defect, DefectiveFile, PlainCache, Verification, Verified};
use hfcache_layout::{RepoAt, RepoId};
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::meta::CheckIndex;
use std::collections::BTreeMap;

#[derive(Debug, Args)]
#[command(
    after_help = "Reads all content and compares it with its hash, which is the name of its blob. Also checks each revision \
    against the list of its files, if a client has stored one. The exit status is 1 if anything is wrong, or could not be checked. \
    Programs often download only the files they need; --ignore-missing accepts that.\n\n\
    In the mount, a file only counts as damaged if the cluster has stored it that way. If only the copy on this node is damaged, \
    that is repaired. If root names no repository, the index of the cluster's metadata is checked and mended, too.\n\n\
    Nothing else is changed without --remove, which moves damaged files to the directory `.damaged` of their repository. Clients \
    then download them again.\n\n\
    EXAMPLES:\n  \
    hfcache verify\n  \
    hfcache verify org/name datasets/org/name --ignore-missing\n  \
    hfcache verify org/name@main --remove"
)]
pub struct VerifyCommand {
    /// Only these repositories: org/name, datasets/org/name, with @REVISION for only one revision
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// Accept revisions of which only some files are in the cache
    #[arg(long)]
    ignore_missing: bool,
    /// Move damaged files away, so that clients download them again
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// What `verify --json` prints.
#[derive(Serialize)]
struct Report {
    files: u64,
    bytes: u64,
    /// Files whose hash nobody knows.
    unknown: u64,
    /// Revisions of datasets that may lack files, because they have no list.
    unlisted: u64,
    /// Files that were not read, because they are only in the directory of an import in place.
    in_place: u64,
    /// Content that this user may not read.
    forbidden: Vec<String>,
    /// Files of which only this node had a damaged copy.
    repaired: Vec<String>,
    /// Entries of the cluster's index that were wrong; `None` if it was not checked.
    mended: Option<u64>,
    defective: Vec<ReportedFile>,
}

#[derive(Serialize)]
struct ReportedFile {
    repo: String,
    commit: Option<String>,
    path: String,
    defect: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    removed: bool,
}

impl VerifyCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let index = self.check_index(&cache);
        match &index {
            Ok(Some(mended @ 1..)) => {
                note(&format!("mended {} of the cluster's index", count(*mended, "entry", "entries")));
            }
            Ok(_) => {}
            Err(e) => note(&format!("cannot check the cluster's index: {e:#}")),
        }
        let (verification, has_all) = self.prepare(&cache)?;
        let has_all = has_all && index.is_ok();
        let mended = index.unwrap_or_default();
        let size = verification.bytes();
        let bar = progress_bar(size, "verifying")?;
        let mut verified = verification.run(&|n| bar.inc(n));
        bar.finish_and_clear();
        if self.ignore_missing {
            verified.defective.retain(|file| file.defect != Defect::Missing);
        }
        let removed: Vec<bool> = verified.defective.iter().map(|file| self.take_away(&cache, file)).collect();
        for path in &verified.repaired {
            note(&format!("repaired the damaged copy of {} on this node; check its disk", path.display()));
        }
        // Without names, the command is only about what is stored, and what this user may read.
        let has_read_all = verified.forbidden.is_empty() && (verified.in_place == 0 || self.ignore_missing);
        let is_complete = has_all && (self.repos.is_empty() || has_read_all);
        let status = u8::from(!verified.defective.is_empty() || !is_complete);
        if self.options.json {
            print_json(&report(verified, size, &removed, mended))?;
        } else if self.options.quiet {
            for file in &verified.defective {
                print(escape(&format!("{}/{}", place(file), file.path)))?;
            }
        } else {
            print_text(&verified, size, removed.contains(&true), is_complete)?;
        }
        Ok(status)
    }

    /// Returns how many entries were mended; `None` if there is no index, or this user may not have it checked.
    fn check_index(&self, cache: &PlainCache) -> Result<Option<u64>> {
        if !self.repos.is_empty() || !stored::is_in_cluster(cache.path())? {
            return Ok(None);
        }
        let data = self.options.node.data.clone().or_else(|| Some(node_of(cache.path())?.data));
        let Some(data) = data else { return Ok(None) };
        let spinner = spinner("checking the index")?;
        let checked = Client { data: Some(data), json: false }.ask(CheckIndex {});
        spinner.finish_and_clear();
        let is_not_offered = |e: &anyhow::Error| matches!(e.downcast_ref(), Some(RequestError::Refused(reply)) if reply.kind == "NotPermitted");
        checked.map(|checked| checked.mended).or_else(|e| if is_not_offered(&e) { Ok(None) } else { Err(e) })
    }

    /// Also returns whether it has every repository that was named, or that this user may read.
    fn prepare(&self, cache: &PlainCache) -> Result<(Verification, bool)> {
        let mut has_all = true;
        let data = self.options.node.data.clone();
        let mut verification = Verification::with_node(move |path, kind| {
            stored::ask(data.as_deref(), path, kind).map_err(|e| std::io::Error::other(format!("{e:#}")))
        });
        for repo in select_stored(cache, &self.repos)? {
            let named: Vec<&RepoAt> = self.repos.iter().filter(|at| at.id == repo.id).collect();
            let mut only = Vec::new();
            for at in &named {
                only.extend(
                    at.revision.as_ref().map(|revision| require_commit(&repo, at, revision)).transpose()?,
                );
            }
            only.sort();
            only.dedup();
            let added = if named.iter().all(|at| at.revision.is_some()) && !named.is_empty() {
                only.iter().try_for_each(|commit| verification.add(&repo, Some(commit)))
            } else {
                verification.add(&repo, None)
            };
            has_all &= added.is_ok() || self.repos.is_empty() && !is_readable(&repo);
            added.unwrap_or_else(|e| note(&format!("left out {}: {e}", repo.id)));
        }
        Ok((verification, has_all))
    }

    fn take_away(&self, cache: &PlainCache, file: &DefectiveFile) -> bool {
        let taken = if self.remove { cache.repo(file.repo.clone()).take_away(file) } else { Ok(false) };
        taken.unwrap_or_else(|e| {
            note(&format!("cannot remove {}/{}: {e}", place(file), file.path));
            false
        })
    }
}

fn place(file: &DefectiveFile) -> String {
    file.commit.as_ref().map_or_else(|| file.repo.to_string(), |commit| short(&file.repo, commit))
}

fn report(verified: Verified, bytes: u64, removed: &[bool], mended: Option<u64>) -> Report {
    let file = |(file, removed): (DefectiveFile, &bool)| ReportedFile {
        repo: file.repo.to_string(),
        commit: file.commit,
        path: file.path,
        defect: file.defect.name(),
        error: if let Defect::Unreadable(error) = file.defect { Some(error) } else { None },
        removed: *removed,
    };
    Report {
        files: verified.files,
        bytes,
        unknown: verified.unknown,
        unlisted: verified.unlisted,
        in_place: verified.in_place,
        forbidden: verified.forbidden.iter().map(|path| path.display().to_string()).collect(),
        repaired: verified.repaired.iter().map(|path| path.display().to_string()).collect(),
        mended,
        defective: verified.defective.into_iter().zip(removed).map(file).collect(),
    }
}

fn print_text(verified: &Verified, size: u64, removed: bool, is_complete: bool) -> Result<()> {
    // A revision can lack thousands of files.
    let mut missing: BTreeMap<(&RepoId, &Option<String>), Vec<&str>> = BTreeMap::new();
    for file in &verified.defective {
        let detail = match &file.defect {
            Defect::Missing => {
                missing.entry((&file.repo, &file.commit)).or_default().push(&file.path);
                continue;
            }
            Defect::Unreadable(error) => format!(": {error}"),
            _ => String::new(),
        };
        print(escape(&format!("{:<10}  {}  {}{detail}", file.defect.name(), place(file), file.path)))?;
    }
    for ((repo, commit), paths) in &missing {
        let place = short(repo, commit.as_deref().unwrap_or_default());
        let what = match paths.as_slice() {
            [one] => (*one).to_owned(),
            several => format!("{} files, such as {}", several.len(), several[0]),
        };
        print(escape(&format!("missing     {place}  {what}")))?;
    }
    if !verified.forbidden.is_empty() {
        note(&format!(
            "{} not be read by this user",
            count(verified.forbidden.len() as u64, "file could", "files could")
        ));
    }
    if verified.in_place > 0 {
        note(&format!(
            "{} imported in place and not stored, so not checked; `hfcache warm REPO` brings them",
            count(verified.in_place, "file is", "files are")
        ));
    }
    if verified.unknown > 0 {
        note(&format!("{} no known hash", count(verified.unknown, "file has", "files have")));
    }
    let lost: usize = missing.values().map(Vec::len).sum();
    let bad = verified.defective.len() - lost;
    let read = format!("{}, {}", count(verified.files, "file", "files"), bytes(size));
    print(match (bad, lost) {
        (0, 0) if is_complete && verified.unlisted > 0 => format!(
            "Verified {read}. These are right, but files may be missing, because {} no list of files.",
            count(verified.unlisted, "revision of a dataset has", "revisions of datasets have")
        ),
        (0, 0) if is_complete => format!("Verified {read}. Everything is right."),
        (0, 0) => format!("Verified {read}. The rest could not be checked."),
        _ => format!("Verified {read}. Damaged: {bad}. Missing: {lost}."),
    })?;
    let can_go = |file: &DefectiveFile| !matches!(file.defect, Defect::Missing | Defect::Unreadable(_));
    match (verified.defective.iter().any(can_go), removed) {
        (false, _) => Ok(()),
        (_, true) => print("Damaged files were moved away; clients download them again."),
        (_, false) => {
            print("`hfcache verify --remove` moves damaged files away, so that clients download them again.")
        }
    }
}
