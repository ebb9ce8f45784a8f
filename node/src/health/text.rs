//! The text of `hfcache status`.

use super::report::{LightCounts, Status};
use crate::table::table;
use crate::units::{bytes, count, escape};
use std::fmt;

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", if self.healthy { "HEALTHY" } else { "DEGRADED" })?;
        for problem in &self.problems {
            writeln!(f, "  ! {}", escape(problem))?;
        }
        let mut rows = Vec::new();
        for n in &self.nodes {
            let storage = if n.storage {
                format!("{} of {}", bytes(n.used), bytes(n.capacity))
            } else {
                "mount only".into()
            };
            let name: String = n.name.chars().take(24).collect();
            rows.push([
                n.id.to_string(),
                name,
                n.addr.to_string(),
                n.state.word().into(),
                n.limits().map_or_else(|| n.role.word().into(), |limits| format!("may {limits}")),
                storage,
                n.facts.as_ref().map_or_else(|| "-".into(), |info| info.program()),
            ]);
        }
        writeln!(f, "{}", table(["ID", "NAME", "ADDRESS", "STATE", "ROLE", "STORAGE", "VERSION"], rows))?;
        if let light @ (LightCounts { running: 1.., .. } | LightCounts { off: 1.., .. }) = self.light_members
        {
            let home = self.light.as_ref().map(|own| format!("; this is one, served by {}", own.home));
            writeln!(
                f,
                "light       {} running, {} off{}",
                count(light.running, "member", "members"),
                light.off,
                home.unwrap_or_default()
            )?;
        }
        let r = &self.redundancy;
        let protection = match r {
            r if r.full && r.tolerates == 0 => "none, with one storage node".to_owned(),
            r if r.full => "full".to_owned(),
            r if r.missing_shards > 0 => format!("{} missing", count(r.missing_shards, "shard", "shards")),
            r if r.older_scheme > 0 => {
                format!("{} being encoded again", count(r.older_scheme, "chunk is", "chunks are"))
            }
            r if r.fragile > 0 => {
                format!("{} may not survive the loss of a node", count(r.fragile, "chunk", "chunks"))
            }
            r if r.down_nodes > 0 => {
                format!("reduced: about {} are on unreachable nodes", bytes(r.at_risk_bytes))
            }
            r if r.too_few_nodes > 0 => {
                format!("reduced: too few nodes are left for {}", count(r.too_few_nodes, "chunk", "chunks"))
            }
            r if r.below_parity > 0 => format!("being added to {}", count(r.below_parity, "chunk", "chunks")),
            _ => "being checked".to_owned(),
        };
        writeln!(
            f,
            "redundancy  {protection}\nnew data    {} ({})",
            r.scheme,
            match r.tolerates {
                _ if self.writes_fail => "but writes fail, see above".to_owned(),
                0 => "no redundancy".to_owned(),
                1 => "survives the loss of any storage node".to_owned(),
                n => format!("survives the loss of any {n} storage nodes"),
            }
        )?;
        if self.nodes.len() > 1 {
            let (off, lost) = (r.may_be_off, r.may_be_lost);
            let more = |nodes: u8| count(nodes.into(), "more node", "more nodes");
            let off = match off {
                0 => "jobs can stop if one more node is off".into(),
                nodes => format!("{} may be off while jobs go on", more(nodes)),
            };
            let lost = match lost {
                0 => "files can be lost if one more node is lost".into(),
                nodes => format!("{} may be lost without losing a file", more(nodes)),
            };
            writeln!(f, "margin      {off}; {lost}")?;
        }
        if r.damaged > 0 {
            let shards = count(r.damaged, "damaged shard", "damaged shards");
            writeln!(
                f,
                "damage      {shards} found since the nodes started; damaged data is rebuilt automatically"
            )?;
        }
        let t = &self.totals;
        let compressed = match t.saved {
            0 => String::new(),
            saved => format!(", compressed to {}", bytes(t.bytes.saturating_sub(saved))),
        };
        writeln!(
            f,
            "stored      {} in {} files and directories{compressed}; {} of {} free",
            bytes(t.bytes),
            t.inodes,
            bytes(t.free),
            bytes(t.capacity)
        )?;
        if t.trash > 0 {
            let entries = count(t.trash, "entry", "entries");
            writeln!(f, "trash       {entries}, included above; see `hfcache trash ls`")?;
        }
        for note in &self.notes {
            writeln!(f, "note        {}", escape(note))?;
        }
        let own = self.nodes.iter().find(|node| node.id == self.node).and_then(|node| node.facts.as_ref());
        let own = own.or(self.light.as_ref().map(|light| &light.facts));
        if let Some(own) = own {
            writeln!(
                f,
                "version     {} on this node; cluster version {}",
                own.program(),
                self.cluster_version
            )?;
        }
        if let Some(hub) = own.map(|info| &info.hub).filter(|hub| !hub.is_empty()) {
            writeln!(f, "endpoint    {hub}")?;
        }
        write!(
            f,
            "mount       {} ({})",
            self.mount.path.display(),
            if self.mount.ready { "ready" } else { "not ready" }
        )
    }
}
