//! Finds the token for the Hub that the clients of a program would use, for the absent files that it opens.

use super::environment::Environment;
use crate::process_ids::ProcessIds;
use rustix::fs::{Mode, OFlags, open, openat};
use rustix::thread::{CapabilitySet, Gid, capabilities, set_capabilities, set_thread_groups};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Most bytes to read of a file with tokens.
const FILE_MAX: u64 = 64 << 10;

/// Where a token is, by the rules of `huggingface_hub`.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    Variable(String),
    File(PathBuf),
    /// A file with all tokens of a user, and the profile to take.
    Profile(PathBuf, String),
}

fn place_in(environment: &Environment) -> Option<Place> {
    let value = |name| environment.get(name);
    if environment.is_true("HF_HUB_DISABLE_IMPLICIT_TOKEN") {
        return None;
    }
    if let Some(profile) = value("HF_PROFILE") {
        return Some(Place::Profile(token_file(environment)?.with_file_name("stored_tokens"), profile));
    }
    match value("HF_TOKEN").or_else(|| value("HUGGING_FACE_HUB_TOKEN")) {
        Some(token) => Some(Place::Variable(token)),
        None => token_file(environment).map(Place::File),
    }
}

fn token_file(environment: &Environment) -> Option<PathBuf> {
    let value = |name| environment.get(name);
    let caches = || value("XDG_CACHE_HOME").unwrap_or_else(|| "~/.cache".into());
    let home = || value("HF_HOME").unwrap_or_else(|| caches() + "/huggingface");
    let path = value("HF_TOKEN_PATH").unwrap_or_else(|| home() + "/token");
    Some(match path.strip_prefix("~/") {
        Some(rest) => Path::new(&value("HOME")?).join(rest),
        None => PathBuf::from(&path),
    })
}

/// Finds the token of a profile in the text of `stored_tokens`, which has a section for each token.
fn token_of_profile<'a>(stored: &'a str, profile: &str) -> Option<&'a str> {
    let heading = format!("[oauth-{profile}]");
    let after = stored.lines().map(str::trim).skip_while(|line| *line != heading).skip(1);
    let mut section = after.take_while(|line| !line.starts_with('['));
    section.find_map(|line| line.strip_prefix("hf_token")?.trim_start().strip_prefix('=')).map(str::trim)
}

/// Reads the Hub token of the program with this thread. Blocks.
pub(crate) fn token_of(thread: u32) -> Option<String> {
    // On a thread of its own, because that keeps the rights of the user for good.
    let read = |path: PathBuf| std::thread::spawn(move || read_as_user(thread, &path)).join().ok()?;
    let token = match place_in(&Environment::of(thread)?)? {
        Place::Variable(token) => token,
        Place::File(path) => read(path)?,
        Place::Profile(path, profile) => token_of_profile(&read(path)?, &profile)?.to_owned(),
    };
    Some(token.trim().to_owned())
}

/// Reads a file that belongs to a thread's user, as that thread sees it. It may be in a container.
fn read_as_user(thread: u32, path: &Path) -> Option<String> {
    let (start, path) = path.strip_prefix("/").map_or(("cwd", path), |below| ("root", below));
    let start =
        open(format!("/proc/{thread}/{start}"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let ids = ProcessIds::of(thread)?;
    let (uid, gid) = ids.real()?;
    open_files_as(uid, gid, ids.supplementary_groups());
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(openat(&start, path, flags, Mode::empty()).ok()?);
    let about = file.metadata().ok()?;
    if !about.is_file() || about.uid() != uid {
        return None;
    }
    std::io::read_to_string(file.take(FILE_MAX)).ok()
}

/// Gives this thread a user's rights to files, because NFS servers keep root out of home directories. Its other IDs
/// stay, or that user could send signals to the node. A node that may not change them does without.
fn open_files_as(uid: u32, gid: u32, groups: Vec<u32>) {
    let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw).collect();
    let _may_fail = set_thread_groups(&groups);
    // SAFETY: both calls only take a number, and only change this thread.
    unsafe {
        libc::setfsgid(gid);
        libc::setfsuid(uid);
    }
    // `setfsuid` leaves this capability, with which a path could lead through the links of any process in `/proc`.
    if let Ok(mut sets) = capabilities(None) {
        sets.effective.remove(CapabilitySet::SYS_PTRACE);
        let _may_fail = set_capabilities(None, sets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_where_clients_look() {
        let place = |environment: &str| place_in(&Environment::with(environment));
        let file = |path: &str| Some(Place::File(path.into()));
        assert_eq!(place("HOME=/u"), file("/u/.cache/huggingface/token"));
        assert_eq!(place("HOME=/u XDG_CACHE_HOME=/c"), file("/c/huggingface/token"));
        assert_eq!(place("HOME=/u HF_HOME=/h"), file("/h/token"));
        assert_eq!(place("HOME=/u HF_HOME=~/h"), file("/u/h/token"));
        assert_eq!(place("HF_HOME=/h HF_TOKEN_PATH=/t"), file("/t"));
        assert_eq!(place("HF_TOKEN_PATH=/t HF_TOKEN=hf_a"), Some(Place::Variable("hf_a".into())));
        assert_eq!(place("HF_TOKEN=hf_a HF_HUB_DISABLE_IMPLICIT_TOKEN=1"), None);
        assert_eq!(
            place("HF_TOKEN_PATH=/h/t HF_TOKEN=hf_a HF_PROFILE=work"),
            Some(Place::Profile("/h/stored_tokens".into(), "work".into()))
        );
    }

    #[test]
    fn a_profile_has_only_the_token_of_its_own_section() {
        let stored =
            "[oauth-empty]\n\n[oauth-work]\nrefresh_token = r\nhf_token = hf_w\n\n[plain]\nhf_token = hf_p\n";
        assert_eq!(token_of_profile(stored, "work"), Some("hf_w"));
        for other in ["empty", "plain", "wor"] {
            assert_eq!(token_of_profile(stored, other), None, "{other}");
        }
    }
}
