//! For whom an import is, and what its summary says about that.

use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::prelude::*;
use hfcache_hub::{FoundRepo, HubVisibility, ImportFor, PlainRepo};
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

impl Audience {
    pub(super) const fn new(chosen: Option<ImportFor>, node: Option<ManagedCache>) -> Self {
        Self { chosen, node, failure: None, has_doubts: false }
    }

    pub(super) const fn is_cluster(&self) -> bool {
        self.node.is_some()
    }

    /// Returns why a repository stays closed although the permissions of its source are open.
    pub(super) fn decide(
        &mut self,
        found: &mut FoundRepo,
        to: &PlainRepo,
    ) -> std::io::Result<Option<&'static str>> {
        if let Some(chosen) = self.chosen {
            found.import_for(chosen);
            return Ok(None);
        }
        let Some(node) = &self.node else { return Ok(None) };
        let mut is_unconfirmed = false;
        let ask_hub = || {
            let answer = self.failure.clone().or_else(|| match node.ask(&to.id, Action::AskHub) {
                Ok(answer) => answer.on_hub,
                Err(error) => Some(HubVisibility::Unanswered(format!("{error:#}"))),
            });
            self.failure = answer.clone().filter(|answer| matches!(answer, HubVisibility::Unanswered(_)));
            is_unconfirmed = answer != Some(HubVisibility::Open);
            answer
        };
        let reason = found.keep_closed(to, ask_hub)?;
        self.has_doubts |= is_unconfirmed && reason.is_none();
        Ok(reason)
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
