//! Pages for people and programs that are no clients of the Hub, at addresses that these never use, such as
//! `/`.

use crate::http::response::HubBody;
use crate::http::route::UrlQuery;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::access::User;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

/// The content security policy: only files of the same server, and nothing that could send data elsewhere.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub struct PageRequest<'a> {
    pub path: &'a str,
    query: UrlQuery,
    /// Who asks; `None` is anybody.
    pub user: Option<&'a User>,
}

impl PageRequest<'_> {
    /// The value of a parameter; `None` if it is missing or empty.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).filter(|value| !value.is_empty())
    }
}

pub struct Page {
    pub content_type: &'static str,
    pub body: Bytes,
}

/// Why there is no page.
pub enum NoPage {
    NotFound,
    Refused(String),
    Failed(String),
}

/// Provides the pages. They change nothing.
#[async_trait]
pub trait Pages: Send + Sync {
    async fn page(&self, request: PageRequest<'_>) -> Result<Page, NoPage>;
}

/// Responds with a page; `None` if there is no such page.
pub async fn respond(pages: &dyn Pages, user: Option<&User>, head: &Parts) -> Option<Response<HubBody>> {
    if head.method != Method::GET && head.method != Method::HEAD {
        return None;
    }
    let query = UrlQuery::parse(head.uri.query().unwrap_or_default().as_bytes());
    let request = PageRequest { path: head.uri.path(), query, user };
    let plain = "text/plain; charset=utf-8";
    let (status, page) = match pages.page(request).await {
        Ok(page) => (StatusCode::OK, page),
        Err(NoPage::NotFound) => return None,
        Err(NoPage::Refused(reason)) => {
            (StatusCode::FORBIDDEN, Page { content_type: plain, body: reason.into() })
        }
        Err(NoPage::Failed(reason)) => {
            (StatusCode::SERVICE_UNAVAILABLE, Page { content_type: plain, body: reason.into() })
        }
    };
    let mut response = Response::new(HubBody::Left(page.body.into()));
    *response.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE, page.content_type),
        // Others may see other content at the same address.
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Some(response)
}
