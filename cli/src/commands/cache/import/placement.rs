//! Under which name, with which branches and for whom a source is imported. One rule decides: the name of a repository
//! on the Hub stays the Hub's, so a copy that would get in its way has a name of its own.

use crate::commands::cache::managed::changes::{HubQuestions, ManagedCache};
use crate::commands::prelude::*;
use hfcache_cache::{FoundRepo, PlainCache, PlainRepo};
use hfcache_gateway::Importer;
use hfcache_layout::{
    Author, HubVisibility, ImportFor, ReaderList, Readers, RepoId, RepoKind, Restriction, git_oid,
};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::Action;
use std::io::Error;

/// The namespace of root's copies.
const IMPORTED: &str = "imported";
const STEM_MAX: usize = 60;

pub(super) struct Placer {
    to: PlainCache,
    chosen: Option<ImportFor>,
    /// `None` if the cache is not that of a cluster.
    node: Option<ManagedCache>,
    is_managed: bool,
    update_refs: bool,
    hub: Option<HubQuestions>,
    /// Whether something is public of which the Hub has not said that it is.
    has_doubts: bool,
}

pub(super) struct Placement {
    pub(super) target: PlainRepo,
    /// Who will be able to read it; `None` is everybody.
    pub(super) readers: Option<ReaderList>,
    pub(super) notes: Vec<String>,
    /// Whether the Hub has been found to show it to the site.
    pub(super) is_on_hub: bool,
    /// Whether the same directory was imported before, so that its branches follow it.
    pub(super) is_repeated: bool,
}

/// Whether its namespace is that of a user or a group of this site.
fn is_local(id: &RepoId) -> bool {
    let namespace = id.namespace().unwrap_or_default();
    Database::Passwd.id(namespace).is_ok() || Database::Group.id(namespace).is_ok()
}

/// A name that no Hub has, and that is the same in each import of this directory.
pub(super) fn own_name(kind: RepoKind, dir: &str) -> Result<RepoId> {
    let uid = rustix::process::geteuid().as_raw();
    let user = if uid == 0 { None } else { Some(Database::Passwd.name(uid)) };
    let last = Path::new(dir).file_name().unwrap_or_default().to_string_lossy();
    let words: Vec<&str> =
        last.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let stem: String = words.join("-").chars().take(STEM_MAX).collect();
    let name = format!("{stem}_{}", &git_oid(dir.as_bytes())[..8]);
    let id = user.and_then(|user| RepoId::new(kind, &format!("{user}/{name}")));
    id.or_else(|| RepoId::new(kind, &format!("{IMPORTED}/{name}"))).context("find a name")
}

impl Placer {
    pub(super) fn new(
        to: PlainCache,
        chosen: Option<ImportFor>,
        node: Option<ManagedCache>,
        is_managed: bool,
        update_refs: bool,
    ) -> Self {
        let hub = node.clone().map(HubQuestions::new);
        Self { to, chosen, node, is_managed, update_refs, hub, has_doubts: false }
    }

    pub(super) const fn is_cluster(&self) -> bool {
        self.node.is_some()
    }

    /// Asks what the Hub says about a name; `None` without a gateway.
    fn ask_hub(&self, id: &RepoId) -> Option<HubVisibility> {
        self.hub.as_ref()?.ask(id)
    }

    fn importer(&self, id: &RepoId) -> std::io::Result<Importer> {
        let Some(node) = &self.node else { return Ok(Importer::Owner) };
        if !self.is_managed {
            return node.require_same_release(id).map(|()| Importer::Owner);
        }
        match node.ask(id, Action::Check) {
            Ok(_) => Ok(Importer::Owner),
            Err(_) => node.ask(id, Action::CheckImport).map(|_| Importer::Guest).map_err(Error::other),
        }
    }

