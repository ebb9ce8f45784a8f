//! How the Hub's API describes repositories and their branches. Pure.

use crate::http::route::UrlQuery;
use hfcache_base::access::is_private;
use hfcache_base::meta::Attr;
use hfcache_layout::branch::{HEADS, PULL_REFS, TAGS};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::units::date;
use serde_json::{Value, json};
use std::collections::HashSet;

/// A repository whose newest known change is that of a directory. The cache knows no likes, downloads or
/// tags.
pub fn repository(repo: &RepoId, dir: &Attr) -> Value {
    let date = date(dir.mtime);
    let mut info = json!({
        "_id": format!("{:024x}", dir.ino.0),
        "id": repo.name,
        "author": repo.name.split_once('/').map(|(author, _)| author),
        "lastModified": date,
        "createdAt": date,
        "private": is_private(dir),
        "gated": false,
        "disabled": false,
        "downloads": 0,
        "likes": 0,
        "tags": [],
    });
    if repo.kind == RepoKind::Model {
        info["modelId"] = repo.name.clone().into();
    }
    info
}

/// Whether a search finds a repository by its name.
pub fn is_found(repo: &RepoId, query: &UrlQuery) -> bool {
    let name = repo.name.to_lowercase();
    let author = name.split_once('/').map_or("", |(author, _)| author);
    query.get("search").is_none_or(|text| name.contains(&text.to_lowercase()))
        && query.get("author").is_none_or(|text| author == text.to_lowercase())
}

/// The tags that a search asks for.
pub fn wanted_tags(query: &UrlQuery) -> Vec<&str> {
    query.all("filter").chain(query.all("pipeline_tag")).flat_map(|tags| tags.split(',')).collect()
}

/// Whether a repository with this description has all these tags.
pub fn has_tags(info: &Value, wanted: &[&str]) -> bool {
    let tags = info["tags"].as_array().into_iter().flatten().chain([&info["pipeline_tag"]]);
    let tags: Vec<&str> = tags.filter_map(Value::as_str).collect();
    wanted.iter().all(|tag| tags.contains(tag))
}

/// Branches and tags by name with their commits. Those that were downloaded count as branches.
pub fn refs(refs: &[(String, String)], with_pull_requests: bool) -> Value {
    let tags: HashSet<&str> = refs.iter().filter_map(|(name, _)| name.strip_prefix(TAGS)).collect();
    let of = |prefix: &str, full: &str| -> Vec<Value> {
        let shown = refs.iter().filter_map(|(name, commit)| Some((name.strip_prefix(prefix)?, commit)));
        let shown = shown.filter(|(name, _)| {
            !name.starts_with("refs/") && tags.contains(name) == [TAGS, HEADS].contains(&prefix)
        });
        shown
            .map(|(name, commit)| json!({ "name": name, "ref": format!("{full}{name}"), "targetCommit": commit }))
            .collect()
    };
    let branches = [of("", HEADS), of(HEADS, HEADS)].concat();
    let mut all = json!({
        "branches": branches,
        "converts": of("refs/convert/", "refs/convert/"),
        "tags": of(TAGS, TAGS),
    });
    if with_pull_requests {
        all["pullRequests"] = of(PULL_REFS, PULL_REFS).into();
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_looks_at_names() {
        let repo = RepoId::new(RepoKind::Model, "Acme/Tiny-Model").unwrap();
        let found = |query: &str| is_found(&repo, &UrlQuery::parse(query.as_bytes()));
        assert!(found("") && found("search=tiny") && found("author=acme&search=model&limit=5"));
        assert!(!found("search=large") && !found("author=ac"));
    }

    #[test]
    fn a_search_for_tags_looks_at_the_description() {
        let info = json!({ "tags": ["gguf", "license:mit"], "pipeline_tag": "text-generation" });
        let found = |query: &str| has_tags(&info, &wanted_tags(&UrlQuery::parse(query.as_bytes())));
        assert!(
            found("search=x")
                && found("filter=gguf&filter=license%3Amit")
                && found("filter=gguf,license:mit")
        );
        assert!(found("pipeline_tag=text-generation") && !found("filter=gguf&filter=onnx"));
        assert!(!has_tags(&Value::Null, &["gguf"]));
    }

    #[test]
    fn branches_pull_requests_and_conversions_are_told_apart() {
        let names = ["main", "release/v1", "refs/pr/2", "refs/convert/parquet"];
        let all: Vec<(String, String)> = names.iter().map(|name| ((*name).into(), "c0".into())).collect();
        let shown = refs(&all, true);
        let branch =
            |name: &str| json!({ "name": name, "ref": format!("refs/heads/{name}"), "targetCommit": "c0" });
        assert_eq!(shown["branches"], json!([branch("main"), branch("release/v1")]));
        assert_eq!(shown["pullRequests"][0]["ref"], "refs/pr/2");
        assert_eq!(shown["converts"][0]["name"], "parquet");
        assert!(refs(&all, false).get("pullRequests").is_none());
    }
}
