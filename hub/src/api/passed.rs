//! Questions about what the cache cannot know: all branches of a repository, and who has published it.

use super::Hub;
use crate::gateway::message::{Question, Requester};
use crate::http::connection::Asker;
use crate::http::describe::{is_private, refs};
use crate::http::refusal::Refusal;
use crate::layout::repo_id::RepoId;
use serde_json::{Value, json};

impl Hub {
    /// Those of the upstream Hub, or else those that are here.
    pub(super) async fn refs(&self, asker: Asker<'_>, id: RepoId, with_prs: bool) -> Result<Value, Refusal> {
        let repo = self.repo(asker, id).await?;
        let (here, pins) = (repo.refs().await?, repo.pins().await?);
        let mut is_ours = here.iter().any(|(name, _)| pins.hold(name));
        for (_, commit) in &here {
            is_ours |= repo.tree(commit).await?.is_some_and(|tree| tree.is_local());
        }
        let mut upstream = None;
        if let Some(gateways) = self.gateways().await.filter(|_| !is_ours) {
            let token = asker.token().filter(|_| is_private(repo.dir()));
            let question = Question::Refs { repo: repo.id.directory(), with_prs };
            upstream =
                gateways.pass_on(Requester::of(asker.user), question, token, self.options.recheck).await;
        }
        Ok(upstream.filter(|refs| refs["branches"].is_array()).unwrap_or_else(|| refs(&here, with_prs)))
    }

    /// `kernels` only runs the code of publishers that the Hub trusts. Without the Hub, it trusts none.
    pub(super) async fn organization(&self, asker: Asker<'_>, name: String) -> Value {
        let unknown = json!({ "name": name, "fullname": name });
        let Some(gateways) = self.gateways().await else { return unknown };
        gateways
            .pass_on(Requester::of(asker.user), Question::Organization(name), None, self.options.recheck)
            .await
            .unwrap_or(unknown)
    }
}