    /// `is_named` says whether the user has chosen its name, rather than its place in a tree.
    pub(super) fn place(&mut self, found: &mut FoundRepo, is_named: bool) -> std::io::Result<Placement> {
        let target = self.to.find(&found.id)?;
        let importer = self.importer(&target.id)?;
        let mut placed =
            Placement { target, readers: None, notes: Vec::new(), is_on_hub: false, is_repeated: false };
        let hub = if !self.is_cluster() {
            if let Some(chosen) = self.chosen {
                found.import_for(chosen);
            }
            None
        } else if found.is_folder() {
            self.place_folder(found, &mut placed, importer, is_named)?
        } else {
            self.place_cached(found, &mut placed, is_named)?
        };
        let readers = found.readers_in(&placed.target)?;
        placed.readers = readers.list();
        let is_public = placed.readers.is_none();
        if let Some(path) = found.closed_path() {
            let advice = "`hfcache share repo` lets others in";
            placed.notes.push(format!("it stays private, because not everybody can read {path}; {advice}"));
        }
        if self.chosen == Some(ImportFor::Everybody) && !is_public {
            placed
                .notes
                .push("its name keeps its readers here; `hfcache share repo --public` opens it".into());
        }
        if is_public && let Some(HubVisibility::Unanswered(reason)) = &hub {
            placed.notes.push(format!(
                "everybody can read it, although the Hub has not said whether it is gated: {reason}"
            ));
        }
        placed.is_on_hub = hub == Some(HubVisibility::Open);
        self.has_doubts |= is_public && self.chosen.is_none() && !placed.is_on_hub;
        Ok(placed)
    }

    fn place_folder(
        &self,
        found: &mut FoundRepo,
        placed: &mut Placement,
        importer: Importer,
        is_named: bool,
    ) -> std::io::Result<Option<HubVisibility>> {
        use HubVisibility::{Gated, Hidden, Open, Unanswered};
        let dir = found.place.shown();
        let own = self.to.find(&own_name(found.id.kind, &dir).map_err(Error::other)?)?;
        let is_own = own.id == placed.target.id;
        let hub = if is_own { None } else { self.ask_hub(&placed.target.id) };
        let is_download = found.commits.iter().any(|commit| commit.is_download());
        let has_card = !own.exists()? && found.has_new_gated_card(&placed.target);
        match self.chosen {
            Some(chosen) => found.import_for(chosen),
            None if is_own || hub == Some(Open) => {}
            None if has_card || hub == Some(Gated) || is_download && hub.is_some() => {
                found.keep_old_readers()?
            }
            None => {}
        }
        let is_public = found.restriction.is_none();
        let may_be_on_hub = matches!(hub, Some(Unanswered(_))) && !is_local(&found.id);
        let holder = placed.target.path_holder()?;
        let commit = found.own_commit().map(|own| own.commit);
        placed.is_repeated = holder.as_ref().is_some_and(|holder| holder.dir == dir);
        let is_taken = !placed.is_repeated
            && holder.is_some_and(|holder| {
                // Equal folders do not share a name, because either may change. But a tree in place may have moved.
                let has_moved = holder.is_in_place && !Path::new(&holder.dir).exists();
                Some(holder.commit) != commit || !(is_named || has_moved)
            });
        let has_other_readers =
            placed.target.readers()?.is_some_and(|present| (present == Readers::Everybody) != is_public);
        let reason = if is_own || placed.is_repeated {
            None
        } else if own.exists()? {
            Some("it has had that name before")
        } else if importer == Importer::Guest {
            Some("you may not change that repository")
        } else if hub == Some(Gated) || may_be_on_hub && (has_card || is_download) {
            Some("the Hub decides who may load that name")
        } else if (hub == Some(Open) || may_be_on_hub) && !is_public {
            Some("it would hide the Hub's repository of that name")
        } else if (!is_named || hub == Some(Open)) && (has_other_readers || is_taken && !self.update_refs) {
            Some("that name belongs to another folder, or has other readers")
        } else {
            None
        };
        if let Some(reason) = reason {
            self.rename(found, placed, own, reason)?;
            placed.is_repeated = true;
        }
        match hub {
            _ if is_own || reason.is_some() => found.become_main(),
            Some(Open | Gated) => found.keep_path(false),
            _ if !self.update_refs && placed.target.has_main_of_hub(&dir)? => found.keep_path(false),
            Some(Hidden) if !is_download => found.become_main(),
            _ if !is_download && (is_local(&found.id) || !is_public) => found.become_main(),
            _ => found.keep_path(true),
        }
        if hub == Some(Open) && reason.is_none() {
            let id = &found.id;
            placed.notes.push(format!(
                "`main` is left to the Hub; .by-name/{id} and the revision `by-name` have these files"
            ));
        }
        placed.is_repeated |= is_own;
        Ok(hub)
    }

