//! What a managed cache promises, by the manual and by what the Hub does. Pure, and it knows nothing of our
//! code.
//!
//! ```text
//! this file  the state, and who may read, what must stay and who pays
//! plan       what a step means in this state
//! verdict    whether it must succeed, may succeed, or must fail
//! judgement  what the rules have found about one action
//! limits     the sentences of the manual that excuse a failure
//! paths      what eviction and loss take, and which paths must work
//! room       what eviction may and must take, and who may lack space
//! bans       what withdrawals close, and what rules keep out
//! locks      what a job with a lock file gets
//! links      what a name means that the Hub has redirected
//! report     what a success may say
//! attempt    what a failure can leave behind
//! effect     what a success changes
//! squash     what a squash removes, and what may stop it
//! restore    what comes back from the trash
//! compare    what the cache may look like afterwards
//! readers    who may read it then
//! upstream   the other Hub
//! ```

mod attempt;
mod bans;
mod compare;
mod effect;
mod judgement;
mod limits;
mod links;
mod locks;
mod paths;
mod plan;
mod readers;
mod report;
mod restore;
mod room;
mod squash;
pub mod upstream;
mod verdict;

pub use compare::{Listed, Listing};
pub use effect::Meanwhile;
pub use limits::LIMITS;
pub use locks::{Lock, LockedLoad};
pub use plan::Action;
pub use report::{Outcome, Report};

use crate::steps::{Approval, CURATORS, File, Files, HEADS, Interface, Name, Node, Policy, TAGS, Who};
use limits::{LOST_WHILE_OPEN, UNPAID_PIN};
use links::Link;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use upstream::Upstream;

/// The settings `--unused-for` and `hub.recheck`.
pub const UNUSED_FOR: Duration = Duration::from_secs(10);
pub const RECHECK: Duration = Duration::from_secs(2);
/// How long a node may take to notice that a file was opened or closed.
pub const NOTICE: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Promise {
    /// Exactly those can read who may.
    Privacy,
    /// What cannot be fetched again only goes when somebody with the right removes it.
    Durability,
    /// A reader gets the published bytes or an error, and names keep their meaning.
    Integrity,
    /// What a job uses stays.
    Use,
    /// What cannot be evicted counts for somebody, and no user makes another fail.
    Fairness,
    /// Nobody opens what is withdrawn, and nothing enters against a rule.
    Ban,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    pub promise: Promise,
    /// The broken rule, in words that all cases of a kind share.
    pub rule: String,
    pub details: String,
}

pub fn require(
    holds: bool,
    promise: Promise,
    rule: &str,
    details: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { promise, rule: rule.to_owned(), details: details() }) }
}

