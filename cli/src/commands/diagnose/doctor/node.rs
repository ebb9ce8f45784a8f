//! Checks ports and mount and, if the node is running, the other nodes and their clocks.

use super::{Finding, Level, PASSTHROUGH, mtu, private};
use hfcache_base::seam::Clock;
use hfcache_node::address::{self, DEFAULT_PORT};
use hfcache_node::admin::client;
use hfcache_node::data::DataDir;
use hfcache_node::data::config::Config;
use hfcache_node::data::config::hub::HubConfig;
use hfcache_node::data::service::start_line;
use hfcache_node::handlers::diagnose::status::GetStatus;
use hfcache_node::health::dates::CLOCK_OFFSET_MAX;
use hfcache_node::health::report::{State, Status};
use hfcache_node::health::{dates, gateways, versions};
use hfcache_node::hub;
use hfcache_node::mount::point;
use hfcache_node::system::RealClock;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// The offset of a clock, in seconds, beyond which certificates and programs on that machine get into
/// trouble.
const CLOCK_OFFSET_FAIL: f64 = 300.0;

/// Counts nodes that only answer on their UDP port.
const BLOCKED: &str = "hfcache_bulk_blocked_total";

/// Checks the default ports.
pub(super) fn default_ports() -> Finding {
    match address::check_ports(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), DEFAULT_PORT)) {
        Ok(()) => Finding::ok("ports", format!("{DEFAULT_PORT} and the next one are free")),
        Err(e) => Finding { level: Level::Warn, ..Finding::from_error("ports", e) },
    }
}

/// Checks how clients on other machines reach the Hub endpoint.
pub(super) fn endpoint(config: &HubConfig) -> Finding {
    let check = "endpoint";
    match (config.tls(), config.url()) {
        (_, None) => Finding::ok(check, "off"),
        (Err(e), _) => Finding::fail(check, format!("{e:#}"), "check both files; see docs/hub.md"),
        (Ok(_), Some(url)) if config.is_exposed() => Finding::warn(
            check,
            format!("{url} sends files and tokens unencrypted"),
            "set hub.certificate and hub.key, unless you trust everybody in this network",
        ),
        (Ok(tls), Some(url)) => match tls.and_then(|tls| hub::expiry(tls.expires()?, RealClock.wall())) {
            Some(expiry) => Finding::warn(
                check,
                format!("its certificate {expiry}"),
                "replace the files hub.certificate and hub.key",
            ),
            None => Finding::ok(check, url),
        },
    }
}

pub(super) fn examine(data: &DataDir, config: &Config) -> Vec<Finding> {
    let running = data.in_use() == Some(true);
    if !running {
        let mut found = vec![
            match address::check_ports(config.listen) {
                Ok(()) => Finding::ok("ports", format!("{} is free", config.listen)),
                Err(e) => Finding::from_error("ports", e),
            },
            match point::check(&config.mount.point) {
                Ok(()) => Finding::ok("mount", format!("{} is ready", config.mount.point.display())),
                Err(e) => Finding::from_error("mount", e),
            },
            Finding::warn(
                "node",
                "not running, so the other nodes and their clocks were not checked",
                start_line(data),
            ),
        ];
        let failure = data.last_failure().map(|reason| anyhow::anyhow!("its last run has failed: {reason}"));
        found.extend(failure.map(|failure| Finding::from_error("node", failure)));
        return found;
    }
    let reply = client::ask(data, GetStatus::default(), Duration::from_secs(15), |_| ());
    match reply.map_err(anyhow::Error::from).and_then(client::parse::<Status>) {
        Ok(status) => [evaluate(&status), mtu::examine(data), private::examine(data)].concat(),
        Err(e) => vec![Finding::fail("node", format!("{e:#}"), "check its log; if it hangs, restart it")],
    }
}

