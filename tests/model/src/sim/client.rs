//! Sends the requests that `huggingface_hub` sends, and reads what it reads of the responses.

use super::mount::user;
use crate::spec::{Action, Report};
use crate::steps::{Approval, File, Interface, Name, Op, RANGE, Via, Who};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use hfcache_endpoint::Hub;
use hfcache_gateway::{HubBody, locked_url, mounted_url};
use hfcache_layout::LockFile;
use http_body_util::{BodyExt, Full};
use hyper::http::request::Builder;
use hyper::{Request, Response};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The setting `hub.timeout`.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const HOST: &str = "127.0.0.1:8610";
/// The key with which Xet hashes a chunk.
const OF_CHUNK: [u8; 32] = [
    102, 151, 245, 119, 91, 149, 80, 222, 49, 53, 203, 172, 165, 151, 24, 28, 157, 228, 33, 16, 155, 235, 43,
    88, 180, 208, 176, 75, 147, 173, 242, 41,
];

pub struct Client<'a> {
    pub hub: &'a Hub,
    pub who: Who,
    pub token: &'a str,
    pub lock: Option<&'a Arc<LockFile>>,
}

/// Large files whose parts were sent with Xet: where to, and the shard that joins them.
pub struct Upload(Option<(String, Vec<u8>)>);

fn quote(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn quoted_path(file: File) -> String {
    Vec::from_iter(file.path().split('/').map(quote)).join("/")
}

fn header<B>(response: &Response<B>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}

fn large(action: &Action) -> impl Iterator<Item = &'static crate::steps::Content> {
    action.files.iter().filter(|(file, _)| file.is_large()).map(|(file, version)| file.content(*version))
}

/// Xet writes a hash as four numbers with their lowest byte first.
fn swapped(hash: &[u8]) -> Vec<u8> {
    hash.chunks(8).flat_map(|word| word.iter().rev()).copied().collect()
}

fn shard_entry(hash: &[u8], numbers: [u32; 4]) -> Vec<u8> {
    hash.iter().copied().chain(numbers.into_iter().flat_map(u32::to_le_bytes)).collect()
}

