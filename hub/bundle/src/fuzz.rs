//! For the crate `hfcache-fuzz` only.

use crate::{Bundle, BundleKey};
use hfcache_layout::Author;
use std::path::PathBuf;

/// The signature of a bundle, or a key.
pub fn signature(text: &str) {
    const KEY: &str = "RWQf6LRCGA9i53mlYecO4IzT51TGPpvWucNSCh1CBM0QTaLn73Y7GFO3";
    if let Ok(key) = text.parse::<BundleKey>() {
        assert_eq!(key.to_file().parse().ok(), Some(key));
    }
    let keys: Vec<BundleKey> = KEY.parse().into_iter().collect();
    let bundle = Bundle {
        dir: PathBuf::new(),
        manifest: b"{}".into(),
        signatures: vec![text.into()],
        uses_copy: false,
        author: Author::Anybody,
    };
    assert!(keys.len() == 1 && bundle.check_signature(&keys).is_err(), "forged: {text}");
}
