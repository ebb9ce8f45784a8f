//! Requests for the content of files. Like the Hub's own client, a gateway asks once where a file is, without
//! `Range`, because the Hub may sign an address for the range of the request only. All ranges go to that
//! address, and do not count for the rate limit.

use super::Upstream;
use super::exchange::{header, is_web_page};
use super::memory::Traffic;
use super::repos::file_of;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::WantedFile;
use crate::http::response::value;
use hfcache_layout::card::{README, README_MAX};
use hfcache_layout::etag::{ContentHash, HashKind, is_etag};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use hyper::StatusCode;
use hyper::header::{LOCATION, RANGE};
use reqwest::{Method, Request, Response, Url};
use std::ops::Range;

const REDIRECTS_MAX: usize = 10;

/// A response with content.
pub struct Opened {
    pub(crate) response: Response,
    /// Whether the response has only the range. If not, it has the whole file, as from a server that ignores
    /// ranges.
    pub(crate) is_part: bool,
}

impl Upstream {
    /// Asks for a part of a file.
    pub async fn open(
        &self,
        repo: &RepoId,
        file: &WantedFile,
        range: &Range<u64>,
    ) -> Result<Opened, DownloadError> {
        let url = self.file_address(repo, &file.commit, &file.path);
        let response = if *range == (0..file.size) {
            self.get_content(url, None).await?
        } else {
            self.get_range(url, range).await?
        };
        self.check(response, file, range)
    }

    /// The README.md of a commit, which is empty if it has none.
    pub(crate) async fn card(&self, repo: &RepoId, commit: &str) -> Result<String, DownloadError> {
        let mut response = match self.get_content(self.file_address(repo, commit, README), None).await {
            Err(error) if error.cause == Cause::NoFile => return Ok(String::new()),
            response => response?,
        };
        let mut start = Vec::new();
        while (start.len() as u64) < README_MAX
            && let Some(part) = self.next_bytes(&mut response).await?
        {
            start.extend_from_slice(&part);
        }
        Ok(String::from_utf8_lossy(&start).into_owned())
    }

    /// Fails if the Hub refuses a file. Transfers none of it.
    pub(crate) async fn probe(&self, repo: &RepoId, commit: &str, path: &str) -> Result<(), DownloadError> {
        self.locate(self.file_address(repo, commit, path)).await.map(drop)
    }

