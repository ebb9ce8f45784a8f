//! What `ollama pull HOST:PORT/ORG/NAME:TAG` asks for: a GGUF file of a repository as an image with layers.
//! The tag chooses the quantization, as on the Hub.

use super::Hub;
use super::files::Located;
use crate::cache::cluster::HeldRepo;
use crate::http::connection::RequestContext;
use crate::http::error::ApiError;
use crate::http::response::{ApiResult, HubBody, json_response, value};
use crate::layout::etag::hex;
use crate::layout::paths::split_last;
use crate::layout::repo_id::is_hex;
use crate::layout::tree::{RepoFile, Tree};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use hyper::{Method, Response, StatusCode};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::sync::Arc;

/// What the Hub chooses without a tag.
pub(super) const DEFAULT_QUANTIZATION: &str = "Q4_K_M";
/// Files of a repository that become layers, and their types. They are small.
const SETTINGS: [(&str, &str); 3] = [("template", "template"), ("system", "system"), ("params", "params")];
const SETTING_MAX: u64 = 1 << 20;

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
        file.sha256.is_some()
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

/// Describes the model to Ollama, which reads everything else from the GGUF file.
fn config(model: &RepoFile) -> Vec<u8> {
    let sha256 = model.sha256.as_deref().unwrap_or_default();
    json!({
        "model_format": "gguf",
        "architecture": "amd64",
        "os": "linux",
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{sha256}")] },
    })
    .to_string()
    .into_bytes()
}

/// The files of a commit, or else those that are here: a model is one file, and the user names it.
async fn choices(repo: &HeldRepo, commit: &str) -> Result<Arc<Tree>, ApiError> {
    if let Some(tree) = repo.tree(commit).await? {
        return Ok(tree);
    }
    let held = repo.snapshot(commit).await?.into_iter();
    let files =
        held.filter_map(|entry| Some(RepoFile::of_blob(entry.path, entry.etag?, entry.content?.stat.size)));
    Ok(Arc::new(Tree::of(files.collect())))
}

fn sha256(content: &[u8]) -> String {
    hex(digest(&SHA256, content))
}

fn layer(kind: &str, sha256: &str, size: u64) -> Value {
    json!({ "mediaType": format!("application/vnd.{kind}"), "digest": format!("sha256:{sha256}"), "size": size })
}

impl Hub {
    /// The list of layers.
    pub(crate) async fn ollama_manifest(
        &self,
        repo: &HeldRepo,
        commit: &str,
        tag: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let tree = choices(repo, commit).await?;
        let model = choose(&tree, tag)
            .ok_or_else(|| ApiError::no_entry(&repo.id, &format!("GGUF file for {tag}")))?;
        let config = config(model);
        let mut layers =
            vec![layer("ollama.image.model", model.sha256.as_deref().unwrap_or_default(), model.size)];
        if let Some(file) = projector(&tree, tag) {
            layers.push(layer(
                "ollama.image.projector",
                file.sha256.as_deref().unwrap_or_default(),
                file.size,
            ));
        }
        for (path, kind) in SETTINGS {
            if tree.file(path).is_some_and(|file| file.size <= SETTING_MAX)
                && let Located::Upstream(relay) = self.locate(repo, commit, path, context).await?
            {
                relay.gateways.store(&relay.wanted, &mut self.deadline()).await?;
            }
            if let Some(content) = self.setting(repo, commit, path).await? {
                layers.push(layer(&format!("ollama.image.{kind}"), &sha256(&content), content.len() as u64));
            }
        }
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
            "config": layer("docker.container.image.v1+json", &sha256(&config), config.len() as u64),
            "layers": layers,
        });
        Ok(json_response(StatusCode::OK, &manifest))
    }

    async fn setting(&self, repo: &HeldRepo, commit: &str, path: &str) -> Result<Option<Vec<u8>>, ApiError> {
        let Some(blob) = repo.file(commit, path).await? else { return Ok(None) };
        Ok(Some(repo.store.open(&blob.attr).await?.read_all(SETTING_MAX).await?))
    }

    /// A layer: the model itself, or something small that is made from the repository.
    pub(crate) async fn ollama_blob(
        &self,
        repo: &HeldRepo,
        commit: &str,
        name: &str,
        context: RequestContext<'_>,
    ) -> ApiResult {
        let head = context.head;
        let wanted =
            name.strip_prefix("sha256:").filter(|sha256| is_hex(sha256, 64)).ok_or_else(ApiError::no_page)?;
        let tree = choices(repo, commit).await?;
        let mut response = match tree.with_blob(wanted).next() {
            Some(model) => self.file(repo, commit, &model.path, context).await?,
            None => {
                let mut small: Vec<Vec<u8>> =
                    tree.files.iter().filter(|file| file.sha256.is_some()).map(config).collect();
                for (path, _) in SETTINGS {
                    small.extend(self.setting(repo, commit, path).await?);
                }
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
        let file = |path: &str| RepoFile {
            path: path.into(),
            size: 5,
            oid: "0".repeat(40),
            sha256: Some(sha256(path.as_bytes())),
        };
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
