//! Keeps what the Hub has said about a commit that has too many files for a list. A commit never changes, so
//! these answers can stand in for the Hub while it is away.

use super::Repo;
use hfcache_base::Result;
use hfcache_layout::etag::git_oid;
use hfcache_layout::paths::{ANSWER_MAX, ANSWERS_MAX};

impl Repo {
    fn answer_path(&self, commit: &str, question: &[u8]) -> String {
        format!("{}/{}", self.id.answers_path(commit), git_oid(question))
    }

    pub async fn stored_answer(&self, commit: &str, question: &[u8]) -> Result<Option<Vec<u8>>> {
        self.io.read(&self.answer_path(commit, question), ANSWER_MAX).await
    }

    /// Does nothing if the commit has a list, if the answer is there already, or if it exceeds a limit.
    pub async fn store_answer(&self, commit: &str, question: &[u8], answer: &[u8]) -> Result<()> {
        let path = self.answer_path(commit, question);
        if answer.len() as u64 <= ANSWER_MAX
            && self.is_unlisted_download(commit).await?
            && self.io.stat(&path).await?.is_none()
            && self.io.names(&self.id.answers_path(commit)).await?.len() < ANSWERS_MAX
        {
            self.io.put(&path, answer).await?;
        }
        Ok(())
    }
}
