//! Names outlive bytes. Eviction and loss only take bytes, so a path that has worked gives the same bytes or follows
//! its branch, until somebody removes it. It is only slower, as long as there is a source for them.

use super::Promise::{Durability, Fairness, Integrity, Privacy};
use super::effect::UNKNOWN;
use super::judgement::Verdict;
use super::limits::{
    DAMAGED_TWICE, DENIED_FILE, HUB_DECIDES, NEW_PRIVATE, NO_SOURCE, NOT_IN_VIEW, PATH_WITHOUT_TOKEN,
    RATE_LIMIT, SHORT_OFFLINE, UPLOAD_HIDES,
};
use super::upstream::{HubRepo, MEMORY};
use super::{Action, Commit, Meanwhile, Model, Readers, Repo, Report, Source, Violation, require};
use crate::steps::{Access, BY_NAME, File, HEADS, Interface, Name, Op, Way, Who};
use std::collections::BTreeSet;
use std::time::Duration;

impl Commit {
    pub(super) fn has_path(&self, file: File) -> bool {
        self.present.contains(&file) || self.absent.contains(&file)
    }

    pub(super) fn has_paths(&self) -> bool {
        !self.present.is_empty() || !self.absent.is_empty()
    }

    /// The contents that it has paths for, whether their bytes are here or not.
    pub(super) fn named(&self) -> impl Iterator<Item = (File, u8)> {
        self.files.iter().filter(|(file, _)| self.has_path(**file)).map(|(file, version)| (*file, *version))
    }

    /// The files that are absent, or that nobody has fetched.
    pub(super) fn unstored(&self) -> impl Iterator<Item = &File> {
        self.files.keys().filter(|file| !self.present.contains(*file))
    }

    pub(super) fn gain(&mut self, files: impl IntoIterator<Item = File>) {
        self.present.extend(files);
        self.absent = &self.absent - &self.present;
    }
}

impl Repo {
    /// The commit that `.by-name` shows.
    pub(super) fn by_name(&self) -> Option<&String> {
        let main = self.meaning("main");
        main.filter(|id| self.commits[*id].source == Source::Upload).or(self.meaning(BY_NAME)).or(main)
    }

    pub(super) fn has_uploads(&self) -> bool {
        self.commits.values().any(|commit| commit.source == Source::Upload)
    }

    pub(super) fn has_absent_files(&self) -> bool {
        self.commits.values().any(|commit| !commit.absent.is_empty())
    }

    fn drop_bytes(&mut self, contents: &BTreeSet<(File, u8)>) {
        for commit in self.commits.values_mut() {
            let gone = commit.contents().filter(|content| contents.contains(content));
            commit.absent.extend(Vec::from_iter(gone.map(|(file, _)| file)));
            commit.present = &commit.present - &commit.absent;
        }
    }

    /// Takes the bytes that only evicted commits have, and returns them.
    pub(super) fn drop_unused(&mut self) -> BTreeSet<(File, u8)> {
        let stored =
            self.commits.values().filter(|commit| !commit.is_evicted).flat_map(Commit::named).collect();
        let unused = &self.contents() - &stored;
        self.drop_bytes(&unused);
        self.lost = &self.lost & &stored;
        unused
    }
}

impl Model {
    /// Bytes may only skip the trash if the Hub has said since this time that the site itself can download them.
    pub(super) fn evict(&mut self, name: Name, id: &String, since: Duration) {
        let Some(commit) = self.repo(name).commits.get(id) else { return };
        if !commit.has_paths() {
            return self.remove_as_of(name, &[id.clone()].into(), since);
        }
        let public = self.repo(name).ids(|id, _| self.may_be_offered(name, id, since));
        let repo = self.repo_mut(name);
        let may_skip = public.iter().flat_map(|id| repo.commits[id].named()).collect();
        repo.commits.entry(id.clone()).and_modify(|commit| commit.is_evicted = true);
        let dropped = repo.drop_unused();
        repo.trashed.extend(&dropped - &may_skip);
        repo.is_eviction_last = true;
        for job in
            self.jobs.values_mut().filter(|job| job.name == name && job.interface == Interface::Endpoint)
        {
            job.commit.take_if(|_| dropped.contains(&job.content));
        }
        self.disturb(name);
    }