/// All states that can follow, or else the first reason why there is none.
pub fn any_of(
    results: impl IntoIterator<Item = Result<Vec<Model>, Violation>>,
) -> Result<Vec<Model>, Violation> {
    let (good, bad): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    match bad.into_iter().next() {
        Some(violation) if good.is_empty() => violation,
        _ => Ok(good.into_iter().flatten().flatten().collect()),
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Model {
    pub repos: [Repo; Name::ALL.len()],
    upstream: Upstream,
    /// The removals from each repository, the last one last.
    trash: [Vec<Removal>; Name::ALL.len()],
    jobs: BTreeMap<Who, Job>,
    /// Uploads that wait for their `Finish`, and whether anything has happened that may end them.
    sending: BTreeMap<Who, (Action, bool)>,
    /// Who has ever brought a content to a repository, and so may pay for it. `None` is nobody.
    bringers: BTreeMap<(Name, File, u8), BTreeSet<Option<Who>>>,
    /// The contents that have ever come to a repository in another way than as a download.
    uploaded: BTreeSet<(Name, File, u8)>,
    /// Of each user who has ever had one.
    quotas: BTreeMap<Who, u64>,
    paid: BTreeMap<Who, u64>,
    /// The quota of the cache, and the most that it is known to have held during this step.
    capacity: Option<u64>,
    pub used: u64,
    /// The large files for which a transfer to a repository may have kept a reservation, and when it ended.
    reservations: Vec<(Name, u64, Duration)>,
    policy: Policy,
    bans: bans::Bans,
    locks: BTreeMap<Who, Lock>,
    /// The users whose present token a node certainly remembers for a repository.
    sent_tokens: BTreeSet<(Who, Node, Name)>,
    /// Counts the commits, to keep their order.
    serial: u64,
    /// When the current step began and ended.
    pub began: Duration,
    pub now: Duration,
    /// When a node last came back from a crash.
    restarted: Duration,
    /// Whether the directory service is away, and whether it ever was.
    lacks_directory: bool,
    has_lacked_directory: bool,
}

/// One without commits does not exist, but can have readers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Repo {
    /// The repository that had this name before a move.
    pub moved_to: Option<Name>,
    link: Link,
    pub readers: Readers,
    pub commits: BTreeMap<String, Commit>,
    /// Pull requests are branches, too.
    pub branches: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    /// The pull requests that it has ever had.
    pulls: BTreeSet<String>,
    pins: BTreeSet<(Who, Pinned)>,
    /// Pins that a restore may have brought back.
    optional_pins: BTreeSet<(Who, Pinned)>,
    /// Branches and tags before a rewrite of history. A restore may bring back those that no longer exist.
    former_names: [BTreeMap<String, String>; 2],
    /// Whether it had any content before this step. Until then, the Hub decides who may read a download.
    is_established: bool,
    /// Content that this step has removed.
    dropped: BTreeSet<(File, u8)>,
    /// The commits that a squash has removed in this step. No gateway may have brought them back yet.
    squashed_away: BTreeSet<String>,
    /// The part of the dropped content that must be in the trash.
    trashed: BTreeSet<(File, u8)>,
    /// Content that was lost here, and that nothing has removed or evicted since.
    lost: BTreeSet<(File, u8)>,
    /// An eviction may have come after its last removal, so that a restore is about that.
    is_eviction_last: bool,
    /// This step has only looked at its files, and nothing else is under way.
    is_only_looked_at: bool,
    /// When the Hub has last told the cluster for certain that it does not have this repository.
    refused: Duration,
    /// When it was last seen closed with a user, and whether it was ever seen closed without one.
    attended: Option<Duration>,
    was_deserted: bool,
    /// This step has asked the Hub for it while it had no commits, and so may have closed its name.
    was_vacant: bool,
    /// This step may have brought commits back.
    is_restored: bool,
    /// An upgrade has found it without records.
    is_old: bool,
    /// Somebody has opened it although the Hub restricts it.
    was_opened: bool,
    /// A crash has interrupted `delete_repo` after the last commit of an upload had gone.
    is_half_deleted: bool,
    /// When anybody last did something that may count as use.
    touched: Option<Duration>,
    /// The same for each commit that was meant. `None` may have been any.
    uses: BTreeMap<Option<String>, Duration>,
    /// The content that a reader cannot open until the Hub has admitted them again, and all that each could ever open.
    pub withheld: BTreeSet<(Who, (File, u8))>,
    shown: BTreeSet<(Who, (File, u8))>,
    /// When a commit or a file was last seen to arrive.
    grown: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    pub files: Files,
    /// The files whose bytes are in the cluster.
    pub present: BTreeSet<File>,
    /// The files that only have their paths.
    absent: BTreeSet<File>,
    /// It keeps no bytes in the cluster any more, but may share those of other commits.
    is_evicted: bool,
    /// Somebody has got it from `hfcache folder`.
    has_folder: bool,
    source: Source,
    parent: Option<String>,
    title: String,
    serial: u64,
    arrived: Duration,
    /// The users to whom the cache may give it although the Hub no longer does, and those to whom it must.
    meant_for: BTreeSet<Who>,
    known_for: BTreeSet<Who>,
    /// When a job has certainly used it last.
    used: Option<Duration>,
    /// The promises leave open whether it is there, so the next look decides.
    is_optional: bool,
    /// It has come from the Hub, and nobody has checked yet who can read it.
    is_arriving: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Upload,
    Import,
    Download,
    /// From a repository that was private on the Hub.
    PrivateDownload,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pinned {
    All,
    Commit(String),
    Branch(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Readers {
    #[default]
    All,
    /// With its owners, and the guests with whom they have shared it.
    Private(BTreeSet<Who>, BTreeSet<Who>),
    Gate(Gate),
    /// The users whom the upstream Hub has let in.
    Admitted(BTreeSet<Who>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate {
    approval: Approval,
    is_private: bool,
    owners: BTreeSet<Who>,
    guests: BTreeSet<Who>,
    /// Whether each request was accepted; `None` while it is pending.
    requests: BTreeMap<Who, Option<bool>>,
}

/// What one removal has taken. Its optional commits may have left the trash.
#[derive(Clone, Debug, PartialEq)]
struct Removal {
    taken: Repo,
    /// Those for whom any of it may count.
    payers: BTreeSet<Who>,
    is_undone: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct Job {
    node: Node,
    name: Name,
    interface: Interface,
    /// `None` once it has gone.
    commit: Option<String>,
    content: (File, u8),
    since: Duration,
    /// Whether its file may have been set aside as lost.
    is_lost: bool,
}

impl Readers {
    pub fn include(&self, who: Who) -> bool {
        who == Who::Root
            || match self {
                Self::All => true,
                Self::Private(owners, guests) => owners.contains(&who) || guests.contains(&who),
                Self::Gate(gate) => {
                    gate.owners.contains(&who)
                        || gate.guests.contains(&who)
                        || !gate.is_private && gate.requests.get(&who) == Some(&Some(true))
                }
                Self::Admitted(admitted) => admitted.contains(&who),
            }
    }

    pub fn users(&self) -> BTreeSet<Who> {
        Who::ALL.into_iter().filter(|who| self.include(*who)).collect()
    }

    /// Whether it is closed, and open to somebody besides root.
    fn has_user(&self) -> bool {
        *self != Self::All && self.users().len() > 1
    }

    /// A private repository belongs to the user who has made it so, and to those whose name it has.
    fn private(who: Who, name: Name) -> Self {
        Self::Private(owners_of_gate(who, name), BTreeSet::new())
    }

    const fn is_private(&self) -> bool {
        matches!(self, Self::Private(..))
    }

    fn is_owner(&self, who: Who) -> bool {
        who == Who::Root
            || matches!(self, Self::Private(owners, _) | Self::Gate(Gate { owners, .. }) if owners.contains(&who))
    }

    fn share(&mut self, user: Who, adds: bool) {
        if let Self::Private(_, guests) | Self::Gate(Gate { guests, .. }) = self {
            guests.retain(|guest| *guest != user);
            guests.extend(adds.then_some(user));
        }
        match (self, adds) {
            (Self::Gate(gate), false) => {
                gate.requests.entry(user).and_modify(|is_accepted| *is_accepted = Some(false));
            }
            (Self::Admitted(users), false) => drop(users.remove(&user)),
            _ => {}
        }
    }
}

/// The user and the members of the group that a name starts with.
fn is_namesake(who: Who, name: Name) -> bool {
    name.user() == Some(who) || name.group().is_some_and(|group| who.groups().contains(&group))
}

fn owners_of_gate(who: Who, name: Name) -> BTreeSet<Who> {
    Who::ALL.into_iter().filter(|other| *other == who || is_namesake(*other, name)).collect()
}

fn may_change(who: Who, name: Name) -> bool {
    is_namesake(who, name) || who == Who::Root || who.groups().contains(&CURATORS)
}

/// Root pays for nothing, and a curator for nothing under the name of somebody else.
fn payer(who: Who, name: Name) -> Option<Who> {
    is_namesake(who, name).then_some(who)
}

impl Repo {
    fn is_upload(&self) -> bool {
        !self.commits.is_empty() && self.commits.values().all(|commit| commit.source == Source::Upload)
    }

    /// As in git, a short name that both have means the tag.
    pub fn meaning(&self, revision: &str) -> Option<&String> {
        if let Some(name) = revision.strip_prefix(HEADS) {
            return self.branches.get(name).or(self.tags.get(name));
        }
        let name = revision.trim_start_matches(TAGS);
        let commit = || self.commits.get_key_value(revision).map(|(id, _)| id);
        self.tags.get(name).or(self.branches.get(name)).or_else(commit)
    }

    /// Whether a long name takes a branch for a tag, or a tag for a branch.
    fn is_misnamed(&self, revision: &str) -> bool {
        revision.strip_prefix(HEADS).is_some_and(|name| !self.branches.contains_key(name))
            || revision.strip_prefix(TAGS).is_some_and(|name| !self.tags.contains_key(name))
    }

    /// Owners who close a repository end these pins. The Hub never does, and a pin whose user is unknown may stay.
    fn end_pins_of_outsiders(&mut self, knows_users: bool) {
        if !matches!(self.readers, Readers::Admitted(_)) {
            let ended = Vec::from_iter(self.pins.extract_if(.., |(owner, _)| !self.readers.include(*owner)));
            self.optional_pins.extend(ended.into_iter().filter(|_| !knows_users));
        }
    }

    fn is_named(&self, id: &str) -> bool {
        self.branches.values().chain(self.tags.values()).any(|named| named == id)
    }

    fn is_held(&self, branch: &str) -> bool {
        self.pins.iter().any(|(_, pinned)| *pinned == Pinned::Branch(branch.to_owned()))
    }

    fn pinners(&self, id: &str) -> BTreeSet<Who> {
        let keeps = |pinned: &Pinned| match pinned {
            Pinned::All => true,
            Pinned::Commit(commit) => commit == id,
            Pinned::Branch(branch) => self.meaning(branch).is_some_and(|commit| commit == id),
        };
        self.pins.iter().filter(|(_, pinned)| keeps(pinned)).map(|(who, _)| *who).collect()
    }

    /// A commit and those before it.
    fn history<'a>(&'a self, id: &'a String) -> impl Iterator<Item = &'a String> {
        let all = std::iter::successors(Some(id), |id| self.commits.get(*id)?.parent.as_ref());
        all.take_while(|id| self.commits.contains_key(*id))
    }

    fn ids(&self, is_wanted: impl Fn(&String, &Commit) -> bool) -> BTreeSet<String> {
        self.commits.iter().filter(|(id, commit)| is_wanted(id, commit)).map(|(id, _)| id.clone()).collect()
    }

    /// What the deletion of these weights rewrites: the commits that have them, and all after those.
    fn rewritten(&self, version: Option<&u8>) -> BTreeSet<String> {
        self.ids(|id, _| self.history(id).any(|id| self.commits[id].files.get(&File::Weights) == version))
    }

    /// Commits go with their branches, tags and pins.
    fn take(&mut self, ids: &BTreeSet<String>) -> Self {
        let is_taken = |_: &String, id: &mut String| ids.contains(id);
        let mut taken = Self {
            readers: self.readers.clone(),
            commits: self.commits.extract_if(.., |id, _| ids.contains(id)).collect(),
            branches: self.branches.extract_if(.., is_taken).collect(),
            tags: self.tags.extract_if(.., is_taken).collect(),
            lost: self.lost.clone(),
            ..Self::default()
        };
        let goes = |(_, pinned): &(Who, Pinned)| match pinned {
            Pinned::All => self.commits.is_empty(),
            Pinned::Commit(id) => ids.contains(id),
            Pinned::Branch(branch) => !self.branches.contains_key(branch),
        };
        taken.pins = self.pins.extract_if(.., goes).collect();
        self.pulls.retain(|_| !self.commits.is_empty());
        taken
    }

    /// As in git, `a` and `a/b` cannot both be names.
    fn is_in_the_way(&self, name: &str) -> bool {
        let is_below = |a: &str, b: &str| format!("{a}/").starts_with(&format!("{b}/"));
        self.branches.keys().chain(self.tags.keys()).any(|old| is_below(old, name) || is_below(name, old))
    }

    /// Whether it follows the Hub if that restricts it.
    fn may_close(&self) -> bool {
        self.readers == Readers::All && self.commits.values().all(Commit::is_download)
    }

    fn contents(&self) -> BTreeSet<(File, u8)> {
        self.commits.values().flat_map(Commit::contents).collect()
    }
}

impl Commit {
    const fn is_download(&self) -> bool {
        matches!(self.source, Source::Download | Source::PrivateDownload)
    }

    /// A download without its weights is only in the views of those who have asked for it.
    pub fn may_be_hidden(&self) -> bool {
        self.is_download() && !self.present.union(&self.absent).any(|file| file.is_large())
    }

    fn contents(&self) -> impl Iterator<Item = (File, u8)> {
        // In a wrong order of overlapping calls, two commits can have one name. The comparison rejects that later.
        self.present.iter().filter_map(|file| Some((*file, *self.files.get(file)?)))
    }
}

impl Model {
    pub fn new(has_gateway: bool) -> Self {
        let mut model = Self::default();
        model.upstream.is_out_of_reach = !has_gateway;
        model
    }

    pub fn repo(&self, name: Name) -> &Repo {
        &self.repos[name as usize]
    }

    fn repo_mut(&mut self, name: Name) -> &mut Repo {
        &mut self.repos[name as usize]
    }

    /// Old names lead to the new one.
    pub fn follow(&self, name: Name) -> Name {
        let names = std::iter::successors(Some(name), |name| self.repo(*name).moved_to);
        names.take(Name::ALL.len()).last().unwrap_or(name)
    }

    /// The jobs that have had a file of this commit open for long enough to be noticed.
    fn jobs_on<'a>(&'a self, name: Name, id: &'a str) -> impl Iterator<Item = &'a Job> {
        let is_noticed = |job: &&Job| {
            job.interface != Interface::Endpoint
                && job.since <= self.began
                && !LOST_WHILE_OPEN.applies_if(job.is_lost)
        };
        self.jobs
            .values()
            .filter(is_noticed)
            .filter(move |job| job.name == name && job.commit.as_deref() == Some(id))
    }

    fn is_open(&self, name: Name, id: &str) -> bool {
        self.jobs_on(name, id).next().is_some()
    }

    /// The rule that keeps a commit against eviction, pruning and the rewriting of history.
    fn protection(&self, name: Name, id: &str) -> Option<&'static str> {
        let repo = self.repo(name);
        let is_recent = repo.commits.get(id)?.used.is_some_and(|used| self.now + NOTICE < used + UNUSED_FOR);
        let rules = [
            (!repo.pinners(id).is_empty(), "what is pinned stays"),
            (self.is_open(name, id), "what a job has open stays"),
            (is_recent, "what was used a moment ago stays"),
        ];
        rules.into_iter().find_map(|(applies, rule)| applies.then_some(rule))
    }

    /// Revisions share files, so the cache may take any use of a repository for one of each commit.
    fn may_seem_used(&self, name: Name) -> bool {
        self.jobs.values().any(|job| job.name == name)
            || self.repo(name).touched.is_some_and(|touched| self.began < touched + UNUSED_FOR + 2 * NOTICE)
    }

    /// Who can be the one that pays for a content. Empty if it may count for nobody.
    fn payers(&self, name: Name, content: (File, u8)) -> BTreeSet<Who> {
        let repo = self.repo(name);
        let having = repo.ids(|_, commit| commit.contents().any(|other| other == content));
        let bringers = self.bringers.get(&(name, content.0, content.1)).cloned().unwrap_or_default();
        // A pin is also for the files of its commit that are not linked yet.
        let listing = repo.ids(|_, commit| commit.files.get(&content.0) == Some(&content.1));
        let is_pinned = having.iter().any(|id| !repo.pinners(id).is_empty());
        let pinners: BTreeSet<Who> = listing.iter().flat_map(|id| repo.pinners(id)).collect();
        // Root and curators pin for everybody.
        let pays_for_pin = |who: &Who| {
            !matches!(who, Who::Root | Who::Curator) && !UNPAID_PIN.applies_if(self.quotas.contains_key(who))
        };
        let is_pinned_download = matches!(repo.readers, Readers::All | Readers::Admitted(_))
            && listing.iter().all(|id| repo.commits[id].source == Source::Download)
            && is_pinned
            && pinners.iter().all(pays_for_pin);
        if bringers.contains(&None) && !is_pinned_download || bringers.contains(&Some(Who::Root)) {
            return BTreeSet::new();
        }
        pinners.into_iter().chain(bringers.into_iter().flatten()).collect()
    }
}
