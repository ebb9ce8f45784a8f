//! Imports one source after the other, so that an interruption loses little.

use super::ImportCommand;
use super::links::LinkTree;
use super::placement::{Placer, own_name};
use super::report::ImportedRepo;
use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::cache::select;
use crate::commands::cache::stored::is_in_cluster;
use crate::commands::prelude::*;
use hfcache_base::seam::views::BY_NAME;
use hfcache_cache::{
    FolderReading, FoundCache, FoundRepo, FoundTree, ImportOptions, PartKind, PlainCache, PlainImport,
    TreePart,
};
use hfcache_layout::{RepoId, RepoKind, Stamps};
use hfcache_node::handlers::cache::questions::GetStamps;
use indicatif::ProgressBar;
use std::collections::BTreeMap;

pub(super) struct Session<'a> {
    pub(super) command: &'a ImportCommand,
    pub(super) to: PlainCache,
    /// `None` unless the cache is managed.
    pub(super) node: Option<ManagedCache>,
    pub(super) placer: Placer,
    pub(super) bar: ProgressBar,
    pub(super) done: Vec<ImportedRepo>,
    /// Where each repository of the source is now.
    pub(super) targets: BTreeMap<RepoId, PathBuf>,
    /// The tree of links, if one was made.
    pub(super) links: Option<PathBuf>,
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
        let has_folders = tree.iter().flat_map(|tree| &tree.parts).any(|part| part.kind == PartKind::Folder);
        if let Some(cache) = cache.filter(|cache| !has_folders || cache.path() == from) {
            self.import_cache(&cache).with_context(doing)?;
            if let Some(tree) = tree
                && rustix::process::geteuid().is_root()
                && repos.is_empty()
            {
                self.link_cache(&tree);
            }
            return Ok(());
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
        let read =
            |reading: &FolderReading<'_>| FoundRepo::read_folder(from, name.map(|at| at.id.clone()), reading);
        let found = self.read(&from.canonicalize()?, read).with_context(doing)?;
        self.import(&found.id.clone(), Ok(found), true);
        Ok(())
    }

    fn import_cache(&mut self, cache: &PlainCache) -> Result<()> {
        let is_all = self.command.repos.is_empty();
        let source = FoundCache::new(cache)?;
        for repo in select(cache, &self.command.repos)? {
            match source.repo(&repo.id) {
                Ok(found) if found.is_empty() && is_all => self.skip_empty(&repo.id),
                found => drop(self.import(&repo.id, found, true)),
            }
        }
        if self.done.is_empty() {
            bail!("there is nothing to import");
        }
        for name in if is_all { cache.others()? } else { Vec::new() } {
            let path = cache.path().join(&name);
            if path.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
                self.bar.suspend(|| note(&format!("skipped {name}, which is no repository")));
                continue;
            }
            let reason = "it is no repository of this cache; import it with --as ORG/NAME, or move it away";
            self.done.push(ImportedRepo::new(&path.display(), Err(std::io::Error::other(reason))));
        }
        Ok(())
    }

    fn skip_empty(&self, id: &RepoId) {
        self.bar.suspend(|| note(&format!("skipped {id}, which has no files")));
    }

    fn import_tree(&mut self, tree: &FoundTree) -> Result<()> {
        let wanted = &self.command.repos;
        let is_wanted = |part: &&TreePart| {
            wanted.is_empty() || wanted.iter().any(|at| part.name.as_ref() == Some(&at.id))
        };
        let mut links = LinkTree::new(tree, self.to.path());
        let mut is_complete = wanted.is_empty() && tree.failures.is_empty();
        for (number, part) in (1..).zip(&tree.parts).filter(|(_, part)| is_wanted(part)) {
            self.bar.set_message(format!("importing {number} of {}", tree.parts.len()));
            let dir = tree.path().join(&part.path).components().collect::<PathBuf>();
            let id = match &part.name {
                Some(id) => id.clone(),
                None => own_name(RepoKind::Model, &dir.display().to_string())?,
            };
            let found = self.read(&dir, |reading| tree.read(part, id.clone(), reading));
            if found.as_ref().is_ok_and(|found| found.is_empty() && found.with_tokens.is_empty()) {
                self.skip_empty(&id);
                continue;
            }
            let Some(target) = self.import(&id, found, false) else {
                is_complete = false;
                continue;
            };
            match &part.kind {
                PartKind::Files(names) => {
                    names.iter().for_each(|name| links.add(part.path.join(name), target.join(name)))
                }
                _ => links.add(part.path.clone(), target),
            }
        }
        if wanted.is_empty() {
            for (path, error) in &tree.failures {
                let error = std::io::Error::other(error.to_string());
                self.done.push(ImportedRepo::new(&tree.path().join(path).display(), Err(error)));
            }
        }
        self.write_links(&links, is_complete);
        Ok(())
    }

    /// The site's tree may be a single cache.
    fn link_cache(&mut self, tree: &FoundTree) {
        let mut links = LinkTree::new(tree, self.to.path());
        for part in tree.parts.iter().filter(|part| part.kind == PartKind::Cached) {
            if let Some(target) = part.name.as_ref().and_then(|id| self.targets.get(id)) {
                links.add(part.path.clone(), target.clone());
            }
        }
        self.write_links(&links, self.done.iter().all(|repo| !repo.failed()));
    }

    fn write_links(&mut self, links: &LinkTree<'_>, is_complete: bool) {
        if self.node.is_none() || self.command.dry_run || is_in_cluster(&self.command.from).unwrap_or(true) {
            return;
        }
        match links.write(is_complete) {
            Ok(()) => self.links = Some(links.path().to_owned()),
            // Each path is in the output of --json.
            Err(error) if !rustix::process::geteuid().is_root() => {
                self.bar.suspend(|| {
                    note(&format!("only root can make the tree of links {}: {error}", links.path().display()))
                });
            }
            Err(error) => {
                self.done.push(ImportedRepo::new(&links.path().display(), Err(std::io::Error::other(error))));
            }
        }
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
            let asked = GetStamps { dir: dir.display().to_string(), skip: all.len() };
            let before = all.len();
            all.extend(node.client.ask(asked).ok()?);
            if all.len() == before {
                return Some(all);
            }
        }
    }

    /// Returns where its files are now, unless it has failed.
    fn import(&mut self, id: &RepoId, found: std::io::Result<FoundRepo>, is_named: bool) -> Option<PathBuf> {
        let imported = found.and_then(|found| self.try_import(found, is_named));
        self.done.push(imported.unwrap_or_else(|error| ImportedRepo::new(id, Err(error))));
        let path = self.done.last()?.path.clone()?;
        self.targets.insert(id.clone(), path.clone());
        Some(path)
    }

    fn try_import(&mut self, mut found: FoundRepo, is_named: bool) -> std::io::Result<ImportedRepo> {
        let ImportCommand { update_refs, in_place, complete, dry_run, .. } = *self.command;
        if complete {
            found.assume_complete();
        }
        let placed = self.placer.place(&mut found, is_named)?;
        let id = placed.target.id.clone();
        let path = if found.is_folder() {
            self.to.path().join(BY_NAME).join(id.to_string())
        } else {
            placed.target.dir().to_owned()
        };
        let own = found.own_commit().map(|own| own.commit);
        let plan = PlainImport::plan(found, &placed.target)?;
        let options = ImportOptions { update_refs: update_refs || placed.is_repeated, in_place };
        let result = if dry_run {
            plan.preview(options)
        } else {
            self.bar.inc_length(if in_place { 0 } else { plan.bytes() });
            plan.run(options, &|n| self.bar.inc(n))
        };
        let mut imported = ImportedRepo::new(&id, result);
        let stored = if dry_run { None } else { self.to.repo(id).readers().ok().flatten() };
        imported.readers = stored.map_or(placed.readers, |readers| readers.list());
        if imported.error.is_some() {
            return Ok(imported);
        }
        imported.notes.extend(placed.notes);
        if dry_run && placed.is_on_hub {
            // The node would get the lists from there.
            imported.unlisted.clear();
        }
        let shown = placed.target.path_holder()?.map(|holder| holder.commit);
        if self.placer.is_cluster() && !dry_run && own.is_some() && shown != own {
            let problem = format!("{} does not have the files of this folder", path.display());
            // In a tree, its old path would lead nowhere.
            if is_named || imported.failed() {
                imported.notes.push(problem);
            } else {
                imported.error = Some(problem);
            }
        } else if self.placer.is_cluster() {
            imported.path = Some(path);
        }
        Ok(imported)
    }
}