    /// Repositories with equal content share its data. The next look shows which have got it back.
    pub(super) fn lose(&mut self, loss: &Action) {
        let lost = loss.files.iter().map(|(file, version)| (*file, *version)).collect();
        for repo in &mut self.repos {
            repo.lost.extend(&repo.contents() & &lost);
            repo.drop_bytes(&lost);
        }
        self.doubt_trash(&Name::ALL);
    }

    pub(super) fn during_loss(&self, loss: &Action) -> Self {
        let mut next = self.clone();
        next.lose(loss);
        next
    }

    pub(super) fn reconnect(&mut self) {
        for repo in &mut self.repos {
            let lost = std::mem::take(&mut repo.lost);
            for commit in repo.commits.values_mut().filter(|commit| !commit.is_evicted) {
                let back = commit.named().filter(|content| lost.contains(content));
                commit.gain(Vec::from_iter(back.map(|(file, _)| file)));
            }
        }
    }

    /// A load by path is a download if its file is not there.
    pub(super) fn as_fetched(&self, action: &Action) -> Action {
        let mut action = action.clone();
        let repo = self.repo(self.target(&action));
        if let Op::Load(_, file, interface) = &mut action.op
            && let Some(way) = interface.way()
            && repo.meaning(&action.revision).is_none_or(|id| !repo.commits[id].present.contains(file))
        {
            *interface = Interface::Path(way);
        }
        action
    }

    /// The commit to which the path of an action leads.
    fn commit_at(&self, action: &Action, way: Way) -> Option<&Commit> {
        let repo = self.repo(self.target(action));
        repo.commits.get(if way == Way::ByName { repo.by_name() } else { repo.meaning(&action.revision) }?)
    }

    pub fn is_path_to_absent(&self, action: &Action) -> bool {
        let Op::Load(_, file, interface) = &action.op else { return false };
        interface.way().and_then(|way| self.commit_at(action, way)).is_some_and(|at| at.absent.contains(file))
    }

    /// Whether an action can make a gateway download a file.
    pub(super) fn may_download(&self, action: &Action) -> bool {
        match action.op {
            Op::Load(_, _, interface) => interface.is_online(),
            Op::Open(..) | Op::Close => self.repo(self.target(action)).has_absent_files(),
            Op::Pin(_) | Op::Hold(_) => self
                .repo(self.target(action))
                .commits
                .values()
                .any(|commit| commit.unstored().next().is_some()),
            _ => false,
        }
    }

    /// Whether another commit or an upload may have brought a file of a commit. Its list then leads to that blob, and
    /// reading it stores no link.
    pub(super) fn may_have_blob_elsewhere(&self, name: Name, id: &str, file: File) -> bool {
        let commits = &self.repo(name).commits;
        let Some(version) = commits.get(id).and_then(|own| own.files.get(&file)) else { return false };
        self.uploaded.contains(&(name, file, *version))
            || commits.iter().any(|(other, commit)| other != id && commit.files.get(&file) == Some(version))
    }

    /// Whether a repository that the user may read has these bytes.
    fn is_elsewhere(&self, who: Who, content: (File, u8)) -> bool {
        self.repos.iter().any(|repo| repo.readers.include(who) && repo.contents().contains(&content))
    }

    /// Says why a gateway may not get a file that the Hub has, for somebody who sends no token.
    fn judge_download(&self, v: &mut Verdict, Action { who, node, op, .. }: &Action, name: Name, file: File) {
        let (repo, upstream) = (self.repo(name), &self.upstream);
        let hubs = || upstream.lately(name, self.began);
        let is_closed = matches!(repo.readers, Readers::Admitted(_));
        if is_closed || hubs().any(|hub| hub.access != Access::Public) {
            let has_token = who.is_logged_in() && matches!(op, Op::Load(..))
                || self.sent_tokens.contains(&(*who, *node, name));
            v.may_fail_if(!is_closed || !has_token, PATH_WITHOUT_TOKEN);
            v.may_fail_if(
                !upstream.knows(*who, self.began) || hubs().any(|hub| !hub.admits(Some(*who))),
                HUB_DECIDES,
            );
        }
        v.may_fail_if(!upstream.serves_site(self.began), RATE_LIMIT);
        v.may_fail_if(repo.readers != Readers::All && !upstream.serves(*who, self.began), RATE_LIMIT);
        v.may_fail_if(upstream.may_pause(self.began), DAMAGED_TWICE);
        v.may_fail_if(file == File::Pickle, DENIED_FILE);
    }

