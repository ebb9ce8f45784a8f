//! What a request asks for, by its method, path and query. Pure.

use crate::http::client::{GitProgram, HubClient};
use crate::http::credentials::LoginStep;
use crate::http::error::ApiError;
use crate::http::json::parse_json;
use crate::http::signed_url::{TransferPurpose, TransferToken};
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoId, RepoKind, is_hex, split_path};
use hyper::{Method, Request};
use percent_encoding::percent_decode_str;
use serde_json::Value;

/// Most files that a request may ask about.
pub const PATHS_MAX: usize = 10_000;
/// The fields of forms that any route reads.
const FIELDS: [&str; 3] = ["paths", "expand", "content"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HubRoute {
    File {
        repo: RepoId,
        revision: String,
        path: String,
    },
    /// A file as git stores it.
    Raw {
        repo: RepoId,
        revision: String,
        path: String,
    },
    /// Make room for the files of `hfcache pull`.
    Reserve {
        repo: RepoId,
        revision: String,
    },
    /// Download a file to the cluster. Only `hfcache pull` asks for this.
    Pull {
        repo: RepoId,
        revision: String,
        path: String,
    },
    /// The description of a revision, or of the default branch if there is none.
    Info {
        repo: RepoId,
        revision: Option<String>,
    },
    /// The path is empty for the whole repository.
    Tree {
        repo: RepoId,
        revision: String,
        path: String,
    },
    PathsInfo {
        repo: RepoId,
        revision: String,
    },
    Refs {
        repo: RepoId,
    },
    Commits {
        repo: RepoId,
        revision: String,
    },
    PullRequests {
        repo: RepoId,
    },
    PullRequest {
        repo: RepoId,
        number: u64,
    },
    AuthCheck {
        repo: RepoId,
    },
    /// The model of a repository as an image for Ollama: the list of its layers, and one of them.
    OllamaManifest {
        repo: RepoId,
        tag: String,
    },
    OllamaBlob {
        repo: RepoId,
        name: String,
    },
    /// Where the large files of a repository are, and what clients ask for there.
    LargeFiles {
        repo: RepoId,
    },
    LargePart {
        pass: TransferToken,
        part: LargePart,
    },
    Git {
        repo: RepoId,
        request: GitRequest,
    },
    List(RepoKind),
    Organization(String),
    WhoAmI,
    LogIn(LoginStep),
    Harnesses,
    Telemetry,
    ValidateYaml,
}

/// What a client asks for at the address of large files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LargePart {
    /// How to put a file with this sha256 together.
    Plan(String),
    /// A part of it.
    Xorb(String, u64),
}

/// What git or git-lfs asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GitRequest {
    /// What the server can do.
    Greeting,
    /// Branches, or a pack.
    Command,
    /// Where to download large files.
    LargeFiles,
}

/// git-lfs asks for downloads at the address at which other clients announce their uploads. This gives its request a
/// path of its own, so that nothing takes it for a change.
pub fn reroute_git_lfs<B>(request: &mut Request<B>) {
    if let Some(repo) = request.uri().path().strip_suffix("/info/lfs/objects/batch")
        && HubClient::parse(request.headers()).git == Some(GitProgram::Lfs)
        && let Ok(uri) = format!("{repo}/info/lfs/downloads").parse()
    {
        *request.uri_mut() = uri;
    }
}

impl HubRoute {
    /// Finds the route of a path, each part of which may contain encoded slashes. `None` if there is none.
    pub fn find(method: &Method, path: &str) -> Option<Self> {
        let parts = parts(path)?;
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        Self::of_hub(method, &parts).or_else(|| Self::of_git(method, &parts))
    }

    fn of_git(method: &Method, parts: &[&str]) -> Option<Self> {
        let (remote, request) = match (method.as_str(), parts) {
            ("GET", [remote @ .., "info", "refs"]) => (remote, GitRequest::Greeting),
            ("POST", [remote @ .., "git-upload-pack"]) => (remote, GitRequest::Command),
            ("POST", [remote @ .., "info", "lfs", "downloads"]) => (remote, GitRequest::LargeFiles),
            _ => return None,
        };
        let (first, rest) = remote.split_first()?;
        let (kind, name) =
            RepoKind::from_plural(first).map_or((RepoKind::Model, remote), |kind| (kind, rest));
        let name = name.join("/");
        Some(Self::Git { repo: RepoId::new(kind, name.strip_suffix(".git").unwrap_or(&name))?, request })
    }

