//! The model only excuses what the manual's appendix of rare cases states.

use hfcache_model::spec::LIMITS;
use std::path::Path;

#[test]
fn each_limit_stands_in_the_manual() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/rare-cases.md");
    let text = std::fs::read_to_string(page).expect("read the appendix");
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let missing: Vec<_> = LIMITS.iter().filter(|limit| !text.contains(limit.sentence)).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}
