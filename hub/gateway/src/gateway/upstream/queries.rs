//! Asks the upstream Hub what clients want to know, and the cache does not store.

use super::Upstream;
use super::exchange::header;
use super::memory::Traffic;
use super::repos::next_page;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::{RepoList, UpstreamQuery};
use crate::http::credentials::{HubToken, LoginStep};
use crate::http::response::{TOTAL_COUNT, value};
use aws_lc_rs::digest::{SHA256, digest};
use hfcache_layout::etag::hex;
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit, is_hex, split_path};
use hfcache_layout::tree::RepoEntry;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use reqwest::{Method, Request, Url};
use serde_json::{Value, json};

/// The layers of an image for Ollama that are text, and their largest size.
pub const OLLAMA_SETTINGS: [&str; 3] = ["template", "system", "params"];
pub const OLLAMA_SETTING_MAX: usize = 1 << 20;

const LOGIN_ANSWER_MAX: usize = 64 << 10;

fn form_request(url: Url, form: String) -> Request {
    let mut request = Request::new(Method::POST, url);
    request.headers_mut().insert(CONTENT_TYPE, value("application/x-www-form-urlencoded"));
    *request.body_mut() = Some(form.into());
    request
}

fn valid<T>(name: Option<T>) -> Result<T, DownloadError> {
    name.ok_or_else(|| DownloadError::new(Cause::NoRoute, "the question has an invalid name"))
}

fn id(repo: &str) -> Result<RepoId, DownloadError> {
    valid(RepoId::from_directory(repo.as_bytes()))
}

fn commit(name: &str) -> Result<&str, DownloadError> {
    valid(is_commit(name).then_some(name))
}

/// Removes the Xet hash of files in LFS. With both hashes, clients would fetch the content from the Hub's own
/// servers.
fn without_xet(mut list: Value) -> Value {
    let entries = list.as_array_mut().into_iter().flatten();
    entries
        .filter(|entry| !entry["lfs"].is_null())
        .filter_map(Value::as_object_mut)
        .for_each(|entry| drop(entry.remove("xetHash")));
    list
}

impl Upstream {
    pub async fn answer(&self, query: &UpstreamQuery) -> Result<Value, DownloadError> {
        let url = match query {
            UpstreamQuery::Refs { repo, with_prs } => {
                let mut url = self.api(&id(repo)?, &["refs"]);
                url.set_query(with_prs.then_some("include_prs=1"));
                url
            }
            UpstreamQuery::Organization(name) => {
                valid(RepoId::new(RepoKind::Model, name))?;
                self.address(["api", "organizations", name, "overview"])
            }
            UpstreamQuery::Description { repo, commit: name } => {
                self.api(&id(repo)?, &["revision", if name == "main" { name } else { commit(name)? }])
            }
            UpstreamQuery::Page { repo, list, query } => {
                return self.shared_page(self.list_address(&id(repo)?, list)?, query).await;
            }
            UpstreamQuery::Search { kind, query } => {
                valid(RepoKind::from_plural(kind))?;
                return self.shared_page(self.address(["api", kind]), query).await;
            }
            UpstreamQuery::File { repo, commit: name, path } => {
                valid(split_path(path))?;
                return Ok(RepoEntry::File(&self.file(&id(repo)?, commit(name)?, path).await?).to_json());
            }
            UpstreamQuery::Paths { repo, commit: name, paths, expand } => {
                return self
                    .paths(self.api(&id(repo)?, &["paths-info", commit(name)?]), paths, *expand)
                    .await;
            }
            UpstreamQuery::Verdict { repo, commit: name } => {
                let mut url = self.api(&id(repo)?, &["revision", commit(name)?]);
                url.set_query(Some("securityStatus=true"));
                let _slot = self.describing.acquire(self.uid).await;
                let about = self.json(self.ask_once(&Request::new(Method::GET, url)).await?).await?;
                return Ok(about["securityRepoStatus"].clone());
            }
            UpstreamQuery::OllamaSettings { repo, tag } => {
                return self.ollama_settings(&id(repo)?, tag).await;
            }
        };
        let _slot = self.describing.acquire(self.uid).await;
        self.json(self.ask_once(&Request::new(Method::GET, url)).await?).await
    }

