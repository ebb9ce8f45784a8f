//! The upstream Hub, which changes, closes, opens, renames and forgets repositories, and refuses tokens.

use super::{Action, RECHECK};
use crate::steps::{Access, Files, HEADS, Name, Op, Spender, Token, Who, changed, git_id};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a node may believe what the Hub has said.
pub(super) const MEMORY: Duration = RECHECK.saturating_add(Duration::from_secs(12));

/// Longer than a job waits.
const LIMIT_LASTS: Duration = Duration::from_secs(60);
const SLOWNESS_LASTS: Duration = Duration::from_secs(120);
const DAMAGE_LASTS: Duration = Duration::from_secs(10);
/// How long a gateway refuses a file that was damaged twice.
const DAMAGE_PAUSE: Duration = Duration::from_secs(600);

/// What does not depend on the repository.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Conditions {
    tokens: BTreeMap<Spender, Token>,
    /// When each limit ends.
    limits: BTreeMap<Spender, Duration>,
    /// When the limit ends that a token had as it expired.
    last_limits: BTreeMap<Spender, Duration>,
    slow_until: Option<Duration>,
    has_site_spent: bool,
    pub damages_until: Option<Duration>,
    /// How often the Hub was told to damage a transfer.
    damages: u32,
}

impl Conditions {
    pub fn token(&self, spender: Spender) -> Token {
        self.tokens.get(&spender).copied().unwrap_or_default()
    }

    /// How long a limit still lasts.
    pub fn limit(&self, spender: Spender, now: Duration) -> Option<Duration> {
        self.limits.get(&spender)?.checked_sub(now)
    }

    pub fn is_spent(&self, spender: Spender) -> bool {
        self.has_site_spent && spender == Spender::Site
    }

    pub fn is_slow(&self, now: Duration) -> bool {
        self.slow_until.is_some_and(|until| now < until)
    }

    fn set_token(&mut self, spender: Spender, token: Token) {
        let before = self.tokens.insert(spender, token);
        if token == Token::Invalid && before != Some(token) {
            self.last_limits.extend(self.limits.get(&spender).map(|end| (spender, *end)));
        }
    }

    pub fn change(&mut self, who: Who, op: &Op, now: Duration) {
        match op {
            Op::Token(token) => self.set_token(Spender::User(who), *token),
            // A better one would be a new one, and need a restart.
            Op::SiteToken(token) => self.set_token(Spender::Site, self.token(Spender::Site).max(*token)),
            Op::Limit(spender) => self.limits.extend([(*spender, now + LIMIT_LASTS)]),
            Op::Spend => self.has_site_spent = true,
            Op::Slow => self.slow_until = Some(now + SLOWNESS_LASTS),
            Op::Damage => {
                self.damages_until = Some(now + DAMAGE_LASTS);
                self.damages += 1;
            }
            _ => {}
        }
    }
}

/// What a name means. One without commits does not exist.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HubRepo {
    /// The present name of the repository that had this one. The other fields are then a copy.
    pub redirect: Option<Name>,
    pub access: Access,
    /// The last one is that of `main`.
    pub commits: Vec<(String, Files)>,
}

impl HubRepo {
    pub fn files(&self, id: &str) -> Option<&Files> {
        self.commits.iter().find(|(other, _)| other == id).map(|(_, files)| files)
    }

    pub fn meaning(&self, revision: &str) -> Option<&(String, Files)> {
        if revision.trim_start_matches(HEADS) == "main" {
            self.commits.last()
        } else {
            self.commits.iter().find(|(id, _)| id == revision)
        }
    }

    /// `None` has no token.
    pub fn admits(&self, who: Option<Who>) -> bool {
        match self.access {
            Access::Public => true,
            Access::Gated(one, other) | Access::Hidden(one, other) => who == Some(one) || who == Some(other),
        }
    }

    pub const fn is_private(&self) -> bool {
        matches!(self.access, Access::Hidden(..))
    }

    /// Whether it tells a user that there is no such repository.
    pub(super) fn is_missing(&self, who: Who) -> bool {
        self.commits.is_empty() || self.is_private() && !self.admits(Some(who))
    }
}

pub type HubRepos = [HubRepo; Name::ALL.len()];

