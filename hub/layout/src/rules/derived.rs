//! Recognises what libraries have made in the directories that `hfcache env` gives them, and can make again. Anything
//! else may have been saved by hand, and keeps its whole directory from being evicted.

use crate::repo_id::{is_commit, is_hex};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::views::SHARED_BY_USER;

/// The directories at the top of the mount for prepared datasets, and for compiled kernels.
pub const PREPARED: &str = SHARED_BY_USER[0];
pub const KERNELS: &str = SHARED_BY_USER[2];
/// How many names the path of a prepared dataset has, at least, and how many that of kernels has.
pub const PREPARED_DEPTH: usize = 6;
pub const KERNELS_DEPTH: usize = 3;
/// How far prepared rows are below the directory of their dataset, in `CONFIGURATION/VERSION/HASH`.
pub const ROWS_DEPTH: usize = 3;
/// Follows the name of a directory that eviction is deleting.
pub const SET_ASIDE: &str = ".evicted-";

const INFO: &str = "dataset_info.json";
/// How `datasets` names its readers of files. Its older versions name their output after them.
const READERS: [&str; 8] =
    ["arrow", "audiofolder", "csv", "imagefolder", "json", "parquet", "text", "webdataset"];

/// What a directory has been made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Derived {
    /// Rows from `datasets`. With a `commit`, they are from a repository whose name resembles `name`.
    Rows { name: String, commit: Option<String> },
    /// `datasets` has begun to prepare it, and would begin again.
    Unfinished,
    /// What this tool has compiled.
    Kernels(String),
    /// An eviction was interrupted.
    SetAside,
}

impl Derived {
    /// `names` lead from the top of the mount to a directory.
    pub fn at(names: &[&str]) -> Option<Self> {
        let is_version = |name: &str| name.split('.').filter(|part| part.parse::<u32>().is_ok()).count() == 3;
        let is_hash = |name: &str| is_hex(name, 16) || is_commit(name);
        let (&last, above) = names.split_last()?;
        let (own, is_set_aside) = last.split_once(SET_ASIDE).map_or((last, false), |(own, _)| (own, true));
        let found = match *above {
            [KERNELS, _] if is_kernel_entry(own, "").is_some() => Self::Kernels(own.to_owned()),
            [PREPARED, _, .., name, _, version] if is_version(version) => {
                match own.strip_suffix(".incomplete") {
                    Some(hash) if is_hash(hash) => Self::Unfinished,
                    None if is_hash(own) => {
                        // A longer hash is that of a script, or of a reader of local files.
                        Self::Rows { name: name.to_owned(), commit: is_hex(own, 40).then(|| own.to_owned()) }
                    }
                    _ => return None,
                }
            }
            _ => return None,
        };
        Some(if is_set_aside { Self::SetAside } else { found })
    }

    /// Whether the library has made all these entries of the directory.
    pub fn has_made(&self, entries: &[(String, Attr)]) -> bool {
        let info = entries.iter().find(|(name, _)| name == INFO).map(|(_, info)| info.mtime);
        entries.iter().all(|(entry, attr)| match self {
            Self::SetAside => true,
            Self::Kernels(tool) => is_kernel_entry(tool, entry) == Some(true),
            _ if attr.kind != FileKind::File => false,
            _ if entry == INFO || entry == "LICENSE" || is_temporary(entry) || is_mapped(entry) => true,
            Self::Unfinished => entry.ends_with(".arrow"),
            // The library writes its description after the splits.
            Self::Rows { name, .. } => is_split(name, entry) && info.is_some_and(|info| attr.mtime <= info),
        })
    }
}

/// Whether a name is one of Python's `tempfile`.
fn is_temporary(name: &str) -> bool {
    let is_random = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
    name.strip_prefix("tmp").is_some_and(|rest| rest.len() == 8 && rest.bytes().all(is_random))
}

/// Whether a file has the result of `map` or `filter`, under a name that the library has chosen.
fn is_mapped(name: &str) -> bool {
    let stem = name.strip_prefix("cache-").and_then(|rest| rest.strip_suffix(".arrow"));
    stem.and_then(|stem| stem.split('_').next()).is_some_and(|fingerprint| is_hex(fingerprint, 16))
}

fn is_split(dataset: &str, name: &str) -> bool {
    let own = dataset.rsplit("___").next();
    let begins_with = |stem: &str| name.strip_prefix(stem).is_some_and(|rest| rest.starts_with('-'));
    name.ends_with(".arrow") && own.into_iter().chain(READERS).any(begins_with)
}

/// Whether a tool gives this name to something at the top of its directory. `None` for other tools.
fn is_kernel_entry(tool: &str, name: &str) -> Option<bool> {
    let is_plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_=".contains(&b));
    let is_key = is_plain && name.len() >= 32 && name.bytes().any(|b| b.is_ascii_digit());
    let is_one_of = |names: &[&str]| names.contains(&name);
    Some(match tool {
        "triton" => is_key,
        "tilelang" => is_key || is_one_of(&["autotuner", "tmp"]),
        "inductor" => {
            is_plain && name.len() == 2
                || is_one_of(&[
                    "aotautograd",
                    "cache",
                    "dynamo",
                    "fxgraph",
                    "locks",
                    "precompiled_headers",
                    "triton",
                ])
        }
        "vllm" => {
            name.starts_with("gpu_p2p_access_cache_")
                || is_one_of(&["deep_gemm", "modelinfos", "torch_compile_cache"])
        }
        "deep_gemm" => is_one_of(&["cache", "tmp"]),
        "cuda" => is_hex(name, 1) || name == "index",
        _ => return None,
    })
}