fn evaluate(status: &Status) -> Vec<Finding> {
    let mut found = Vec::new();
    found.push(match (status.healthy, status.problems.join("; ")) {
        (true, _) => Finding::ok("cluster", "healthy"),
        (false, reason) => Finding::warn("cluster", reason, "run `hfcache status` for details"),
    });
    found.push(if status.mount.ready {
        Finding::ok("mount", format!("{} is ready", status.mount.path.display()))
    } else {
        Finding::fail("mount", "not ready", "run `hfcache status` to find out why")
    });
    let own = status.nodes.iter().find(|n| n.id == status.node).and_then(|n| n.facts.as_ref());
    found.extend(own.and_then(|own| blocked(&own.counters)));
    found.extend(status.nodes.iter().filter_map(|node| Some(clock(&node.name, node.clock_offset_seconds?))));
    found.extend(
        dates::jump(&status.nodes)
            .map(|jump| Finding::warn("clock", jump, "run `timedatectl` on the voters")),
    );
    let light = status.light.as_ref();
    found.extend(light.and_then(|light| Some(clock("this node", light.clock_offset_seconds?))));
    if let Some(own) = own.or(light.map(|light| &light.facts)) {
        let fix = "see `dmesg`, and mount or replace the disk";
        found.extend(own.data_disk_fault.iter().map(|reason| Finding::fail("data", reason, fix)));
        found.extend((own.passthrough == Some(false)).then(|| {
            Finding::warn(
                PASSTHROUGH,
                "the node does not use it, so models are read through the node and take twice the page cache",
                "keep local copies on ext4, XFS or tmpfs instead of overlayfs (copies.dirs), and restart the node",
            )
        }));
        let without_copies =
            own.unusable_copy_dirs.iter().map(|(dir, reason)| format!("{}: {reason}", dir.display()));
        found.extend(without_copies.map(|reason| Finding::warn("copies", reason, fix)));
    }
    let faults = status.nodes.iter().filter(|n| n.id != status.node).filter_map(gateways::note);
    found.extend(faults.map(|fault| Finding::warn("gateway", fault, "log in to that node")));
    let program = own.or(status.light.as_ref().map(|light| &light.facts)).map(|info| info.program());
    if let Some(program) = &program {
        let in_use = status.cluster_version;
        found.push(Finding::ok("version", format!("this node runs {program}; cluster version {in_use}")));
    }
    let older = versions::older_light_members(&status.nodes);
    found.extend(older.map(|older| Finding::warn("version", older, "upgrade them, or their image")));
    for node in status.nodes.iter().filter(|n| n.id != status.node && n.state != State::Joined) {
        let name = format!("{} ({})", node.name, node.addr);
        let is_reached = light.is_none_or(|light| !light.unreachable.contains(&node.id));
        let Some(info) = node.facts.as_ref().filter(|_| is_reached) else {
            found.push(Finding::fail(
                "reach",
                format!("{name} is unreachable"),
                format!(
                    "start it, or open its ports in the firewall: UDP {0} and {1}, TCP {0}",
                    node.addr.port(),
                    node.addr.port().saturating_add(1)
                ),
            ));
            continue;
        };
        found.push(Finding::ok("reach", format!("{name} is reachable")));
        if program.as_ref().is_some_and(|program| *program != info.program()) {
            found.push(Finding::warn(
                "version",
                format!("{name} runs {}", info.program()),
                "after an upgrade, run the same version on all nodes",
            ));
        }
    }
    found
}

fn clock(name: &str, offset: f64) -> Finding {
    let shown = format!("{name}: {offset:+.1} s compared with the others");
    let fix = "synchronise the clocks of all nodes with chrony or systemd-timesyncd";
    match offset.abs() {
        offset if offset > CLOCK_OFFSET_FAIL => Finding::fail("clock", shown, fix),
        offset if offset > CLOCK_OFFSET_MAX => Finding::warn("clock", shown, fix),
        _ => Finding::ok("clock", shown),
    }
}

/// A firewall in the way of the faster connections. The counter starts at 0 with the node.
fn blocked(counters: &BTreeMap<String, u64>) -> Option<Finding> {
    counters.get(BLOCKED).filter(|times| **times > 0)?;
    Some(Finding::warn(
        "tcp",
        "since it was started, this node has failed to reach others over TCP",
        "open the TCP port of `listen` (7946 by default) between all nodes; until then, data needs more CPU time",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_port_is_found() {
        let counted = |times| blocked(&BTreeMap::from([(BLOCKED.to_owned(), times)])).is_some();
        assert!(counted(1) && !counted(0) && blocked(&BTreeMap::new()).is_none());
    }
}
