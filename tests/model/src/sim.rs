//! A site on the simulator's machines and clock, with the real code of consensus, storage, files, views,
//! endpoint, gateway and eviction.
//!
//! ```text
//! this file  the cluster, and who performs which action
//! client     the requests of `huggingface_hub`
//! commands   what a node does for commands
//! node       wires the parts, as a node does
//! open_files asks the other nodes what they have open
//! mount      stands in for the kernel
//! tree       directories that were imported in place, with histories of their own
//! ```

mod client;
mod commands;
mod mount;
mod node;
mod open_files;
pub mod tree;

use crate::listing::{Found, Mounted, list};
use crate::mock_hub::{MockHub, SLOWNESS};
use crate::site::{Site, repo_path, written_path};
use crate::spec::{Action, Listing, NOTICE, Outcome, Report, UNUSED_FOR};
use crate::steps::{CURATORS, File, Interface, Name, Node, Op, Step, VERSIONS, Way, Who, has_gateway};
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use client::{Client, Upload};
use hfcache_base::InodeId;
use hfcache_base::meta::{self, Limit, NewNode, Subject, Trashed};
use hfcache_base::seam::ServiceId;
use hfcache_base::seam::views::NOTES;
use hfcache_files::Caller;
use hfcache_gateway::HubBody;
use hfcache_layout::{Evictable, ManagedSettings, SiteRules};
use hfcache_sim::world::World;
use hfcache_storage::CompressOrder;
use http_body_util::BodyExt;
use mount::OpenFile;
use node::{Accounts, Parts};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A light member needs this long to find a replica again.
const RECOVERY: Duration = Duration::from_secs(20);
/// The attributes that the first releases did not write.
const NEW_ATTRIBUTES: [&str; 4] = ["record", "answer", "redirect", "standing"];

pub struct SimSite {
    world: Arc<World>,
    hub: Arc<MockHub>,
    has_gateway: bool,
    trees: Arc<tree::SimTrees>,
    accounts: Arc<Accounts>,
    settings: Mutex<ManagedSettings>,
    nodes: Mutex<BTreeMap<usize, Arc<Parts>>>,
    jobs: Mutex<BTreeMap<Who, (Arc<Parts>, Job)>>,
    uploads: Mutex<BTreeMap<Who, Upload>>,
}

enum Job {
    File(OpenFile),
    Transfer(HubBody),
}

impl SimSite {
    /// A site that fits this history.
    pub async fn found(history: &[Step]) -> Result<Self> {
        let has_two_gateways = history.iter().any(|step| matches!(step.3, Op::Kill(..)));
        let world = World::found(1, (if has_two_gateways { 3 } else { 1 }, 1), false).await?;
        let first = world.machines[0].running().context("start the replica")?;
        for (name, mode) in [("hub", 0o755), ("assets", 0o1777)] {
            first
                .files
                .make(Caller::default(), InodeId::ROOT, name.as_bytes(), NewNode::Directory, mode)
                .await?;
        }
        first.meta.commit(meta::Op::SetTrash { retention: 7 * 86_400 }).await?;
        let settings = ManagedSettings {
            curators: Some(CURATORS),
            unused_for_seconds: UNUSED_FOR.as_secs(),
            ..ManagedSettings::default()
        };
        let site = Self {
            settings: Mutex::new(settings.clone()),
            world,
            hub: Arc::default(),
            trees: Arc::default(),
            has_gateway: has_gateway(history),
            accounts: Arc::default(),
            nodes: Mutex::default(),
            jobs: Mutex::default(),
            uploads: Mutex::default(),
        };
        site.node(Node::Replica).await?.writer.put_settings(&settings).await?;
        site.start_all().await?;
        // The gateway registers.
        sleep(Duration::from_secs(1)).await;
        Ok(site)
    }

    /// The replica is the first, and the light member the last.
    fn machine_of(&self, node: Node) -> usize {
        if node == Node::Replica { 0 } else { self.world.machines.len() - 1 }
    }

    async fn node(&self, node: Node) -> Result<Arc<Parts>> {
        self.parts(self.machine_of(node)).await
    }

    async fn start_all(&self) -> Result<()> {
        for at in 0..self.world.machines.len() {
            self.parts(at).await?;
        }
        Ok(())
    }

