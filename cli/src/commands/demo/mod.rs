//! The three-node demo, with real processes, real mounts and a real SIGKILL.
//!
//! The steps run on the main thread, because a node started `--with-parent` stops when the thread that
//! started it ends. A second thread waits for signals and cleans up.

pub mod cache;
pub mod cluster;
pub mod hub;
pub mod load;
pub mod model;
pub mod show;

use super::prelude::*;
use anyhow::ensure;
use cache::Manifest;
use cluster::{Cluster, NODES};
use hfcache_base::seam::Rng;
use hfcache_fuse::kernel::mount_method;
use hfcache_node::data::config::absolute;
use hfcache_node::system::RealRng;
use show::Show;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long to wait for the cluster to start or recover.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Disk space needed per byte of the cache, for shards and local copies on three nodes.
const SPACE_FACTOR: u64 = 6;

#[derive(Debug, Args)]
#[command(
    after_help = "Three nodes share a Hugging Face cache. Node 2 is killed, all files are read again, and node 2 \
    recovers. If Python has transformers and torch, they then load the model there. Takes less than a minute and cleans up after itself. Needs /dev/fuse, and root or fusermount3.\n\n\
    EXAMPLES:\n  \
    hfcache demo\n  \
    hfcache demo --from ~/.cache/huggingface/hub --keep"
)]
pub struct Demo {
    /// Hugging Face cache to copy in (the directory with models--*) [default: a small generated one]
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Leave the cluster running and print how to use and stop it
    #[arg(long)]
    keep: bool,
    /// New or empty directory for data and mounts [default: a new one in $TMPDIR]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Demo {
    pub fn run(self) -> Result<u8> {
        mount_method().context("the demo cannot mount file systems here")?;
        let source = self.from.as_deref().map(cache::find).transpose()?;
        let dir = make_dir(self.dir.as_deref())?;
        let cluster = Arc::new(Cluster::new(dir.clone(), self.keep)?);
        clean_up_on_signal(cluster.clone())?;
        let show = Show::new();
        show.line(&format!("hfcache {}: three nodes in {}", env!("CARGO_PKG_VERSION"), dir.display()));
        match story(&cluster, source, &show) {
            Ok(()) if self.keep => {
                cluster.release();
                how_to_use(&cluster, &show);
                Ok(0)
            }
            Ok(()) => {
                let step = show.step("stop the nodes and clean up");
                cluster.clean_up()?;
                step.done("");
                show.total();
                Ok(0)
            }
            // A signal stopped the nodes. Wait for its thread to exit the process.
            Err(_) if cluster.interrupted.load(Ordering::SeqCst) => loop {
                std::thread::park();
            },
            Err(e) => {
                for (node, tail) in cluster.log_tails() {
                    show.line(&format!("--- last log lines of node {node}:\n{tail}"));
                }
                Err(match cluster.clean_up() {
                    Ok(()) => e.context("the demo failed (everything was cleaned up)"),
                    Err(left) => e.context(format!("the demo failed, and cleaning up failed too ({left:#})")),
                })
            }
        }
    }
}

fn make_dir(wanted: Option<&Path>) -> Result<PathBuf> {
    let dir = match wanted {
        Some(dir) => absolute(dir)?,
        None => {
            std::env::temp_dir().join(format!("hfcache-demo-{:08x}", RealRng::default().next_u64() as u32))
        }
    };
    if let Ok(mut entries) = std::fs::read_dir(&dir) {
        ensure!(
            entries.next().is_none(),
            "{} is not empty; choose another directory with --dir",
            dir.display()
        );
    }
    // Accessible to other users, who may use the mounts in it.
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(&dir)
        .with_context(|| format!("create {}", dir.display()))?;
    Ok(dir)
}

/// When a signal arrives, the main thread may be blocked in a file system that does not respond. So this
/// thread does not wait for it but stops the nodes, which also ends all blocked calls.
fn clean_up_on_signal(cluster: Arc<Cluster>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = {
        use tokio::signal::unix::{SignalKind, signal};
        let _inside = runtime.enter();
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal)
    };
    let mut signals = signals.into_iter().collect::<std::io::Result<Vec<_>>>().context("wait for signals")?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            let waits = signals.iter_mut().map(|s| Box::pin(s.recv()));
            futures::future::select_all(waits).await;
        });
        cluster.interrupted.store(true, Ordering::SeqCst);
        eprintln!("\nhfcache: stopping and cleaning up");
        if let Err(e) = cluster.clean_up() {
            eprintln!("hfcache: clean up: {e:#}");
        }
        std::process::exit(130);
    })?;
    Ok(())
}

