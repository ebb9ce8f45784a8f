//! The trees of a site without a gateway, which were imported in place. Their files change, vanish, hang and are unmounted, while
//! users load them, eviction runs, and nodes lose power. The model of these histories is [`Folder`].

use super::client::Client;
use super::mount::user;
use super::{SimSite, node};
use crate::site::Site;
use crate::spec::UNUSED_FOR;
use crate::steps::{File, Interface, Name, Node, Op, Step, VERSIONS, Who};
use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::Kind;
use hfcache_base::seam::site_files::{FileStamp, SiteEntry, SiteFiles, SitePath};
use hfcache_gateway::Remover;
use hfcache_layout::tree::{Tree, folder_commit};
use hfcache_layout::{RepoFile, RepoId, RepoKind};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const WEIGHTS: File = File::Weights;
/// Each has a tree of its own.
const NAMES: [Name; 2] = [Name::OrgM, Name::OrgN];
/// Shorter than jobs wait.
const HANG: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Default)]
struct OnDisk {
    version: Option<u8>,
    changes: i64,
    hangs_until: Option<Instant>,
    /// Whether it is not mounted during that time, and answers at once.
    is_unmounted: bool,
}

/// By the path of each tree.
#[derive(Default)]
pub struct SimTrees(Mutex<BTreeMap<String, OnDisk>>);

fn path_of(name: Name) -> String {
    format!("/srv/{}", name.text())
}

impl OnDisk {
    fn stamp(self) -> Option<FileStamp> {
        let size = WEIGHTS.content(self.version?).bytes.len() as u64;
        Some(FileStamp { size, modified: self.changes, changed: 0, owner: Some(0) })
    }
}

impl SimTrees {
    fn get(&self, tree: &str) -> OnDisk {
        self.0.lock().get(tree).copied().unwrap_or_default()
    }

    fn change(&self, name: Name, change: impl FnOnce(&mut OnDisk)) {
        change(self.0.lock().entry(path_of(name)).or_default());
    }

    /// The tree with a path, and the rest of the path; `None` if there is no such tree now.
    async fn find(&self, path: &SitePath) -> Option<(OnDisk, String)> {
        let below =
            |tree: String| Some((path.absolute.strip_prefix(&tree).ok()?.display().to_string(), tree));
        let (rest, tree) = NAMES.into_iter().map(path_of).find_map(below)?;
        let disk = self.get(&tree);
        if let Some(end) = disk.hangs_until.filter(|end| *end > Instant::now()) {
            if disk.is_unmounted {
                return None;
            }
            sleep_until(end).await;
        }
        Some((self.get(&tree), rest))
    }
}

#[async_trait]
impl SiteFiles for SimTrees {
    async fn describe(&self, path: &SitePath) -> hfcache_base::Result<SiteEntry> {
        Ok(match self.find(path).await {
            Some((disk, rest)) if rest.is_empty() => {
                SiteEntry::Directory { is_mount: true, is_empty: disk.version.is_none() }
            }
            Some((disk, rest)) if rest == WEIGHTS.path() => {
                disk.stamp().map_or(SiteEntry::Nothing, SiteEntry::File)
            }
            _ => SiteEntry::Nothing,
        })
    }

    async fn read(
        &self,
        path: &SitePath,
        offset: u64,
        len: usize,
    ) -> hfcache_base::Result<(Bytes, FileStamp)> {
        let (disk, _) = self.find(path).await.ok_or(Kind::NotFound)?;
        let (version, stamp) = disk.version.zip(disk.stamp()).ok_or(Kind::NotFound)?;
        Ok((WEIGHTS.content(version).bytes.iter().skip(offset as usize).take(len).copied().collect(), stamp))
    }
}

/// What the last import of a folder has promised.
struct Folder {
    commit: String,
    version: u8,
    stamp: Option<FileStamp>,
    /// The cluster has had the bytes, and no eviction could count on the tree since.
    is_stored: bool,
}

impl SimSite {
    async fn import_in_place(&self, node: Node, name: Name, disk: OnDisk) -> Result<Option<Folder>> {
        let Some((version, stamp)) = disk.version.zip(disk.stamp()) else { return Ok(None) };
        let (parts, id) =
            (self.node(node).await?, RepoId::new(RepoKind::Model, name.text()).context("a name")?);
        let (path, hash) = (WEIGHTS.path(), &WEIGHTS.content(version).hash);
        let files = vec![RepoFile::of_blob(path.into(), hash.clone(), stamp.size)];
        let commit = folder_commit(&files);
        let tree = Tree::new(files, json!({ "commit": { "title": "Import a folder" } }));
        let addition = json!({
            "commits": [{
                "commit": commit, "tree": tree, "files": [[path, hash]], "absent": [], "left_out": { path: stamp.size },
                "unchecked": 0,
            }],
            "keeps_refs": false, "aliases": [], "continues": false, "claims": {},
            "refs": [["main", commit]],
            "origin": {
                "source": "import", "path": path_of(name), "time": 0, "in_place": { "tree": path_of(name), "path": "" },
            },
            "stamps": { path: [stamp, hash] },
        });
        let root = &user(Who::Root);
        let staged =
            format!("hub/{}/{}", parts.writer.open_inbox(root, 0, &id, None).await?, name.directory());
        parts.mount.make_dir(Who::Root, &staged).await?;
        parts
            .mount
            .write(Who::Root, &format!("{staged}/addition.json"), addition.to_string().as_bytes())
            .await?;
        let outcome = parts.writer.adopt(root, &id, parts.clock.wall(), None).await?;
        ensure!(outcome.stayed.is_empty(), "the branch has not followed the folder: {:?}", outcome.stayed);
        Ok(Some(Folder { commit, version, stamp: Some(stamp), is_stored: false }))
    }

