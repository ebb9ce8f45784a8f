//! A withdrawal closes a name, and its weights under every name. Rules only decide what enters.

use super::Promise::Ban;
use super::judgement::Verdict;
use super::limits::{RULES, WITHDRAWN};
use super::{Action, Commit, Model, Pinned};
use crate::steps::{Access, CURATORS, File, Files, Name, Op, Way, Who};
use std::collections::{BTreeMap, BTreeSet};

type Content = (File, u8);

const EVIDENCE: (Who, Pinned) = (Who::Root, Pinned::All);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Bans {
    withdrawals: BTreeMap<Name, Withdrawal>,
    denied_name: Option<Name>,
    denied_file: Option<File>,
    /// Eviction may remember a refusal for a long time.
    has_ever_denied: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Withdrawal {
    /// The weights of the commits that were cached.
    certain: BTreeSet<Content>,
    /// Those, and what a gateway may have learnt from the Hub.
    possible: BTreeSet<Content>,
    has_pinned: bool,
    /// The other names that the Hub has certainly given the repository.
    names: BTreeSet<Name>,
}

fn weights<'a>(commits: impl Iterator<Item = &'a Files>) -> BTreeSet<Content> {
    commits.flatten().filter(|(file, _)| file.is_large()).map(|(file, version)| (*file, *version)).collect()
}

impl Model {
    /// The names that a request for this one may be taken for.
    fn spellings(&self, name: Name) -> BTreeSet<Name> {
        let is_same = |other: &Name| self.follow(*other) == self.follow(name) || self.has_redirects();
        Name::ALL.into_iter().filter(is_same).collect()
    }

    /// Whether nobody may open this content in a repository. `None` stands for any content.
    pub fn is_closed(&self, name: Name, content: Option<Content>) -> bool {
        let all = &self.bans.withdrawals;
        all.contains_key(&self.follow(name))
            || all.values().any(|withdrawal| withdrawal.names.contains(&self.follow(name)))
            || all
                .values()
                .any(|withdrawal| content.is_some_and(|content| withdrawal.certain.contains(&content)))
    }

    pub fn may_be_closed(&self, name: Name, contents: &BTreeSet<Content>) -> bool {
        let all = &self.bans.withdrawals;
        self.spellings(name).iter().any(|name| all.contains_key(name))
            || all.values().any(|withdrawal| !withdrawal.possible.is_disjoint(contents))
    }

    fn may_be_denied(&self, name: Name, file: Option<File>) -> bool {
        self.bans.denied_name.is_some_and(|denied| self.spellings(name).contains(&denied))
            || file.is_some() && file == self.bans.denied_file
    }

    /// Whether a gateway may refuse to download a file of a repository, or to say anything about it.
    pub(super) fn may_be_kept_out(&self, name: Name, file: Option<File>) -> bool {
        let published = self.upstream.ever(name).flat_map(|hub| &hub.commits).map(|(_, files)| files);
        let mut contents = weights(published);
        contents.retain(|(other, _)| file == Some(*other));
        RULES.applies_if(self.may_be_denied(name, file))
            || WITHDRAWN.applies_if(self.may_be_closed(name, &contents))
    }

    /// Whether eviction may have been told that something cannot be downloaded again.
    pub(super) const fn has_ever_denied(&self) -> bool {
        self.bans.has_ever_denied
    }

    /// An import leaves out a denied file.
    pub(super) fn admitted(&self, files: &Files) -> BTreeSet<File> {
        files.keys().copied().filter(|file| Some(*file) != self.bans.denied_file).collect()
    }

