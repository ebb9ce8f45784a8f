//! `.gitignore` and `.gitattributes`: which files are left out, and which go through LFS because of their
//! name. Pure.

use super::body::invalid;
use super::operations::DEPTH_MAX;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::repo_id::split_path;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

pub(crate) const ATTRIBUTES: &str = ".gitattributes";

pub(super) const IGNORE_MAX: usize = 64 << 10;

/// Endings that the Hub chooses for every new repository, and also for datasets.
const LARGE: &str = "7z arrow bin bz2 ckpt ftz gz h5 joblib mlmodel model msgpack npy npz onnx ot parquet pb pickle pkl pt pth \
                     rar safetensors tar tflite tgz wasm xz zip zst";
const MEDIA: &str = "aac bmp flac gif jpeg jpg lz4 mp3 mp4 ogg pcm png raw sam tiff wav webm webp";

/// The rules in a `.gitignore`, without those that are invalid, as for git.
pub(crate) fn ignored(rules: &str) -> Result<Gitignore, ApiError> {
    if rules.len() > IGNORE_MAX {
        return Err(invalid(format!(".gitignore has more than {IGNORE_MAX} bytes")));
    }
    let mut ignored = GitignoreBuilder::new("");
    for rule in rules.lines() {
        let _ = ignored.add_line(None, rule);
    }
    ignored.build().map_err(|e| invalid(format!("read .gitignore: {e}")))
}

/// Whether these rules exclude a file. Other paths are refused later, and would make this panic.
pub(crate) fn is_ignored(rules: &Gitignore, path: &str) -> bool {
    split_path(path).is_some_and(|parts| parts.len() <= DEPTH_MAX)
        && rules.matched_path_or_any_parents(path, false).is_ignore()
}

/// The file of a new repository.
pub(super) fn initial(is_dataset: bool) -> String {
    let mut endings: Vec<_> = LARGE.split(' ').collect();
    if is_dataset {
        endings.extend(MEDIA.split(' '));
    }
    endings.iter().map(|ending| format!("*.{ending} filter=lfs diff=lfs merge=lfs -text\n")).collect()
}

/// Matches the files in LFS. The patterns are those of `.gitignore`, and the last one counts.
pub(crate) fn large_files(attributes: &str) -> Result<Gitignore, ApiError> {
    let rule = |line: &str| {
        let mut words = line.split_whitespace();
        // Unlike our matcher, git knows classes of characters, and no alternatives.
        let pattern = words.next()?.replace("[[:space:]]", "[ ]").replace('{', "\\{").replace('}', "\\}");
        let filter = words.rfind(|word| word.contains("filter"))?;
        Some(format!("{}{pattern}\n", if filter == "filter=lfs" { "" } else { "!" }))
    };
    ignored(&attributes.lines().filter_map(rule).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_ignored_as_by_git() {
        let rules = ignored("# comment\n*.log\n!keep.log\n/build/\n**/cache\n").unwrap();
        let is_ignored = |path: &str| is_ignored(&rules, path);
        assert!(["a.log", "x/a.log", "build/x/y", "x/cache/y"].into_iter().all(is_ignored));
        assert!(
            !["keep.log", "a.txt", "x/build/y", "comment", "/a.log", "//a.log"].into_iter().any(is_ignored)
        );
        assert!(ignored(&"x\n".repeat(IGNORE_MAX)).is_err());
    }

    #[test]
    fn the_last_rule_for_a_file_counts() {
        let rules = large_files(&(initial(false) + "small.bin -filter\n*.txt text\n")).unwrap();
        let found = ["a/b.bin", "small.bin", "a.txt", "a.png"].map(|path| is_ignored(&rules, path));
        assert_eq!(found, [true, false, false, false]);
    }
}
