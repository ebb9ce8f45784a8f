//! Gives the caches and folders of a source their names, one after the other, so that an interruption loses little.

use super::ImportCommand;
use super::mirror::Mirroring;
use super::placement::{Placer, own_name};
use super::report::{ImportedRepo, some_of};
use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::cache::select;
use crate::commands::prelude::*;
use hfcache_base::seam::views::BY_NAME;
use hfcache_cache::{
    FolderReading, FoundCache, FoundRepo, FoundTree, ImportOptions, Imported, PartKind, PlainCache,
    PlainImport, TreePart,
};
use hfcache_gateway::Sharing;
use hfcache_layout::branch::MAIN;
use hfcache_layout::mirror::MirrorName;
use hfcache_layout::{Author, Readers, RepoGate, RepoId, RepoKind, Restriction, Stamps};
use hfcache_node::handlers::cache::changes::ChangeReaders;
use hfcache_node::handlers::cache::questions::GetStamps;
use indicatif::ProgressBar;
use std::io::{Error, ErrorKind};

pub(super) struct Session<'a> {
    pub(super) command: &'a ImportCommand,
    pub(super) to: PlainCache,
    /// `None` unless the cache is managed.
    pub(super) node: Option<&'a ManagedCache>,
    pub(super) placer: Placer,
    pub(super) bar: ProgressBar,
    pub(super) done: Vec<ImportedRepo>,
    pub(super) mirror: Option<Mirroring<'a>>,
    /// Whether the source gets a mirror, or is one. Then nothing is lost if a part of it gets no name.
    pub(super) is_mirrored: bool,
}