pub fn change(repos: &mut HubRepos, Action { name, op, title, .. }: &Action) {
    let present = repos[*name as usize].redirect.unwrap_or(*name);
    let is_taken = |repo: &HubRepo| repo.redirect.is_none() && !repo.commits.is_empty();
    match op {
        Op::Publish(changes) => {
            let repo = &mut repos[*name as usize];
            if repo.redirect.is_some() {
                *repo = HubRepo::default();
            }
            let before = repo.commits.last().map(|(_, files)| files.clone()).unwrap_or_default();
            repo.commits.push((git_id(title.as_bytes()), changed(before, changes)));
        }
        Op::Allow(access) => repos[present as usize].access = *access,
        Op::Forget(kept) => {
            let commits = &mut repos[present as usize].commits;
            commits.drain(..commits.len().saturating_sub(*kept));
        }
        Op::Rename(to) if is_taken(&repos[present as usize]) && !is_taken(&repos[*to as usize]) => {
            repos[*to as usize] = repos[present as usize].clone();
            repos[present as usize].redirect = Some(present);
            repos
                .iter_mut()
                .filter(|old| old.redirect == Some(present))
                .for_each(|old| old.redirect = Some(*to));
        }
        _ => {}
    }
    for at in 0..repos.len() {
        if let Some(to) = repos[at].redirect {
            repos[at] = HubRepo { redirect: Some(to), ..repos[to as usize].clone() };
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Upstream {
    /// Each state that a repository has had, and when it ended.
    states: [Vec<(HubRepo, Duration)>; Name::ALL.len()],
    /// Until somebody uses a name, no node knows anything about it.
    pub(super) asked: BTreeSet<Name>,
    conditions: Conditions,
    /// Without a gateway, the Hub is as good as empty.
    pub(super) is_out_of_reach: bool,
}

impl Default for Upstream {
    fn default() -> Self {
        Self {
            states: Name::ALL.map(|_| vec![(HubRepo::default(), Duration::MAX)]),
            asked: [].into(),
            conditions: Conditions::default(),
            is_out_of_reach: false,
        }
    }
}

impl Upstream {
    pub(super) fn now(&self, name: Name) -> &HubRepo {
        let states = &self.states[name as usize];
        &states[states.len() - 1].0
    }

    /// The states that it has had from this time on.
    pub(super) fn since(&self, name: Name, time: Duration) -> impl Iterator<Item = &HubRepo> {
        self.states[name as usize].iter().filter(move |(_, ended)| time < *ended).map(|(hub, _)| hub)
    }

    /// The states that a node may still take for the current one.
    pub(super) fn lately(&self, name: Name, now: Duration) -> impl Iterator<Item = &HubRepo> {
        self.since(name, now.saturating_sub(MEMORY))
    }

    pub(super) fn ever(&self, name: Name) -> impl Iterator<Item = &HubRepo> {
        self.since(name, Duration::ZERO)
    }

    fn is_limited(&self, spender: Spender, now: Duration) -> bool {
        self.conditions.limit(spender, now.saturating_sub(MEMORY)).is_some()
    }

    /// Whether the Hub would tell this user themselves what they may read.
    pub(super) fn knows(&self, who: Who, now: Duration) -> bool {
        self.conditions.token(Spender::User(who)) == Token::Good && !self.is_limited(Spender::User(who), now)
    }

    /// Whether a public file is within this user's reach. If their token is invalid, the site helps out. But a
    /// gateway sends nothing with a token during its limit, so it cannot learn that the token has expired.
    pub(super) fn serves(&self, who: Who, now: Duration) -> bool {
        for spender in [Spender::User(who), Spender::Site] {
            if self.conditions.token(spender) != Token::Invalid {
                let needs_address = self.conditions.is_spent(spender);
                return !(self.is_limited(spender, now)
                    || needs_address && self.is_limited(Spender::Address, now));
            }
            if self.conditions.last_limits.get(&spender).is_some_and(|end| now <= *end + MEMORY) {
                return false;
            }
        }
        !self.is_limited(Spender::Address, now)
    }

    /// Whether the site can find out what it may download.
    pub(super) fn serves_site(&self, now: Duration) -> bool {
        !self.is_limited(Spender::Site, now) && !self.is_limited(Spender::Address, now)
    }

    pub(super) fn site_token(&self) -> Token {
        self.conditions.token(Spender::Site)
    }

    pub(super) fn may_be_slow(&self, now: Duration) -> bool {
        self.conditions.is_slow(now.saturating_sub(MEMORY))
    }

    pub(super) fn may_damage(&self, now: Duration) -> bool {
        self.conditions.damages_until.is_some_and(|until| now < until + MEMORY)
    }

    /// Whether a gateway may still refuse a file because it was damaged twice.
    pub(super) fn may_pause(&self, now: Duration) -> bool {
        self.conditions.damages > 1 && self.may_damage(now.saturating_sub(DAMAGE_PAUSE))
    }

    pub(super) fn change(&mut self, action: &Action, now: Duration) {
        if self.is_out_of_reach {
            return;
        }
        self.conditions.change(action.who, &action.op, now);
        let mut repos = Name::ALL.map(|name| self.now(name).clone());
        change(&mut repos, action);
        for (name, hub) in Name::ALL.into_iter().zip(repos) {
            if hub != *self.now(name) {
                let states = &mut self.states[name as usize];
                states.retain(|_| self.asked.contains(&name));
                states.iter_mut().for_each(|(_, ended)| *ended = now.min(*ended));
                states.push((hub, Duration::MAX));
            }
        }
    }
}
