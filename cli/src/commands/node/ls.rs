//! `hfcache node ls`.

use crate::commands::prelude::*;
use hfcache_node::handlers::members::list::{ListMembers, ListedMember};
use hfcache_node::units::rough;

#[derive(Debug, Args)]
#[command(
    after_help = "A light member that is idle reports once a minute. Its version and last contact are missing if \
    it has been off since the storage nodes were started.\n\n\
    EXAMPLES:\n  \
    hfcache node ls\n  \
    hfcache node ls --json | jq -r '.[] | select(.running | not) | .name'"
)]
pub struct ListNodes {
    #[command(flatten)]
    client: Client,
}

impl ListNodes {
    pub fn run(self) -> Result<u8> {
        let head = ["ID", "NAME", "ADDRESS", "KIND", "STATE", "VERSION", "LAST CONTACT"];
        self.client.show(ListMembers {}, |members| table(head, members.into_iter().map(row)))
    }
}

fn row(member: ListedMember) -> [String; 7] {
    [
        member.id.to_string(),
        escape(&member.name),
        member.addr.to_string(),
        if member.light { "light" } else { "replica" }.into(),
        if member.running { "running" } else { "off" }.into(),
        member.version.map_or_else(|| "-".into(), |version| escape(&version)),
        member.silent_seconds.map_or_else(|| "-".into(), |seconds| format!("{} ago", rough(seconds))),
    ]
}
