//! A site of real processes and mounts, used through the real `huggingface_hub` and the real commands.
//!
//! ```text
//! this file  the upstream Hub as a server, and looks at the mount
//! requests   what site.py is asked to do for each action
//! site.py    starts the nodes, and acts as each user
//! ```

mod requests;

use crate::listing::{Found, Mounted, list};
use crate::mock_hub::{MockHub, SITE_TOKEN};
use crate::site::{Site, repo_path};
use crate::spec::{Action, Listing, NOTICE, Outcome, Report};
use crate::steps::{
    BY_NAME, File, HEADS, Interface, Name, Node, Op, Step, VERSIONS, Via, Who, git_id, has_gateway,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use futures::stream;
use hfcache_base::meta::Presence;
use hfcache_base::seam::views::PRESENCE;
use hfcache_layout::is_commit;
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::RwLock;
use tokio::time::sleep;

const TOP: &str = "/run/site";
const UPSTREAM_PORT: u16 = 9000;

pub struct RealSite {
    started: Instant,
    hub: Arc<MockHub>,
    jobs: Mutex<BTreeMap<Who, Process>>,
    uploads: Mutex<BTreeMap<Who, Process>>,
    /// The names to look for in directories that have passed over them: all that were ever listed, and all commits.
    names: Mutex<BTreeSet<String>>,
    /// No step runs between a loss and the moment at which the cluster notices it.
    unnoticed_loss: RwLock<()>,
}

/// A process of one user on one node.
struct Process(BufReader<UnixStream>);

impl Process {
    async fn ask(&mut self, request: Value) -> Result<Value> {
        self.0.write_all(format!("{request}\n").as_bytes()).await?;
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        serde_json::from_str::<Result<Value, String>>(&line)?.map_err(|why| anyhow!(why))
    }
}

async fn serve(hub: Arc<MockHub>, listener: TcpListener) {
    while let Ok((connection, _)) = listener.accept().await {
        let hub = hub.clone();
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let (head, body) = hub.answer(request.method(), request.uri().path(), request.headers());
            // A stream may be shorter than its Content-Length says.
            let body = StreamBody::new(stream::iter([Ok::<_, std::io::Error>(Frame::data(body))]));
            std::future::ready(head.body(body))
        });
        tokio::spawn(
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(connection), service),
        );
    }
}

fn in_mount(node: Node, path: &str) -> PathBuf {
    format!("{TOP}/{node:?}/hf/{path}").into()
}

