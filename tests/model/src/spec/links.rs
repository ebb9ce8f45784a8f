//! A name that the Hub redirects becomes a link, which follows the Hub from then on. Any other link stays.

use super::limits::{ALIAS_AS_ON_HUB, OLD_LINK, RECHECKED, UPLOAD_HIDES};
use super::upstream::HubRepo;
use super::{Action, Model, Source, may_change};
use crate::steps::{Interface, Name, Op};

/// Why a name leads to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Link {
    /// By a move or an alias.
    #[default]
    Made,
    Redirect,
    /// The cache may take it for either.
    Doubtful,
}

impl Model {
    /// The states in which the name of an action has each of the meanings that it may have.
    pub(super) fn relinked(&self, action: &Action) -> Vec<Self> {
        let is_asked = action.op.asks_hub();
        // A gateway stores the commit of a guest.
        let is_guest = matches!(action.op, Op::Import(_)) && !may_change(action.who, self.target(action));
        let mut states =
            if is_asked || is_guest { self.relinked_from(action.name, &[]) } else { vec![self.clone()] };
        if is_asked && self.is_outdated(action) {
            states.retain(|state| state.follow(action.name) != self.follow(action.name));
        }
        states
    }

    fn relinked_from(&self, name: Name, passed: &[Name]) -> Vec<Self> {
        let repo = self.repo(name);
        let is_redirect = repo.moved_to.is_some() && repo.link != Link::Made;
        let is_vacant = repo.moved_to.is_none() && repo.commits.is_empty();
        let is_as_on_hub =
            self.upstream.lately(name, self.began).any(|hub| hub.redirect == Some(self.follow(name)));
        let is_mistaken = ALIAS_AS_ON_HUB.applies_if(repo.link == Link::Made && is_as_on_hub);
        let mut links = vec![(repo.moved_to, if is_mistaken { Link::Doubtful } else { repo.link })];
        for hub in self.upstream.lately(name, self.began).filter(|_| is_redirect || is_vacant) {
            let ends = [hub.redirect, hub.redirect.map(|to| self.follow(to))];
            for to in ends.into_iter().filter(|_| !hub.commits.is_empty()) {
                if links.iter().all(|(known, _)| *known != to) {
                    links.push((to, Link::Redirect));
                }
            }
        }
        let passed = [passed, &[name]].concat();
        let states = links.into_iter().flat_map(|(to, link)| {
            let mut next = self.clone();
            next.upstream.asked.insert(name);
            (next.repo_mut(name).moved_to, next.repo_mut(name).link) = (to, link);
            match to {
                Some(to) if passed.contains(&to) => Vec::new(),
                Some(to) => next.relinked_from(to, &passed),
                None => vec![next],
            }
        });
        states.collect()
    }

    /// Whether the cache must have learnt that the Hub means another repository by the name of a load.
    fn is_outdated(&self, Action { who, name, op, locked, .. }: &Action) -> bool {
        let repo = self.repo(*name);
        let local = self.follow(*name);
        let is_other = |hub: &HubRepo| {
            let meant = hub.redirect.unwrap_or(*name);
            !hub.commits.is_empty()
                && (!hub.is_private() || hub.admits(Some(*who)) && self.upstream.knows(*who, self.began))
                && (meant == *name || self.follow(meant) != local)
                && self.upstream.lately(local, self.began).all(|old| old.redirect != Some(meant))
        };
        let may_be_early = RECHECKED.applies_if(!matches!(op, Op::Load(_, _, Interface::Pull)));
        // These name a commit or a path, which has to keep its bytes.
        let is_fixed = locked.is_some() || matches!(op, Op::Load(_, _, Interface::Path(_)) | Op::Lose(_));
        repo.moved_to.is_some()
            && !is_fixed
            && repo.link != Link::Made
            && !OLD_LINK.applies_if(repo.link == Link::Doubtful)
            && !UPLOAD_HIDES
                .applies_if(self.repo(local).commits.values().any(|old| old.source == Source::Upload))
            && self.upstream.serves(*who, self.began)
            && !self.may_be_kept_out(*name, None)
            && self.upstream.since(*name, self.began).all(is_other)
            && (!may_be_early || self.upstream.lately(*name, self.began).all(is_other))
    }

    /// A load that fails need not store what it has learnt about its name.
    pub(super) fn with_links_of(&self, old: &Self) -> Self {
        let mut next = self.clone();
        for (repo, old) in
            next.repos.iter_mut().zip(&old.repos).filter(|(new, old)| new.moved_to != old.moved_to)
        {
            (repo.moved_to, repo.link) = (old.moved_to, old.link);
        }
        next
    }

    /// Whether a load can concern other names than its own.
    pub fn has_redirects(&self) -> bool {
        Name::ALL.into_iter().any(|name| self.upstream.ever(name).any(|hub| hub.redirect.is_some()))
    }
}
