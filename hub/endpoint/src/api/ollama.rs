//! What `ollama pull HOST:PORT/ORG/NAME:TAG` asks for: a GGUF file of a repository as an image with layers.
//! The tag chooses the quantization, as on the Hub.

mod templates;

use super::DEFAULT_QUANTIZATION;
use super::files::FileSender;
use super::upstream::UpstreamHub;
use aws_lc_rs::digest::{SHA256, digest};
use hfcache_base::limits::BoundedMap;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::threads::compute;
use hfcache_gateway::gateway::message::UpstreamQuery;
use hfcache_gateway::gateway::upstream::queries::{OLLAMA_SETTING_MAX, OLLAMA_SETTINGS};
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{ApiResult, HubBody, json_response, value};
use hfcache_gateway::load::FileLocation;
use hfcache_layout::etag::hex;
use hfcache_layout::gguf::chat_template;
use hfcache_layout::paths::split_last;
use hfcache_layout::repo_id::{RepoId, is_hex};
use hfcache_layout::tree::{RepoFile, Tree};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use hyper::{Method, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use templates::{ChatFormat, FORMATS};

/// The keys at the start of a model are read in such steps, up to this size.
const KEYS_STEP: u32 = 4 << 20;
const KEYS_MAX: usize = 64 << 20;
const LAYERS_MAX: usize = 64;

/// Templates and other settings by their kind.
type Settings = BTreeMap<&'static str, Vec<u8>>;

pub(super) struct Ollama {
    files: Arc<FileSender>,
    upstream: Arc<UpstreamHub>,
    /// The settings that the upstream Hub has made, by their sha256. Ollama asks for them right after the
    /// manifest.
    small_layers: Mutex<BoundedMap<(RepoId, String), Vec<u8>, LAYERS_MAX>>,
}

/// Whether the name of a GGUF file ends with this quantization, or is this name.
fn is_named(file: &RepoFile, tag: &str) -> bool {
    let name = split_last(&file.path).1.to_lowercase();
    let tag = tag.to_lowercase();
    let before = name.trim_end_matches(".gguf").strip_suffix(tag.trim_end_matches(".gguf"));
    before.is_some_and(|before| before.is_empty() || before.ends_with(['-', '.', '_']))
}

/// Models, or the projectors of vision models. Ollama cannot load a file that is split into several.
fn ggufs(tree: &Tree, projectors: bool) -> impl Iterator<Item = &RepoFile> {
    tree.files.iter().filter(move |file| {
        let path = file.path.to_lowercase();
        file.sha256().is_some()
            && path.ends_with(".gguf")
            && !path.contains("-of-")
            && path.contains("mmproj") == projectors
    })
}

/// The model that a tag means.
fn choose<'a>(tree: &'a Tree, tag: &str) -> Option<&'a RepoFile> {
    let named = |tag| ggufs(tree, false).find(|file| is_named(file, tag));
    match tag {
        "latest" => named(DEFAULT_QUANTIZATION).or_else(|| ggufs(tree, false).next()),
        tag => named(tag),
    }
}

fn projector<'a>(tree: &'a Tree, tag: &str) -> Option<&'a RepoFile> {
    let named = |tag| ggufs(tree, true).find(|file| is_named(file, tag));
    named(tag).or_else(|| named("F16")).or_else(|| ggufs(tree, true).next())
}

/// Describes the model to Ollama, which reads its architecture from the GGUF file.
fn config(model: &RepoFile) -> Vec<u8> {
    let sha256 = model.etag();
    json!({
        "model_format": "gguf",
        "architecture": "amd64",
        "os": "linux",
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{sha256}")] },
    })
    .to_string()
    .into_bytes()
}

fn sha256(content: &[u8]) -> String {
    hex(digest(&SHA256, content))
}

fn layer(kind: &str, sha256: &str, size: u64) -> Value {
    json!({ "mediaType": format!("application/vnd.{kind}"), "digest": format!("sha256:{sha256}"), "size": size })
}

/// The version since which Ollama reads the chat template in a model.
const JINJA_SINCE: (u32, u32) = (0, 30);

