//! Finds the token for the Hub that the clients of a program would use, for the absent files that it opens.

use super::environment::Environment;
use rustix::fs::{Mode, OFlags, openat};
use rustix::thread::{Gid, Uid, set_thread_res_gid, set_thread_res_uid};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;

const TOKEN_MAX: u64 = 4_096;

/// Where a token is, by the rules of `huggingface_hub`.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    Variable(String),
    File(String),
}

fn place_in(environment: &Environment) -> Option<Place> {
    let value = |name| environment.get(name);
    if environment.is_true("HF_HUB_DISABLE_IMPLICIT_TOKEN") {
        return None;
    }
    if let Some(token) = value("HF_TOKEN").or_else(|| value("HUGGING_FACE_HUB_TOKEN")) {
        return Some(Place::Variable(token));
    }
    let caches = || value("XDG_CACHE_HOME").or_else(|| Some(value("HOME")? + "/.cache"));
    let home = || value("HF_HOME").or_else(|| Some(caches()? + "/huggingface"));
    value("HF_TOKEN_PATH").or_else(|| Some(home()? + "/token")).map(Place::File)
}

/// Reads the Hub token of the program with this thread. Blocks.
pub(crate) fn token_of(thread: u32) -> Option<String> {
    let token = match place_in(&Environment::of(thread)?)? {
        Place::Variable(token) => token,
        // On a thread of its own, because that becomes the user for good.
        Place::File(path) => std::thread::spawn(move || read_as_user(thread, &path)).join().ok()??,
    };
    Some(token.trim().to_owned())
}

/// Reads a file that belongs to a thread's user, as that thread sees it. It may be in a container.
fn read_as_user(thread: u32, path: &str) -> Option<String> {
    let root = File::open(format!("/proc/{thread}/root")).ok()?;
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let real = |name| {
        status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
    };
    let (uid, gid) = (Uid::from_raw(real("Uid:")?), Gid::from_raw(real("Gid:")?));
    // NFS servers keep root out of home directories. A node that may not change its user does without.
    let _changed = set_thread_res_gid(gid, gid, gid).and_then(|()| set_thread_res_uid(uid, uid, uid));
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(openat(&root, path.strip_prefix('/')?, flags, Mode::empty()).ok()?);
    let about = file.metadata().ok()?;
    if !about.is_file() || about.uid() != uid.as_raw() {
        return None;
    }
    std::io::read_to_string(file.take(TOKEN_MAX)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_where_clients_look() {
        let place = |environment: &str| place_in(&Environment::with(environment));
        let file = |path: &str| Some(Place::File(path.to_owned()));
        assert_eq!(place("HOME=/u"), file("/u/.cache/huggingface/token"));
        assert_eq!(place("HOME=/u XDG_CACHE_HOME=/c"), file("/c/huggingface/token"));
        assert_eq!(place("HOME=/u HF_HOME=/h"), file("/h/token"));
        assert_eq!(place("HF_HOME=/h HF_TOKEN_PATH=/t"), file("/t"));
        assert_eq!(place("HF_TOKEN_PATH=/t HF_TOKEN=hf_a"), Some(Place::Variable("hf_a".into())));
        assert_eq!(place("HF_TOKEN=hf_a HF_HUB_DISABLE_IMPLICIT_TOKEN=1"), None);
    }
}