impl Session<'_> {
    pub(super) fn import_all(&mut self) -> Result<()> {
        let ImportCommand { from, repos, name, .. } = self.command;
        let doing = || format!("read {}", from.display());
        let cache = PlainCache::found_in(from);
        if let Some(cache) = &cache {
            if cache.path().canonicalize()? == self.to.path() {
                bail!("{} is the cache to import into", cache.path().display());
            }
            if name.is_some() {
                bail!(
                    "{} is a cache; with --as, name the directory of one repository in it",
                    cache.path().display()
                );
            }
        }
        let tree = if name.is_none() { FoundTree::at(from).with_context(doing)? } else { None };
        if let Some(cache) = cache {
            let inside = cache.path().strip_prefix(from).unwrap_or(cache.path());
            let is_its =
                |part: &TreePart| part.kind == PartKind::Cached && part.path.parent() == Some(inside);
            let is_all_cache = tree.iter().flat_map(|tree| &tree.parts).all(is_its);
            if is_all_cache || cache.path() == from && !self.is_mirrored {
                self.import_cache(&cache).with_context(doing)?;
                let others =
                    tree.iter().flat_map(|tree| &tree.others).filter(|path| !path.starts_with(inside));
                others.for_each(|path| self.leave_out(&from.join(path)));
                return Ok(());
            }
        }
        let is_in =
            |tree: &FoundTree, id: &RepoId| tree.parts.iter().any(|part| part.name.as_ref() == Some(id));
        match (&tree, repos.iter().find(|at| !tree.as_ref().is_some_and(|tree| is_in(tree, &at.id)))) {
            (Some(tree), None) => return self.import_tree(tree),
            (Some(_), Some(at)) if repos.len() > 1 => bail!("{} has no folder {at}", from.display()),
            // A single name has always been taken for that of the whole folder.
            _ => {}
        }
        let name = if let [only] = repos.as_slice() { Some(only) } else { name.as_ref() };
        let dir = from.canonicalize()?;
        let read =
            |reading: &FolderReading<'_>| FoundRepo::read_folder(from, name.map(|at| at.id.clone()), reading);
        match self.read(&dir, read) {
            Ok(found) => self.import(&dir, &found.id.clone(), Ok(found), true),
            Err(error) if self.mirror.is_some() => self.fail(&dir, &dir.display(), error),
            Err(error) => return Err(error).with_context(doing),
        }
        Ok(())
    }

    fn import_cache(&mut self, cache: &PlainCache) -> Result<()> {
        let is_all = self.command.repos.is_empty();
        let (source, top) = (FoundCache::new(cache)?, cache.path().canonicalize()?);
        for repo in select(cache, &self.command.repos)? {
            let dir = top.join(repo.id.directory());
            if self.is_unchanged(&dir, false) {
                continue;
            }
            match source.repo(&repo.id) {
                Ok(found) if found.is_empty() && is_all => self.skip_empty(&repo.id),
                found => self.import(&dir, &repo.id, found, true),
            }
        }
        if self.done.is_empty() && !self.is_mirrored {
            bail!("there is nothing to import");
        }
        for name in if is_all && !self.is_mirrored { cache.others()? } else { Vec::new() } {
            let path = cache.path().join(&name);
            if path.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
                self.bar.suspend(|| note(&format!("skipped {name}, which is no repository")));
            } else {
                self.leave_out(&path);
            }
        }
        Ok(())
    }

    /// Without a mirror, what belongs to no repository would be lost with the source.
    fn leave_out(&mut self, path: &Path) {
        if !self.is_mirrored && self.command.repos.is_empty() {
            let reason = "it is no repository of this cache; import it with --as ORG/NAME, or move it away";
            self.done.push(ImportedRepo::new(&path.display(), Err(Error::other(reason))));
        }
    }

    fn skip_empty(&self, id: &RepoId) {
        if !self.is_mirrored {
            self.bar.suspend(|| note(&format!("skipped {id}, which has no files")));
        }
    }

    fn import_tree(&mut self, tree: &FoundTree) -> Result<()> {
        let wanted = &self.command.repos;
        let is_wanted = |part: &&TreePart| {
            wanted.is_empty() || wanted.iter().any(|at| part.name.as_ref() == Some(&at.id))
        };
        for (number, part) in (1..).zip(&tree.parts).filter(|(_, part)| is_wanted(part)) {
            let dir = tree.path().join(&part.path).components().collect::<PathBuf>();
            if self.is_unchanged(&dir, part.kind == PartKind::Folder) {
                continue;
            }
            self.bar.set_message(format!("importing {number} of {}", tree.parts.len()));
            let id = match &part.name {
                Some(id) => id.clone(),
                None => own_name(RepoKind::Model, &self.placer.old_path(&dir))?,
            };
            match self.read(&dir, |reading| tree.read(part, id.clone(), reading)) {
                Ok(found) if found.is_empty() && found.with_tokens.is_empty() => self.skip_empty(&id),
                found => self.import(&dir, &id, found, false),
            }
        }
        tree.others.iter().for_each(|path| self.leave_out(&tree.path().join(path)));
        // The mirror names what cannot be read by itself.
        if wanted.is_empty() && self.mirror.is_none() {
            for (path, error) in &tree.failures {
                let error = Error::other(error.to_string());
                self.done.push(ImportedRepo::new(&tree.path().join(path).display(), Err(error)));
            }
        }
        Ok(())
    }

    /// A name outlives its folder, because jobs may use it. If the folder has only moved, its former names have no
    /// more readers than its present one.
    pub(super) fn settle_orphans(&mut self) -> Result<()> {
        let orphans = self.mirror.as_mut().map(Mirroring::adopt_orphans).unwrap_or_default();
        if !orphans.is_empty() {
            let names = some_of(&orphans.iter().collect::<Vec<_>>());
            let text =
                format!("{names}: the source no longer has it, but the name stays; `hfcache rm` removes it");
            self.bar.suspend(|| note(&text));
        }
        for name in self.mirror.iter().flat_map(Mirroring::given_names) {
            for (old, commit) in &name.former {
                self.narrow_former_name(old, commit, &name.repo)
                    .with_context(|| format!("close {old}, whose folder has moved to a private place"))?;
            }
        }
        Ok(())
    }

    fn narrow_former_name(&self, old: &RepoId, commit: &str, new: &RepoId) -> Result<()> {
        let repo = self.to.repo(old.clone());
        let (Some(node), Some(had), Some(has)) =
            (self.node, repo.readers()?, self.to.repo(new.clone()).readers()?)
        else {
            return Ok(());
        };
        // Without the commit, the name was removed, and belongs to something else now.
        if had.is_within(&has) || repo.commit(commit)?.is_none() {
            return Ok(());
        }
        let readers = if has.is_within(&had) { has } else { Readers::Gate(RepoGate::private([0].into())) };
        let change = Sharing::Only(Restriction { readers, author: Author::Root });
        node.ask(old, ChangeReaders { change, dry_run: self.command.dry_run })?;
        self.bar.suspend(|| {
            note(&format!("{old}: it loses the readers who cannot read {new}, to which it has moved"))
        });
        Ok(())
    }

    /// Where the files of a folder are from now on, or the repository of a cache.
    fn path_of(&self, id: &RepoId, is_folder: bool) -> PathBuf {
        self.to.path().join(if is_folder { format!("{BY_NAME}/{id}") } else { id.directory() })
    }

    /// Whether the last import has done all that there is to do for a directory.
    fn is_unchanged(&mut self, dir: &Path, is_folder: bool) -> bool {
        let Some((name, readers)) = self.mirror.as_mut().and_then(|mirror| mirror.keep_name(dir)) else {
            return false;
        };
        let mut imported =
            ImportedRepo::new(&name.repo, Ok(Imported { linked: name.files, ..Imported::default() }));
        (imported.readers, imported.path) = (readers, Some(self.path_of(&name.repo, is_folder)));
        imported.is_unchanged = true;
        self.done.push(imported);
        true
    }

    /// Reads a directory, except for the files that its last import has seen.
    fn read(
        &self,
        dir: &Path,
        read: impl FnOnce(&FolderReading<'_>) -> std::io::Result<FoundRepo>,
    ) -> std::io::Result<FoundRepo> {
        let progress = |more, done| {
            self.bar.inc_length(more);
            self.bar.inc(done);
        };
        read(&FolderReading { stamps: self.stamps(dir).unwrap_or_default(), progress: Some(&progress) })
    }

    fn stamps(&self, dir: &Path) -> Option<Stamps> {
        let node = self.node.as_ref()?;
        let mut all = Stamps::new();
        loop {
            let asked = GetStamps { dir: self.placer.old_path(dir), skip: all.len() };
            let before = all.len();
            all.extend(node.client.ask(asked).ok()?);
            if all.len() == before {
                return Some(all);
            }
        }
    }

    fn import(&mut self, dir: &Path, id: &RepoId, found: std::io::Result<FoundRepo>, is_named: bool) {
        match found.and_then(|found| self.try_import(dir, found, is_named)) {
            Ok(imported) => self.done.push(imported),
            Err(error) => self.fail(dir, id, error),
        }
    }

    fn fail(&mut self, dir: &Path, repo: &dyn std::fmt::Display, error: Error) {
        let is_unfit = error.kind() == ErrorKind::InvalidData;
        let mut imported = ImportedRepo::new(repo, Err(error));
        let had_name = self.mirror.as_ref().is_some_and(|mirror| mirror.had_name(dir));
        imported.is_harmless = self.is_mirrored && is_unfit && !had_name;
        self.done.push(imported);
    }

    fn try_import(
        &mut self,
        dir: &Path,
        mut found: FoundRepo,
        is_named: bool,
    ) -> std::io::Result<ImportedRepo> {
        let ImportCommand { update_refs, in_place, complete, dry_run, .. } = *self.command;
        if complete {
            found.assume_complete()?;
        }
        if let Some(mirror) = &mut self.mirror {
            mirror.note_hashes(&found);
        }
        let mirror = self.mirror.as_ref();
        let has_replaced = |old: &Path| mirror.is_some_and(|mirror| mirror.has_replaced(dir, old));
        let placed = self.placer.place(&mut found, is_named, has_replaced)?;
        let id = placed.target.id.clone();
        let path = self.path_of(&id, found.is_folder());
        let own =
            found.refs.iter().find(|(name, _)| found.is_folder() && name == MAIN).map(|(_, at)| at.clone());
        let only = if let [only] = found.commits.as_slice() { Some(only.commit.clone()) } else { None };
        let plan = PlainImport::plan(found, &placed.target)?;
        let options = ImportOptions { update_refs: update_refs || placed.is_repeated, in_place };
        let result = if dry_run {
            plan.preview(options)
        } else {
            self.bar.inc_length(if in_place { 0 } else { plan.bytes() });
            plan.run(options, &|n| self.bar.inc(n))
        };
        let mut imported = ImportedRepo::new(&id, result);
        let stored = if dry_run { None } else { self.to.repo(id.clone()).readers().ok().flatten() };
        imported.readers = stored.map_or(placed.readers, |readers| readers.list());
        if imported.error.is_none() {
            imported.notes.extend(placed.notes);
            if dry_run && placed.is_on_hub {
                // The node would get the lists from there.
                imported.unlisted.clear();
            }
            let shown = placed.target.commit(MAIN)?;
            if self.placer.is_cluster() && !dry_run && own.is_some() && shown != own {
                imported.notes.push(format!("{} does not have the files of this folder", path.display()));
            } else if self.placer.is_cluster() {
                imported.path = Some(path);
            }
        }
        if !self.is_mirrored {
            return Ok(imported);
        }
        // A branch that should have moved, and has not, gives jobs an old model.
        let has_old_branch =
            placed.target.refs()?.iter().any(|(name, _)| imported.partial_refs.contains(name));
        imported.is_harmless = imported.error.is_none() && !has_old_branch;
        imported.skipped.clear();
        let is_final = !(imported.failed() || placed.is_provisional) && imported.has_all_refs();
        let commit = if imported.path.is_some() { own.or(only) } else { None };
        let name = MirrorName {
            repo: id,
            commit,
            files: imported.files,
            fingerprint: String::new(),
            former: Vec::new(),
        };
        if let Some(mirror) = &mut self.mirror {
            mirror.note_name(dir, name, is_final);
        }
        Ok(imported)
    }
}