impl Client<'_> {
    fn request(&self, method: &str, address: &str) -> Builder {
        let path = address.strip_prefix(&format!("http://{HOST}")).unwrap_or(address);
        let request = Request::builder().method(method).uri(path).header("host", HOST);
        request.header("authorization", format!("Bearer {}", self.token))
    }

    async fn send(&self, request: Builder, body: impl Into<Bytes>) -> Result<Response<HubBody>> {
        let user = user(self.who);
        let response = self.hub.answer(Some(&user), request.body(Full::new(body.into()))?).await;
        if !response.status().is_success() {
            bail!("{}: {}", response.status(), header(&response, "x-error-message").unwrap_or_default());
        }
        Ok(response)
    }

    async fn ask(&self, method: &str, address: &str, body: impl Into<Bytes>) -> Result<Value> {
        let body = self.send(self.request(method, address), body).await?.into_body().collect().await;
        Ok(serde_json::from_slice(&body.map_err(|e| anyhow::anyhow!("{e}"))?.to_bytes())?)
    }

    async fn post(&self, address: &str, body: Value) -> Result<Value> {
        self.ask("POST", address, body.to_string()).await
    }

    /// Returns the commit, and the body as it comes. A job only asks about the file, at the address for clients
    /// whose cache is the mount.
    pub async fn download(
        &self,
        name: Name,
        revision: &str,
        file: File,
        interface: Interface,
    ) -> Result<(String, HubBody)> {
        let address = format!("/{}/resolve/{}/{}", name.text(), quote(revision), quoted_path(file));
        let mounted = mounted_url("", None);
        let mounted = self.lock.map_or(mounted.clone(), |lock| locked_url(&mounted, lock));
        let request = match interface {
            Interface::Job => self.request("HEAD", &(mounted + &address)),
            _ if self.lock.is_some() => self.request("GET", &(mounted + &address)),
            Interface::Range => self
                .request("GET", &address)
                .header("range", format!("bytes={}-{}", RANGE.start, RANGE.end - 1)),
            _ => self.request("GET", &address),
        };
        let response = self.send(request, "").await?;
        Ok((header(&response, "x-repo-commit").context("the commit is missing")?, response.into_body()))
    }

    /// Does what `hfcache pull --include` does for one file. Returns the commit, and whether it would warn.
    pub async fn pull(&self, name: Name, revision: &str, file: File) -> Result<(String, bool)> {
        let api = |rest: String| format!("/api/models/{}/{rest}", name.text());
        let describe = |query: &str| api(format!("revision/{}?{query}", quote(revision)));
        let about = self.insist("GET", &describe("blobs=true&behind=true&fresh=true")).await?;
        let commit = about["sha"].as_str().context("the commit is missing")?;
        let siblings = about["siblings"].as_array().context("the files are missing")?;
        let paths = BTreeSet::from_iter(siblings.iter().filter_map(|sibling| sibling["rfilename"].as_str()));
        ensure!(paths.contains(file.path()), "no file matches");
        let marks: String = paths.iter().map(|path| if *path == file.path() { '1' } else { '0' }).collect();
        match self.ask("POST", &api(format!("reserve-space/{commit}")), marks).await {
            Err(error) if error.to_string().starts_with("507") => return Err(error),
            _ => {}
        }
        let address = api(format!("pull/{commit}/{}", quoted_path(file)));
        while self.insist("POST", &address).await?["stored"] != true {}
        let after = self.insist("GET", &describe("behind=true")).await?;
        Ok((commit.to_owned(), about["unchecked"].is_string() || after["behind"].is_string()))
    }

    /// Waits through rate limits and outages, as `hfcache pull` does.
    async fn insist(&self, method: &str, address: &str) -> Result<Value> {
        let end = Instant::now() + TIMEOUT;
        let passes =
            |error: &anyhow::Error| ["429", "503"].iter().any(|status| error.to_string().starts_with(status));
        loop {
            match self.ask(method, address, "").await {
                Err(error) if passes(&error) && Instant::now() < end => sleep(Duration::from_secs(1)).await,
                answer => return answer,
            }
        }
    }

    pub async fn call(&self, action: &Action) -> Result<Report> {
        let Action { name, op, revision, title, .. } = action;
        let api = |rest: &str| format!("/api/models/{}/{rest}", name.text());
        let named = json!({ "organization": name.namespace(), "name": name.text().rsplit('/').next() });
        let visibility = |is_private: bool| if is_private { "private" } else { "public" };
        let weights = || large(action).map(|content| &content.hash);
        let quoted = quote(revision);
        match op {
            Op::Create(private) => {
                let mut wish = named;
                if let Some(private) = private {
                    wish["visibility"] = visibility(*private).into();
                }
                self.post("/api/repos/create", wish).await?
            }
            Op::Commit(_, changes, via) => {
                match via {
                    Via::Xet => self.join_parts(self.send_parts(action).await?).await?,
                    Via::Lfs | Via::PullRequest => self.send_whole(action).await?,
                    Via::Sent => {}
                }
                return self.commit(action, changes, *via == Via::PullRequest).await;
            }
            Op::CopyFrom(source) => {
                let files = Value::from_iter(weights().map(|hash| json!({ "sha256": hash })));
                let copy = json!({ "target": { "type": "model", "name": name.text() }, "files": files });
                let copied =
                    self.post(&format!("/api/models/{}/lfs-files/duplicate", source.text()), copy).await;
                // Knowing the hash must not be enough, so it goes on after a refusal.
                let changes =
                    Vec::from_iter(action.files.iter().map(|(file, version)| (*file, Some(*version))));
                return self.commit(action, &changes, false).await.with_context(|| format!("{copied:?}"));
            }
            Op::Branch(new, _) => {
                self.post(
                    &api(&format!("branch/{}", quote(new.text()))),
                    json!({ "startingPoint": revision }),
                )
                .await?
            }
            Op::EmptyBranch(new) => {
                self.post(&api(&format!("branch/{}", quote(new.text()))), json!({ "emptyBranch": true }))
                    .await?
            }
            Op::Tag(new, _) => {
                self.post(&api(&format!("tag/{quoted}")), json!({ "tag": new.text() })).await?
            }
            Op::DeleteBranch(_) => self.ask("DELETE", &api(&format!("branch/{quoted}")), "").await?,
            Op::DeleteTag(_) => self.ask("DELETE", &api(&format!("tag/{quoted}")), "").await?,
            Op::Squash(_) => {
                self.post(&api(&format!("super-squash/{quoted}")), json!({ "message": title })).await?
            }
            Op::Purge(_) => {
                let deletions = json!({ "sha": Vec::from_iter(weights()), "rewriteHistory": true });
                self.post(&api("lfs-files/batch"), json!({ "deletions": deletions })).await?
            }
            Op::Move(to) => {
                self.post(
                    "/api/repos/move",
                    json!({ "fromRepo": name.text(), "toRepo": to.text(), "type": "model" }),
                )
                .await?
            }
            Op::Delete => self.ask("DELETE", "/api/repos/delete", named.to_string()).await?,
            Op::Private(wish) => {
                self.ask("PUT", &api("settings"), json!({ "visibility": visibility(*wish) }).to_string())
                    .await?
            }
            Op::Gate(approval) => {
                let gated = approval.map_or(json!(false), |approval| {
                    json!(if approval == Approval::Auto { "auto" } else { "manual" })
                });
                self.ask("PUT", &api("settings"), json!({ "gated": gated }).to_string()).await?
            }
            Op::Ask => self.ask("POST", &format!("/{}/ask-access", name.text()), "").await?,
            Op::Accept(user) => {
                self.post(&api("user-access-request/grant"), json!({ "user": user.login() })).await?
            }
            Op::Reject(user) => {
                self.post(
                    &api("user-access-request/handle"),
                    json!({ "user": user.login(), "status": "rejected" }),
                )
                .await?
            }
            Op::ListRequests => {
                let pending = self.ask("GET", &api("user-access-request/pending"), "").await?;
                let mut report = Report::default();
                for request in pending.as_array().context("it is no list")? {
                    for field in ["requestId", "status", "timestamp"] {
                        request.get(field).with_context(|| format!("{field} is missing"))?;
                    }
                    report
                        .requests
                        .extend(Who::ALL.into_iter().find(|who| request["user"]["user"] == who.login()));
                }
                return Ok(report);
            }
            _ => bail!("{op:?} is no call of the client"),
        };
        Ok(Report::default())
    }

    async fn announce(&self, action: &Action) -> Result<()> {
        let files = action.files.iter().map(|(file, version)| {
            let bytes = &file.content(*version).bytes;
            json!({ "path": file.path(), "size": bytes.len(), "sample": BASE64.encode(&bytes[..bytes.len().min(512)]) })
        });
        let address = format!("/api/models/{}/preupload/{}", action.name.text(), quote(&action.revision));
        self.post(&address, json!({ "files": Value::from_iter(files) })).await.map(drop)
    }

    async fn send_whole(&self, action: &Action) -> Result<()> {
        self.announce(action).await?;
        for content in large(action) {
            let object = json!({ "oid": content.hash, "size": content.bytes.len() });
            let asked =
                json!({ "operation": "upload", "transfers": ["basic", "multipart"], "objects": [object] });
            let batch =
                self.post(&format!("/{}.git/info/lfs/objects/batch", action.name.text()), asked).await?;
            let address = |step: &str| batch["objects"][0]["actions"][step]["href"].as_str();
            if let Some((upload, verify)) = address("upload").zip(address("verify")) {
                self.ask("PUT", upload, content.bytes.as_slice()).await?;
                self.post(verify, object).await?;
            }
        }
        Ok(())
    }

    /// Each file is one xorb of one chunk.
    pub async fn send_parts(&self, action: &Action) -> Result<Upload> {
        self.announce(action).await?;
        if large(action).next().is_none() {
            return Ok(Upload(None));
        }
        let address =
            format!("/api/models/{}/xet-write-token/{}", action.name.text(), quote(&action.revision));
        let token = self.ask("GET", &address, "").await?;
        let store = token["casUrl"].as_str().context("the address for parts is missing")?;
        let mut tag = b"HFRepoMetaData".to_vec();
        tag.resize(32, 0);
        let mut shard = shard_entry(&tag, [2, 0, 0, 0]);
        for content in large(action) {
            let hash = *blake3::keyed_hash(&OF_CHUNK, &content.bytes).as_bytes();
            let size = content.bytes.len() as u32;
            let length = &size.to_le_bytes()[..3];
            let xorb = [&[0], length, &[0], length, &content.bytes].concat();
            self.ask("POST", &format!("{store}/v1/xorbs/default/{}", HEXLOWER.encode(&swapped(&hash))), xorb)
                .await?;
            shard.extend(shard_entry(&hash, [1 << 30, 1, 0, 0]));
            shard.extend(shard_entry(&hash, [0, size, 0, 1]));
            shard.extend(shard_entry(&swapped(&HEXLOWER.decode(content.hash.as_bytes())?), [0; 4]));
        }
        shard.extend(shard_entry(&[0xff; 32], [0; 4]));
        Ok(Upload(Some((format!("{store}/v1/shards"), shard))))
    }

    pub async fn join_parts(&self, upload: Upload) -> Result<()> {
        let Upload(Some((address, shard))) = upload else { return Ok(()) };
        self.ask("POST", &address, shard).await.map(drop)
    }

    async fn commit(
        &self,
        action: &Action,
        changes: &[(File, Option<u8>)],
        opens_pull: bool,
    ) -> Result<Report> {
        let line = |key: &str, value: Value| format!("{}\n", json!({ "key": key, "value": value }));
        let mut body = line("header", json!({ "summary": action.title, "description": "" }));
        for (file, version) in changes {
            let path = file.path();
            body += &match version.map(|version| file.content(version)) {
                None => line("deletedFile", json!({ "path": path })),
                Some(new) if file.is_large() => line(
                    "lfsFile",
                    json!({ "path": path, "algo": "sha256", "oid": new.hash, "size": new.bytes.len() }),
                ),
                Some(new) => line(
                    "file",
                    json!({ "path": path, "content": BASE64.encode(&new.bytes), "encoding": "base64" }),
                ),
            };
        }
        let query = if opens_pull { "?create_pr=1" } else { "" };
        let address = format!("/api/models/{}/commit/{}{query}", action.name.text(), quote(&action.revision));
        let answer = self.ask("POST", &address, body).await?;
        let commit = Some(answer["commitOid"].as_str().context("the commit is missing")?.to_owned());
        let pull = answer["pullRequestUrl"].as_str().and_then(|url| url.rsplit('/').next());
        Ok(Report { commit, pull: pull.map(|number| format!("refs/pr/{number}")), ..Report::default() })
    }
}
