//! Progress of commands that check or move many chunks.

use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct ChunksDone {
    pub chunks: u64,
    pub total: u64,
}

impl ChunksDone {
    pub fn bar(doing: &str) -> Result<ProgressBar, TemplateError> {
        let style = ProgressStyle::with_template(&format!("{doing} {{bar:30}} {{percent}}%"))?;
        Ok(ProgressBar::new(0).with_style(style))
    }

    pub fn show(&self, bar: &ProgressBar) {
        bar.set_length(self.total.max(self.chunks));
        bar.set_position(self.chunks);
    }
}
