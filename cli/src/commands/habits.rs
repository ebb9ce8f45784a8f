//! Answers the slips of people who know `hf`, or who leave out `node`. clap would suggest something else.

use clap::error::{ContextKind, ContextValue, Error};
use std::ffi::OsStr;

/// What was typed, and the tip for it.
const TIPS: [(&str, &str); 14] = [
    ("download", "to download a repository, use `hfcache pull`"),
    ("upload", "use `hf upload`, or `hfcache import DIR --as ORG/NAME`"),
    ("init", "use `hfcache node init`"),
    ("join", "use `hfcache node join`"),
    ("leave", "use `hfcache node leave`"),
    (
        "search",
        "`hfcache ls` lists the cached repositories, and `hfcache ls WORD` suggests names with that word",
    ),
    ("info", "`hfcache ls ORG/NAME` describes a repository, and `hfcache status` the cluster"),
    ("version", "use `hfcache --version`"),
    ("start", "use `systemctl start hfcache`, or `hfcache node run --data DIR` in a terminal"),
    ("stop", "use `systemctl stop hfcache`, or press Ctrl-C in the terminal in which the node runs"),
    ("restart", "use `systemctl restart hfcache`; programs keep their open files"),
    ("--revision", "add the revision to the name: ORG/NAME@REVISION"),
    ("--repo-type", "add the type to the name: datasets/ORG/NAME or spaces/ORG/NAME"),
    ("--local-dir", "`hfcache folder ORG/NAME` prints a folder with the files"),
];

/// `first` is the first argument of the program.
pub fn with_tip(mut error: Error, first: &OsStr) -> Error {
    let typed = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(typed)) = typed else { return error };
    let is_repeated = error.get(ContextKind::PriorArg) == error.get(ContextKind::InvalidArg);
    let has_mount = std::env::args_os().any(|arg| arg.as_encoded_bytes().starts_with(b"--mount"));
    // Only the commands that create a node have two options with these names.
    let creates_node = std::env::args_os().any(|arg| arg == "init" || arg == "join");
    if is_repeated && typed == "--data <DIR>" && has_mount && !creates_node {
        let message = "--data and --mount both choose the node for this command, so give only one of them\n";
        return Error::raw(error.kind(), message);
    }
    // Below other commands, the same words mean something else, as in `scrub stop`.
    if !typed.starts_with('-') && first != typed.as_str() && first != "node" {
        return error;
    }
    if let Some((_, tip)) = TIPS.iter().find(|(slip, _)| slip == typed) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*tip).into()]));
    }
    error
}