    /// Waits until a machine runs.
    async fn parts(&self, at: usize) -> Result<Arc<Parts>> {
        let machine = &self.world.machines[at];
        let is_gateway =
            self.has_gateway && !machine.id.is_light() && (at > 0 || self.world.machines.len() == 2);
        for _ in 0..1_000 {
            if let Some(parts) = self.nodes.lock().get(&at).filter(|parts| parts.running.power.is_on()) {
                return Ok(parts.clone());
            }
            match machine.running() {
                Some(running) => {
                    let trees = if machine.id.is_light() { Arc::default() } else { self.trees.clone() };
                    let parts = Parts::start(
                        machine,
                        running,
                        is_gateway.then_some(&self.hub),
                        trees,
                        &self.accounts,
                    )?;
                    self.nodes.lock().insert(at, parts);
                }
                None => sleep(Duration::from_millis(100)).await,
            }
        }
        bail!("machine {at} does not start")
    }

    /// Their endpoints and gateways only come back after `away`.
    async fn restart(&self, machines: Range<usize>, away: Duration, lose_power: bool) -> Result<()> {
        self.world.machines.iter().for_each(|machine| machine.is_away(away + RECOVERY));
        machines.clone().for_each(|at| self.world.restart(&self.world.machines[at], lose_power));
        sleep(away).await;
        for at in machines {
            self.parts(at).await?;
        }
        sleep(RECOVERY).await;
        self.start_all().await?;
        self.world.first_wrong().map_or(Ok(()), |wrong| bail!(wrong))
    }

    async fn trash(&self) -> Result<Vec<Trashed>> {
        Ok(self.node(Node::Replica).await?.running.meta.read_known(|view| view.trash(None, 100_000)).await?)
    }

    /// Removes the new attributes everywhere, also in the trash, and restarts all nodes.
    async fn upgrade(&self) -> Result<()> {
        let parts = self.node(Node::Replica).await?;
        let (files, mount) = (&parts.running.files, &parts.observer.stored);
        let top = mount.find(Who::Root, "hub").await?.ino;
        let mut inodes = Vec::from_iter(self.trash().await?.iter().map(|entry| entry.attr.ino));
        let mut todo = vec![("hub".to_owned(), top)];
        while let Some((path, dir)) = todo.pop() {
            inodes.push(dir);
            for (name, found) in mount.entries(&path).await? {
                // Eviction may just have taken it.
                let Ok(entry) = files.lookup(dir, name.as_bytes()).await else { continue };
                match found {
                    Found::Directory if name == "blobs" || name == NOTES => {}
                    Found::Directory => todo.push((format!("{path}/{name}"), entry.attr.ino)),
                    _ => inodes.push(entry.attr.ino),
                }
            }
        }
        let is_new = |name: &Vec<u8>| {
            NEW_ATTRIBUTES.iter().any(|new| *name == format!("trusted.hfcache.{new}").as_bytes())
        };
        for ino in inodes {
            for name in files.xattrs(Caller::default(), ino).await.into_iter().flatten().filter(is_new) {
                parts.running.meta.commit(meta::Op::RemoveXattr { ino, name }).await?;
            }
        }
        self.restart(0..self.world.machines.len(), Duration::ZERO, false).await
    }

    async fn set_quota(&self, subject: Subject, files: Option<u64>) -> Result<()> {
        let limit = Limit { bytes: files.map(crate::steps::room_for), inodes: None };
        self.node(Node::Replica).await?.running.meta.commit(meta::Op::SetQuota { subject, limit }).await?;
        Ok(())
    }

    async fn set(&self, parts: &Parts, change: impl FnOnce(&mut ManagedSettings)) -> Result<()> {
        change(&mut self.settings.lock());
        let settings = self.settings.lock().clone();
        parts.writer.put_settings(&settings).await?;
        // Nodes remember the settings for a second, and refusals for two.
        sleep(NOTICE).await;
        Ok(())
    }

