//! Tells from a request what its client is after, for `hfcache wanted`.

use super::DEFAULT_QUANTIZATION;
use super::recent::Recent;
use hfcache_base::access::{NOBODY, User};
use hfcache_base::seam::Clock;
use hfcache_cache::wanted::choice::is_gguf;
use hfcache_cache::wanted::record::Wanted;
use hfcache_cache::wanted::recorder::Recorder;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::route::HubRoute;
use hfcache_layout::branch::MAIN;
use hfcache_layout::card::README;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use std::sync::Arc;
use std::time::Duration;

/// How long after asking for the list of files a client is taken to work through it.
const LISTING_AGE_MAX: Duration = Duration::from_secs(10);

fn uid(user: Option<&User>) -> u32 {
    user.map_or(NOBODY, |user| user.uid)
}

pub(super) struct Wishes {
    recorder: Arc<Recorder>,
    /// Who has asked for a list of files.
    listings: Recent,
}

impl Wishes {
    pub(super) fn new(recorder: &Arc<Recorder>, clock: &Arc<dyn Clock>) -> Self {
        Self { recorder: Arc::clone(recorder), listings: Recent::new(clock) }
    }

    /// Records a request for a revision that is missing.
    pub(super) fn record_request(&self, context: RequestContext<'_>, repo: &RepoId, revision: &str) {
        let mut wanted = Wanted { revision: revision.to_owned(), path: None, all: false, refs: false };
        match HubRoute::find(&context.head.method, context.head.uri.path()) {
            Some(HubRoute::File { path, .. } | HubRoute::Raw { path, .. } | HubRoute::Pull { path, .. }) => {
                wanted.path = Some(path);
                // It begins with the same files as Python's, but goes on with ONNX.
                wanted.all = repo.kind == RepoKind::Model && HubClient::of(context.head).is_transformers_js;
            }
            Some(HubRoute::OllamaManifest { tag, .. }) => {
                let tag = if tag == "latest" { DEFAULT_QUANTIZATION } else { tag.trim_end_matches(".gguf") };
                wanted.path = Some(format!("{tag}.gguf"));
            }
            // Tokenizers look for a directory with templates.
            Some(HubRoute::Tree { path, .. }) if path == "additional_chat_templates" => {}
            // The size decides for a dataset, and other kinds come whole anyway.
            _ => wanted.all = repo.kind == RepoKind::Model && !HubClient::of(context.head).takes_one_format,
        }
        self.recorder.note(uid(context.user), repo, wanted);
    }

    /// Records that a client has got only those branches and tags that are here.
    pub(super) fn record_refs(&self, context: RequestContext<'_>, repo: &RepoId) {
        let wanted = Wanted { revision: MAIN.into(), refs: true, ..Wanted::default() };
        self.recorder.note(uid(context.user), repo, wanted);
    }

    /// Remembers that a client may be about to download a whole revision of a model.
    pub(super) fn record_listing(&self, context: RequestContext<'_>, repo: &RepoId) {
        if repo.kind == RepoKind::Model && !HubClient::of(context.head).takes_one_format {
            self.listings.add(&repo.directory(), uid(context.user));
        }
    }

    /// Records that a commit lacks a file, or its list of files.
    pub(super) fn record_wanted(&self, user: Option<&User>, repo: &RepoId, commit: &str, path: Option<&str>) {
        // Such a client stops at its first failure. Whether it wants all quantisations shows in the record.
        let all = self.listings.is_recent(&repo.directory(), uid(user), LISTING_AGE_MAX)
            && !path.is_some_and(is_gguf);
        let note = |path: Option<&str>, all| {
            let wanted =
                Wanted { revision: commit.to_owned(), path: path.map(str::to_owned), all, refs: false };
            self.recorder.note(uid(user), repo, wanted);
        };
        // The card is the least that brings the list of a dataset.
        let path = path.or((repo.kind == RepoKind::Dataset).then_some(README));
        // A named file counts by itself, because all files may be too many for a bundle.
        if path.is_some() {
            note(path, false);
        }
        if all || path.is_none() {
            note(None, all);
        }
    }
}
