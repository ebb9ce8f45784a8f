//! Lets the cache decide about each file that a program opens, and about the refs and commits that a lock file
//! gives it.
//!
//! Clients fall back to the cached commit if the endpoint refuses them, and hide the refusal if they cannot read a
//! ref. So a refused program reads the name of a commit that no repository has.

use super::nodes::Node;
use super::refs::WRITING;
use super::rules::part_of;
use super::{UserViews, rules, scratch};
use crate::request::{Call, Opened, Reply, Request};
use bytes::Bytes;
use hfcache_base::meta::FileKind;
use hfcache_base::seam::views::{Admitted, Opener, RefMeaning};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Data};
use hfcache_layout::paths::{FOLDERS, SNAPSHOTS, commit_of_folder};
use std::collections::HashMap;
use std::sync::Arc;

const NO_COMMIT: &str = "0000000000000000000000000000000000000000";
/// No other layer counts its handles this far.
const FIRST_HANDLE: u64 = 1 << 62;

/// The open refs that do not show what is stored, by their handles.
#[derive(Default)]
pub(super) struct OwnRefs {
    commits: HashMap<u64, String>,
    opened: u64,
}

impl OwnRefs {
    fn open(&mut self, commit: String) -> Opened {
        self.opened += 1;
        let handle = FIRST_HANDLE + self.opened;
        self.commits.insert(handle, commit);
        // All programs of a user share the pages of a ref.
        Opened { handle, direct_io: true, no_flush: true, keep_cache: true, ..Opened::default() }
    }

    /// Answers a call about one of these handles; `None` for other calls.
    fn serve(&mut self, call: &Call) -> Option<Result<Reply, Kind>> {
        let commit = |handle| self.commits.get(handle).map(String::as_bytes);
        Some(Ok(match call {
            Call::Read { handle, offset, size } => {
                let rest = commit(handle)?.get(*offset as usize..).unwrap_or_default();
                Reply::Data(Data(vec![Bytes::copy_from_slice(&rest[..rest.len().min(*size as usize)])]))
            }
            Call::Seek { handle, offset, data } => match commit(handle)?.len() as u64 {
                len if *offset >= len => return Some(Err(Kind::NoDevice)),
                len => Reply::Offset(if *data { *offset } else { len }),
            },
            Call::Release { handle, .. } => self.commits.remove(handle).map(|_| Reply::Done)?,
            _ => return None,
        }))
    }
}

/// The repository and the name below `refs` that a path in a view leads to. The name is empty for `refs` itself.
fn ref_at(path: &[Vec<u8>]) -> Option<(String, String)> {
    let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    rules::has_refs(path).then(|| (text(&path[0]), text(&path[2..].join(&b'/'))))
}

impl UserViews {
    fn opener_in(&self, node: &Node, caller: Caller, thread: u32) -> Opener {
        Opener { view: Some(node.view()), ..self.options.opener(caller, thread) }
    }

    /// Backups and checks read as root with `O_NOATIME`. They load nothing, and also save what is withdrawn.
    pub(super) async fn admit(&self, request: &Request, flags: u32) -> Result<()> {
        let opener = self.options.opener(request.caller, request.pid);
        if opener.uid == 0 && flags & libc::O_NOATIME as u32 != 0 {
            return Ok(());
        }
        let lists = &self.options.lists;
        if lists.lacks_settings(request.pid) {
            let user = self.options.cluster_user(request.caller, request.pid).await;
            Box::pin(lists.require_settings(&user, request.pid, request.ino)).await?;
        }
        // If a file has no name in `blobs`, only its bytes tell whether it is withdrawn.
        let admit = || self.options.loads.admit(opener, request.ino);
        let admitted = self.tree.with_bytes(request.caller, request.pid, request.ino, admit).await?;
        if let Admitted::ListIn(dir) = admitted {
            let _only_a_hint = lists.note_list_read(opener, dir).await;
        }
        Ok(())
    }

    /// Whether the lock file of a view excludes an entry: a repository, a snapshot or a folder.
    pub(super) async fn is_locked_out(
        &self,
        caller: Caller,
        thread: u32,
        dir: &Node,
        name: &[u8],
    ) -> Result<bool> {
        if dir.lock.is_none() || matches!(name, b"." | b"..") {
            return Ok(false);
        }
        let name = String::from_utf8_lossy(name);
        let (repo, commit) = match dir.path.as_slice() {
            [] => (name.clone(), None),
            [repo, _] if matches!(part_of(&dir.path), SNAPSHOTS | FOLDERS) => {
                (String::from_utf8_lossy(repo), Some(commit_of_folder(&name)))
            }
            _ => return Ok(false),
        };
        self.options.loads.is_locked_out(self.opener_in(dir, caller, thread), &repo, commit).await
    }

    /// Answers a call about a ref that means something else for this program; `None` for other calls.
    pub(super) async fn serve_own_ref(
        &self,
        caller: Caller,
        thread: u32,
        id: InodeId,
        call: &Call,
    ) -> Result<Option<Reply>> {
        if !matches!(call, Call::Open { flags } if flags & WRITING == 0) {
            return Ok(self.own_refs.lock().serve(call).transpose()?);
        }
        let node = if scratch::has_number(id) {
            self.scratch.lock().node(id).map(Arc::new)
        } else {
            Some(self.node(id)?)
        };
        let Some((node, (repo, name))) = node.as_ref().and_then(|node| Some((node, ref_at(&node.path)?)))
        else {
            return Ok(None);
        };
        let commit =
            match self.options.loads.ref_meaning(self.opener_in(node, caller, thread), &repo, &name).await? {
                RefMeaning::AsStored => return Ok(None),
                RefMeaning::Locked(commit) => commit,
                RefMeaning::Refused => NO_COMMIT.to_owned(),
            };
        Ok(Some(Reply::Opened(self.own_refs.lock().open(commit))))
    }

    /// A cache that got a commit by its hash has no ref for it. This adds one to the view if a lock file names it.
    /// It is not listed, and leads nowhere for other programs.
    pub(super) async fn add_locked_ref(
        &self,
        caller: Caller,
        thread: u32,
        dir: &Node,
        name: &[u8],
    ) -> Result<()> {
        if caller.uid != dir.owner {
            return Ok(());
        }
        let Some((repo, wanted)) = ref_at(&dir.path_of(name)) else { return Ok(()) };
        let names = self.options.loads.locked_names(self.opener_in(dir, caller, thread), &repo).await?;
        let is_above = |name: &String| wanted.is_empty() || name.starts_with(&format!("{wanted}/"));
        let (kind, mode, data) = if names.contains(&wanted) {
            (FileKind::File, 0o644, NO_COMMIT.into())
        } else if names.iter().any(is_above) {
            (FileKind::Directory, 0o755, Vec::new())
        } else {
            return Ok(());
        };
        let mut scratch = self.scratch.lock();
        match scratch.make(Caller { umask: 0, ..caller }, dir, name, kind, mode, data) {
            Err(Kind::Exists) => Ok(()),
            made => Ok(made.and_then(|_| scratch.unlist(dir, name))?),
        }
    }
}
