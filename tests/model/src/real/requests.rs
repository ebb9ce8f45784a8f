//! What site.py is asked to do for each action, and what its reply says.

use crate::site::{repo_path, written_path};
use crate::spec::{Action, Report};
use crate::steps::{Approval, File, Interface, Name, Op, RANGE, Way, Who, room_for};
use anyhow::{Result, bail};
use serde_json::{Map, Value, json};

/// `MOUNT` stands for the mount of the node.
pub fn command(words: &[&str]) -> Value {
    json!(["command", { "words": words }])
}

fn text(file: File, version: u8) -> String {
    String::from_utf8_lossy(&file.content(version).bytes).into_owned()
}

fn limit(files: Option<u64>) -> String {
    files.map_or("none".into(), |files| room_for(files).to_string())
}

/// The first half of a `Lose`. The second is its [`request`].
pub fn loss(Action { files, .. }: &Action) -> Value {
    let content = text(File::Weights, files[&File::Weights]);
    json!(["lose", { "mark": content.lines().next() }])
}

pub fn request(action: &Action) -> Result<Value> {
    let Action { who, name, op, revision, title, commits, files, .. } = action;
    let repo = name.text();
    let call = |method: &str, mut arguments: Value| {
        arguments["repo_id"] = repo.into();
        json!(["call", { "method": method, "arguments": arguments }])
    };
    let commit = |files: Value, via: Value| json!(["commit", { "repo": repo, "revision": revision, "title": title, "files": files, "via": via }]);
    let each = |describe: fn(File, u8) -> Value| {
        Map::from_iter(files.iter().map(|(file, version)| (file.path().into(), describe(*file, *version))))
    };
    let first = commits.first().map_or(String::new(), |commit| format!("{repo}@{commit}"));
    let stored = format!("MOUNT/hub/{}", name.directory());
    let snapshot = |interface| format!("{}/snapshots/{revision}", repo_path(*who, interface, *name));
    Ok(match op {
        Op::Create(private) => call("create_repo", json!({ "private": private })),
        Op::Commit(_, changes, via) => {
            let change = |(file, version): &(File, Option<u8>)| {
                (file.path().into(), json!(version.map(|version| text(*file, version))))
            };
            commit(Map::from_iter(changes.iter().map(change)).into(), json!(via))
        }
        Op::Send(_) => {
            json!(["send", { "repo": repo, "files": each(|file, version| text(file, version).into()) }])
        }
        Op::CopyFrom(source) => commit(json!({ File::Weights.path(): source.text() }), "Copy".into()),
        Op::Branch(new, _) => call("create_branch", json!({ "branch": new.text(), "revision": revision })),
        Op::EmptyBranch(new) => json!(["empty_branch", { "repo": repo, "branch": new.text() }]),
        Op::Tag(new, _) => call("create_tag", json!({ "tag": new.text(), "revision": revision })),
        Op::DeleteBranch(_) => call("delete_branch", json!({ "branch": revision })),
        Op::DeleteTag(_) => call("delete_tag", json!({ "tag": revision })),
        Op::Squash(_) => call("super_squash_history", json!({ "branch": revision, "commit_message": title })),
        Op::Purge(_) => {
            json!(["purge", { "repo": repo, "sha256": File::Weights.content(files[&File::Weights]).hash }])
        }
        Op::Move(to) => {
            json!(["call", { "method": "move_repo", "arguments": { "from_id": repo, "to_id": to.text() } }])
        }
        Op::Delete => call("delete_repo", json!({})),
        Op::Private(wish) => call("update_repo_settings", json!({ "private": wish })),
        Op::Gate(approval) => {
            let kind = |approval| json!(if approval == Approval::Auto { "auto" } else { "manual" });
            call("update_repo_settings", json!({ "gated": approval.map_or(json!(false), kind) }))
        }
        Op::Ask => json!(["ask", { "repo": repo }]),
        Op::Accept(user) => call("grant_access", json!({ "user": user.login() })),
        Op::Reject(user) => {
            call("reject_access_request", json!({ "user": user.login(), "rejection_reason": null }))
        }
        Op::ListRequests => json!(["requests", { "repo": repo }]),
        Op::Import(_) => {
            let files = each(|file, version| json!([file.content(version).hash, text(file, version)]));
            json!(["bring", { "repo": repo, "commit": revision, "files": files, "is_bundle": title.len() % 2 == 0 }])
        }
        Op::Lose(_) => {
            json!(["mend", { "path": format!("{}/{}", snapshot(Interface::Mount), File::Weights.path()) }])
        }
        Op::Evict(_) => json!(["evict", {}]),
        Op::Recover => json!(["recover", { "directory": name.directory() }]),
        Op::Alias(other) => command(&["alias", other.text(), repo]),
        Op::Remove(None) => command(&["rm", repo, "--yes"]),
        Op::Remove(Some(_)) => command(&["rm", &first, "--yes"]),
        Op::Prune(keep) => command(&["prune", repo, "--keep", &keep.to_string(), "--yes"]),
        Op::Restore(_) => {
            let commit = commits.first().map_or(String::new(), |commit| format!("/snapshots/{commit}"));
            command(&["trash", "restore", &(stored + &commit)])
        }
        Op::EmptyTrash => command(&["trash", "empty", "--yes"]),
        Op::Pin(None) => command(&["pin", repo]),
        Op::Pin(Some(_)) => command(&["pin", &first]),
        Op::Hold(_) => command(&["pin", &format!("{repo}@{revision}"), "--hold"]),
        Op::Share(user, true) => command(&["share", "repo", repo, "--user", user.login()]),
        Op::Share(user, false) => command(&["share", "repo", repo, "--user", user.login(), "--remove"]),
        Op::Unpin => command(&["unpin", repo]),
        Op::Load(_, file, Interface::Path(way)) => {
            let folder = match way {
                Way::ByName => format!("hub/.by-name/{repo}"),
                Way::Folder => format!("{}/folders/{revision}", repo_path(*who, Interface::Mount, *name)),
                _ => snapshot(Interface::Path(*way)),
            };
            let make = (*way == Way::Folder && action.is_exact).then(|| format!("{repo}@{revision}"));
            json!(["read", { "folder": folder, "path": file.path(), "make": make }])
        }
        Op::Look(_, file) => json!(["look", { "folder": snapshot(Interface::Mount), "path": file.path() }]),
        Op::Load(_, file, interface) => {
            let range = [RANGE.start, RANGE.end];
            json!(["load", { "repo": repo, "revision": revision, "path": file.path(), "interface": interface, "range": range }])
        }
        Op::Open(_, file, interface) => {
            json!(["open", { "path": format!("{}/{}", snapshot(*interface), file.path()) }])
        }
        Op::Close => json!(["close", {}]),
        Op::Write(place) => {
            json!(["write", { "path": written_path(action, *place), "text": text(File::Weights, 0) }])
        }
        Op::Quota(files) => command(&["quota", "set", "--uid", who.login(), "--bytes", &limit(*files)]),
        Op::Capacity(files) => command(&["quota", "set", "MOUNT/hub", "--bytes", &limit(*files)]),
        Op::Policy(policy) => command(&["managed", "set", "--evict", &format!("{policy:?}").to_lowercase()]),
        Op::Deny(name, _) => command(&["managed", "set", "--deny", name.map_or("none", Name::text)]),
        Op::Withdraw => command(&["withdraw", repo, "--reason", "it runs malicious code"]),
        Op::Reinstate => command(&["withdraw", repo, "--undo"]),
        Op::Compress => command(&["compress", "start"]),
        _ => bail!("{op:?} is no request"),
    })
}

pub fn report(op: &Op, reply: &Value) -> Report {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let texts = |list: &Value| Vec::from_iter(list.as_array().into_iter().flatten().filter_map(text));
    Report {
        commit: text(&reply["commit"]),
        pull: text(&reply["pull"]),
        bytes: text(&reply["text"]).map(String::into_bytes),
        size: reply["size"].as_u64(),
        pruned: texts(&reply["commits"]).into_iter().collect(),
        requests: Who::ALL
            .into_iter()
            .filter(|who| texts(reply).iter().any(|login| login == who.login()))
            .collect(),
        is_incomplete: matches!(op, Op::Restore(_)) && reply["failed"] != 0 || reply["is_incomplete"] == true,
        is_behind: reply["behind"].is_string() || reply["unchecked"].is_string(),
    }
}
