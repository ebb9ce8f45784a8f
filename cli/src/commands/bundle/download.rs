//! What `hfcache bundle create` does first with `--download` or `--from`.

use super::Output;
use super::hub::connect;
use crate::commands::cache::Patterns;
use crate::commands::prelude::*;
use crate::parse::read_text;
use hfcache_bundle::{Downloader, Have, Remote};
use hfcache_cache::{FileChoice, PlainCache, Wanted};
use hfcache_layout::{RepoAt, RepoId};
use std::collections::{BTreeMap, BTreeSet};

const LIST_MAX: u64 = 64 << 20;

#[derive(Debug, Args)]
#[command(next_help_heading = "Downloading")]
pub struct DownloadArgs {
    /// Download and pack what this list names, a repository or an address on each line, as from
    /// `hfcache wanted --export`
    #[arg(long, value_name = "LIST", conflicts_with = "all", group = "downloads")]
    from: Option<PathBuf>,
    /// Download the named repositories from HF_ENDPOINT or the Hub first
    #[arg(long, conflicts_with = "all", group = "downloads")]
    download: bool,
    /// Take all files, also of large repositories [default: what jobs need, with the weights in one format]
    #[arg(long, requires = "downloads")]
    all_formats: bool,
    /// Also take the base models of adapters, and code that models load from elsewhere [default with --from]
    #[arg(long, requires = "downloads")]
    with_base: bool,
    #[command(flatten)]
    patterns: Patterns,
}

/// What is in the cache now, and what could not be downloaded.
#[derive(Default)]
pub struct Downloaded {
    pub commits: Vec<RepoAt>,
    /// Each file that was chosen, as `REPO@COMMIT/PATH`.
    pub files: BTreeSet<String>,
    /// The size of each content that the other side lacks, by its hash.
    pub blobs: BTreeMap<String, u64>,
    pub failed: Vec<String>,
}

impl Downloaded {
    fn fail(&mut self, reason: String) {
        note(&reason);
        self.failed.push(reason);
    }
}

/// The requests for each revision, and which revisions are still to be downloaded.
#[derive(Default)]
struct Requests {
    choices: BTreeMap<(RepoId, Option<String>), FileChoice>,
    todo: BTreeSet<(RepoId, Option<String>)>,
}

impl Requests {
    /// Returns whether it asks for anything new.
    fn add(&mut self, at: RepoAt, choice: FileChoice) -> bool {
        let key = (at.id, at.revision.filter(|revision| revision != "main"));
        let is_first = !self.choices.contains_key(&key);
        let is_new = self.choices.entry(key.clone()).or_default().merge(choice) || is_first;
        self.todo.extend(is_new.then_some(key));
        is_new
    }

    fn pop(&mut self) -> Option<(RepoAt, FileChoice)> {
        let ((id, revision), choice) = self.choices.get_key_value(&self.todo.pop_first()?)?;
        Some((RepoAt { id: id.clone(), revision: revision.clone() }, choice.clone()))
    }

    fn read(&mut self, list: &Path, done: &mut Downloaded) -> Result<()> {
        let text = read_text(list, LIST_MAX)?;
        for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
            match Wanted::parse_line(line) {
                Ok(Some((id, wanted))) => {
                    self.add(RepoAt { id, revision: Some(wanted.revision.clone()) }, FileChoice::of(&wanted));
                }
                Ok(None) => {}
                Err(error) => done.fail(format!("line {number} of {}: {error}", list.display())),
            }
        }
        anyhow::ensure!(
            !self.todo.is_empty(),
            "{} names no repository, so there is nothing to pack",
            list.display()
        );
        Ok(())
    }
}

impl DownloadArgs {
    pub const fn is_wanted(&self) -> bool {
        self.download || self.from.is_some()
    }

    pub fn has_patterns(&self) -> bool {
        self.patterns.is_given()
    }

    /// A failure does not stop the other downloads.
    pub fn run(
        &self,
        named: &[RepoAt],
        have: &Have,
        cache: &PlainCache,
        output: &Output,
        is_dry: bool,
    ) -> Result<Downloaded> {
        let mut done = Downloaded::default();
        let mut requests = Requests::default();
        for at in named {
            requests.add(at.clone(), FileChoice::USUAL);
        }
        if let Some(list) = &self.from {
            requests.read(list, &mut done)?;
        }
        let (runtime, downloader) = connect(cache)?;
        while let Some((at, choice)) = requests.pop() {
            let remote =
                match runtime.block_on(self.download(&downloader, &at, &choice, have, output, is_dry)) {
                    Ok(remote) => remote,
                    Err(e) => {
                        done.fail(format!("{at}: {e}"));
                        continue;
                    }
                };
            let base =
                downloader.base_model(&remote).map(|base| ("is an adapter for", base, FileChoice::USUAL));
            let code = |id| ("loads code from", RepoAt { id, revision: None }, FileChoice::default());
            for (relation, other, choice) in downloader.code_repos(&remote).into_iter().map(code).chain(base)
            {
                if self.with_base || self.from.is_some() {
                    if requests.add(other.clone(), choice) && !output.quiet {
                        note(&format!("{at} {relation} {other}, which is packed, too"));
                    }
                } else if named.iter().all(|at| at.id != other.id) {
                    note(&format!("{at} {relation} {other}; --with-base takes that, too"));
                }
            }
            let new = remote.files.iter().filter(|file| !have.has(&remote.at.id, file.etag()));
            done.blobs.extend(new.map(|file| (file.etag().to_owned(), file.size)));
            let (id, commit) = (&remote.at.id, remote.at.revision.as_deref().unwrap_or_default());
            done.files.extend(remote.files.iter().map(|file| format!("{id}@{commit}/{}", file.path)));
            done.commits.push(remote.at);
        }
        Ok(done)
    }

    async fn download(
        &self,
        downloader: &Downloader,
        at: &RepoAt,
        choice: &FileChoice,
        have: &Have,
        output: &Output,
        is_dry: bool,
    ) -> Result<Remote> {
        let mut remote = downloader.look_up(at).await?;
        let is_wanted =
            self.patterns.matcher(&remote.files.iter().map(|file| file.path.as_str()).collect::<Vec<_>>())?;
        remote.files.retain(|file| is_wanted(&file.path));
        for path in remote.absent(choice) {
            note(&format!("{at} has no {path}, so its usual files are packed"));
        }
        let others = if self.all_formats { Vec::new() } else { remote.keep(choice) };
        anyhow::ensure!(!remote.files.is_empty(), "no file matches");
        if !others.is_empty() && !output.quiet {
            let files = count(others.len() as u64, "file", "files");
            let size = bytes(others.iter().map(|file| file.size).sum());
            // The only size that a dry run prints is that of the bundle.
            let size = if is_dry { String::new() } else { format!(" ({size})") };
            let names = escape(&first_names(others.iter().map(|file| &file.path)));
            note(&format!(
                "{at}: left out {files} that nobody has asked for{size}: {names}; --all-formats takes them"
            ));
        }
        remote.add_settings();
        remote.skip(have);
        if is_dry {
            return Ok(remote);
        }
        let bar = output.bar(remote.files.iter().map(|file| file.size).sum(), "downloading")?;
        bar.set_message(escape(&at.to_string()));
        let downloaded = downloader.download(&remote, &|n| bar.inc(n)).await;
        bar.finish_and_clear();
        downloaded?;
        Ok(remote)
    }
}
