//! Pages of the documentation.

use crate::binary;
use std::fs;

/// The code blocks of a page of the documentation, so that tests run exactly what it says.
#[derive(Debug)]
pub struct Page {
    path: String,
    /// Their languages and contents.
    blocks: Vec<(String, String)>,
}

impl Page {
    pub fn read(path: &str) -> Self {
        let text = fs::read_to_string(binary::workspace().join(path)).expect("read a page");
        let blocks = text.split("\n```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
        let blocks = blocks.map(|(language, text)| (language.to_owned(), format!("{text}\n"))).collect();
        Self { path: path.to_owned(), blocks }
    }

    /// The first block in this language that contains these words.
    #[track_caller]
    pub fn block(&self, language: &str, words: &str) -> String {
        let found = self.blocks.iter().find(|(kind, text)| kind == language && text.contains(words));
        found.unwrap_or_else(|| panic!("{} has no {language} block with {words:?}", self.path)).1.clone()
    }

    /// The first commands that contain these words.
    #[track_caller]
    pub fn command(&self, words: &str) -> String {
        self.block("sh", words)
    }
}
