//! `hfcache trash restore`.

use crate::commands::prelude::*;
use hfcache_node::handlers::trash::restore::{Failed, Restore, Restored};
use serde_json::Value;

/// Sends the request and prints the result; the exit status is 1 if something could not be restored.
pub fn restore(request: Restore, client: &Client) -> anyhow::Result<u8> {
    let dry_run = request.dry_run;
    let mut failures: Vec<Value> = Vec::new();
    let mut reply = client.ask_json(request, |progress| {
        // The other lines only report progress.
        let Ok(Failed { path, why: reason }) = parse(progress.clone()) else { return };
        if client.json {
            failures.push(progress);
        } else {
            note(&format!("{path}: {reason}"));
        }
    })?;
    let Restored { files, directories, bytes: size, failed } = parse(reply.clone())?;
    if client.json {
        reply["failures"] = failures.into();
        print_json(&reply)?;
    } else {
        print(format!(
            "{} {} ({}) and {}{}.",
            if dry_run { "Would restore" } else { "Restored" },
            count(files, "file", "files"),
            bytes(size),
            count(directories, "directory", "directories"),
            if failed == 0 { String::new() } else { format!("; {failed} failed") }
        ))?;
    }
    Ok(u8::from(failed > 0))
}