    async fn try_to(&self, parts: &Arc<Parts>, action: &Action) -> Result<Report> {
        let Action { who, name, op, revision, .. } = action;
        let client = Client { hub: &parts.hub, who: *who, token: &self.hub.token(*who), lock: None };
        match op {
            Op::Load(_, file, interface) => {
                let folder = if *interface == Interface::Path(Way::Folder) {
                    parts.make_folder(action).await
                } else {
                    Ok(())
                };
                let loaded = match &action.locked {
                    Some(locked) => parts.load_locked(client, locked, *name, *file).await,
                    None => node::load(&client, &parts.mount, None, *interface, *name, revision, *file).await,
                };
                let loaded =
                    loaded.map_err(|error| folder.err().into_iter().fold(error, anyhow::Error::context));
                // What goes on in the background belongs to this step.
                if self.has_gateway && interface.way().is_none() && self.hub.is_slow() {
                    sleep(2 * SLOWNESS).await;
                }
                return loaded;
            }
            Op::Look(_, file) => {
                let snapshot = format!("{}/snapshots/{revision}", repo_path(*who, Interface::Mount, *name));
                parts.mount.entries(&snapshot).await?;
                let size = parts.mount.find(*who, &format!("{snapshot}/{}", file.path())).await?.size;
                // A download would have ended by then.
                sleep(Duration::from_secs(1)).await;
                return Ok(Report { size: Some(size), ..Report::default() });
            }
            Op::Open(_, file, Interface::Endpoint) => {
                let body = client.download(*name, revision, *file, Interface::Endpoint).await?.1;
                self.jobs.lock().insert(*who, (parts.clone(), Job::Transfer(body)));
            }
            Op::Open(_, file, interface) => {
                let path =
                    format!("{}/snapshots/{revision}/{}", repo_path(*who, *interface, *name), file.path());
                let open = parts.mount.open(*who, &path).await?;
                self.jobs.lock().insert(*who, (parts.clone(), Job::File(open)));
                sleep(NOTICE).await;
            }
            Op::Close => {
                let (parts, job) = self.jobs.lock().remove(who).context("find the job")?;
                anyhow::ensure!(parts.running.power.is_on(), "its node has restarted");
                let bytes = match job {
                    Job::File(open) => parts.mount.read_and_close(open).await?,
                    Job::Transfer(body) => {
                        body.collect().await.map_err(|e| anyhow::anyhow!("{e}"))?.to_bytes().into()
                    }
                };
                return Ok(Report { bytes: Some(bytes), ..Report::default() });
            }
            Op::Write(place) => {
                let path = written_path(action, *place);
                parts.mount.write(*who, &path, &File::Weights.content(0).bytes).await?;
                return Ok(Report { bytes: parts.mount.read(*who, &path).await.ok(), ..Report::default() });
            }
            Op::Send(_) => {
                let upload = client.send_parts(action).await?;
                self.uploads.lock().insert(*who, upload);
            }
            Op::Commit(_, _, crate::steps::Via::Sent) => {
                let upload = self.uploads.lock().remove(who).context("find the upload")?;
                client.join_parts(upload).await?;
                return client.call(action).await;
            }
            _ if op.is_upstream() => self.hub.change(action),
            Op::Quota(files) => {
                let subject = Subject::User(who.uid());
                self.set_quota(subject, *files).await?;
            }
            Op::Capacity(files) => {
                let subject = Subject::Tree(parts.mount.find(Who::Root, "hub").await?.ino);
                self.set_quota(subject, *files).await?;
            }
            Op::Policy(policy) => {
                let all = [Evictable::Nothing, Evictable::Downloads, Evictable::Imports, Evictable::All];
                self.set(parts, |settings| settings.evict = all[*policy as usize]).await?;
            }
            Op::Deny(name, file) => {
                let deny = name.iter().map(|name| name.text().to_owned()).collect();
                let deny_files = file.iter().map(|file| file.path().replace('[', "[[]")).collect();
                self.set(parts, |settings| {
                    settings.rules = SiteRules { deny, deny_files, ..SiteRules::default() }
                })
                .await?;
            }
            Op::Compress => {
                self.node(Node::Replica).await?.running.store.compress(CompressOrder::Start)?;
                sleep(Duration::from_secs(2)).await;
            }
            Op::Directory(is_there) => self.accounts.set_away(!is_there),
            Op::Isolate | Op::Lock(_) => {}
            Op::Wait(seconds) => sleep(Duration::from_secs(*seconds)).await,
            _ if op.is_command() => return parts.command(action).await,
            _ => return client.call(action).await,
        }
        Ok(Report::default())
    }
}

#[async_trait(?Send)]
impl Site for SimSite {
    fn now(&self) -> Duration {
        self.world.elapsed()
    }