    fn of_hub(method: &Method, parts: &[&str]) -> Option<Self> {
        let reads = method == Method::GET || method == Method::HEAD;
        match parts {
            ["api", "validate-yaml"] if method == Method::POST => Some(Self::ValidateYaml),
            ["oauth", "device"] if method == Method::POST => Some(Self::LogIn(LoginStep::Device)),
            ["oauth", "revoke"] if method == Method::POST => Some(Self::LogIn(LoginStep::Revoke)),
            ["oauth", "token"] if method == Method::POST => Some(Self::LogIn(LoginStep::Token)),
            ["api", kind, rest @ ..] if method == Method::POST => {
                let route = of_repo(RepoKind::from_plural(kind)?, rest, Self::of_api)?;
                matches!(route, Self::PathsInfo { .. } | Self::Pull { .. } | Self::Reserve { .. })
                    .then_some(route)
            }
            _ if !reads => None,
            ["v2", org, name, what, rest] => {
                let repo = RepoId::new(RepoKind::Model, &format!("{org}/{name}"))?;
                match *what {
                    "manifests" => Some(Self::OllamaManifest { repo, tag: (*rest).to_owned() }),
                    "blobs" => Some(Self::OllamaBlob { repo, name: (*rest).to_owned() }),
                    _ => None,
                }
            }
            ["api", "organizations", name, "overview"] => {
                RepoId::new(RepoKind::Model, name).map(|id| Self::Organization(id.name))
            }
            ["api", "whoami-v2"] => Some(Self::WhoAmI),
            ["api", "agent-harnesses"] => Some(Self::Harnesses),
            ["api", "telemetry", ..] => Some(Self::Telemetry),
            ["api", purpose, pass, rest @ ..] if *purpose == TransferPurpose::Download.path() => {
                let part = match rest {
                    ["v2", "reconstructions", sha256] if is_hex(sha256, 64) => {
                        LargePart::Plan((*sha256).to_owned())
                    }
                    ["xorbs", sha256, xorb] if is_hex(sha256, 64) => {
                        LargePart::Xorb((*sha256).to_owned(), xorb.parse().ok()?)
                    }
                    _ => return None,
                };
                Some(Self::LargePart { pass: TransferToken::parse(TransferPurpose::Download, pass)?, part })
            }
            ["api", kind] => RepoKind::from_plural(kind).map(Self::List),
            ["api", kind, rest @ ..] => {
                let route = of_repo(RepoKind::from_plural(kind)?, rest, Self::of_api)?;
                (!matches!(route, Self::PathsInfo { .. } | Self::Pull { .. } | Self::Reserve { .. }))
                    .then_some(route)
            }
            ["datasets", rest @ ..] => Self::of_file(RepoKind::Dataset, rest),
            ["kernels", rest @ ..] => Self::of_file(RepoKind::Kernel, rest),
            ["spaces", rest @ ..] => Self::of_file(RepoKind::Space, rest),
            rest => Self::of_file(RepoKind::Model, rest),
        }
    }

    /// The repository that a request is about, and the revision if it has one.
    pub fn target(&mut self) -> Option<(&RepoId, Option<&mut String>)> {
        Some(match self {
            Self::List(_)
            | Self::Organization(_)
            | Self::WhoAmI
            | Self::LogIn(_)
            | Self::Harnesses
            | Self::Telemetry
            | Self::ValidateYaml => return None,
            Self::Info { repo, revision } => (repo, Some(revision.get_or_insert_with(|| MAIN.into()))),
            Self::File { repo, revision, .. }
            | Self::Raw { repo, revision, .. }
            | Self::Reserve { repo, revision }
            | Self::Pull { repo, revision, .. }
            | Self::Tree { repo, revision, .. }
            | Self::PathsInfo { repo, revision }
            | Self::Commits { repo, revision } => (repo, Some(revision)),
            Self::LargePart { pass, .. } => (&pass.repo, None),
            Self::PullRequest { repo, .. }
            | Self::OllamaManifest { repo, .. }
            | Self::OllamaBlob { repo, .. }
            | Self::Git { repo, .. }
            | Self::Refs { repo }
            | Self::PullRequests { repo }
            | Self::AuthCheck { repo }
            | Self::LargeFiles { repo } => (repo, None),
        })
    }

    fn of_file(kind: RepoKind, parts: &[&str]) -> Option<Self> {
        let after = |verb| {
            of_repo(kind, parts, |repo, rest| {
                let [revision, path @ ..] = rest.strip_prefix(&[verb])? else { return None };
                let path = path.join("/");
                split_path(&path)?;
                Some((repo, (*revision).to_owned(), path))
            })
        };
        // A repository can be called `raw`.
        let file = after("resolve").map(|(repo, revision, path)| Self::File { repo, revision, path });
        file.or_else(|| after("raw").map(|(repo, revision, path)| Self::Raw { repo, revision, path }))
    }