    fn place_cached(
        &self,
        found: &mut FoundRepo,
        placed: &mut Placement,
        is_named: bool,
    ) -> std::io::Result<Option<HubVisibility>> {
        let id = placed.target.id.clone();
        // A cluster has decided about what has origins.
        let is_undecided = found.records.origins.is_empty();
        let is_closed_by_hand = is_undecided && found.restriction.is_some();
        // In a tree, the old path decides who may read a download. The permissions of a user's cache mean little.
        let keeps_path = is_undecided && !is_named && self.chosen.is_none();
        let mut hub = None;
        if keeps_path || self.chosen.map_or(is_closed_by_hand, |chosen| chosen != ImportFor::Everybody) {
            hub = self.ask_hub(&id);
        }
        let are_downloads = found.commits.iter().all(|commit| commit.is_download());
        let is_on_hub = matches!(hub, Some(HubVisibility::Open | HubVisibility::Gated));
        match (self.chosen, &hub) {
            (Some(_), Some(HubVisibility::Open)) if are_downloads => {
                found.import_for(ImportFor::Everybody);
                placed.notes.push("everybody can read it, because the Hub has published it".into());
            }
            (Some(ImportFor::User(uid)), Some(HubVisibility::Gated)) if are_downloads => {
                found.restriction =
                    Some(Restriction { readers: Readers::Upstream([uid].into()), author: Author::Root });
            }
            (Some(chosen), _) => found.import_for(chosen),
            (None, Some(HubVisibility::Gated | HubVisibility::Hidden)) if keeps_path => {
                found.keep_old_readers()?
            }
            (None, None) if keeps_path && found.has_new_gated_card(&placed.target) => {
                found.keep_old_readers()?
            }
            (None, _) => {
                if let Some(reason) =
                    found.keep_closed(&placed.target, || hub.insert(self.ask_hub(&id)?).clone().into())?
                {
                    let advice = match found.readers_in(&placed.target)? {
                        Readers::Upstream(_) => "others get in with a token that has access there",
                        _ => "`hfcache share repo` lets others in",
                    };
                    placed.notes.push(format!("only some users can read it, because {reason}; {advice}"));
                }
            }
        }
        let hides = match &found.restriction {
            Some(closed) => !matches!(closed.readers, Readers::Upstream(_)),
            None => keeps_path && hub == Some(HubVisibility::Gated),
        };
        // The site may have restricted that name on purpose.
        let is_restricted = placed
            .target
            .readers()?
            .is_some_and(|present| matches!(present, Readers::Group(_) | Readers::Gate(_)));
        if is_on_hub && hides && !is_restricted {
            let own = own_name(id.kind, &found.place.shown()).map_err(Error::other)?;
            self.rename(
                found,
                placed,
                self.to.find(&own)?,
                "it would hide the Hub's repository of that name",
            )?;
            found.aliases.clear();
        }
        Ok(hub)
    }

    fn rename(
        &self,
        found: &mut FoundRepo,
        placed: &mut Placement,
        own: PlainRepo,
        reason: &str,
    ) -> std::io::Result<()> {
        if self.importer(&own.id)? == Importer::Guest {
            return Err(Error::other(format!("{reason}; choose another name with --as")));
        }
        placed
            .notes
            .push(format!("it is not {}, because {reason}; its path is .by-name/{}", found.id, own.id));
        found.id = own.id.clone();
        placed.target = own;
        Ok(())
    }

    /// `public` is the number of repositories that everybody can read.
    pub(super) fn summary(&self, public: u64, is_dry_run: bool) -> Option<String> {
        if !self.is_cluster() || public == 0 {
            return None;
        }
        let verb = if is_dry_run { "would be able to" } else { "can" };
        let advice = match (self.has_doubts, is_dry_run) {
            (false, _) => "",
            (true, true) => {
                " If some of them should be private, choose their readers with --user or --group."
            }
            (true, false) => {
                " If one is private, `hfcache share repo REPO --public --remove` makes it private here, too."
            }
        };
        Some(format!(
            "Everybody in the cluster {verb} read {}.{advice}",
            count(public, "repository", "repositories")
        ))
    }
}
