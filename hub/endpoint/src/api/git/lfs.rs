//! Tells git-lfs where the large files are: at the addresses that other clients use, too.

use super::Visit;
use crate::upload::lfs::Batch;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::connection::{Connection, endpoint};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::text;
use hfcache_gateway::http::route::PATHS_MAX;
use hfcache_layout::branch::MAIN;
use hyper::header::AUTHORIZATION;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const IN_PATHS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

impl Visit<'_> {
    pub(super) async fn large_files(&self, batch: &Batch) -> Result<Value, ApiError> {
        if batch.objects.len() > PATHS_MAX {
            return Err(ApiError::too_large(PATHS_MAX, "files"));
        }
        let places = self.places(batch.objects.iter().map(|object| object.oid.as_str()).collect()).await?;
        let mut answers = Vec::new();
        for object in &batch.objects {
            let mut answer = json!({ "oid": object.oid, "size": object.size, "authenticated": true });
            // git-lfs would repeat a download that is refused, for half a minute.
            match Box::pin(self.download(&object.oid, places.get(object.oid.as_str()))).await {
                Ok(download) => answer["actions"] = json!({ "download": download }),
                Err(error) => {
                    audit::refused(self.context, &error);
                    answer["error"] = json!({ "code": error.status.as_u16(), "message": error.message });
                }
            }
            answers.push(answer);
        }
        // git-xet cannot download, so this is the only way that all clients know.
        Ok(json!({ "transfer": "basic", "objects": answers }))
    }

    /// A commit and a path for each of these hashes. The Hub is most likely to still have the newest commits.
    async fn places<'o>(
        &self,
        mut open: BTreeSet<&'o str>,
    ) -> Result<BTreeMap<&'o str, (String, String)>, ApiError> {
        let main = self.repo.commit(MAIN).await?;
        let mut commits: Vec<_> = self.repo.records().all().await?.into_iter().collect();
        commits.retain(|(commit, _)| self.allows(commit));
        commits.sort_by_key(|(commit, record)| Reverse((main.as_ref() == Some(commit), record.time())));
        let mut places = BTreeMap::new();
        for (commit, _) in commits {
            if open.is_empty() {
                break;
            }
            let Some(list) = self.repo.tree(&commit).await? else { continue };
            open.retain(|oid| {
                let Some(file) = list.with_blob(oid).next() else { return true };
                places.insert(*oid, (commit.clone(), file.path.clone()));
                false
            });
        }
        Ok(places)
    }

    async fn download(&self, oid: &str, place: Option<&(String, String)>) -> Result<Value, ApiError> {
        let (id, head) = (&self.repo.id, self.context.head);
        let Some((commit, path)) = place else {
            let lock = if self.locked.is_some() { " in a commit of this job's lock file" } else { "" };
            return Err(ApiError::no_entry(id, &format!("file {oid}{lock}")));
        };
        self.source(commit, path).await.map_err(|error| self.refusal(commit, path, error))?;
        let href =
            format!("{}/{id}/resolve/{commit}/{}", endpoint(head), utf8_percent_encode(path, IN_PATHS));
        Ok(match text(head, AUTHORIZATION) {
            Some(login) if Connection::of(head).has_token => {
                json!({ "href": href, "header": { "Authorization": login } })
            }
            _ => json!({ "href": href }),
        })
    }
}