fn unknown_format(repo: &RepoId, model: &RepoFile) -> ApiError {
    let path = &model.path;
    let message = format!(
        "this cluster cannot make the chat template of {path}, and Ollama would send it bare text. Use Ollama 0.30 \
         or later, or run `hf download {repo} {path}`, write `FROM` and the path of that file into a Modelfile, and run \
         `ollama create NAME`"
    );
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, message)
}

impl Ollama {
    pub(super) fn new(files: Arc<FileSender>, upstream: Arc<UpstreamHub>) -> Self {
        Self { files, upstream, small_layers: Mutex::default() }
    }

    /// The list of layers.
    pub(super) async fn manifest(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        tag: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let tree = repo.known_files(commit).await?;
        let model = choose(&tree, tag)
            .ok_or_else(|| ApiError::no_entry(&repo.id, &format!("GGUF file for {tag}")))?;
        let config = config(model);
        let mut layers = vec![layer("ollama.image.model", model.etag(), model.size)];
        if let Some(file) = projector(&tree, tag) {
            layers.push(layer("ollama.image.projector", file.etag(), file.size));
        }
        for (kind, content) in self.settings(repo, commit, &tree, model, tag, context).await? {
            layers.push(layer(&format!("ollama.image.{kind}"), &sha256(&content), content.len() as u64));
        }
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
            "config": layer("docker.container.image.v1+json", &sha256(&config), config.len() as u64),
            "layers": layers,
        });
        Ok(json_response(StatusCode::OK, &manifest))
    }

    /// Files of the repository come first, as on the Hub. Without a template, Ollama would send a chat model bare
    /// text.
    async fn settings(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        tree: &Tree,
        model: &RepoFile,
        tag: &str,
        context: RequestContext<'_>,
    ) -> Result<Settings, ApiError> {
        let mut own = Settings::new();
        for kind in OLLAMA_SETTINGS {
            if tree.file(kind).is_some_and(|file| file.size <= OLLAMA_SETTING_MAX as u64)
                && let FileLocation::Upstream(relay) = self.files.locate(repo, commit, kind, context).await?
            {
                relay.gateways.store(&relay.wanted, &mut self.files.waits.retry()).await?;
            }
            own.extend(self.setting(repo, commit, kind).await?.map(|content| (kind, content)));
        }
        if own.contains_key("template") {
            return Ok(own);
        }
        let mut made = if tree.is_local() {
            Settings::new()
        } else {
            self.settings_of_upstream(repo, tag, context).await
        };
        if !made.contains_key("template")
            && HubClient::of(context.head).ollama < Some(JINJA_SINCE)
            && let Some(jinja) = self.chat_template(repo, commit, model, context).await?
        {
            let format = ChatFormat::of(&jinja).ok_or_else(|| unknown_format(&repo.id, model))?;
            made = Settings::from([("template", format.template.into()), ("params", format.params().into())]);
        }
        made.append(&mut own);
        Ok(made)
    }

    async fn settings_of_upstream(
        &self,
        repo: &ExistingRepo,
        tag: &str,
        context: RequestContext<'_>,
    ) -> Settings {
        let query = UpstreamQuery::OllamaSettings { repo: repo.id.directory(), tag: tag.to_owned() };
        let answer = self.upstream.ask(context, query).await.unwrap_or_default();
        let made: Settings = OLLAMA_SETTINGS
            .into_iter()
            .filter_map(|kind| Some((kind, answer[kind].as_str()?.into())))
            .collect();
        let layers = made.values().map(|content| ((repo.id.clone(), sha256(content)), content.clone()));
        self.small_layers.lock().insert_all(layers);
        made
    }

    /// The template in a model. Of one that is not in the cache yet, only the start is fetched.
    async fn chat_template(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        model: &RepoFile,
        context: RequestContext<'_>,
    ) -> Result<Option<String>, ApiError> {
        let mut start = Arc::new(Vec::new());
        while (start.len() as u64) < model.size && start.len() < KEYS_MAX {
            let offset = start.len() as u64;
            let len = u64::from(KEYS_STEP).min(model.size - offset);
            let next = match self.files.locate(repo, commit, &model.path, context).await? {
                FileLocation::Here(blob, permit) => {
                    repo.store.open(&blob.attr, permit).await?.read_exact(offset, len).await?
                }
                FileLocation::Upstream(relay) => {
                    match relay
                        .gateways
                        .range(&relay.wanted, offset, len as u32)
                        .await
                        .ok()
                        .filter(|bytes| !bytes.is_empty())
                    {
                        Some(bytes) => bytes.into(),
                        None => relay
                            .gateways
                            .store(&relay.wanted, &mut self.files.waits.retry())
                            .await
                            .map(|()| Vec::new())?,
                    }
                }
            };
            Arc::make_mut(&mut start).extend(next);
            let bytes = Arc::clone(&start);
            if let Ok(template) = compute(move || chat_template(&bytes)).await? {
                return Ok(template);
            }
        }
        Ok(None)
    }

    async fn setting(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        let Some(blob) = repo.file(commit, path).await? else { return Ok(None) };
        let permit = repo
            .store
            .let_file_out(&self.files.store.access_policy().await?, &repo.id, path, &blob)
            .await??;
        Ok(Some(repo.store.open(&blob.attr, permit).await?.read_all(OLLAMA_SETTING_MAX as u64).await?))
    }

    /// A layer: the model itself, or something small that is made from the repository.
    pub(super) async fn blob(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        name: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let head = context.head;
        let wanted =
            name.strip_prefix("sha256:").filter(|sha256| is_hex(sha256, 64)).ok_or_else(ApiError::no_page)?;
        let tree = repo.known_files(commit).await?;
        let mut response = match tree.with_blob(wanted).next() {
            Some(model) => self.files.file(repo, commit, &model.path, context).await?,
            None => {
                let mut small: Vec<Vec<u8>> =
                    tree.files.iter().filter(|file| file.sha256().is_some()).map(config).collect();
                for path in OLLAMA_SETTINGS {
                    small.extend(self.setting(repo, commit, path).await?);
                }
                small.extend(
                    FORMATS.iter().flat_map(|format| [format.template.into(), format.params().into()]),
                );
                small.extend(self.small_layers.lock().get(&(repo.id.clone(), wanted.to_owned())).cloned());
                let content = small.into_iter().find(|content| sha256(content) == wanted);
                let content = content.ok_or_else(|| ApiError::no_entry(&repo.id, name))?;
                let mut response = Response::new(HubBody::Left(Default::default()));
                response.headers_mut().insert(CONTENT_LENGTH, content.len().into());
                response.headers_mut().insert(CONTENT_TYPE, value("application/octet-stream"));
                if head.method != Method::HEAD {
                    *response.body_mut() = HubBody::Left(content.into());
                }
                response
            }
        };
        // Ollama downloads from this address, which must not be missing.
        response.headers_mut().insert(LOCATION, value(head.uri.path()));
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_chooses_the_quantization() {
        let file = |path: &str| RepoFile::lfs_file(path.into(), sha256(path.as_bytes()), 5);
        let names = ["model-F16.gguf", "model-Q4_K_M.gguf", "model-Q8_0-00001-of-00002.gguf", "README.md"];
        let tree = Tree::of(names.map(file).to_vec());
        let chosen = |tag: &str| choose(&tree, tag).map(|file| file.path.as_str());
        assert_eq!((chosen("latest"), chosen("q4_k_m")), (Some(names[1]), Some(names[1])));
        assert_eq!((chosen("F16"), chosen("Q8_0"), chosen("Q2_K")), (Some(names[0]), None, None));
        let others = ["M-BF16.gguf", "mmproj-vis-f16.gguf", "vis-f16.gguf", "vis.IQ4_K.gguf"];
        let vision = Tree::of(others.map(file).to_vec());
        let found = ["F16", "latest", "vis-f16.gguf", "Q4_K"]
            .map(|tag| choose(&vision, tag).map(|file| file.path.as_str()));
        assert_eq!(found, [Some(others[2]), Some(others[0]), Some(others[2]), None]);
        assert_eq!((projector(&vision, "latest"), projector(&tree, "F16")), (Some(&vision.files[1]), None));
        let without = Tree::of(vec![file(names[0])]);
        assert_eq!(choose(&without, "latest").map(|file| file.path.as_str()), Some(names[0]));
    }
}