/// If root reads like this, it is no use of a model.
fn read_unnoticed(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::options().read(true).custom_flags(libc::O_NOATIME).open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// `None` if a directory has no such entry.
fn presence(dir: &str, name: &str) -> Option<u8> {
    let mut value = [0];
    rustix::fs::getxattr(in_mount(Node::Replica, dir), format!("{PRESENCE}{name}"), &mut value).ok()?;
    Some(value[0])
}

impl RealSite {
    /// This process must be the first in new namespaces. The nodes end with it.
    pub async fn found(program: &Path, python: &Path, history: &[Step]) -> Result<Self> {
        ensure!(std::process::id() == 1, "a real site needs namespaces of its own");
        let hub = Arc::new(MockHub::default());
        tokio::spawn(serve(hub.clone(), TcpListener::bind(("0.0.0.0", UPSTREAM_PORT)).await?));
        let users =
            Who::ALL.map(|who| json!({ "login": who.login(), "uid": who.uid(), "groups": who.groups() }));
        let mut command = tokio::process::Command::new(python);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HF_HUB_VERBOSITY", "error");
        command
            .env("HF_HUB_DISABLE_PROGRESS_BARS", "1")
            .args(["-c", include_str!("real/site.py")])
            .arg(program);
        command
            .arg(if has_gateway(history) {
                format!("http://127.0.0.1:{UPSTREAM_PORT}")
            } else {
                String::new()
            })
            .arg(SITE_TOKEN)
            .arg(json!(users).to_string());
        let output = command.stdout(Stdio::piped()).spawn()?.stdout.context("open its output")?;
        let ready = BufReader::new(output).lines().next_line().await?;
        ensure!(ready.is_some(), "the nodes do not start");
        let (jobs, uploads, unnoticed_loss) = Default::default();
        let hashes =
            File::ALL.map(|file| (0..VERSIONS).map(move |version| file.content(version).hash.clone()));
        let names = hashes.into_iter().flatten().chain(Name::ALL.map(Name::directory));
        let names = Mutex::new(names.chain(["main", BY_NAME].map(String::from)).collect());
        Ok(Self { started: Instant::now(), hub, jobs, uploads, names, unnoticed_loss })
    }

    async fn process(&self, who: Who, node: Node) -> Result<Process> {
        let mut socket = UnixStream::connect(format!("{TOP}/socket")).await?;
        let user = json!({
            "uid": who.uid(), "groups": who.groups(), "node": node, "token": self.hub.token(who),
            "is_logged_in": who.is_logged_in(),
        });
        socket.write_all(format!("{user}\n").as_bytes()).await?;
        Ok(Process(BufReader::new(socket)))
    }

    async fn may(&self, who: Who, node: Node, path: &str, is_directory: bool) -> Result<bool> {
        let request = json!(["may", { "path": path, "is_directory": is_directory }]);
        Ok(self.process(who, node).await?.ask(request).await? == true)
    }

    async fn try_to(&self, action: &Action) -> Result<Report> {
        let Action { who, node, op, .. } = action;
        let published = git_id(action.title.as_bytes());
        if matches!(op, Op::Publish(_) | Op::Import(_)) {
            self.names.lock().extend([format!("{published}.json"), published]);
        }
        if let Op::Lose(_) = op {
            let _alone = self.unnoticed_loss.write().await;
            self.process(*who, *node).await?.ask(requests::loss(action)).await?;
        }
        let _noticed = self.unnoticed_loss.read().await;
        let mut process = match op {
            _ if op.is_upstream() || *op == Op::Isolate => {
                self.hub.change(action);
                return Ok(Report::default());
            }
            Op::Wait(seconds) => {
                sleep(Duration::from_secs(*seconds)).await;
                return Ok(Report::default());
            }
            Op::Close => self.jobs.lock().remove(who).context("find the job")?,
            Op::Commit(_, _, Via::Sent) => self.uploads.lock().remove(who).context("find the upload")?,
            _ if op.is_setting() || *op == Op::Compress => self.process(Who::Root, Node::Replica).await?,
            _ => self.process(*who, *node).await?,
        };
        let reply = process.ask(requests::request(action)?).await?;
        match op {
            Op::Open(..) => drop(self.jobs.lock().insert(*who, process)),
            Op::Send(_) => drop(self.uploads.lock().insert(*who, process)),
            _ => {}
        }
        // If the client is given a commit and finds the file, it opens that without asking the endpoint.
        let may_only_open = matches!(op, Op::Load(_, _, Interface::Job)) && is_commit(&action.revision);
        if may_only_open
            || matches!(op, Op::Open(..) | Op::Policy(_) | Op::Compress | Op::Deny(..) | Op::Reinstate)
            || matches!(op, Op::Look(..))
        {
            sleep(NOTICE).await;
        }
        Ok(requests::report(op, &reply))
    }
}

#[async_trait(?Send)]
impl Mounted for RealSite {
    async fn entries(&self, path: &str) -> Result<Vec<(String, Found)>> {
        let entries = match std::fs::read_dir(in_mount(Node::Replica, path)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = BTreeSet::new();
        for entry in entries {
            names.insert(entry?.file_name().to_string_lossy().into_owned());
        }
        self.names.lock().extend(names.iter().cloned());
        if path.split('/').nth(2).is_none_or(|part| part == "refs")
            || path.trim_end_matches('/').matches('/').count() == 2
        {
            names.extend(self.names.lock().iter().filter(|name| presence(path, name).is_some()).cloned());
        }
        let describe = |name: String| {
            let place = in_mount(Node::Replica, path).join(&name);
            let found = match place.symlink_metadata() {
                Ok(about) if about.is_dir() => Found::Directory,
                Ok(about) if about.is_symlink() => Found::Link(place.read_link()?.display().to_string()),
                // That includes an absent file which nothing could bring.
                _ => Found::File,
            };
            Ok((name, found))
        };
        names.into_iter().map(describe).collect()
    }

    async fn is_absent(&self, path: &str) -> Result<bool> {
        let (dir, name) = path.rsplit_once('/').context("it has no directory")?;
        Ok(presence(dir, name).is_some_and(|presence| presence != Presence::Present as u8))
    }

    async fn text(&self, path: &str) -> Result<String> {
        Ok(String::from_utf8(read_unnoticed(&in_mount(Node::Replica, path))?)?)
    }

    async fn mode(&self, path: &str) -> Result<u32> {
        Ok(std::fs::metadata(in_mount(Node::Replica, path))?.mode())
    }

    async fn readers(&self, path: &str, is_directory: bool) -> Result<BTreeSet<Who>> {
        let mut readers = BTreeSet::new();
        for who in Who::ALL {
            readers.extend(self.may(who, Node::Replica, path, is_directory).await?.then_some(who));
        }
        Ok(readers)
    }
}

#[async_trait(?Send)]
impl Site for RealSite {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// The client sends no commit that changes nothing, and without a removal, `trash restore` takes single files.
    /// `evict` cannot name a commit. A transfer of a file this small does not stay open. Root is only known at the address for jobs, because it could
    /// be a proxy. The tests of upgrades use the real programs of earlier releases. A disk only returns with a restart. A lock file needs a new process, and
    /// an import that leaves out a denied file reports a failure.
    fn can(&self, Action { who, op, is_exact, .. }: &Action, changes_nothing: bool) -> bool {
        let is_unknown = *who == Who::Root
            && matches!(op, Op::Load(_, _, Interface::Endpoint | Interface::Range | Interface::Pull));
        !changes_nothing
            && !is_unknown
            && !matches!(op, Op::Lock(_) | Op::Deny(_, Some(_)) | Op::Directory(_))
            && (*is_exact || !matches!(op, Op::Evict(_)))
            && !matches!(op, Op::Open(_, _, Interface::Endpoint) | Op::Slow | Op::Upgrade | Op::Reconnect)
    }

    async fn perform(&self, action: &Action) -> Outcome {
        self.try_to(action).await.map_or_else(|e| Outcome::Refused(format!("{e:#}")), Outcome::Done)
    }

    async fn crash(&self, _: Node) -> Result<()> {
        bail!("only simulated machines lose power")
    }

    async fn cut_off(&self) -> Result<()> {
        bail!("only a simulated network can be cut")
    }

    async fn kill_gateway(&self, _: usize) -> Result<()> {
        bail!("only a simulated site has two gateways")
    }

    fn mute_gateways(&self, _: Duration) -> Result<()> {
        bail!("only a simulated network holds calls back")
    }

    async fn list(&self, name: Name) -> Result<Listing> {
        list(self, name).await
    }

    /// A real read would be a use. So the kernel says whether the user may, and root reads for them.
    async fn peek(
        &self,
        (who, node, interface): (Who, Node, Interface),
        name: Name,
        revision: &str,
        file: File,
    ) -> Result<Option<u8>> {
        let stored = repo_path(Who::Root, Interface::Mount, name);
        let read = |name: &str| read_unnoticed(&in_mount(node, &format!("{stored}/refs/{name}")));
        let named = read(revision).or_else(|_| read(revision.trim_start_matches(HEADS)));
        let commit = named.map_or_else(|_| Ok(revision.to_owned()), String::from_utf8)?;
        let path = |repo: &str| format!("{repo}/snapshots/{commit}/{}", file.path());
        let interface = if interface == Interface::View { interface } else { Interface::Mount };
        if !self.may(who, node, &path(&repo_path(who, interface, name)), false).await? {
            return Ok(None);
        }
        let bytes = read_unnoticed(&in_mount(node, &path(&stored)))?;
        (0..VERSIONS)
            .find(|version| bytes == file.content(*version).bytes)
            .context("the bytes are wrong")
            .map(Some)
    }

    async fn paid(&self) -> Result<BTreeMap<Who, u64>> {
        let mut root = self.process(Who::Root, Node::Replica).await?;
        let mut paid = BTreeMap::new();
        for who in Who::ALL {
            let quota = root.ask(requests::command(&["quota", "get", "--uid", who.login()])).await?;
            paid.insert(who, quota["bytes"]["used"].as_u64().context("the usage is missing")?);
        }
        Ok(paid)
    }

    async fn used(&self) -> Result<u64> {
        let mut root = self.process(Who::Root, Node::Replica).await?;
        let quota = root.ask(requests::command(&["quota", "get", "MOUNT/hub"])).await?;
        quota["bytes"]["used"].as_u64().context("the usage is missing")
    }
}
