//! Under which name and for whom a source is imported. Two rules decide:
//!
//! - A repository has no more readers than its source, unless the Hub confirms its content, or the user chooses.
//! - A name of the Hub stays the Hub's, so whatever would get in its way has a generated name.

use super::ImportCommand;
use super::occupant::Occupant;
use super::report::some_of;
use crate::commands::cache::managed::changes::{HubQuestions, ManagedCache};
use crate::commands::prelude::*;
use hfcache_cache::{FoundRepo, PlainCache, PlainRepo};
use hfcache_gateway::{Importer, Sharing};
use hfcache_layout::HubVisibility::{self, Gated, Hidden, Open, Unanswered};
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::{
    Author, ImportFacts, ImportFor, NameStanding, ReaderList, Readers, RepoGate, RepoId, RepoKind,
    Restriction, Visibility, generated_name, git_oid,
};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::{Action, ChangeReaders};
use hfcache_node::handlers::cache::questions::GetPublishedFiles;
use std::collections::BTreeSet;
use std::io::Error;

const IS_ON_HUB: &str = "that name is the Hub's";
const IS_TAKEN: &str = "that name belongs to something else, or has other readers";

pub(super) struct Placer {
    to: PlainCache,
    chosen: Option<ImportFor>,
    /// `None` if the cache is not that of a cluster.
    node: Option<ManagedCache>,
    is_managed: bool,
    update_refs: bool,
    is_dry_run: bool,
    hub: Option<HubQuestions>,
    /// The paths of the source that keep people out of repositories.
    closed: BTreeSet<String>,
}

pub(super) struct Placement {
    pub(super) target: PlainRepo,
    /// Who will be able to read it; `None` is everybody.
    pub(super) readers: Option<ReaderList>,
    pub(super) notes: Vec<String>,
    /// Whether the Hub has been found to show it to the site.
    pub(super) is_on_hub: bool,
    /// Whether the same folder was imported before, so that its branches follow it.
    pub(super) is_repeated: bool,
    /// Whether the Hub has not answered, so that the next import has to decide again.
    pub(super) is_provisional: bool,
}

/// A source on its way to a name.
struct Candidate<'a> {
    found: &'a mut FoundRepo,
    target: PlainRepo,
    here: Occupant,
    /// `None` without a gateway, and if the answer does not matter.
    hub: Option<HubVisibility>,
    facts: ImportFacts,
    /// Whether it is a copy of a cluster's repository that was restricted there.
    has_own_rule: bool,
    notes: Vec<String>,
}

/// The generated name of a directory, for the user who runs this.
pub(super) fn own_name(kind: RepoKind, dir: &str) -> Result<RepoId> {
    let user = Some(uid()).filter(|uid| *uid != 0).map(|uid| Database::Passwd.name(uid));
    generated_name(kind, user.as_deref(), dir).context("find a name")
}

fn uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

impl Candidate<'_> {
    const fn is_on_hub(&self) -> bool {
        matches!(self.hub, Some(Open | Gated))
    }

    /// Whether it is a repository of a cache, with nothing but commits of a Hub.
    fn is_download(&self) -> bool {
        !self.found.is_folder() && self.found.commits.iter().all(|found| found.is_download())
    }

    fn keep_to_owner(&mut self) -> std::io::Result<()> {
        self.found.keep_to(Readers::Gate(RepoGate::private([self.found.owner()?].into())))
    }
}

impl Placer {
    pub(super) fn new(
        command: &ImportCommand,
        to: PlainCache,
        node: Option<ManagedCache>,
        is_managed: bool,
    ) -> Result<Self> {
        let (hub, chosen) = (node.clone().map(HubQuestions::new), command.chosen_readers()?);
        let ImportCommand { update_refs, dry_run: is_dry_run, .. } = *command;
        Ok(Self { to, chosen, node, is_managed, update_refs, is_dry_run, hub, closed: BTreeSet::new() })
    }

    pub(super) const fn is_cluster(&self) -> bool {
        self.node.is_some()
    }

