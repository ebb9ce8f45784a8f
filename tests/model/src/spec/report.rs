//! What a call that succeeds may say.

use super::Promise::{Ban, Durability, Integrity, Privacy, Use};
use super::effect::UNKNOWN;
use super::upstream::HubRepo;
use super::{Action, Meanwhile, Model, Readers, Source, Violation, require};
use crate::steps::{Access, File, Interface, Op, RANGE, VERSIONS, Way, Who};
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub enum Outcome {
    Done(Report),
    Refused(String),
}

/// What a successful call says.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The commit that was made or read.
    pub commit: Option<String>,
    /// The branch of a new pull request.
    pub pull: Option<String>,
    /// What was read, or read back after it was written.
    pub bytes: Option<Vec<u8>>,
    /// What a look has found.
    pub size: Option<u64>,
    pub pruned: BTreeSet<String>,
    pub requests: BTreeSet<Who>,
    /// A restore or pin has named something that it could not bring back, or a lost file was not replaced.
    pub is_incomplete: bool,
    /// A pull has warned that jobs get an older commit.
    pub is_behind: bool,
}

impl Model {
    pub(super) fn check_report(&self, action: &Action, report: &Report) -> Result<(), Violation> {
        let name = self.target(action);
        let repo = self.repo(name);
        let is_content = |file: File, version: u8, interface: Interface| {
            let bytes = &file.content(version).bytes;
            report.bytes.as_deref() == Some(if interface == Interface::Range { &bytes[RANGE] } else { bytes })
        };
        let got = || format!("got {:?} bytes of {:?}", report.bytes.as_ref().map(Vec::len), report.commit);
        if let Op::Load(_, file, interface) = action.op {
            let version = (0..VERSIONS).find(|version| is_content(file, *version, interface));
            require(
                !self.is_closed(name, version.map(|version| (file, version))),
                Ban,
                "nobody opens what is withdrawn",
                got,
            )?;
            let is_locked = action.locked.is_none() || report.commit.as_ref() == Some(&action.revision);
            require(is_locked, Integrity, "a name means its locked commit", got)?;
        }
        match &action.op {
            Op::Load(_, file, Interface::Path(Way::ByName)) => self.check_by_name(name, *file, report),
            Op::Lose(_) => {
                let lost = action.files.iter().map(|(file, version)| (*file, *version));
                let is_right = !report.is_incomplete || !self.during_loss(action).must_return(action, lost);
                require(is_right, Durability, "a gateway replaces what is lost", || {
                    String::from_utf8_lossy(report.bytes.as_deref().unwrap_or_default()).into_owned()
                })
            }
            Op::Load(_, file, interface) => {
                let id = report.commit.as_deref().unwrap_or_default();
                let local = repo.meaning(&action.revision);
                let may_move = local.is_none_or(|id| repo.commits[id].source != Source::Upload)
                    && !repo.is_held(action.branch());
                if *interface == Interface::Pull && action.branch() == "main" && may_move {
                    self.check_pull(action, report)?;
                }
                let mut published = self.upstream.ever(name).filter_map(|hub| hub.meaning(&action.revision));
                let files = match local.filter(|local| *local == id || local.starts_with(UNKNOWN)) {
                    Some(id) => Some(&repo.commits[id].files),
                    None => published.find(|(other, _)| may_move && other == id).map(|(_, files)| files),
                };
                require(files.is_some(), Integrity, "a name leads to its commit", got)?;
                let is_right = files
                    .and_then(|files| files.get(file))
                    .is_some_and(|v| is_content(*file, *v, *interface));
                require(is_right, Integrity, "a reader gets the published bytes", got)
            }
            Op::Look(_, file) => {
                let version = repo.commits.get(&action.revision).and_then(|commit| commit.files.get(file));
                let size = version.map(|version| file.content(*version).bytes.len() as u64);
                require(report.size == size, Integrity, "an absent file keeps its size", || {
                    format!("{report:?}")
                })
            }
            Op::Pin(Some(_)) | Op::Hold(_) => self.check_pin(action, report),
            Op::Commit(..) => {
                let is_new = report.pull.as_ref().is_none_or(|pull| !repo.pulls.contains(pull));
                require(is_new, Integrity, "the number of a pull request is not used again", || {
                    format!("{report:?}")
                })
            }
            Op::Close => {
                let job = self.jobs.get(&action.who);
                let is_right = job.is_none_or(|job| is_content(job.content.0, job.content.1, job.interface));
                require(is_right, Integrity, "a reader gets the published bytes", got)
            }
            Op::Write(_) => require(
                is_content(File::Weights, 0, Interface::View),
                Durability,
                "what was written stays",
                got,
            ),
            Op::Prune(keep) => {
                let may_go = repo.ids(|id, commit| commit.source == Source::Upload && !repo.is_named(id));
                let uploads = repo.ids(|_, commit| commit.source == Source::Upload).len();
                let is_right =
                    report.pruned.is_subset(&may_go) && report.pruned.len() <= uploads.saturating_sub(*keep);
                require(is_right, Durability, "pruning only takes old uploads without a name", || {
                    format!("{report:?}")
                })?;
                let rule = report.pruned.iter().find_map(|id| self.protection(name, id));
                require(rule.is_none(), Use, rule.unwrap_or_default(), || format!("{report:?}"))
            }
            Op::ListRequests => {
                let Readers::Gate(gate) = &repo.readers else { return Ok(()) };
                let pending =
                    gate.requests.iter().filter(|(_, decision)| decision.is_none()).map(|(who, _)| who);
                require(pending.eq(&report.requests), Privacy, "owners see who has asked", || {
                    format!("{report:?}")
                })
            }
            _ => Ok(()),
        }
    }

    /// `hfcache pull` gets the commit that a branch has on the Hub now. If it cannot ask, it says so.
    fn check_pull(&self, action: &Action, report: &Report) -> Result<(), Violation> {
        let now = || self.upstream.since(self.target(action), self.began);
        let has_other = |hub: &HubRepo| {
            hub.admits(Some(action.who))
                && hub.meaning("main").is_some_and(|(id, _)| report.commit.as_ref() != Some(id))
        };
        let can_ask = self.upstream.serves(action.who, self.began)
            && now().all(|hub| hub.access == Access::Public)
            && !self.upstream.may_be_slow(self.began)
            && !self.may_be_kept_out(self.target(action), None)
            && !self.may_lack_room(action, Meanwhile::Nothing);
        let is_right = !now().all(has_other) || report.is_behind && !can_ask;
        require(is_right, Integrity, "a pull asks the Hub", || format!("it got {:?}", report.commit))
    }
}