fn story(cluster: &Cluster, source: Option<PathBuf>, show: &Show) -> Result<()> {
    let step = show.step("create a cluster and add two nodes");
    cluster.init()?;
    cluster.start(0, TIMEOUT)?;
    let token = cluster.token()?;
    for node in 1..NODES {
        cluster.join(node, &token)?;
        cluster.start(node, TIMEOUT)?;
    }
    let status = cluster.wait_healthy(NODES, TIMEOUT)?;
    step.done(&format!(
        "new data is stored as {} and survives the loss of any node",
        status.redundancy.scheme
    ));

    // Somebody's own cache may be too large to store it twice more.
    let is_generated = source.is_none();
    let step = show.step(if is_generated {
        "generate a small model: safetensors, tokenizer, config"
    } else {
        "hash your cache"
    });
    let source = source.map_or_else(|| model::generate(&cluster.dir().join("source")), Ok)?;
    let manifest = Manifest::of(&source, &step)?;
    step.done(&format!("{} in {} files", bytes(manifest.bytes()), manifest.files()));
    enough_space(cluster.dir(), manifest.bytes())?;

    let step = show.step("import it into the managed cache on node 1");
    let start = Instant::now();
    cluster.import(0, &source, is_generated)?;
    step.done(&rate(manifest.bytes(), start));
    for node in 1..NODES {
        let step = show.step(&format!("read it on node {} and verify all hashes", node + 1));
        let start = Instant::now();
        manifest.verify(&cluster.hub(node), &step)?;
        step.done(&rate(manifest.bytes(), start));
    }

    if is_generated {
        hub::upload_and_download(cluster, show, &source)?;
    }

    let step = show.step("kill node 2 (SIGKILL), read everything on node 3");
    cluster.kill(1)?;
    let start = Instant::now();
    manifest.verify(&cluster.hub(2), &step)?;
    step.done(&rate(manifest.bytes(), start));

    let step = show.step("import on node 1 while node 2 is down, read it on node 3");
    let fresh = model::generate_update(&cluster.dir().join("update"))?;
    let update = Manifest::of(&fresh, &step)?;
    cluster.import(0, &fresh, true)?;
    update.verify(&cluster.hub(2), &step)?;
    step.done(&format!("{}, all hashes match", bytes(update.bytes())));

    let step = show.step("restart node 2 and wait until it has caught up");
    cluster.start(1, TIMEOUT)?;
    cluster.wait_healthy(NODES, TIMEOUT)?;
    step.done("healthy, full redundancy");
    let step = show.step("read everything on node 2");
    manifest.verify(&cluster.hub(1), &step)?;
    update.verify(&cluster.hub(1), &step)?;
    step.done("all hashes match");

    if is_generated {
        load::by_name(cluster, show, 1, &source)?;
    }
    Ok(())
}

fn rate(bytes_moved: u64, start: Instant) -> String {
    let seconds = start.elapsed().as_secs_f64().max(1e-6);
    format!("{} at {}/s", bytes(bytes_moved), bytes((bytes_moved as f64 / seconds) as u64))
}

fn enough_space(dir: &Path, size: u64) -> Result<()> {
    let stat = rustix::fs::statvfs(dir).with_context(|| format!("check free space in {}", dir.display()))?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let needed = size.saturating_mul(SPACE_FACTOR);
    if free < needed {
        bail!(
            "{} has {} free, but three nodes with this cache need about {}; choose a larger disk with --dir",
            dir.display(),
            bytes(free),
            bytes(needed)
        );
    }
    Ok(())
}

fn how_to_use(cluster: &Cluster, show: &Show) {
    let exe = cluster.program().display().to_string();
    show.total();
    show.line("\nThe cluster is still running. These mounts all show the same files:");
    for node in 0..NODES {
        show.line(&format!("  {}", cluster.mount(node).display()));
    }
    show.line("\nUse it:");
    show.line(&format!("  eval \"$({exe} env --mount {})\"", cluster.mount(0).display()));
    show.line(&format!("  {exe} status --data {}", cluster.data(0).path().display()));
    show.line("\nStop it and remove everything:");
    let pids: Vec<String> = cluster.pids().iter().map(u32::to_string).collect();
    show.line(&format!(
        "  kill {0}; while kill -0 {0} 2>/dev/null; do sleep 0.2; done; rm -r {1}",
        pids.join(" "),
        cluster.dir().display()
    ));
}
