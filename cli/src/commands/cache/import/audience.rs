//! For whom an import is, and what it says about that.

use super::folders;
use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::prelude::*;
use hfcache_cache::{FoundRepo, PlainRepo};
use hfcache_gateway::Importer;
use hfcache_layout::{HubVisibility, ImportFor, ReaderList, Readers};
use hfcache_node::handlers::cache::changes::Action;

pub(super) struct Audience {
    chosen: Option<ImportFor>,
    /// `None` if the cache is not that of a cluster.
    node: Option<ManagedCache>,
    /// Why the Hub has not answered. It is not asked again, because each question would wait just as long.
    failure: Option<HubVisibility>,
    /// Whether something is public of which the Hub has not said that it is.
    has_doubts: bool,
}

/// Who will be able to read a repository, and what the user should know about that.
pub(super) struct PlannedReaders {
    /// `None` is everybody.
    pub(super) list: Option<ReaderList>,
    pub(super) notes: Vec<String>,
    /// Whether the Hub has been found to show it to the site.
    pub(super) is_on_hub: bool,
}

impl Audience {
    pub(super) const fn new(chosen: Option<ImportFor>, node: Option<ManagedCache>) -> Self {
        Self { chosen, node, failure: None, has_doubts: false }
    }

    pub(super) const fn is_cluster(&self) -> bool {
        self.node.is_some()
    }

    /// `None` without a gateway.
    fn ask_hub(&mut self, to: &PlainRepo) -> Option<HubVisibility> {
        let node = self.node.as_ref()?;
        let answer = self.failure.clone().or_else(|| match node.ask(&to.id, Action::AskHub) {
            Ok(answer) => answer.on_hub,
            Err(error) => Some(HubVisibility::Unanswered(format!("{error:#}"))),
        });
        self.failure = answer.clone().filter(|answer| matches!(answer, HubVisibility::Unanswered(_)));
        answer
    }

    pub(super) fn decide(
        &mut self,
        found: &mut FoundRepo,
        to: &PlainRepo,
        importer: Importer,
    ) -> std::io::Result<PlannedReaders> {
        let mut asked = None;
        let mut reason = None;
        if let Some(chosen) = self.chosen {
            found.import_for(chosen);
        } else if self.is_cluster() {
            reason = found.keep_closed(to, || asked.insert(self.ask_hub(to)).clone())?.map(str::to_owned);
        }
        let readers = found.readers_in(to)?;
        let is_public = readers.list().is_none();
        let mut notes = Vec::new();
        if let Some(reason) =
            reason.or(found.closed_path().map(|path| format!("not everybody can read {path}")))
        {
            let advice = match readers {
                Readers::Upstream(_) => "others get in with a token that has access there",
                _ => "`hfcache share repo` lets others in",
            };
            notes.push(format!("it stays closed, because {reason}; {advice}"));
        }
        if self.chosen == Some(ImportFor::Everybody) && !is_public {
            notes.push("its name keeps its readers here; `hfcache share repo --public` opens it".into());
        }
        self.has_doubts |=
            is_public && asked.as_ref().is_some_and(|answer| *answer != Some(HubVisibility::Open));
        let may_hide =
            !is_public && (found.has_new_folder(to) || to.commits().is_ok_and(|commits| commits.is_empty()));
        let hub =
            asked.unwrap_or_else(|| if may_hide || found.is_folder() { self.ask_hub(to) } else { None });
        if let Some(node) = self.node.as_ref().filter(|_| found.is_folder()) {
            notes.extend(folders::place(node, found, to, hub.as_ref(), is_public, importer));
        }
        let is_on_hub = hub == Some(HubVisibility::Open);
        match hub {
            Some(HubVisibility::Open) if may_hide => {
                notes.push(
                    "this hides the Hub's public repository of that name from the users of the cluster"
                        .into(),
                );
            }
            Some(HubVisibility::Unanswered(reason)) if is_public => {
                notes.push(format!("nobody has checked whether the Hub has a gate for it: {reason}"));
            }
            _ => {}
        }
        Ok(PlannedReaders { list: readers.list(), notes, is_on_hub })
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
                " Nothing shows whether one is private; --user or --group imports for fewer readers."
            }
            (true, false) => " If one is private, `hfcache share repo REPO --public --remove` closes it.",
        };
        Some(format!(
            "Everybody in the cluster {verb} read {}.{advice}",
            count(public, "repository", "repositories")
        ))
    }
}