    /// A file of a commit, as the Hub describes it to a client that is about to download it.
    pub async fn file(&self, repo: &RepoId, commit: &str, path: &str) -> Result<RepoFile, DownloadError> {
        let url = self.file_address(repo, commit, path);
        if let Some(file) = self.memory.file(&url) {
            return Ok(file);
        }
        let (_, response) =
            self.head(url.clone(), |response| header(response, "x-linked-size").is_some()).await?;
        if response.status() >= StatusCode::BAD_REQUEST {
            return Err(self.error(&response));
        }
        let etag = header(&response, "x-linked-etag").or_else(|| header(&response, "etag"));
        let etag =
            etag.map(|etag| etag.trim_start_matches("W/").trim_matches('"')).filter(|etag| is_etag(etag));
        let length = if response.status().is_success() { header(&response, "content-length") } else { None };
        let size = header(&response, "x-linked-size").or(length).and_then(|size| size.parse().ok());
        let (etag, size) = etag.zip(size).ok_or_else(|| self.wrong(&format!("no hash or size of {path}")))?;
        let mut file = RepoFile::of_blob(path.to_owned(), etag.to_owned(), size);
        // The headers do not say what kind the hash is. The API does, but allows far fewer requests.
        let lacks_sha256 = header(&response, "x-xet-hash").is_some_and(|xet| xet == etag || !file.is_large());
        if lacks_sha256 || ContentHash::of_git_id(commit).kind != HashKind::GitSha1 {
            let entries =
                self.paths(self.api(repo, &["paths-info", commit]), &[path.to_owned()], false).await?;
            let entry = &entries[0];
            let listed = file_of(entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
            file = listed
                .filter(|listed| listed.path == path)
                .ok_or_else(|| self.wrong(&format!("no hash of {path}")))?;
        }
        self.memory.put_file(url, file.clone());
        Ok(file)
    }

    fn file_address(&self, repo: &RepoId, commit: &str, path: &str) -> Url {
        let kind = if repo.kind == RepoKind::Model { None } else { Some(repo.kind.plural()) };
        let names = kind.into_iter().chain(repo.name.split('/')).chain(["resolve", commit]);
        self.address(names.chain(path.split('/')))
    }

    async fn get_range(&self, url: Url, range: &Range<u64>) -> Result<Response, DownloadError> {
        let known = self.memory.address(self.user_token.as_ref(), &url);
        let mut may_have_expired = true;
        loop {
            let address = match &mut *known.lock().await {
                Some(address) => address.clone(),
                unknown => {
                    may_have_expired = false;
                    unknown.insert(self.locate(url.clone()).await?).clone()
                }
            };
            let error = match self.get_content(address.clone(), Some(range)).await {
                Err(error) if address != url && error.cause != Cause::RateLimited => error,
                answered => return answered,
            };
            // Also if that server has failed, because the Hub may name another one.
            known.lock().await.take_if(|current| *current == address);
            if error.cause.is_cut_off() || !std::mem::take(&mut may_have_expired) {
                return Err(from_content_server(error));
            }
        }
    }

    /// Where the content is.
    async fn locate(&self, url: Url) -> Result<Url, DownloadError> {
        let (last, response) = self.head(url.clone(), |_| false).await?;
        let status = response.status();
        let lacks_head = matches!(status, StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED);
        match redirect(&response) {
            Some(next) => Ok(next),
            None if status.is_success() || lacks_head || last != url && status.is_client_error() => Ok(last),
            None => Err(self.error(&response)),
        }
    }

    /// The last address that was asked, and its response. Only redirects within the Hub are followed: a
    /// signed address may be for GET alone.
    async fn head(
        &self,
        mut url: Url,
        is_enough: fn(&Response) -> bool,
    ) -> Result<(Url, Response), DownloadError> {
        for _ in 0..REDIRECTS_MAX {
            let response = self.send(Request::new(Method::HEAD, url.clone()), Traffic::Files).await?;
            match redirect(&response) {
                Some(next) if self.is_hub(&next) && !is_enough(&response) => url = next,
                _ => return Ok((url, response)),
            }
        }
        Err(self.endless_redirects())
    }

    async fn get_content(&self, mut url: Url, range: Option<&Range<u64>>) -> Result<Response, DownloadError> {
        for hop in 0..REDIRECTS_MAX {
            let mut request = Request::new(Method::GET, url);
            if let Some(range) = range {
                request
                    .headers_mut()
                    .insert(RANGE, value(&format!("bytes={}-{}", range.start, range.end - 1)));
            }
            let response = self.send(request, Traffic::Files).await?;
            match redirect(&response) {
                Some(next) => url = next,
                None if response.status().is_success() => return Ok(response),
                None if hop == 0 => return Err(self.error(&response)),
                None => return Err(from_content_server(self.error(&response))),
            }
        }
        Err(self.endless_redirects())
    }

    fn endless_redirects(&self) -> DownloadError {
        DownloadError::new(Cause::WrongResponse, format!("{} redirects without end", self.host()))
    }

    /// Refuses a response with other bytes than were asked for. The hash would only tell at the end of the
    /// file.
    fn check(
        &self,
        response: Response,
        file: &WantedFile,
        range: &Range<u64>,
    ) -> Result<Opened, DownloadError> {
        let is_part = response.status() == StatusCode::PARTIAL_CONTENT;
        let len = if is_part {
            header(&response, "content-range").and_then(|sent| part_len(sent, range.start, file.size))
        } else {
            Some(file.size)
        };
        let sent = header(&response, "content-length");
        if len.is_some_and(|len| sent.is_none_or(|sent| sent.parse() == Ok(len))) {
            return Ok(Opened { response, is_part });
        }
        if is_web_page(&response) {
            return Err(self.web_page(&response));
        }
        let message = format!("{} sends other bytes of {} than were asked for", self.host(), file.path);
        Err(DownloadError::new(Cause::WrongResponse, message))
    }
}

/// Turns a refusal by a content server into a wrong response. That server knows neither whether a file exists
/// nor who may have it, and may accept the next address.
fn from_content_server(error: DownloadError) -> DownloadError {
    let is_without_code =
        matches!(error.cause, Cause::UnknownToken | Cause::Forbidden | Cause::NoRoute | Cause::Other);
    if is_without_code && !error.is_gated() {
        DownloadError::new(Cause::WrongResponse, error.message)
    } else {
        error
    }
}

fn redirect(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(LOCATION)?;
    response.url().join(str::from_utf8(location.as_bytes()).ok()?).ok()
}

/// The length in a `Content-Range`, if that begins at `start` in a file of this size.
pub fn part_len(content_range: &str, start: u64, size: u64) -> Option<u64> {
    let (range, total) = content_range.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let last = last.parse::<u64>().ok().filter(|last| (start..size).contains(last))?;
    let is_right = first.parse() == Ok(start) && (total == "*" || total.parse() == Ok(size));
    is_right.then(|| last - start + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_begins_where_it_was_asked_for() {
        assert_eq!(["bytes 4-9/10", "bytes 4-4/*"].map(|sent| part_len(sent, 4, 10)), [Some(6), Some(1)]);
        for wrong in ["bytes 0-5/10", "bytes 4-9/11", "bytes 4-10/10", "bytes 4-3/10", "bytes */10", "4-9/10"]
        {
            assert_eq!(part_len(wrong, 4, 10), None, "{wrong}");
        }
    }
}
