//! `hfcache meta restore`.

use crate::commands::prelude::*;
use crate::commands::terminal::spinner;
use hfcache_node::handlers::meta::WITHOUT_TRASH;
use hfcache_node::handlers::meta::restore::{Restore, Restored};
use hfcache_node::handlers::trash::restore::Failed;
use serde_json::Value;

fn describe(restored: &Restored, dry_run: bool) -> String {
    let mut lines = vec![format!(
        "{} {} ({}) and {}, with the backup from {}.",
        if dry_run { "Would restore" } else { "Restored" },
        count(restored.files, "file", "files"),
        bytes(restored.bytes),
        count(restored.directories, "directory", "directories"),
        restored.backup,
    )];
    let notes = [
        (restored.permissions, "Existing files and directories that got their owner and permissions back"),
        (restored.changed, "Files and directories that were changed or replaced since, and stay as they are"),
        (restored.moved, "Files and directories that were moved since, and stay where they are"),
        (restored.failed, "Files and directories that could not be restored"),
        (restored.damaged_backups, "Newer backups that are damaged"),
    ];
    lines.extend(notes.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{what}: {n}.")));
    if restored.lost > 0 && restored.trash_retention == 0 {
        lines.push(WITHOUT_TRASH.into());
    }
    lines.join("\n")
}

/// Sends the request and prints the result; the exit status is 1 if something could not be restored.
pub fn restore(request: Restore, client: &Client) -> anyhow::Result<u8> {
    let dry_run = request.dry_run;
    let bar = spinner("reading the backup")?;
    let mut failures: Vec<Value> = Vec::new();
    let reply = client.ask_json(request, |progress| {
        if let Ok(Failed { path, why: reason }) = parse(progress.clone()) {
            if client.json {
                failures.push(progress)
            } else {
                bar.suspend(|| note(&format!("{path}: {reason}")))
            }
        } else if let Ok(Restored { files, .. }) = parse(progress) {
            bar.set_message(format!("restored {}", count(files, "file", "files")));
        }
    });
    bar.finish_and_clear();
    let mut reply = reply?;
    let restored: Restored = parse(reply.clone())?;
    if client.json {
        reply["failures"] = failures.into();
        print_json(&reply)?;
    } else {
        print(describe(&restored, dry_run))?;
    }
    Ok(u8::from(restored.failed > 0))
}