    /// Whether a gateway certainly gets this file of a public commit.
    pub(super) fn is_fetchable(&self, action: &Action, id: &str, file: File) -> bool {
        let name = self.target(action);
        let offers = |hub: &HubRepo| {
            hub.access == Access::Public && hub.files(id).is_some_and(|files| files.contains_key(&file))
        };
        let mut v = Verdict::default();
        self.judge_download(&mut v, action, name, file);
        !v.may_fail
            && !UPLOAD_HIDES.applies_if(self.repo(name).has_uploads())
            && self.upstream.lately(name, self.began).all(offers)
            && !self.may_be_kept_out(name, Some(file))
    }

    /// Absent bytes come back by their hash: from another repository, from a commit that the cache knows and the
    /// Hub still has, or from the Hub's `main`.
    pub(super) fn judge_return(
        &self,
        v: &mut Verdict,
        action: &Action,
        content @ (file, version): (File, u8),
    ) {
        let name = self.target(action);
        v.may_fail |= self.may_be_kept_out(name, Some(file));
        let is_withheld = self.repos.iter().any(|repo| repo.withheld.contains(&(action.who, content)));
        if self.is_elsewhere(action.who, content) && !NEW_PRIVATE.applies_if(is_withheld) {
            return;
        }
        let known = self.repo(name).ids(|_, commit| commit.named().any(|other| other == content));
        let is_hidden = UPLOAD_HIDES.applies_if(self.repo(name).has_uploads());
        let has_it = |hub: &HubRepo| {
            !is_hidden && hub.meaning("main").is_some_and(|(_, files)| files.get(&file) == Some(&version))
                || known.iter().any(|id| hub.files(id).is_some())
        };
        v.may_fail_if(!self.upstream.lately(name, self.began).all(has_it), NO_SOURCE);
        self.judge_download(v, action, name, file);
    }

    /// Whether all of these absent contents must come back.
    pub(super) fn must_return(&self, action: &Action, contents: impl Iterator<Item = (File, u8)>) -> bool {
        let mut v = Verdict::default();
        contents.for_each(|content| self.judge_return(&mut v, action, content));
        !v.may_fail
    }

    pub(super) fn judge_path(&self, v: &mut Verdict, action: &Action, file: File, way: Way) {
        let name = self.target(action);
        let repo = self.repo(name);
        v.never_if(!repo.readers.include(action.who), Privacy, "only readers get a file");
        let Some(commit) = self.commit_at(action, way) else {
            return v.never_if(true, Durability, "what a person has removed stays removed");
        };
        v.is_pointless_if(!commit.has_path(file) || commit.is_optional || repo.is_misnamed(&action.revision));
        v.may_fail_if(self.may_be_left_out(commit, file), NO_SOURCE);
        v.may_fail_if(action.revision.starts_with(HEADS), SHORT_OFFLINE);
        v.may_fail_if(way == Way::View && commit.may_be_hidden(), NOT_IN_VIEW);
        if way == Way::Folder && !commit.has_folder {
            v.is_pointless_if(commit.present.len() < commit.files.len());
            // The command that makes it asks the endpoint.
            v.may_fail_if(matches!(repo.readers, Readers::Admitted(_)), HUB_DECIDES);
        }
        let Some(content) = commit.named().find(|(other, _)| *other == file) else { return };
        if commit.absent.contains(&file) {
            let is_published = self
                .upstream
                .ever(name)
                .flat_map(|hub| &hub.commits)
                .any(|(_, files)| files.get(&file) == Some(&content.1));
            // A restore also brings back a file that was set aside as lost.
            let restored = self.trash[name as usize].iter().filter(|removal| removal.is_undone);
            let is_set_aside =
                restored.map(|removal| &removal.taken).chain([repo]).any(|part| part.lost.contains(&content));
            let has_source = is_published || self.is_elsewhere(action.who, content) || is_set_aside;
            v.never_if(!has_source, Privacy, "a hash does not give the content");
            self.judge_return(v, action, content);
        }
    }

