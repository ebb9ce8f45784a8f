//! `.gitattributes`: which files go through LFS because of their name. Pure.

use super::commit::ignored;
use crate::http::refusal::Refusal;
use ignore::gitignore::Gitignore;

pub(super) const ATTRIBUTES: &str = ".gitattributes";

/// Endings that the Hub chooses for every new repository, and also for datasets.
const LARGE: &str = "7z arrow bin bz2 ckpt ftz gz h5 joblib mlmodel model msgpack npy npz onnx ot parquet pb pickle pkl pt pth \
                     rar safetensors tar tflite tgz wasm xz zip zst";
const MEDIA: &str = "aac bmp flac gif jpeg jpg lz4 mp3 mp4 ogg pcm png raw sam tiff wav webm webp";

/// The file of a new repository.
pub(super) fn initial(is_dataset: bool) -> String {
    let endings = LARGE.split(' ').chain(MEDIA.split(' ').filter(|_| is_dataset));
    endings.map(|ending| format!("*.{ending} filter=lfs diff=lfs merge=lfs -text\n")).collect()
}

/// Matches the files in LFS. The patterns are those of `.gitignore`, and the last one counts.
pub(super) fn large_files(attributes: &str) -> Result<Gitignore, Refusal> {
    let rule = |line: &str| {
        let mut words = line.split_whitespace();
        let (pattern, filter) = (words.next()?, words.rfind(|word| word.contains("filter"))?);
        Some(format!("{}{pattern}\n", if filter == "filter=lfs" { "" } else { "!" }))
    };
    ignored(&attributes.lines().filter_map(rule).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::super::commit::is_ignored;
    use super::*;

    #[test]
    fn the_last_rule_for_a_file_counts() {
        let rules = large_files(&(initial(false) + "small.bin -filter\n*.txt text\n")).unwrap();
        let found = ["a/b.bin", "small.bin", "a.txt", "a.png"].map(|path| is_ignored(&rules, path));
        assert_eq!(found, [true, false, false, false]);
    }
}