    fn of_api(repo: RepoId, rest: &[&str]) -> Option<Self> {
        let revision = |revision: &str| revision.to_owned();
        Some(match rest {
            [] => Self::Info { repo, revision: None },
            ["revision", at] => Self::Info { repo, revision: Some(revision(at)) },
            ["tree", at] => Self::Tree { repo, revision: revision(at), path: String::new() },
            ["tree", at, path @ ..] => Self::Tree { repo, revision: revision(at), path: path.join("/") },
            ["paths-info", at] => Self::PathsInfo { repo, revision: revision(at) },
            ["reserve-space", at] => Self::Reserve { repo, revision: revision(at) },
            ["pull", at, path @ ..] => {
                let path = path.join("/");
                split_path(&path)?;
                Self::Pull { repo, revision: revision(at), path }
            }
            ["refs"] => Self::Refs { repo },
            ["commits", at] => Self::Commits { repo, revision: revision(at) },
            // Otherwise, this is the name of a repository.
            ["discussions"] if repo.namespace().is_some() => Self::PullRequests { repo },
            ["discussions", number] => Self::PullRequest { repo, number: number.parse().ok()? },
            ["auth-check"] => Self::AuthCheck { repo },
            ["xet-read-token", _] => Self::LargeFiles { repo },
            _ => return None,
        })
    }
}

/// What the answer to a request can reveal, for a proxy with rules about repositories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestScope {
    Nothing,
    Repo(RepoId),
    /// The answer can reveal anything. Changes, pages and unknown paths count as this, too.
    Anything,
}

impl RequestScope {
    pub fn of(method: &Method, path: &str) -> Self {
        // The server would remove such a prefix, and find another route.
        if path.starts_with("/-/") {
            return Self::Anything;
        }
        match HubRoute::find(method, path) {
            None | Some(HubRoute::List(_) | HubRoute::Organization(_)) => Self::Anything,
            Some(mut route) => route.target().map_or(Self::Nothing, |(repo, _)| Self::Repo(repo.clone())),
        }
    }
}

/// The decoded parts of a path.
pub fn parts(path: &str) -> Option<Vec<String>> {
    let decode = |part: &str| percent_decode_str(part).decode_utf8().map(Into::into).ok();
    path.strip_prefix('/')?.split('/').map(decode).collect()
}

/// The name of a repository has one or two parts.
pub fn of_repo<R>(kind: RepoKind, parts: &[&str], route: impl Fn(RepoId, &[&str]) -> Option<R>) -> Option<R> {
    [1, 2].into_iter().find_map(|len| {
        let (name, rest) = parts.split_at_checked(len)?;
        route(RepoId::new(kind, &name.join("/"))?, rest)
    })
}

/// The query of a URL, or a form.
pub struct UrlQuery(Vec<(String, String)>);

impl UrlQuery {
    pub fn parse(text: &[u8]) -> Self {
        Self(form_urlencoded::parse(text).into_owned().collect())
    }

    /// The known fields of a form.
    pub fn from_form(form: &[u8]) -> Result<Self, ApiError> {
        let known = form_urlencoded::parse(form).filter(|(name, _)| FIELDS.contains(&name.as_ref()));
        Self::limited(known.map(|(name, value)| (name.into_owned(), value.into_owned())))
    }

    /// Reads the parameters from a JSON object.
    pub fn from_json(json: &[u8]) -> Result<Self, ApiError> {
        let object: Value = parse_json(json).map_err(ApiError::unparsed)?;
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let known = FIELDS.into_iter().filter_map(|name| Some((name, object.get(name)?)));
        Self::limited(known.flat_map(|(name, value)| {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            values.iter().map(move |value| (name.to_owned(), text(value)))
        }))
    }