    pub(super) fn judge_bans(&self, v: &mut Verdict, action: &Action) {
        let Action { who, op, revision, files, .. } = action;
        let name = self.target(action);
        let repo = self.repo(name);
        let local = repo.meaning(revision).map(|id| &repo.commits[id]);
        let is_withdrawn = |name: Name| self.bans.withdrawals.contains_key(&name);
        let is_denied = |name: Name| self.bans.denied_name == Some(name);
        let is_curator = *who == Who::Root || who.groups().contains(&CURATORS);
        match op {
            Op::Withdraw | Op::Reinstate => {
                v.never_if(!is_curator, Ban, "only root and curators withdraw");
                v.is_pointless_if(*op == Op::Reinstate && !is_withdrawn(name));
            }
            // Success is checked against the bytes that were read.
            Op::Load(_, file, interface) | Op::Open(_, file, interface) => {
                let commits = repo.commits.values().map(|commit| &commit.files);
                let mut contents = weights(commits.filter(|other| {
                    interface.way() == Some(Way::ByName) || local.is_some_and(|local| local.files == **other)
                }));
                contents.retain(|(other, _)| other == file);
                v.may_fail_if(self.may_be_closed(name, &contents), WITHDRAWN);
                let content = local.and_then(|commit| Some((*file, *commit.files.get(file)?)));
                let is_closed = matches!(op, Op::Open(..)) && self.is_closed(name, content);
                v.never_if(is_closed, Ban, "nobody opens what is withdrawn");
                let has_had = repo.contents().iter().any(|(other, _)| other == file)
                    || self.uploaded.iter().any(|(to, other, _)| (*to, other) == (name, file));
                let breaks_rule = is_denied(name) || self.bans.denied_file == Some(*file);
                v.never_if(breaks_rule && !has_had, Ban, "no download breaks a rule");
            }
            Op::Create(_)
            | Op::Commit(..)
            | Op::CopyFrom(_)
            | Op::Send(_)
            | Op::Import(_)
            | Op::MoveIn(..) => {
                let is_import = matches!(op, Op::Import(_) | Op::MoveIn(..));
                let head = repo.branches.get(action.branch()).map(|id| &repo.commits[id].files);
                let is_new = |(file, version): &(&File, &u8)| {
                    is_import || head.is_none_or(|old| old.get(file) != Some(version))
                };
                let new =
                    Vec::from_iter(files.iter().filter(is_new).map(|(file, version)| (*file, *version)));
                let source = if let Op::CopyFrom(source) = op { *source } else { name };
                let is_denied_file = |file: &File| self.bans.denied_file == Some(*file);
                v.may_fail_if(
                    [name, source]
                        .iter()
                        .any(|name| self.may_be_closed(*name, &weights([files].into_iter()))),
                    WITHDRAWN,
                );
                v.may_fail_if(self.may_be_denied(name, None) || files.keys().any(is_denied_file), RULES);
                if !matches!(op, Op::Send(_)) {
                    let is_closed =
                        is_withdrawn(name) || new.iter().any(|new| self.is_closed(name, Some(*new)));
                    v.never_if(is_closed, Ban, "what is withdrawn stays out");
                    let breaks_rule = is_denied(name) && (!new.is_empty() || matches!(op, Op::Create(_)))
                        || !is_import && new.iter().any(|(file, _)| is_denied_file(file));
                    v.never_if(breaks_rule, Ban, "no upload or import breaks a rule");
                }
            }
            Op::Move(to) => {
                v.never_if(
                    is_withdrawn(name) || is_withdrawn(*to),
                    Ban,
                    "a move does not escape a withdrawal",
                );
                v.never_if(is_denied(*to), Ban, "no upload or import breaks a rule");
                v.may_fail_if(
                    [name, *to].iter().any(|name| self.may_be_closed(*name, &[].into())),
                    WITHDRAWN,
                );
            }
            Op::Close => {}
            _ if op.is_command() => {}
            // The endpoint answers nothing about it.
            _ => v.may_fail_if(self.may_be_closed(name, &[].into()), WITHDRAWN),
        }
    }

    /// The other cached names of a public repository that the Hub has renamed, if a gateway certainly finds them.
    fn other_names(&self, name: Name) -> BTreeSet<Name> {
        let present = |name: Name| self.upstream.now(name).redirect.unwrap_or(name);
        let is_clear = |name: Name| {
            let (repo, hub) = (self.repo(name), self.upstream.now(name));
            self.is_shown_by_hub(name)
                && self
                    .upstream
                    .lately(name, self.began)
                    .all(|other| other == hub && hub.access == Access::Public)
                && repo.moved_to.is_none()
                && repo.commits.values().all(Commit::is_download)
                && repo.commits.iter().any(|(id, commit)| commit.has_paths() && hub.files(id).is_some())
        };
        let is_same = |other: &Name| *other != name && present(*other) == present(name) && is_clear(*other);
        Name::ALL.into_iter().filter(is_same).filter(|_| is_clear(name)).collect()
    }

    /// `commits` were there when the action began. `is_alone` if nothing else has happened meanwhile.
    pub(super) fn withdraw(&mut self, name: Name, commits: &BTreeSet<String>, is_alone: bool) {
        let others = if is_alone { self.other_names(name) } else { BTreeSet::new() };
        for old in self.bans.withdrawals.values_mut() {
            old.names.remove(&name);
        }
        self.doubt_evidence(name);
        let names = self.spellings(name);
        let published = names.iter().flat_map(|name| self.upstream.ever(*name)).flat_map(|hub| &hub.commits);
        let brought = self.bringers.keys().filter(|(to, file, _)| names.contains(to) && file.is_large());
        let repo = &mut self.repos[name as usize];
        let withdrawal = self.bans.withdrawals.entry(name).or_default();
        let cached = repo.commits.iter().filter(|(id, commit)| commits.contains(*id) && !commit.is_optional);
        withdrawal.certain.extend(weights(cached.map(|(_, commit)| &commit.files)));
        withdrawal.possible.extend(weights(repo.commits.values().map(|commit| &commit.files)));
        withdrawal.possible.extend(weights(published.map(|(_, files)| files)));
        withdrawal.possible.extend(brought.map(|(_, file, version)| (*file, *version)));
        withdrawal.names.extend(others);
        withdrawal.has_pinned |= !repo.pins.contains(&EVIDENCE);
        // Without commits, it may or may not have a directory for the pin.
        let pins = if repo.commits.keys().any(|id| commits.contains(id)) {
            &mut repo.pins
        } else {
            &mut repo.optional_pins
        };
        pins.insert(EVIDENCE);
        self.upstream.asked.insert(name);
    }

    pub(super) fn reinstate(&mut self, name: Name) {
        if self.bans.withdrawals.remove(&name).is_some_and(|withdrawal| withdrawal.has_pinned) {
            self.repo_mut(name).pins.remove(&EVIDENCE);
        }
        self.doubt_evidence(name);
    }

    /// The other names of a repository are pinned and released with it.
    fn doubt_evidence(&mut self, name: Name) {
        if self.has_redirects() {
            for other in self.spellings(name) {
                self.repo_mut(other).pins.remove(&EVIDENCE);
                self.repo_mut(other).optional_pins.insert(EVIDENCE);
            }
        }
    }

    pub(super) fn deny(&mut self, name: Option<Name>, file: Option<File>) {
        (self.bans.denied_name, self.bans.denied_file) = (name, file);
        self.bans.has_ever_denied |= name.is_some() || file.is_some();
    }
}
