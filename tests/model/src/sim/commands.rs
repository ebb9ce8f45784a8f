//! Makes the calls with which a node answers commands.

use super::mount::user;
use super::node::Parts;
use crate::mock_hub::describe;
use crate::spec::{Action, NOTICE, Report, UNUSED_FOR};
use crate::steps::{BY_NAME, File, Op, Who};
use anyhow::{Context, Result, bail, ensure};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_cache::PruneRule;
use hfcache_gateway::{Remover, Sharing, WithdrawOptions};
use hfcache_layout::{Pinned, ReaderList, RepoId, RepoKind};
use serde_json::{Value, json};

impl Parts {
    pub async fn command(&self, action: &Action) -> Result<Report> {
        let Action { who, name, op, revision, commits, .. } = action;
        let Self { writer, running, .. } = self;
        let user = &user(*who);
        let id = &RepoId::new(RepoKind::Model, name.text()).context("parse the name")?;
        let commit = commits.first().cloned();
        let now = self.clock.wall();
        let mut report = Report::default();
        match op {
            Op::Import(_) | Op::MoveIn(..) => self.import(action, id).await?,
            Op::Lose(_) => {
                let blob = format!(
                    "hub/{}/blobs/{}",
                    name.directory(),
                    File::Weights.content(action.files[&File::Weights]).hash
                );
                self.lost.set(&[self.mount.find(Who::Root, &blob).await?.ino]).await?;
                self.lost.mend_all(true).await?;
                report.is_incomplete = self.observer.stored.find(Who::Root, &blob).await?.is_absent();
            }
            Op::Reconnect => {
                self.lost.set(&[]).await?;
                self.lost.mend_all(false).await?;
                ensure!(!self.lost.exist().await?, "a file that can be read still counts as lost");
            }
            Op::Remove(_) | Op::Evict(_) => {
                let evict = Remover::Evict { unused_for: UNUSED_FOR, uploads: false };
                let remover = if matches!(op, Op::Evict(_)) { evict } else { Remover::Command };
                let _recorded = self.space.uses.renew_uses().await;
                let kept = writer.remove(user, id, commits, remover, Some(&self.gateways)).await?.kept;
                ensure!(kept.is_empty(), "it keeps {kept:?}");
            }
            Op::Prune(keep) => {
                let rule = PruneRule::Old { keep: *keep, before: now };
                report.pruned = writer.prune(user, id, rule, false).await?.commits;
            }
            Op::Restore(_) => {
                let snapshot = commit.map(|commit| format!("/snapshots/{commit}")).unwrap_or_default();
                let restored =
                    writer.restore(user, &(id.directory() + &snapshot), Default::default()).await?;
                report.is_incomplete = !restored.context("it is not in the trash")?.failed.is_empty();
            }
            Op::EmptyTrash => {
                let trash =
                    running.meta.read_recorded(OPERATION_TIMEOUT, |view| view.trash(None, 100_000)).await?;
                let own = trash.iter().filter(|entry| *who == Who::Root || entry.payer.uid == user.uid);
                running.meta.empty_trash(own.map(|entry| entry.id).collect()).await?;
            }
            Op::Pin(_) | Op::Hold(_) => {
                let what = match op {
                    Op::Pin(None) => Pinned::All,
                    Op::Pin(_) => Pinned::Commit(commit.context("choose a commit")?),
                    _ => Pinned::Branch(revision.clone()),
                };
                writer.pin(user, id, what.clone(), None).await?;
                report.is_incomplete = self.hub.loader().get_pinned(user, id, &what).await.is_err();
            }
            // The command does this check and makes the link itself.
            Op::Alias(other) => {
                ensure!(other != name, "the name exists already");
                self.mount.make_link(*who, &format!("hub/{}", other.directory()), &name.directory()).await?
            }
            Op::Share(guest, adds) => {
                let named = ReaderList { users: [guest.uid()].into(), ..ReaderList::default() };
                let change = if *adds { Sharing::Add(named) } else { Sharing::Remove(named) };
                writer.share(user, id, &change, false).await?;
            }
            Op::Withdraw => {
                let options =
                    WithdrawOptions { reason: "it runs malicious code".into(), ..Default::default() };
                writer.curator().withdraw(user, id, &options, Some(&self.gateways)).await?;
            }
            Op::Reinstate => {
                writer.curator().reinstate(user, id, false).await?;
                self.clock.sleep(NOTICE).await;
            }
            Op::Unpin => drop(writer.unpin(user, id, None, false).await?),
            _ => bail!("{op:?} is no command"),
        }
        Ok(report)
    }