    fn limited(mut pairs: impl Iterator<Item = (String, String)>) -> Result<Self, ApiError> {
        let query = Self(pairs.by_ref().take(PATHS_MAX + FIELDS.len()).collect());
        if pairs.next().is_some() || query.all("paths").count() > PATHS_MAX {
            return Err(ApiError::too_large(PATHS_MAX, "paths"));
        }
        Ok(query)
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| matches!(value, "true" | "True" | "1"))
    }

    /// Returns the query with the cursor of another page.
    pub fn with_cursor(&self, cursor: usize) -> String {
        let others = self.0.iter().filter(|(key, _)| key != "cursor");
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(others)
            .append_pair("cursor", &cursor.to_string())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(path: &str) -> Option<HubRoute> {
        HubRoute::find(&Method::GET, path)
    }

    fn model(name: &str) -> RepoId {
        RepoId::new(RepoKind::Model, name).unwrap()
    }

    #[test]
    fn only_requests_for_one_repository_have_its_scope() {
        let scope = |path| RequestScope::of(&Method::GET, path);
        let repo = RequestScope::Repo(RepoId::new(RepoKind::Model, "org/a").unwrap());
        for path in ["/org/a/resolve/main/x", "/api/models/org%2Fa", "/v2/org/a/manifests/latest"] {
            assert_eq!(scope(path), repo, "{path}");
        }
        for path in ["/", "/api/models", "/-/mounted/resolve/b/resolve/main/x", "/org/a/resolve/main/../x"] {
            assert_eq!(scope(path), RequestScope::Anything, "{path}");
        }
    }

    #[test]
    fn files_are_found_with_encoded_revisions_and_paths() {
        let file = |repo, revision: &str, path: &str| {
            Some(HubRoute::File { repo, revision: revision.into(), path: path.into() })
        };
        assert_eq!(get("/gpt2/resolve/main/config.json"), file(model("gpt2"), "main", "config.json"));
        assert_eq!(get("/a/b/resolve/refs%2Fpr%2F1/x/y%20z+"), file(model("a/b"), "refs/pr/1", "x/y z+"));
        assert_eq!(get("/a/raw/resolve/main/x"), file(model("a/raw"), "main", "x"));
        let raw = HubRoute::Raw { repo: model("a/b"), revision: "main".into(), path: "x".into() };
        assert_eq!(get("/a/b/raw/main/x"), Some(raw));
        let rows = RepoId::new(RepoKind::Dataset, "a/rows").unwrap();
        assert_eq!(get("/datasets/a/rows/resolve/main/0.parquet"), file(rows, "main", "0.parquet"));
        for path in ["/a/b/resolve/main/../x", "/a/b/resolve/main/%2e%2e/x", "/a/b/resolve/main/x%2F..%2Fy"] {
            assert_eq!(get(path), None, "{path}");
        }
    }

    #[test]
    fn the_api_knows_names_with_one_and_two_parts() {
        let info = |repo, revision: Option<&str>| {
            Some(HubRoute::Info { repo, revision: revision.map(str::to_owned) })
        };
        assert_eq!(get("/api/models/gpt2"), info(model("gpt2"), None));
        assert_eq!(get("/api/models/a/b"), info(model("a/b"), None));
        assert_eq!(get("/api/models/gpt2/revision/v1%2Fx"), info(model("gpt2"), Some("v1/x")));
        assert_eq!(get("/api/models/gpt2/refs"), Some(HubRoute::Refs { repo: model("gpt2") }));
        assert_eq!(get("/api/models/a/b/refs"), Some(HubRoute::Refs { repo: model("a/b") }));
        let tree = |path: &str| {
            Some(HubRoute::Tree { repo: model("a/b"), revision: "main".into(), path: path.into() })
        };
        assert_eq!(get("/api/models/a/b/tree/main"), tree(""));
        assert_eq!(get("/api/models/a/b/tree/main/x%2Fy"), tree("x/y"));
        assert_eq!(get("/api/spaces"), Some(HubRoute::List(RepoKind::Space)));
    }

    #[test]
    fn other_paths_and_methods_lead_nowhere() {
        for path in [
            "",
            "/",
            "/api",
            "/api/buckets/a/b",
            "/api/models/",
            "/api/models/a/b/c",
            "/a/b",
            "/api/downloads/nonsense/xorbs/00/0",
            "/api/models/a/b/paths-info/main",
            "/a/b/resolve/main",
            "/a/b/resolve/main/%ff",
        ] {
            assert_eq!(get(path), None, "{path}");
        }
        assert_eq!(HubRoute::find(&Method::POST, "/api/models/a/b"), None);
        assert_eq!(HubRoute::find(&Method::PUT, "/a/b/resolve/main/x"), None);
        let asked = HubRoute::find(&Method::POST, "/api/models/a/b/paths-info/main");
        assert_eq!(asked, Some(HubRoute::PathsInfo { repo: model("a/b"), revision: "main".into() }));
    }

    #[test]
    fn a_query_leads_to_its_next_page() {
        let query = UrlQuery::parse(b"search=a+b%26&recursive=True&cursor=5");
        assert!(query.is_set("recursive") && !query.is_set("expand"));
        assert_eq!(query.get("search"), Some("a b&"));
        assert_eq!(query.with_cursor(10), "search=a+b%26&recursive=True&cursor=10");
    }

    #[test]
    fn a_form_and_json_say_the_same() {
        let json = br#"{ "paths": ["x", "y"], "expand": true }"#;
        for query in [UrlQuery::from_form(b"paths=x&paths=y&expand=True"), UrlQuery::from_json(json)]
            .map(Result::unwrap)
        {
            assert_eq!(query.all("paths").collect::<Vec<_>>(), ["x", "y"]);
            assert!(query.is_set("expand"));
        }
    }
}
