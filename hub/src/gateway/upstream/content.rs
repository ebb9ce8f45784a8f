//! Requests for the content of files. Like the Hub's own client, a gateway asks once where a file is, without
//! `Range`, because the Hub may sign an address for the range of the request only. All ranges go to that
//! address, and do not count for the rate limit.

use super::Upstream;
use crate::gateway::message::WantedFile;
use crate::http::error::ApiError;
use crate::http::response::value;
use crate::layout::repo_id::{RepoId, RepoKind};
use hyper::StatusCode;
use hyper::header::{CONTENT_RANGE, CONTENT_TYPE, HeaderName, LOCATION, RANGE};
use reqwest::{Method, Request, Response, Url};
use std::ops::Range;

const REDIRECTS_MAX: usize = 10;

/// A response with content.
pub(crate) struct Opened {
    pub(crate) response: Response,
    /// Otherwise it has the whole file, as from a server that ignores ranges.
    pub(crate) is_part: bool,
}

impl Upstream {
    /// Asks for a part of a file.
    pub(crate) async fn open(
        &self,
        repo: &RepoId,
        file: &WantedFile,
        range: &Range<u64>,
    ) -> Result<Opened, ApiError> {
        let url = self.file_address(repo, &file.commit, &file.path);
        let response = if *range == (0..file.size) {
            self.get_content(url, None).await?
        } else {
            self.get_range(url, range).await?
        };
        self.check(response, file, range)
    }

    /// Fails if the Hub refuses a file. Transfers none of it.
    pub(crate) async fn probe(&self, repo: &RepoId, commit: &str, path: &str) -> Result<(), ApiError> {
        self.locate(self.file_address(repo, commit, path)).await.map(drop)
    }

    fn file_address(&self, repo: &RepoId, commit: &str, path: &str) -> Url {
        let kind = Some(repo.kind.plural()).filter(|_| repo.kind != RepoKind::Model);
        let names = kind.into_iter().chain(repo.name.split('/')).chain(["resolve", commit]);
        self.address(names.chain(path.split('/')))
    }

    async fn get_range(&self, url: Url, range: &Range<u64>) -> Result<Response, ApiError> {
        let known = self.memory.address(self.budget(true), &url);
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
                Err(error) if address != url && !error.is_busy() => error,
                answered => return answered,
            };
            // Also if that server has failed, because the Hub may name another one.
            known.lock().await.take_if(|current| *current == address);
            if error.is_transient() || !std::mem::take(&mut may_have_expired) {
                return Err(from_content_server(error));
            }
        }
    }

    /// Where the content is. Only redirects within the Hub are followed: a signed address may be for GET
    /// alone.
    async fn locate(&self, mut url: Url) -> Result<Url, ApiError> {
        for hop in 0..REDIRECTS_MAX {
            let response = self.send(Request::new(Method::HEAD, url.clone()), true).await?;
            let status = response.status();
            let lacks_head = matches!(status, StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED);
            match redirect(&response) {
                Some(next) if self.is_hub(&next) => url = next,
                Some(next) => return Ok(next),
                None if status.is_success() || lacks_head || hop > 0 && status.is_client_error() => {
                    return Ok(url);
                }
                None => return Err(self.error(&response)),
            }
        }
        Err(self.endless_redirects())
    }

    async fn get_content(&self, mut url: Url, range: Option<&Range<u64>>) -> Result<Response, ApiError> {
        for hop in 0..REDIRECTS_MAX {
            let mut request = Request::new(Method::GET, url);
            if let Some(range) = range {
                request
                    .headers_mut()
                    .insert(RANGE, value(&format!("bytes={}-{}", range.start, range.end - 1)));
            }
            let response = self.send(request, true).await?;
            match redirect(&response) {
                Some(next) => url = next,
                None if response.status().is_success() => return Ok(response),
                None if hop == 0 => return Err(self.error(&response)),
                None => return Err(from_content_server(self.error(&response))),
            }
        }
        Err(self.endless_redirects())
    }

    fn endless_redirects(&self) -> ApiError {
        ApiError::bad_gateway(format!("{} redirects without end", self.host()))
    }

    /// Refuses a response with other bytes than were asked for. The hash would only tell at the end of the
    /// file.
    fn check(&self, response: Response, file: &WantedFile, range: &Range<u64>) -> Result<Opened, ApiError> {
        let is_part = response.status() == StatusCode::PARTIAL_CONTENT;
        let len = if is_part {
            header(&response, CONTENT_RANGE).and_then(|sent| part_len(sent, range.start, file.size))
        } else {
            Some(file.size)
        };
        if len.is_some_and(|len| response.content_length().is_none_or(|sent| sent == len)) {
            return Ok(Opened { response, is_part });
        }
        if header(&response, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html")) {
            return Err(self.error_page());
        }
        let message = format!("{} sends other bytes of {} than were asked for", self.host(), file.path);
        Err(ApiError::bad_gateway(message))
    }
}

/// It knows neither whether a file exists nor who may have it, and may accept the next address.
fn from_content_server(error: ApiError) -> ApiError {
    if error.is_transient() || error.code.is_some() { error } else { ApiError::bad_gateway(error.message) }
}

fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

fn redirect(response: &Response) -> Option<Url> {
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?;
    response.url().join(str::from_utf8(location.as_bytes()).ok()?).ok()
}

/// The length in a `Content-Range`, if that begins at `start` in a file of this size.
pub(crate) fn part_len(content_range: &str, start: u64, size: u64) -> Option<u64> {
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