    /// Passes a step of a login on to the Hub. No token of the site goes along, and no redirect is followed.
    pub async fn log_in(&self, step: LoginStep, form: &HubToken) -> Result<Value, DownloadError> {
        let mut request = form_request(self.address(step.path()), form.secret().to_owned());
        request.headers_mut().extend(self.login.clone().map(|login| (AUTHORIZATION, login)));
        let _slot = self.describing.acquire(self.uid).await;
        let mut response = self.exchange(request, Traffic::Files).await?;
        let body = self.body(&mut response, LOGIN_ANSWER_MAX).await?;
        match serde_json::from_slice::<Value>(&body) {
            Ok(answer) => Ok(json!([response.status().as_u16(), answer])),
            Err(_) if step == LoginStep::Revoke && body.is_empty() => {
                Ok(json!([response.status().as_u16(), {}]))
            }
            Err(_) if response.status().is_success() => Err(self.wrong("an invalid response")),
            Err(_) => Err(self.error(&response)),
        }
    }

    fn list_address(&self, repo: &RepoId, list: &RepoList) -> Result<Url, DownloadError> {
        Ok(match list {
            RepoList::Commits(name) => self.api(repo, &["commits", commit(name)?]),
            RepoList::Discussions => self.api(repo, &["discussions"]),
            RepoList::Tree { commit: name, path } => {
                let below = if path.is_empty() { Vec::new() } else { valid(split_path(path))? };
                self.api(repo, &[&["tree", commit(name)?], below.as_slice()].concat())
            }
        })
    }

    async fn shared_page(&self, mut url: Url, query: &str) -> Result<Value, DownloadError> {
        url.set_query(Some(query).filter(|query| !query.is_empty()));
        let shared = self.memory.page(self.user_token.as_ref(), &url);
        shared.get_or_try_init(|| self.page_with_next(&url)).await.cloned()
    }

    async fn page_with_next(&self, url: &Url) -> Result<Value, DownloadError> {
        let _slot = self.describing.acquire(self.uid).await;
        let response = self.ask(url).await?;
        let next = header(&response, "link").and_then(|link| next_page(link, url));
        let total = header(&response, TOTAL_COUNT.as_str()).and_then(|count| count.parse::<u64>().ok());
        let page = without_xet(self.json(response).await?);
        Ok(json!({ "page": page, "total": total, "next": next.as_ref().and_then(Url::query) }))
    }

    pub(super) async fn paths(
        &self,
        url: Url,
        paths: &[String],
        expand: bool,
    ) -> Result<Value, DownloadError> {
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(paths.iter().map(|path| ("paths", path)))
            .append_pair("expand", &expand.to_string())
            .finish();
        let request = form_request(url, form);
        let _slot = self.describing.acquire(self.uid).await;
        Ok(without_xet(self.json(self.ask_once(&request).await?).await?))
    }

    /// The texts of the small layers of an image, by their kind. The Hub makes them from the model.
    async fn ollama_settings(&self, repo: &RepoId, tag: &str) -> Result<Value, DownloadError> {
        let address =
            |rest: [&str; 2]| self.address(["v2"].into_iter().chain(repo.name.split('/')).chain(rest));
        valid(split_path(tag))?;
        let _slot = self.describing.acquire(self.uid).await;
        let manifest = self.json(self.ask(&address(["manifests", tag])).await?).await?;
        let mut settings = json!({});
        for kind in OLLAMA_SETTINGS {
            let media_type = format!("application/vnd.ollama.image.{kind}");
            let mut layers = manifest["layers"].as_array().into_iter().flatten();
            let Some(layer) = layers.find(|layer| layer["mediaType"] == media_type.as_str()) else {
                continue;
            };
            let sha256 = layer["digest"].as_str().and_then(|name| name.strip_prefix("sha256:"));
            let sha256 = sha256
                .filter(|sha256| is_hex(sha256, 64))
                .ok_or_else(|| self.wrong("an invalid manifest"))?;
            let mut response = self.ask(&address(["blobs", &format!("sha256:{sha256}")])).await?;
            let text = String::from_utf8(self.body(&mut response, OLLAMA_SETTING_MAX).await?).ok();
            let text = text.filter(|text| hex(digest(&SHA256, text.as_bytes())) == sha256);
            settings[kind] = text.ok_or_else(|| self.wrong("a damaged layer"))?.into();
        }
        Ok(settings)
    }
}