    /// The path by which imports know a directory. One in the mirror is the same as the one that it has replaced.
    pub(super) fn old_path(&self, dir: &Path) -> String {
        let below = self.node.as_ref().and_then(|node| dir.strip_prefix(node.mount().join(IMPORTED)).ok());
        below.map_or_else(|| dir.to_owned(), |below| Path::new("/").join(below)).display().to_string()
    }

    fn importer(&self, id: &RepoId) -> std::io::Result<Importer> {
        let Some(node) = &self.node else { return Ok(Importer::Owner) };
        if !self.is_managed {
            return node.require_recent_node(id).map(|()| Importer::Owner);
        }
        match node.ask(id, Action::Check) {
            Ok(_) => Ok(Importer::Owner),
            Err(_) => node.ask(id, Action::CheckImport).map(|_| Importer::Guest).map_err(Error::other),
        }
    }

    /// `is_named` says whether the user has chosen its name, rather than its place in a tree. `has_replaced` says
    /// whether it has taken the place of another directory since the last import of its tree.
    pub(super) fn place(
        &mut self,
        found: &mut FoundRepo,
        is_named: bool,
        has_replaced: impl Fn(&Path) -> bool,
    ) -> std::io::Result<Placement> {
        found.require_within_limits()?;
        found.source = self.old_path(Path::new(&found.source));
        let target = self.to.find(&found.id)?;
        let has_own_rule = found.restriction.is_some() && !found.records.origins.is_empty();
        let closed = found.keep_readers_of_source(self.node.is_none().then_some(&self.to))?;
        let mut facts = ImportFacts {
            owner: Some(found.owner()?).filter(|owner| *owner != 0),
            readers: Some(git_oid(&serde_json::to_vec(&found.restriction)?)),
            ..ImportFacts::default()
        };
        if let Some(chosen) = self.chosen {
            found.import_for(chosen);
        }
        let mut here = Occupant::of(&target, found)?;
        // A name follows its source to a new place. Only its files tell a folder from another one of that name.
        if here.last.is_none() && (here.is_same || !found.is_folder()) {
            facts.moved_from = here.sources.iter().find(|old| has_replaced(Path::new(old))).cloned();
        }
        if let Some(old) = &facts.moved_from {
            here = Occupant::of_source(&target, found, old)?;
        }
        let mut new = Candidate { found, target, here, hub: None, facts, has_own_rule, notes: Vec::new() };
        let is_provisional = self.is_cluster() && self.choose_name(&mut new, is_named)?;
        if !new.found.is_folder() && !new.is_on_hub() {
            // A folder was searched while it was read.
            let is_held = |etag: &str, size| new.target.has_blob(etag, size);
            new.found
                .leave_out_tokens(|file| file.etag.as_ref().is_some_and(|etag| !is_held(etag, file.size)));
        }
        let readers = self.settle_readers(&mut new)?.list();
        if self.chosen == Some(ImportFor::Everybody) && readers.is_some() {
            new.notes.push("its name keeps its readers here; `hfcache share repo --public` opens it".into());
        }
        if readers.is_some() && self.chosen.is_none() && new.facts.standing != NameStanding::Hub {
            self.closed.extend(closed.map(|path| escape(&path.display().to_string())));
        }
        let is_repeated = new.found.is_folder() && (new.here.last.is_some() || new.here.has_moved);
        let Candidate { target, notes, hub, .. } = new;
        Ok(Placement { target, readers, notes, is_on_hub: hub == Some(Open), is_repeated, is_provisional })
    }