    /// A path is found whether its bytes can come or not, unless it is a format that another one replaces.
    pub(super) fn judge_look(&self, v: &mut Verdict, action: &Action, file: File) {
        let repo = self.repo(self.target(action));
        v.never_if(!repo.readers.include(action.who), Privacy, "only readers get a file");
        let commit = repo.commits.get(&action.revision);
        v.is_pointless_if(commit.is_none_or(|commit| !commit.has_path(file)));
        v.may_fail_if(commit.is_some_and(|commit| self.may_be_left_out(commit, file)), NO_SOURCE);
    }

    /// Whether a path may lack a format of the weights, because it has no source and the other one may be here.
    fn may_be_left_out(&self, commit: &Commit, file: File) -> bool {
        let formats = [File::Weights, File::Pickle];
        formats.contains(&file)
            && formats.iter().all(|format| commit.files.contains_key(format))
            && (self.upstream.is_out_of_reach || commit.source == Source::Upload)
            && (commit.absent.contains(&file) || self.evicts())
    }

    /// Whether nothing that has begun earlier can still bring a file of this repository.
    pub(super) fn is_quiet(&self, name: Name) -> bool {
        !self.may_be_growing(name)
            && self.repo(name).lost.is_empty()
            && self.repo(name).touched.is_none_or(|at| at + MEMORY < self.began)
    }

    /// `.by-name` shows the commit that it has shown, or follows `main`.
    pub(super) fn check_by_name(&self, name: Name, file: File, report: &Report) -> Result<(), Violation> {
        let repo = self.repo(name);
        let id = report.commit.as_deref().unwrap_or_default();
        let got = || format!("got {:?} bytes of {id}", report.bytes.as_ref().map(Vec::len));
        let is_main = |hub: &HubRepo| hub.meaning("main").is_some_and(|(main, _)| main == id);
        let follows = repo.meaning(BY_NAME).is_none() && self.upstream.ever(name).any(is_main);
        let stored = repo.by_name().filter(|stored| *stored == id || stored.starts_with(UNKNOWN));
        require(
            stored.is_some() || follows,
            Integrity,
            "a path keeps its commit or follows its branch",
            got,
        )?;
        let local = repo.commits.get(stored.map_or(id, String::as_str)).map(|commit| &commit.files);
        let files = local.or_else(|| self.upstream.ever(name).find_map(|hub| hub.files(id)));
        let content = files.and_then(|files| files.get(&file)).map(|version| &file.content(*version).bytes);
        require(content == report.bytes.as_ref(), Integrity, "a reader gets the published bytes", got)
    }

    /// A pin of a commit or branch brings its absent files back, and its settings and weights if nobody has fetched them.
    pub(super) fn check_pin(&self, action: &Action, report: &Report) -> Result<(), Violation> {
        let repo = self.repo(self.target(action));
        let id = action.commits.first().or(repo.meaning(&action.revision));
        let Some((id, commit)) = id.and_then(|id| repo.commits.get_key_value(id)) else { return Ok(()) };
        let absent = commit.named().filter(|(file, _)| commit.absent.contains(file));
        let is_other_format = |file: File| file == File::Pickle && commit.files.contains_key(&File::Weights);
        let mut unfetched =
            commit.unstored().filter(|file| !commit.has_path(**file) && !is_other_format(**file));
        let is_right = !report.is_incomplete
            || commit.unstored().next().is_none()
            || unfetched.any(|file| !self.is_fetchable(action, id, *file))
            || !self.must_return(action, absent)
            || self.may_lack_room(action, Meanwhile::Nothing)
            || self.may_lack_quota(action);
        require(is_right, Fairness, "a pin brings its files back", || format!("{:?}", commit.absent))
    }

    /// A node remembers the token that a user has sent for a repository that the Hub restricts.
    pub(super) fn note_token(&mut self, action: &Action, is_done: bool) {
        let Action { who, node, op, .. } = action;
        let name = self.target(action);
        match op {
            Op::Token(_) => self.sent_tokens.retain(|(other, ..)| other != who),
            // A job that names a commit and finds its file sends nothing.
            Op::Load(_, _, interface)
                if is_done && interface.way().is_none() && action.revision.len() != 40 =>
            {
                let is_closed = matches!(self.repo(name).readers, Readers::Admitted(_))
                    || self.repo(name).commits.is_empty()
                        && self.repo(name).readers == Readers::All
                        && self.upstream.lately(name, self.began).all(|hub| hub.access != Access::Public);
                self.sent_tokens.extend(is_closed.then_some((*who, *node, name)));
            }
            _ => {}
        }
    }
}
