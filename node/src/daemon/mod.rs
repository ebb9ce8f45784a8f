//! Runs a node: starts and stops its parts in order.
//!
//! ```text
//! start   lock → ports → network → metadata → chunk store → admin socket → session → mount → endpoint → ready
//! stop    mount → dirty files → chunk store → metadata → network → admin socket → lock
//! ```
//!
//! If a guard has kept the mount of the last process, this one continues with it. The same holds for the sockets of
//! the endpoint. If the start takes long, a stand-in is mounted meanwhile, and systemd is told to go on.
//!
//! Stopping begins with the mount, so that nothing new is written while dirty files are saved. A write(2)
//! that has returned is in the file; one that was interrupted has failed for its caller.

mod convert;
mod directory;
pub mod first_start;
pub mod metadata;
pub mod notify;
pub mod outage;
pub mod parts;
pub mod systemd;
pub mod watchdog;
pub mod web;

use crate::data::config::Config;
use crate::data::registry::{RegisteredNode, Registration};
use crate::data::{DataDir, private, superseded};
use crate::hub::port::EndpointPort;
use crate::intercept::certificate;
use crate::mount::guard::{self, FoundMount};
use crate::mount::point;
use crate::process;
use crate::running::stop::{End, Stop};
use crate::socket::{holder, tcp_address};
use crate::startup::{self, Occupied};
use crate::system::RealClock;
use anyhow::{Context, Result, anyhow};
use hfcache_base::limits::Tuning;
use hfcache_base::seam::Clock;
use hfcache_fuse::kernel::mount_method;
use hfcache_net::Identity;
use parking_lot::Mutex;
use parts::Parts;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

/// How long a node may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a node may take to stop after a failure, when waiting longer is unlikely to help.
const BROKEN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for remaining tasks after everything was stopped.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until it is stopped. Returns the exit status.
pub fn run(data: &DataDir, config: Config) -> Result<u8> {
    // After `process::replace`, the process would be named `exe`, and `pgrep hfcache` would miss it.
    let _ = rustix::thread::set_name(c"hfcache");
    superseded::refuse_superseded(data)?;
    data.check_state()?;
    let sockets = holder::take(data);
    let lock = data.lock()?;
    private::start();
    private::close(data.path())?;
    let found = guard::find(data).and_then(|found| found.if_same(&config.mount));
    data.clear_leftovers(config.disks.is_empty(), found.is_some());
    let identity = Identity::load(&data.identity())?;
    mount_method()?;
    let mount = found.is_some().then_some(config.mount.point.as_path());
    let ports: Vec<u16> = sockets.iter().filter_map(tcp_address).map(|address| address.port()).collect();
    startup::check_machine(data, &config, Occupied { running: None, mount, ports: &ports })?;
    if found.is_none() {
        point::check(&config.mount.point)?;
    }
    let identity = convert::as_configured(data, &config, identity)?;
    process::raise_open_files();
    let authority = certificate::prepare(data, &config.hub, RealClock.wall())?;
    // Before waiting for anything, because people run `hfcache status` when a node does not start.
    let registration = Registration::new(RegisteredNode {
        pid: std::process::id(),
        data: data.path().into(),
        mount: config.mount.point.clone(),
        name: config.name.clone(),
        listed_endpoint: EndpointPort::at_start(&config.hub),
        bundle_keys: config.hub.bundle_keys.clone(),
        intercepts: config.hub.intercept,
        authority,
    });
    let registration = Arc::new(Mutex::new(registration));
    config.tuning.tuning(config.light, config.listen.ip())?.choose();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(Tuning::get().threads)
        .thread_name("hfcache")
        .enable_all()
        .build()
        .context("start runtime")?;
    data.record_failure(None);
    let parts = Parts::new(sockets, EndpointPort::new(&config.hub, registration.clone()));
    let result = runtime.block_on(live(data, config, identity, found, parts, registration.clone()));
    // A task that hangs on a disk must not keep the process alive.
    runtime.shutdown_timeout(RUNTIME_TIMEOUT);
    crate::log::log_counts();
    registration.lock().withdraw();
    drop(lock);
    match result? {
        AfterStop::Exit => Ok(0),
        // With the same arguments.
        AfterStop::Restart => Err(process::replace(std::env::args_os().skip(1))),
    }
}

/// What to do after the node has stopped.
enum AfterStop {
    Exit,
    Restart,
}

async fn live(
    data: &DataDir,
    config: Config,
    identity: Identity,
    found: Option<FoundMount>,
    mut parts: Parts,
    registration: Arc<Mutex<Registration>>,
) -> Result<AfterStop> {
    let stop = Stop::default();
    listen_for_signals(&stop)?;
    watchdog::start(Handle::current(), parts.tree.clone(), config.mount.point.clone());
    let started = tokio::select! {
        started = parts.start(data, config, identity, found, registration, &stop) => started,
        _ = stop.wait() => Ok(()),
    };
    let end = match started {
        Ok(()) => stop.wait().await,
        Err(e) => End::Broken(format!("{e:#}")),
    };
    systemd::notify(if matches!(end, End::Restart(_)) { "RELOADING=1" } else { "STOPPING=1" });
    let deadline = match &end {
        End::Wished(reason) => {
            info!(why = reason, "stopping");
            STOP_TIMEOUT
        }
        End::Replaced => {
            info!("stopping; the next process continues with the mount");
            STOP_TIMEOUT
        }
        End::Restart(reason) => {
            warn!(why = reason, "restarting");
            BROKEN_TIMEOUT
        }
        End::Broken(_) => BROKEN_TIMEOUT,
    };
    let continues = matches!(end, End::Replaced | End::Restart(_));
    if continues {
        parts.leave_endpoint(data).await;
    }
    let stopped = tokio::time::timeout(deadline, parts.stop(continues)).await;
    let clean = match stopped {
        Ok(stopped) => stopped.context("stop"),
        Err(_) => Err(anyhow!(
            "the node did not stop within {} s and was killed; all acknowledged data is safe",
            deadline.as_secs()
        )),
    };
    match end {
        // The command prints `reason`.
        End::Broken(reason) => {
            if let Err(e) = clean {
                warn!(error = format!("{e:#}"), "stop after a failure");
            }
            let reason = parts.damage(data).unwrap_or(reason);
            data.record_failure(Some(&reason));
            Err(anyhow!(reason))
        }
        End::Restart(_) => {
            if let Err(e) = clean {
                warn!(error = format!("{e:#}"), "stop before restarting");
            }
            Ok(AfterStop::Restart)
        }
        End::Wished(_) | End::Replaced => {
            clean?;
            info!("stopped");
            Ok(AfterStop::Exit)
        }
    }
}

/// The first signal stops the node cleanly, the second one immediately.
fn listen_for_signals(stop: &Stop) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut replaced = signal(SignalKind::user_defined1()).context("listen for SIGUSR1")?;
    let stop = stop.clone();
    tokio::spawn(async move {
        let mut first = true;
        loop {
            let name = tokio::select! {
                Some(()) = terminate.recv() => "SIGTERM",
                Some(()) = interrupt.recv() => "SIGINT",
                Some(()) = replaced.recv() => {
                    stop.replaced();
                    continue;
                }
                else => return,
            };
            if !std::mem::replace(&mut first, false) {
                warn!(signal = name, "second signal: exiting immediately");
                std::process::exit(130);
            }
            stop.request(name);
        }
    });
    Ok(())
}
