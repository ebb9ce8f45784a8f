//! Reads what only the backups of earlier releases have.

use super::{BundledRepo, Manifest, wrong};
use hfcache_base::Result;
use hfcache_cache::cache::records::Payers;
use hfcache_layout::branch::BY_NAME;
use hfcache_layout::tree::FileSizes;
use serde::Deserialize;
use serde_json::json;

impl Manifest {
    /// Release 0.4.0 has only saved the names of imported folders, among the records.
    pub(super) fn convert_kept_paths(&mut self, json: &[u8]) -> Result<()> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Former {
            records: Vec<FormerRepo>,
        }
        #[derive(Deserialize)]
        struct FormerRepo {
            records: FormerRecords,
        }
        #[derive(Deserialize)]
        struct FormerRecords {
            kept_path: Option<KeptPath>,
        }
        #[derive(Deserialize)]
        struct KeptPath {
            commit: String,
            files: FileSizes,
        }
        let former: Former = serde_json::from_slice(json).map_err(wrong)?;
        for (repo, former) in self.records.iter_mut().zip(former.records) {
            let Some(KeptPath { commit, files }) = former.records.kept_path else { continue };
            repo.records.payers.get_or_insert_with(Payers::default);
            let is_it = |other: &&mut BundledRepo| {
                (other.kind, &other.name, &other.commit) == (repo.kind, &repo.name, &commit)
            };
            if let Some(listed) = self.repositories.iter_mut().find(is_it) {
                listed.left_out = files;
                listed.files.iter().filter(|file| !file.missing).for_each(|file| {
                    listed.left_out.remove(&file.path);
                });
                continue;
            }
            let named = json!({
                "kind": repo.kind, "name": repo.name, "commit": commit, "refs": [BY_NAME],
                "complete_list": false, "files": [], "left_out": files,
            });
            self.repositories.push(serde_json::from_value(named).map_err(wrong)?);
        }
        Ok(())
    }
}
