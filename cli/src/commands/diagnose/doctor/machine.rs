//! Checks kernel, FUSE, processor, limits and memory.

use super::{Finding, Level, PASSTHROUGH};
use hfcache_fuse::kernel::fusermount::user_allow_other;
use hfcache_fuse::kernel::{Features, MountMethod, MountOptions, mount_method, probe};
use hfcache_node::system::memory;
use hfcache_node::units::bytes;
use rustix::process::{Resource, getrlimit};

/// The limit on descriptors that a busy node needs for its open files, local copies, shards and connections.
const FILES_WANTED: u64 = 65_536;
const FILES_NEEDED: u64 = 1_024;
const MEMORY_WANTED: u64 = 1 << 30;

pub(super) fn examine() -> Vec<Finding> {
    let mut found = kernel();
    let setting = |name: &str| std::fs::read_to_string(format!("/proc/sys/fs/fuse/{name}")).ok();
    found.push(request_timeouts(setting));
    let instructions = hfcache_storage::Instructions::best().name();
    found.extend([
        Finding::ok("processor", format!("erasure coding uses {instructions} instructions")),
        open_files(),
        memory(),
    ]);
    found
}

fn offered() -> anyhow::Result<Features> {
    let point = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let options = hfcache_node::mount::default_options(point.path(), runtime.handle().clone());
    Ok(probe(&MountOptions { allow_other: false, ..options })?)
}

fn kernel() -> Vec<Finding> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let fuse = fuse();
    if fuse.level == Level::Fail {
        return vec![
            Finding::warn("kernel", release, "its features can be checked once FUSE is usable"),
            fuse,
        ];
    }
    match offered() {
        Ok(offered) => {
            let kernel = Finding::ok("kernel", format!("{release}, with FUSE 7.{}", offered.protocol));
            [kernel, fuse]
                .into_iter()
                .chain(features(offered, rustix::process::geteuid().is_root()))
                .collect()
        }
        Err(e) => vec![Finding::fail("kernel", release, format!("{e:#}")), fuse],
    }
}

/// Says what each missing feature costs.
fn features(offered: Features, is_root: bool) -> [Finding; 5] {
    let feature = |check, is_there, can: &str, since: &str, cost: &str| {
        if is_there {
            Finding::ok(check, format!("this kernel can {can}"))
        } else {
            Finding::warn(check, format!("this kernel cannot {can} (Linux {since} can)"), cost)
        }
    };
    let slower = "models are read through the node and take twice the page cache";
    [
        if offered.passthrough && !is_root {
            Finding::warn(
                PASSTHROUGH,
                "this kernel can read local copies by itself, but only for root",
                format!("run hfcache as root; otherwise, {slower}"),
            )
        } else {
            feature(PASSTHROUGH, offered.passthrough, "read local copies by itself", "6.9", slower)
        },
        feature(
            "name cache",
            offered.expires_names,
            "cache file names",
            "6.2",
            "each part of a path costs a request to the node",
        ),
        feature(
            "crashes",
            offered.repeats_requests,
            "repeat requests",
            "6.9",
            "restarts are not noticed, but the calls that are under way when a node crashes fail",
        ),
        feature(
            "appends",
            offered.direct_writes,
            "append past its cache",
            "6.6",
            "each append to a file drops its cached pages on this machine",
        ),
        feature(
            "O_TMPFILE",
            offered.anonymous_files,
            "create files without a name",
            "6.1",
            "most programs then use a temporary name",
        ),
    ]
}

fn fuse() -> Finding {
    match mount_method() {
        Ok(MountMethod::Direct) => Finding::ok("fuse", "/dev/fuse is usable; mounting as root"),
        Ok(MountMethod::Fusermount) if user_allow_other() => {
            Finding::ok("fuse", "/dev/fuse is usable; mounting with fusermount3 for all users")
        }
        Ok(MountMethod::Fusermount) => Finding::warn(
            "fuse",
            "/dev/fuse is usable; mounting with fusermount3 for this user only",
            "add the line user_allow_other to /etc/fuse.conf, or set mount.allow_other = false in hfcache.toml",
        ),
        // These errors name the problem, then the fix.
        Err(e) => Finding::from_error("fuse", anyhow::anyhow!(e.to_string().replacen(": ", "\n", 1))),
    }
}

