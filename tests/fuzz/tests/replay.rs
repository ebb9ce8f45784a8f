//! Repeats all saved inputs, and real values.

use hfcache_fuzz::memory::most_used;
use hfcache_fuzz::{TARGETS, seeds};
use std::collections::BTreeSet;
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

/// For all targets together. The corpora only grow by what makes a difference.
const SIZE_MAX: usize = 300 << 10;

#[test]
fn saved_inputs_and_real_values_are_read_or_refused() {
    let mut wrong = Vec::new();
    let mut size = 0;
    for target in TARGETS {
        let mut inputs: Vec<(String, Vec<u8>)> = (0..)
            .zip(seeds::of(target.name))
            .map(|(number, seed)| (format!("seed {number}"), seed))
            .collect();
        for file in fs::read_dir(target.corpus()).expect("each target has a corpus").flatten() {
            let content = fs::read(file.path()).expect("read an input");
            size += content.len();
            inputs.push((file.path().display().to_string(), content));
        }
        for (name, input) in inputs {
            if catch_unwind(|| target.run(&input)).is_err() {
                wrong.push(format!("{}: {name}", target.name));
            }
        }
    }
    assert!(wrong.is_empty(), "these inputs fail:\n{}", wrong.join("\n"));
    assert!(size <= SIZE_MAX, "the corpora have {size} bytes");
}

#[test]
fn every_corpus_belongs_to_a_target() {
    let corpora =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")).expect("list the corpora");
    let corpora: BTreeSet<_> =
        corpora.flatten().filter_map(|dir| dir.file_name().into_string().ok()).collect();
    assert_eq!(corpora, TARGETS.iter().map(|target| target.name.to_owned()).collect());
}

#[test]
fn memory_counts_until_it_is_freed() {
    let allocate = |len: usize| drop(std::hint::black_box(vec![1_u8; len]));
    let used = most_used(|| (1..=3).for_each(|times| allocate(times * 100_000)));
    assert!((300_000..310_000).contains(&used), "{used}");
    assert_eq!(most_used(|| ()), 0);
}
