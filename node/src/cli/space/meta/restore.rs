//! `hfcache meta restore`.

use crate::cli::prelude::*;
use crate::cli::terminal::spinner;
use crate::handlers::meta::WITHOUT_TRASH;
use crate::handlers::meta::restore::{Restore, Restored};
use crate::handlers::trash::restore::Failed;
use serde_json::Value;

impl Restored {
    pub fn describe(&self, dry_run: bool) -> String {
        let mut lines = vec![format!(
            "{} {} ({}) and {}, with the backup from {}.",
            if dry_run { "Would restore" } else { "Restored" },
            count(self.files, "file", "files"),
            bytes(self.bytes),
            count(self.directories, "directory", "directories"),
            self.backup,
        )];
        let notes = [
            (self.permissions, "Existing files and directories that got their owner and permissions back"),
            (self.changed, "Files and directories that were changed or replaced since, and stay as they are"),
            (self.moved, "Files and directories that were moved since, and stay where they are"),
            (self.failed, "Files and directories that could not be restored"),
            (self.damaged_backups, "Newer backups that are damaged"),
        ];
        lines.extend(notes.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{what}: {n}.")));
        if self.lost > 0 && self.trash_retention == 0 {
            lines.push(WITHOUT_TRASH.into());
        }
        lines.join("\n")
    }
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
        print(restored.describe(dry_run))?;
    }
    Ok(u8::from(restored.failed > 0))
}