    async fn load_folder(
        &self,
        node: Node,
        interface: Interface,
        name: Name,
        folder: &mut Folder,
    ) -> Result<()> {
        let (parts, disk) = (self.node(node).await?, self.trees.get(&path_of(name)));
        let began = Instant::now();
        let client = Client { hub: &parts.hub, who: Who::Bob, token: "", lock: None };
        match Box::pin(node::load(&client, &parts.mount, None, interface, name, "main", WEIGHTS)).await {
            Ok(report) => {
                ensure!(
                    report.bytes.as_ref() == Some(&WEIGHTS.content(folder.version).bytes),
                    "it gets other bytes"
                );
                folder.is_stored = true;
            }
            Err(error) => {
                ensure!(!folder.is_stored, "the only copy has gone: {error:#}");
                ensure!(disk.version != Some(folder.version), "the tree has the file: {error:#}");
                // A node remembers the failure for a moment.
                sleep(Duration::from_secs(6)).await;
                return Ok(());
            }
        }
        let is_hanging = disk.hangs_until.is_some_and(|end| end > began);
        ensure!(is_hanging || began.elapsed() < HANG / 2, "it has waited for another tree");
        Ok(())
    }

    async fn evict_folder(&self, node: Node, name: Name, folder: &mut Folder) -> Result<()> {
        sleep(2 * UNUSED_FOR).await;
        let (parts, id) =
            (self.node(node).await?, RepoId::new(RepoKind::Model, name.text()).context("a name")?);
        let remover = Remover::Evict { unused_for: UNUSED_FOR, uploads: false };
        let commits = [folder.commit.clone()].into();
        let removed =
            parts.writer.remove(&user(Who::Root), &id, &commits, remover, Some(&parts.gateways)).await?;
        if self.trees.get(&path_of(name)).stamp() == folder.stamp {
            ensure!(removed.kept.is_empty(), "it keeps what the tree has: {:?}", removed.kept);
            folder.is_stored = false;
        }
        Ok(())
    }
}

/// Plays the history of a seed, and prints its steps.
pub async fn play_with_trees(seed: u64, length: usize) -> Result<()> {
    let site = SimSite::found(&[Step(Who::Root, Node::Replica, Name::OrgM, Op::Isolate)]).await?;
    let mut dice = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut folders: BTreeMap<Name, Folder> = BTreeMap::new();
    for _ in 0..length {
        let mut throws = [0; 4];
        dice.fill(&mut throws);
        let [kind, name, node, choice] = throws;
        let (name, node) =
            (NAMES[usize::from(name % 2)], [Node::Replica, Node::Light][usize::from(node % 2)]);
        let say = |what: &str| println!("{what}: {name:?} on {node:?}");
        match (kind % 16, folders.get_mut(&name)) {
            (0 | 1, _) => {
                let version = Some(choice % (VERSIONS + 1)).filter(|version| *version < VERSIONS);
                say(&format!("the file becomes {version:?}"));
                site.trees.change(name, |disk| (disk.version, disk.changes) = (version, disk.changes + 1));
            }
            (2, _) => {
                let is_unmounted = choice % 2 == 0;
                say(if is_unmounted { "the tree is not mounted" } else { "the tree hangs" });
                let end = Some(Instant::now() + HANG);
                site.trees.change(name, |disk| (disk.hangs_until, disk.is_unmounted) = (end, is_unmounted));
            }
            (3, _) => {
                say("power loss");
                site.crash(node).await?;
            }
            (4 | 5, _) | (_, None) => {
                say("import");
                let imported = site.import_in_place(node, name, site.trees.get(&path_of(name))).await?;
                folders.extend(imported.map(|folder| (name, folder)));
                sleep(Duration::from_secs(1)).await;
            }
            (6..=8, Some(folder)) => {
                say("eviction");
                Box::pin(site.evict_folder(node, name, folder)).await?;
            }
            (_, Some(folder)) => {
                let interface = [Interface::Job, Interface::View, Interface::Mount][usize::from(choice % 3)];
                say(&format!("load through {interface:?}"));
                site.load_folder(node, interface, name, folder).await?;
            }
        }
    }
    Ok(())
}