    /// Returns whether the Hub has not answered.
    fn choose_name(&self, new: &mut Candidate<'_>, is_named: bool) -> std::io::Result<bool> {
        let own = self.to.find(&own_name(new.found.id.kind, &new.found.source).map_err(Error::other)?)?;
        let mut importer = self.importer(&new.target.id);
        if own.id == new.target.id {
            new.found.become_main();
            return importer.map(|_| false);
        }
        if !(new.is_download() && self.chosen == Some(ImportFor::Everybody)) {
            new.hub = self.hub.as_ref().and_then(|hub| hub.ask(&new.target.id));
        }
        let is_unanswered = matches!(new.hub, Some(Unanswered(_)));
        if let Some(node) = &self.node
            && new.is_on_hub()
            && new.here.is_provisional
            && !self.is_dry_run
        {
            node.ask(&new.target.id, Action::SettleName).map_err(Error::other)?;
            (new.here, importer) = (Occupant::of(&new.target, new.found)?, self.importer(&new.target.id));
        }
        let importer = importer?;
        let mut obstacle = self.obstacle(new, &own, is_named)?;
        if obstacle.is_none() && new.is_download() {
            obstacle = self.follow_hub(new, importer, is_named)?;
        }
        // Whoever has named it, or chosen its readers, wants to know that it does not fit.
        let may_rename = !is_named || new.is_download() && self.chosen.is_none() && !new.has_own_rule;
        if obstacle.is_none() && may_rename && self.entry(new) == Entry::Refused {
            obstacle = (new.here.last.is_none() || new.here.is_hubs).then_some(IS_TAKEN);
        }
        if let Some(reason) = obstacle {
            return self.rename(new, own, reason).map(|()| is_unanswered);
        }
        // The Hub also hides its private repositories.
        let may_be_hubs = !new.is_on_hub()
            && (new.hub != Some(Hidden) || new.found.commits.iter().any(|found| found.is_download()));
        let would_hide = new.found.is_folder() || new.found.restriction.is_some() && !new.has_own_rule;
        let is_free = new.here.readers.is_none() || new.here.last.is_some();
        if may_be_hubs && would_hide && is_free && new.facts.standing == NameStanding::Own {
            new.facts.standing = NameStanding::Provisional;
        }
        if !new.here.has_branch && new.found.own_commit().is_some_and(|own| Some(own.commit) == new.here.main)
        {
            new.found.become_main();
        } else {
            new.found.take_name(new.here.has_branch);
        }
        Ok(is_unanswered)
    }