    /// Bundles need a real file system.
    fn can(&self, action: &Action, _: bool) -> bool {
        action.op != Op::Recover
    }

    async fn perform(&self, action: &Action) -> Outcome {
        let performed = async {
            if action.op == Op::Upgrade {
                return self.upgrade().await.map(|()| Report::default());
            }
            let parts = self.node(action.node).await?;
            parts
                .running
                .power
                .run(Box::pin(self.try_to(&parts, action)))
                .await
                .context("the node has lost power")?
        };
        performed.await.map_or_else(|e| Outcome::Refused(format!("{e:#}")), Outcome::Done)
    }

    async fn crash(&self, node: Node) -> Result<()> {
        let at = self.machine_of(node);
        self.world.wires.heal();
        self.restart(at..at + 1, Duration::ZERO, true).await
    }

    async fn cut_off(&self) -> Result<()> {
        sleep(2 * node::HEAR_INTERVAL).await;
        let machines = &self.world.machines;
        machines.iter().for_each(|machine| machine.is_away(4 * RECOVERY));
        self.world
            .wires
            .isolate(machines[self.machine_of(Node::Light)].id, machines.iter().map(|other| other.id));
        self.node(Node::Light).await?.running.files.outage().await;
        Ok(())
    }

    async fn kill_gateway(&self, which: usize) -> Result<()> {
        self.restart(1 + which..2 + which, client::TIMEOUT, true).await
    }

    fn mute_gateways(&self, time: Duration) -> Result<()> {
        let wires = Arc::clone(&self.world.wires);
        self.world.machines.iter().for_each(|machine| wires.script.hold(ServiceId::Hub, machine.id));
        tokio::spawn(async move {
            sleep(time).await;
            wires.script.let_go();
        });
        Ok(())
    }

    async fn list(&self, name: Name) -> Result<Listing> {
        let listing = list(&self.node(Node::Replica).await?.observer.stored, name).await?;
        let content = |entry: &Trashed| {
            let name = str::from_utf8(&entry.path).ok()?.split_once("/blobs/")?.1;
            File::with_hash(name.trim_end_matches(".evicted")).filter(|_| !entry.attr.is_absent())
        };
        Ok(Listing { trash: Some(self.trash().await?.iter().filter_map(content).collect()), ..listing })
    }

    async fn peek(
        &self,
        (who, node, interface): (Who, Node, Interface),
        name: Name,
        revision: &str,
        file: File,
    ) -> Result<Option<u8>> {
        let observer = &self.node(node).await?.observer;
        let client = Client { hub: &observer.hub, who, token: "", lock: None };
        let Ok(read) = node::load(&client, &observer.mount, None, interface, name, revision, file).await
        else {
            return Ok(None);
        };
        let commit = read.commit.as_deref().unwrap_or(revision);
        let files = Vec::from_iter(File::ALL.iter().filter_map(|file| file.path().split('/').next()));
        for repo in [repo_path(who, interface, name), format!("hub/.by-name/{}", name.directory())] {
            let snapshots = format!("{repo}/snapshots");
            for (dir, expected) in [(format!("{snapshots}/{commit}"), &files[..]), (snapshots, &[commit])] {
                if let Ok(Some(name)) = observer.mount.disagreement(who, &dir, expected).await {
                    anyhow::bail!("the listing and a lookup of {dir} disagree about {name}");
                }
            }
        }
        let version =
            (0..VERSIONS).find(|version| read.bytes.as_ref() == Some(&file.content(*version).bytes));
        version.context("the bytes are wrong").map(Some)
    }

    async fn paid(&self) -> Result<BTreeMap<Who, u64>> {
        let meta = &self.node(Node::Replica).await?.running.meta;
        let of = |view: &dyn hfcache_base::seam::MetaView| {
            Who::ALL.into_iter().map(|who| Ok((who, view.usage(Subject::User(who.uid()))?.bytes))).collect()
        };
        Ok(meta.read_known(of).await?)
    }

    async fn used(&self) -> Result<u64> {
        let parts = self.node(Node::Replica).await?;
        let top = Subject::Tree(parts.observer.mount.find(Who::Root, "hub").await?.ino);
        Ok(parts.running.meta.read_known(move |view| view.usage(top)).await?.bytes)
    }
}