/// Since Linux 6.15, the kernel can end a whole mount when one request has waited for too long. A request waits for
/// as long as a download takes, or another program has a lock, so no limit is safe.
fn request_timeouts(setting: impl Fn(&str) -> Option<String>) -> Finding {
    let limit =
        |name| Some((name, setting(name)?.trim().parse::<u32>().ok().filter(|seconds| *seconds > 0)?));
    let limits: Vec<_> =
        ["default_request_timeout", "max_request_timeout"].into_iter().filter_map(limit).collect();
    let Some((name, seconds)) = limits.iter().min_by_key(|(_, seconds)| *seconds) else {
        return Finding::ok("timeouts", "the kernel lets programs wait in the mount for as long as needed");
    };
    let off: Vec<_> = limits.iter().map(|(name, _)| format!("fs.fuse.{name}=0")).collect();
    Finding::warn(
        "timeouts",
        format!(
            "the kernel ends the mount for all programs once one has waited for {seconds} seconds (fs.fuse.{name})"
        ),
        format!(
            "run `sysctl {}`, put that into /etc/sysctl.d, and then stop and start the node, because a mount keeps its limit",
            off.join(" ")
        ),
    )
}

fn open_files() -> Finding {
    let limit = getrlimit(Resource::Nofile);
    let most = limit.maximum.unwrap_or(u64::MAX);
    let found = if most == u64::MAX { "unlimited".to_owned() } else { format!("at most {most}") };
    let fix =
        "raise it: `ulimit -Hn 65536`, LimitNOFILE=65536 in a systemd unit, or /etc/security/limits.conf";
    match most {
        n if n < FILES_NEEDED => Finding::fail("open files", found, fix),
        n if n < FILES_WANTED => Finding::warn("open files", found, fix),
        _ => Finding::ok("open files", found),
    }
}

fn memory() -> Finding {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let Some(kib) = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()) else {
        return Finding::warn("memory", "unknown", "mount /proc");
    };
    let total = memory::usable();
    let available = total.min(kib << 10);
    let found = format!("{} of {} available", bytes(available), bytes(total));
    if available < MEMORY_WANTED {
        Finding::warn(
            "memory",
            found,
            "plan 1 GiB for a node, and more for a storage node or gateway with many cores; free some memory",
        )
    } else {
        Finding::ok("memory", found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_timeout_of_the_kernel_is_named() {
        let with = |default: &str, max: &str| {
            request_timeouts(|name| {
                Some(format!("{}\n", if name.starts_with("max") { max } else { default }))
            })
        };
        assert_eq!((request_timeouts(|_| None).level, with("0", "0").level), (Level::Ok, Level::Ok));
        assert!(with("60", "0").found.ends_with("60 seconds (fs.fuse.default_request_timeout)"));
        let both = with("600", "90");
        assert!(
            both.level == Level::Warn && both.found.ends_with("90 seconds (fs.fuse.max_request_timeout)")
        );
        assert!(both.fix.unwrap().contains("default_request_timeout=0 fs.fuse.max_request_timeout=0"));
    }

    #[test]
    fn a_missing_feature_is_a_warning_with_its_cost() {
        let offered = Features {
            protocol: 34,
            expires_names: true,
            direct_writes: false,
            passthrough: false,
            repeats_requests: false,
            anonymous_files: false,
        };
        let found = features(offered, true);
        let warned: Vec<_> = found
            .iter()
            .filter(|one| one.level == Level::Warn && one.fix.is_some())
            .map(|one| one.check.as_str())
            .collect();
        assert_eq!(warned, ["passthrough", "crashes", "appends", "O_TMPFILE"]);
    }
}