    /// Why it cannot have its name, whoever may read it.
    fn obstacle(
        &self,
        new: &Candidate<'_>,
        own: &PlainRepo,
        is_named: bool,
    ) -> std::io::Result<Option<&'static str>> {
        let Candidate { found, here, target, .. } = new;
        let is_folder = found.is_folder();
        // A folder that has got its name while the Hub had none keeps it.
        let is_settled =
            here.last.is_some() && !(here.is_provisional || here.has_branch || here.has_download);
        let has_other_main = here.last.is_none()
            && (here.has_download || here.has_branch)
            && found.commits.iter().all(|found| Some(&found.commit) != here.main.as_ref());
        let is_hubs = if is_folder {
            here.is_hubs || has_other_main || new.is_on_hub() && !is_settled
        } else {
            new.is_on_hub() && !new.is_download() && here.last.is_none() && !found.adds_nothing_to(target)
        };
        let is_asked_for =
            is_named && (is_folder || self.chosen.is_some()) && !matches!(new.hub, Some(Unanswered(_)));
        // Equal folders do not share a name, because either may change.
        let is_taken = here.has_commits && !here.has_moved && !self.update_refs
            || here.is_restricted() && found.restriction.is_none();
        Ok(if is_hubs {
            Some(IS_ON_HUB)
        } else if here.last.is_some() {
            None
        } else if !is_asked_for && own.exists()? {
            Some("it has had that name before")
        } else {
            (is_folder && !is_named && is_taken).then_some(IS_TAKEN)
        })
    }

    /// Gives the commits of a Hub the readers that a download would have. Returns why it cannot have their name.
    fn follow_hub(
        &self,
        new: &mut Candidate<'_>,
        importer: Importer,
        is_named: bool,
    ) -> std::io::Result<Option<&'static str>> {
        if self.chosen == Some(ImportFor::Everybody) || self.chosen.is_none() && new.has_own_rule {
            return Ok(None);
        }
        let commits = &new.found.commits;
        let was_closed =
            commits.iter().filter_map(|found| found.stored_visibility()).any(Visibility::is_restricted);
        // A cluster has decided about what has origins, but `bundle create --download` writes them, too.
        let is_decided =
            !was_closed && commits.iter().all(|found| new.found.records.origins.contains_key(&found.commit));
        // The Hub knows nothing of files without a hash, so it must not choose their readers.
        let can_follow = uid() == 0 && commits.iter().all(|found| found.unchecked == 0);
        // A site's tree may have the last copy of what the Hub has deleted, and shows it to its readers on purpose.
        let is_closed = (new.hub == Some(Gated) || is_named && new.hub == Some(Hidden)) && !is_decided;
        // The site has chosen the readers of this name, or an earlier import has.
        let has_rule = !new.here.follows_hub()
            && (new.here.is_restricted() || new.here.last.is_some() && !new.here.is_hubs);
        if self.chosen.is_none() && (was_closed || is_closed) && !has_rule {
            new.keep_to_owner()?;
        }
        match &new.hub {
            Some(Open) => {
                // The node leaves nothing but the Hub's files in the import of a guest.
                if new.found.restriction.is_some() && importer == Importer::Owner && !self.confirm(new)? {
                    return Ok(Some("the Hub does not confirm that these files are public"));
                }
                if self.chosen.is_some() {
                    new.notes.push("everybody can read it, because the Hub has published it".into());
                }
                new.found.restriction = None;
                new.facts = ImportFacts { standing: NameStanding::Hub, ..ImportFacts::default() };
            }
            Some(Unanswered(reason))
                if self.chosen.is_none()
                    && !is_decided
                    && (new.here.last.is_none() || new.here.is_hubs)
                    && !new.found.adds_nothing_to(&new.target) =>
            {
                let advice =
                    "repeat the import later, or choose its readers with --public, --user or --group";
                return Err(Error::other(format!(
                    "only the Hub knows whether it is private, but {reason}; {advice}"
                )));
            }
            _ if !is_closed || has_rule || new.here.readers == Some(Readers::Everybody) => {}
            Some(hub) if can_follow && !matches!(self.chosen, Some(ImportFor::Group(_))) => {
                let users = new
                    .found
                    .restriction
                    .iter()
                    .flat_map(|own| own.readers.list())
                    .flat_map(|list| list.users);
                let users: BTreeSet<u32> = users.collect();
                (new.facts.owner, new.facts.readers, new.facts.standing) =
                    (users.first().copied(), None, NameStanding::Hub);
                // With a restriction, the other readers have to show that the Hub offers them the new commits, too.
                let keeps_readers =
                    new.here.follows_hub() && (*hub == Gated || new.found.adds_nothing_to(&new.target));
                new.found.restriction = (!keeps_readers)
                    .then_some(Restriction { readers: Readers::Upstream(users), author: Author::Root });
                let reason =
                    if *hub == Gated { "has a gate for it" } else { "does not show it to this site" };
                new.notes.push(format!(
                    "only some users can read it, because the Hub {reason}; others get in with a token that has access there"
                ));
            }
            Some(Gated) => return Ok(Some(IS_ON_HUB)),
            _ => {}
        }
        Ok(None)
    }

    /// Leaves only the files that the Hub shows to everybody. Changes nothing and returns `false` if it has no commit.
    fn confirm(&self, new: &mut Candidate<'_>) -> std::io::Result<bool> {
        let Some(node) = &self.node else { return Ok(false) };
        let (mut answers, mut has_any) = (Vec::new(), false);
        for found in new.found.commits.iter_mut().filter(|found| !found.files.is_empty()) {
            if new.here.readers == Some(Readers::Everybody) && found.is_confirmed_in(&new.target) {
                has_any = true;
                continue;
            }
            let published =
                node.ask(&new.target.id, GetPublishedFiles(found.commit.clone())).map_err(Error::other)?;
            has_any |= published.is_some();
            answers.push((found, published));
        }
        if has_any {
            let others =
                answers.into_iter().flat_map(|(found, published)| found.keep_published(published.as_ref()));
            new.found.skipped.extend(others);
        }
        Ok(has_any)
    }

    fn rename(&self, new: &mut Candidate<'_>, own: PlainRepo, reason: &str) -> std::io::Result<()> {
        let id = new.target.id.clone();
        if new.here.has_branch && self.chosen.is_none() && new.found.readers_in(&new.target).is_err() {
            return Err(Error::other(format!(
                "{id}@by-name has an earlier import of it for more readers than its source has now. Remove that with \
                 `hfcache rm {id}@by-name`, which ends the path .by-name/{id} of these files, or add --public"
            )));
        }
        if self.importer(&own.id)? == Importer::Guest {
            return Err(Error::other(format!("{reason}; choose another name with --as")));
        }
        new.notes.push(format!("it is not {id}, because {reason}; its path is .by-name/{}", own.id));
        new.found.id = own.id.clone();
        new.found.aliases.clear();
        new.found.become_main();
        (new.here, new.target, new.hub) = (Occupant::of(&own, new.found)?, own, None);
        Ok(())
    }

    /// How it gets into a repository that may have more readers.
    fn entry(&self, new: &Candidate<'_>) -> Entry {
        let Candidate { found, target, here, facts, .. } = new;
        let Some((restriction, present)) = found.restriction.as_ref().zip(here.readers.as_ref()) else {
            return Entry::Fits;
        };
        let last =
            here.last.as_ref().filter(|origin| !here.is_hubs && origin.standing() != NameStanding::Hub);
        let is_unchanged = match self.chosen {
            Some(_) => last.is_some() && here.is_restricted(),
            None => {
                last.and_then(|origin| origin.import.as_ref()).is_some_and(|old| old.readers == facts.readers)
            }
        };
        // Whether the readers of the source can do with the repository that is here.
        let is_enough = here.is_restricted() && (new.has_own_rule || !self.is_cluster())
            || !found.is_folder()
                && self.chosen.is_none()
                && (here.follows_hub() || last.is_none() && restriction.readers.is_within(present));
        if is_unchanged {
            Entry::AsBefore
        } else if found.readers_in(target).is_ok() {
            Entry::Fits
        } else if last.is_some()
            && here.is_all_own
            && self.chosen.is_none()
            && self.is_cluster()
            && !here.follows_hub()
        {
            Entry::Narrows
        } else if is_enough && found.adds_nothing_to(target) {
            Entry::AddsNothing
        } else {
            Entry::Refused
        }
    }

    /// Takes in the readers that the source has lost. Returns those of the repository after the import.
    fn settle_readers(&self, new: &mut Candidate<'_>) -> std::io::Result<Readers> {
        let entry = self.entry(new);
        if !new.found.is_folder() && new.found.restriction.is_none() {
            // Everybody may have come to rely on it.
            new.facts.owner = None;
        }
        new.found.facts = (entry != Entry::AddsNothing && self.is_cluster()).then(|| new.facts.clone());
        match (entry, &self.node, new.here.readers.clone()) {
            (Entry::AsBefore | Entry::AddsNothing, ..) => new.found.restriction = None,
            (Entry::Narrows, Some(node), Some(present)) => {
                new.found.keep_to(present)?;
                if let Some(restriction) = new.found.restriction.take() {
                    let readers = restriction.readers.clone();
                    let change =
                        ChangeReaders { change: Sharing::Only(restriction), dry_run: self.is_dry_run };
                    node.ask(&new.target.id, change).map_err(Error::other)?;
                    new.notes.push("it loses the readers who cannot read its source".into());
                    return Ok(readers);
                }
            }
            _ => {}
        }
        new.found.readers_in(&new.target)
    }

    /// `public` is the number of repositories that everybody can read.
    pub(super) fn summary(&self, public: u64) -> Vec<String> {
        let verb = if self.is_dry_run { "would be able to" } else { "can" };
        let repos = count(public, "repository", "repositories");
        let open = (self.is_cluster() && public > 0)
            .then(|| format!("Everybody in the cluster {verb} read {repos}."));
        let closed = (!self.closed.is_empty()).then(|| {
            let paths = some_of(&self.closed.iter().collect::<Vec<_>>());
            let advice = if self.is_dry_run || !self.is_cluster() {
                "--public, --user or --group chooses other readers"
            } else {
                "`hfcache share repo` lets others in"
            };
            format!("Some stay private, because not everybody can read {paths}; {advice}.")
        });
        open.into_iter().chain(closed).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    /// The repository is new, or has no more readers than the source.
    Fits,
    /// The source has the readers that it had at its last import, so whatever was shared since stays shared.
    AsBefore,
    /// The source has lost readers, and so does the repository.
    Narrows,
    /// The repository has all of it already.
    AddsNothing,
    Refused,
}
