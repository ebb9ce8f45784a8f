//! Bugs that the model can plant, to show that each of its checks can fail. Only builds with debug assertions
//! contain them.

use serde::Deserialize;
use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RepoBug {
    /// A private repository keeps its group when it moves to another namespace.
    KeptReaders,
    /// `hfcache rm` skips the trash for everything.
    SkippedTrash,
    /// A new branch or tag begins at `main`, whatever was asked for.
    WrongStart,
    /// A removal does not spare open files.
    IgnoredJob,
    /// Uploads and imports count for nobody.
    FreeUpload,
    /// A withdrawal closes a name, but not its weights.
    OpenWeights,
}

static PLANTED: OnceLock<RepoBug> = OnceLock::new();

impl RepoBug {
    /// Plants it until this process ends. Returns whether that has worked: only one bug is possible.
    pub fn plant(self) -> bool {
        cfg!(debug_assertions) && PLANTED.set(self).is_ok()
    }

    pub fn is_planted(self) -> bool {
        cfg!(debug_assertions) && PLANTED.get() == Some(&self)
    }
}
