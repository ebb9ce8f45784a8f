//! `hfcache alias`.

use super::{CacheOptions, select};
use crate::commands::prelude::*;
use anyhow::anyhow;
use hfcache_layout::RepoAt;
use serde_json::json;

#[derive(Debug, Args)]
#[command(
    after_help = "Programs load a repository under each of its names, from one copy. Gateways add old names and other spellings by \
    themselves, and bundles and imports carry all of them. In a managed cache, only root can add or remove one.\n\n\
    EXAMPLES:\n  \
    hfcache alias                                 list all\n  \
    hfcache alias gpt2 openai-community/gpt2\n  \
    hfcache alias gpt2 --remove"
)]
pub struct AliasCommand {
    /// The other name
    #[arg(value_name = "NAME", requires = "change")]
    name: Option<RepoAt>,
    /// The repository that it means
    #[arg(value_name = "REPO", group = "change")]
    repo: Option<RepoAt>,
    /// Remove the name, but not the repository
    #[arg(long, group = "change", requires = "name")]
    remove: bool,
    #[command(flatten)]
    options: CacheOptions,
}

impl AliasCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        if let Some(at) = self.name.iter().chain(&self.repo).find(|at| at.revision.is_some()) {
            bail!("{at}: an alias means a whole repository; leave out @REVISION");
        }
        if let Some(RepoAt { id: name, .. }) = &self.name {
            let explain = |error: std::io::Error| match error.kind() {
                std::io::ErrorKind::PermissionDenied => {
                    anyhow!(
                        "only root may change the aliases of this cache. Use sudo, or ask an administrator"
                    )
                }
                _ => anyhow!(error).context(format!("change the alias {name}")),
            };
            let selected = select(&cache, self.repo.as_slice())?;
            let target = if self.remove { None } else { selected.first() };
            match target {
                Some(repo) if !repo.add_alias(name).map_err(explain)? => {
                    bail!("{name} exists already; remove it first")
                }
                None if !cache.remove_alias(name).map_err(explain)? => bail!("{name} is not an alias"),
                _ => {}
            }
        }
        let mut all = cache.aliases().context("list the aliases")?;
        all.retain(|(alias, _)| self.name.as_ref().is_none_or(|name| name.id == *alias));
        if self.options.json {
            let described = all
                .iter()
                .map(|(alias, repo)| json!({ "alias": alias.to_string(), "repo": repo.to_string() }));
            return print_json(&described.collect::<Vec<_>>()).map(|()| 0);
        }
        for (alias, repo) in all {
            print(if self.options.quiet { alias.to_string() } else { format!("{alias} -> {repo}") })?;
        }
        Ok(0)
    }
}