    pub async fn make_folder(&self, Action { who, name, revision, .. }: &Action) -> Result<()> {
        let id = RepoId::new(RepoKind::Model, name.text()).context("parse the name")?;
        let stored = self.mount.resolve(Who::Root, &format!("hub/{}", id.directory())).await?.1.pop();
        let id = RepoId::from_directory(stored.unwrap_or_default().as_bytes()).context("follow the name")?;
        Ok(self.writer.make_folder(&user(*who), &id, revision, None).await?)
    }

    /// The command itself needs a real file system. This puts the same into the user's inbox.
    async fn import(&self, action: &Action, id: &RepoId) -> Result<()> {
        let Action { who, name, op, revision, files, .. } = action;
        let Self { writer, mount, space, .. } = self;
        let user = &user(*who);
        let stored = format!("hub/{}", name.directory());
        let gateways = Some(self.gateways.as_ref());
        let mut restriction = Value::Null;
        writer.entry_check().admit_name(id).await?;
        if let Op::MoveIn(_, Some(reader)) = op {
            let gate = json!({
                "approval": "manual", "private": true, "owners": [reader.uid()], "group": 0, "requests": {}, "is_only_private": true,
            });
            restriction = json!({ "readers": { "gate": gate }, "author": "root" });
            writer.restrict_import(user, id, &serde_json::from_value(restriction.clone())?).await?;
        }
        let staged =
            format!("hub/{}/{}", writer.open_inbox(user, user.uid, id, gateways).await?, name.directory());
        let mut missing = Vec::new();
        let mut list = json!({});
        for (file, version) in files {
            let content = file.content(*version);
            let blob = self.observer.stored.find(*who, &format!("{stored}/blobs/{}", content.hash)).await;
            if blob.ok().is_none_or(|blob| blob.is_absent()) {
                missing.push(content);
            }
            let entry = describe(*file, *version);
            list[file.path()] =
                json!({ "size": entry["size"], "blob_id": entry["oid"], "lfs_sha256": entry["lfs"]["oid"] });
        }
        let bytes = missing.iter().map(|content| content.bytes.len() as u64).sum();
        writer.admit_import(user, id, bytes, gateways).await?;
        space.reserve_import(user.uid, id, bytes).await?;
        mount.make_dir(*who, &staged).await?;
        mount.make_dir(*who, &format!("{staged}/blobs")).await?;
        for content in missing {
            mount.write(*who, &format!("{staged}/blobs/{}", content.hash), &content.bytes).await?;
        }
        let branch = if matches!(op, Op::Import(_)) { "main" } else { BY_NAME };
        let has_branch = mount.find(*who, &format!("{stored}/refs/{branch}")).await.is_ok();
        let links = Value::from_iter(
            files.iter().map(|(file, version)| json!([file.path(), file.content(*version).hash])),
        );
        let addition = json!({
            "commits": [{
                "commit": revision, "tree": { "format_version": 1, "files": list }, "files": links,
                "absent": [], "left_out": {}, "unchecked": 0,
            }],
            "refs": Vec::from_iter((!has_branch).then_some([branch, revision])),
            "claims": { "restriction": restriction },
            "keeps_refs": true, "aliases": [], "continues": false, "stamps": {},
            "origin": { "source": "import", "path": "/home/cache", "time": 0 },
        });
        mount.write(*who, &format!("{staged}/addition.json"), addition.to_string().as_bytes()).await?;
        let adopt = || writer.adopt(user, id, self.clock.wall(), gateways);
        match adopt().await {
            Err(e) if e.kind().is_full() => {
                let _room = space.reserve_copy(Some(user.uid), id).await?;
                adopt().await?
            }
            adopted => adopted?,
        };
        Ok(())
    }
}
