//! The one sentence that explains the state of a file; pure.

use super::Report;
use crate::units::{count, list};
use hfcache_base::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Fine,
    /// Reads need more time than usual.
    Slow,
    /// Programs that lock it have to wait.
    Locked,
    Unavailable,
}

pub const NOTHING_WRONG: &str = "Nothing is wrong";

/// Picks the most important reason. `absent` files have no content in the cluster. `me` is the node that was asked.
pub fn explain(report: &Report, absent: u64, me: NodeId, has_quorum: bool) -> (State, String) {
    if !has_quorum {
        let reason = "This node cannot reach a majority of the cluster, so no file can be opened here: see `hfcache status`.";
        return (State::Unavailable, reason.into());
    }
    let away = list(report.nodes.iter().filter(|node| !node.answers).map(|node| &node.name));
    if report.unreadable_chunks > 0 {
        let chunks = format!("{} of {}", report.unreadable_chunks, count(report.chunks, "chunk", "chunks"));
        let reason = if away.is_empty() {
            format!(
                "Data is lost: {chunks} cannot be read from any node. Unless `hfcache status` names a disk that can be mounted \
                 again, run `hfcache fsck`, and then download or import it again."
            )
        } else {
            format!(
                "Data is unavailable: {chunks} cannot be read while {away} cannot be reached. Start these nodes."
            )
        };
        return (State::Unavailable, reason);
    }
    if let Some(lock) = report.locks.iter().find(|lock| lock.exclusive) {
        let pid = lock.pid;
        let node = lock.holder();
        let reason = format!("Process {pid} on {node} has locked it, so other programs that lock it wait.");
        return (State::Locked, reason);
    }
    if report.incomplete_chunks > 0 {
        let chunks = count(report.incomplete_chunks, "chunk", "chunks");
        if report.nodes.iter().all(|node| node.missing == 0) {
            let reason =
                format!("It can be read, but redundancy is reduced for {chunks}. `hfcache status` says why.");
            return (State::Fine, reason);
        }
        let reason = if away.is_empty() {
            format!("It can be read, but slower than usual: missing data of {chunks} has to be rebuilt.")
        } else {
            format!(
                "It can be read, but slower than usual: {away} cannot be reached, which has data of {chunks}."
            )
        };
        return (State::Slow, reason);
    }
    let here = report.nodes.iter().find(|node| node.node == me);
    let copied = here.map_or(0, |node| node.hot_bytes);
    let percent = copied.saturating_mul(100).div_ceil(report.bytes.max(1));
    let reason = if absent > 0 {
        format!(
            "A load may have to wait. The cluster does not store {} of it at the moment, and fetches such files when a \
             program uses them. `hfcache why FILE` says from where.",
            count(absent, "file", "files")
        )
    } else if report.chunks == 0 {
        format!("{NOTHING_WRONG}. It is so small that every node has it.")
    } else if percent >= 100 {
        format!("{NOTHING_WRONG}, and this node has a local copy.")
    } else if percent > 0 {
        format!(
            "{NOTHING_WRONG}. This node has a local copy of {percent}% of it, and reads the rest from the disks of the cluster."
        )
    } else {
        format!(
            "{NOTHING_WRONG}. The first read on this node gets the data from the disks of the cluster; later ones are faster."
        )
    };
    (State::Fine, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handlers::diagnose::why::{LockReport, NodeReport};

    #[test]
    fn the_most_important_reason_is_named() {
        let node = |id, answers, hot_bytes| NodeReport {
            node: NodeId(id),
            name: format!("node{id}"),
            answers,
            hot_bytes,
            ..NodeReport::default()
        };
        let mut report = Report {
            path: "/hf/x".into(),
            state: State::Fine,
            why: String::new(),
            files: 1,
            bytes: 10,
            chunks: 3,
            unreadable_chunks: 0,
            incomplete_chunks: 0,
            nodes: vec![node(1, true, 0), node(2, true, 5), node(3, true, 0)],
            locks: Vec::new(),
            origins: Default::default(),
        };
        let text = |report: &Report, me, has_quorum| explain(report, 0, NodeId(me), has_quorum);
        assert!(text(&report, 1, true).1.contains("The first read on this node"));
        assert!(text(&report, 2, true).1.contains("a local copy of 50% of it"));
        assert!(explain(&report, 2, NodeId(2), true).1.contains("does not store 2 files"));
        report.incomplete_chunks = 2;
        assert!(text(&report, 1, true).1.contains("redundancy is reduced for 2 chunks"));
        report.nodes[0].missing = 2;
        assert!(text(&report, 1, true).1.contains("of 2 chunks has to be rebuilt"));
        report.locks.push(LockReport {
            node: Some(NodeId(2)),
            kind: "flock".into(),
            exclusive: true,
            pid: 7,
        });
        assert_eq!(text(&report, 1, true).0, State::Locked);
        report.unreadable_chunks = 1;
        assert!(text(&report, 1, true).1.contains("Data is lost: 1 of 3 chunks"));
        report.nodes[2].answers = false;
        let (state, reason) = text(&report, 1, true);
        assert!(state == State::Unavailable && reason.contains("while node3 cannot be reached"), "{reason}");
        assert!(text(&report, 1, false).1.contains("majority"));
    }
}
