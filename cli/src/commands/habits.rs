//! Answers the slips of people who know `hf`, or who leave out `node`. clap would suggest something else.

use clap::error::{ContextKind, ContextValue, Error};

/// What was typed, and the tip for it.
const TIPS: [(&str, &str); 8] = [
    ("download", "to download a repository, use `hfcache pull`"),
    ("upload", "use `hf upload`, or `hfcache import DIR --as ORG/NAME`"),
    ("init", "use `hfcache node init`"),
    ("join", "use `hfcache node join`"),
    ("leave", "use `hfcache node leave`"),
    ("--revision", "add the revision to the name: ORG/NAME@REVISION"),
    ("--repo-type", "add the type to the name: datasets/ORG/NAME or spaces/ORG/NAME"),
    ("--local-dir", "`hfcache folder ORG/NAME` prints a folder with the files"),
];

pub fn with_tip(mut error: Error) -> Error {
    let typed = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(typed)) = typed else { return error };
    if let Some((_, tip)) = TIPS.iter().find(|(slip, _)| slip == typed) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::None);
        error.insert(ContextKind::SuggestedArg, ContextValue::None);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*tip).into()]));
    }
    error
}
