//! What a client says about itself. Only this file reads its `User-Agent`.

use hyper::header::{HeaderMap, USER_AGENT};
use hyper::http::request::Parts;

/// Libraries that take one format of the weights from the list of files.
const LOADERS: [&str; 5] = ["transformers/", "diffusers/", "vllm/", "timm/", "peft/"];

/// The first two numbers of a version, or zeros.
pub type Version = (u32, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GitProgram {
    Git,
    Lfs,
}

/// The endpoint adds it to the extensions of each request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubClient {
    /// The library `huggingface_hub`.
    pub python: Option<Version>,
    /// The crate `hf-hub`.
    pub rust: Option<Version>,
    pub ollama: Option<Version>,
    pub git: Option<GitProgram>,
    pub is_gateway: bool,
    pub is_transformers_js: bool,
    pub is_sentence_transformers: bool,
    pub takes_one_format: bool,
}

impl HubClient {
    pub fn parse(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
        let version = |name: &str| {
            let mut numbers = agent.split_once(name)?.1.split(|c: char| !c.is_ascii_digit());
            let mut next = || numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0);
            Some((next(), next()))
        };
        Self {
            python: version("hf_hub/"),
            rust: version("hf-hub/"),
            ollama: version("ollama/"),
            git: match agent.split_once('/') {
                Some(("git", _)) => Some(GitProgram::Git),
                Some(("git-lfs", _)) => Some(GitProgram::Lfs),
                _ => None,
            },
            is_gateway: agent.starts_with("hfcache/"),
            is_transformers_js: agent.contains("transformers.js/"),
            is_sentence_transformers: agent.contains("sentence-transformers"),
            takes_one_format: LOADERS.iter().any(|name| agent.contains(name)),
        }
    }

    pub fn of(head: &Parts) -> Self {
        head.extensions.get().copied().unwrap_or_default()
    }

    /// Whether it is one of the libraries that can have the mount as their cache.
    pub const fn is_hub_library(self) -> bool {
        self.python.is_some() || self.rust.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_known_with_their_versions() {
        let parse =
            |agent: &str| HubClient::parse(&HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]));
        let python = HubClient { python: Some((1, 28)), takes_one_format: true, ..HubClient::default() };
        assert_eq!(parse("transformers/5.1.0; hf_hub/1.28.0rc1; python/3.11.7"), python);
        assert_eq!(parse("unknown/None; hf-hub/0.4.3; rust/unknown").rust, Some((0, 4)));
        assert_eq!(parse("ollama/0.30.1 (amd64 linux) Go/go1.26").ollama, Some((0, 30)));
        assert_eq!(parse("ollama/1.2.0-rc1").ollama, Some((1, 2)));
        assert_eq!(parse("curl/8.5.0"), HubClient::default());
    }
}
