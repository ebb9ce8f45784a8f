//! The model only excuses what the users' manual states.

use hfcache_model::spec::LIMITS;
use std::path::Path;

#[test]
fn each_limit_stands_in_the_manual() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let is_stated = |page: &str, sentence: &str| {
        let text = std::fs::read_to_string(docs.join(page)).expect("read a page");
        !page.contains('/') && Vec::from_iter(text.split_whitespace()).join(" ").contains(sentence)
    };
    let missing = Vec::from_iter(LIMITS.iter().filter(|limit| !is_stated(limit.page, limit.sentence)));
    assert!(missing.is_empty(), "{missing:#?}");
}
