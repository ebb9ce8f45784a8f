//! Gets files like a program that names neither a cache nor an endpoint.
//!
//! `hub-user get CLIENT REPO[@REVISION] [--new] [--force] NAME...`
//!
//! CLIENT is `0.4`, `0.4-tokio`, `0.5`, `0.5-tokio`, `1.0` or `1.0-snapshot`. Before 1.0, it uses
//! `ApiBuilder::from_env`, or with `--new`, `Api::new`. Prints `{"files": {NAME: sha256}}`.

use crate::{Result, sha256};
use hf_hub_newer::HFClientSync;
use serde_json::{Map, json};
use std::path::PathBuf;
use tokio::runtime::Runtime;

struct Request<'a> {
    repo: &'a str,
    revision: &'a str,
    new: bool,
    force: bool,
}

/// The interfaces before 1.0 have the same names, but no common trait.
macro_rules! get {
    ($version:ident, $api:ident, $request:ident, $name:ident $(, $wait:tt)?) => {{
        use $version::api::$api::{Api, ApiBuilder};
        use $version::{Repo, RepoType};
        let api = if $request.new { Api::new()? } else { ApiBuilder::from_env().build()? };
        let repo = Repo::with_revision($request.repo.into(), RepoType::Model, $request.revision.into());
        let repo = api.repo(repo);
        Ok(if $request.force { repo.download($name)$(.$wait)? } else { repo.get($name)$(.$wait)? }?)
    }};
}

fn get(client: &str, request: &Request, name: &str) -> Result<PathBuf> {
    let (owner, model) = request.repo.split_once('/').ok_or("a repository is OWNER/NAME")?;
    match client {
        "0.4" => get!(hf_hub_oldest, sync, request, name),
        "0.5" => get!(hf_hub_older, sync, request, name),
        "0.4-tokio" => Runtime::new()?.block_on(async { get!(hf_hub_oldest, tokio, request, name, await) }),
        "0.5-tokio" => Runtime::new()?.block_on(async { get!(hf_hub_older, tokio, request, name, await) }),
        "1.0" => {
            let repo = HFClientSync::new()?.model(owner, model);
            let download = repo.download_file().filename(name).revision(request.revision);
            Ok(download.force_download(request.force).send()?)
        }
        "1.0-snapshot" => {
            let repo = HFClientSync::new()?.model(owner, model);
            let download = repo.snapshot_download().revision(request.revision);
            Ok(download.force_download(request.force).send()?.join(name))
        }
        other => Err(format!("unknown client {other}").into()),
    }
}

pub fn run(args: impl Iterator<Item = String>) -> Result<()> {
    let (options, words): (Vec<_>, Vec<_>) = args.partition(|arg| arg.starts_with("--"));
    let [client, repo, names @ ..] = words.as_slice() else {
        return Err("missing client or repository".into());
    };
    let (repo, revision) = repo.split_once('@').unwrap_or((repo, "main"));
    let has = |wanted: &str| options.iter().any(|option| option == wanted);
    let request = Request { repo, revision, new: has("--new"), force: has("--force") };
    let mut files = Map::new();
    for name in names {
        files.insert(name.clone(), json!(sha256(&get(client, &request, name)?)?));
    }
    println!("{}", json!({ "files": files }));
    Ok(())
}
