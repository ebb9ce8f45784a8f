//! Which files a loader will want after this one. Pure.

use hfcache_cache::space::needs::SHARDS_MAX;
use hfcache_layout::paths::split_last;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::shards::set_of;
use hfcache_layout::tree::{RepoFile, Tree};

/// All shards of the set of this file, in the order of their numbers. A download reserves space for the same
/// ones. Numbers alone are too weak a reason to download, so the names must count the shards, or there must
/// be an index.
pub(crate) fn shards_of<'a>(id: &RepoId, tree: &'a Tree, path: &str) -> Option<Vec<&'a RepoFile>> {
    if id.kind != RepoKind::Model || !split_last(path).1.contains("-of-") && !has_index(tree, path) {
        return None;
    }
    numbered(tree, path)
}

/// The files whose names differ from this one only in a number, in the order of their numbers.
pub(super) fn numbered<'a>(tree: &'a Tree, path: &str) -> Option<Vec<&'a RepoFile>> {
    let mut set = set_of(tree, path).filter(|set| set.len() <= SHARDS_MAX)?;
    set.sort_by_key(|file| file.path.len());
    Some(set)
}

/// Whether a file has an index, as `model-1.safetensors` has in `model.safetensors.index.json`.
fn has_index(tree: &Tree, path: &str) -> bool {
    let Some((stem, format)) = path.rsplit_once('.') else { return false };
    let stem = stem.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches(['-', '_', '.']);
    tree.file(&format!("{stem}.{format}.index.json")).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards(repo: &str, paths: &str, asked: &str) -> String {
        let mut files =
            Vec::from_iter(paths.split(' ').map(|path| RepoFile::of_blob(path.into(), "0".repeat(64), 1)));
        files.sort_by(|a, b| a.path.cmp(&b.path));
        let tree = Tree::of(files);
        let set = shards_of(&RepoId::from_directory(repo.as_bytes()).unwrap(), &tree, asked);
        Vec::from_iter(set.into_iter().flatten().map(|file| file.path.as_str())).join(" ")
    }

    #[test]
    fn only_counted_shards_of_the_same_kind_are_read_ahead() {
        let all = "q4-1-of-2.gguf q4-2-of-2.gguf q8-1-of-2.gguf q8-2-of-2.gguf lora-1.bin lora-2.bin m.bin.index.json";
        assert_eq!(shards("models--a", all, "q8-2-of-2.gguf"), "q8-1-of-2.gguf q8-2-of-2.gguf");
        assert_eq!(shards("models--a", all, "lora-1.bin"), "");
        assert_eq!(shards("datasets--a", all, "q8-2-of-2.gguf"), "");
    }

    #[test]
    fn shards_with_an_index_come_in_the_order_of_their_numbers() {
        let set = Vec::from_iter((0..12).map(|number| format!("a/m-{number}.bin"))).join(" ");
        assert_eq!(shards("models--a", &format!("{set} a/m.bin.index.json"), "a/m-3.bin"), set);
    }
}
