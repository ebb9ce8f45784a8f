//! One repository, whatever it is called. An alias or old name is a link to its directory, which clients
//! follow by themselves. Letter case does not matter, as on the Hub.

use super::io::CacheIo;
use super::repo::Repo;
use hfcache_base::meta::FileKind;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::LINKS_MAX;
use hfcache_layout::repo_id::RepoId;

impl dyn CacheIo + '_ {
    async fn alias_target(&self, directory: &str) -> Result<Option<RepoId>> {
        Ok(self.read_link(directory).await?.and_then(|target| RepoId::from_directory(target.as_bytes())))
    }

    /// The names in the cache that equal this one in any letter case.
    pub async fn spellings(&self, directory: &str) -> Result<Vec<(String, FileKind)>> {
        if let Some(index) = self.index() {
            return index.spellings(directory).await;
        }
        let mut names = self.list("").await?;
        names.retain(|(name, _)| name.eq_ignore_ascii_case(directory));
        Ok(names)
    }

    /// The name under which a repository is or would be stored.
    pub async fn stored_name(&self, id: &RepoId) -> Result<RepoId> {
        let mut id = id.clone();
        for _ in 0..=LINKS_MAX {
            let directory = id.directory();
            let other = match self.stat(&directory).await? {
                Some(stat) if stat.kind == FileKind::Symlink => self.alias_target(&directory).await?,
                Some(_) => None,
                None => {
                    let mut names = self.spellings(&directory).await?;
                    // A link may lead back to this spelling.
                    names.sort_by_key(|(_, kind)| *kind == FileKind::Symlink);
                    match names.into_iter().next() {
                        Some((name, FileKind::Symlink)) => self.alias_target(&name).await?,
                        found => found.and_then(|(name, _)| RepoId::from_directory(name.as_bytes())),
                    }
                }
            };
            match other.filter(|other| *other != id) {
                Some(other) => id = other,
                None => break,
            }
        }
        Ok(id)
    }

    /// All aliases with their repositories, sorted.
    pub async fn aliases(&self) -> Result<Vec<(RepoId, RepoId)>> {
        let mut found = Vec::new();
        for (name, _) in self.list("").await?.into_iter().filter(|(_, kind)| *kind == FileKind::Symlink) {
            found.extend(RepoId::from_directory(name.as_bytes()).zip(self.alias_target(&name).await?));
        }
        Ok(found)
    }
}

impl Repo {
    /// Gives the repository another name. Returns `false` if that means something else already.
    pub async fn add_alias(&self, alias: &RepoId) -> Result<bool> {
        if alias.kind != self.id.kind {
            return Err(Error::new(
                Kind::Invalid,
                format!("{alias} and {} are not of the same type", self.id),
            ));
        }
        if *alias == self.id {
            return Ok(false);
        }
        // Clients of version 0 fail if they can neither find nor create it.
        self.io.make_dir(&alias.locks_path()).await?;
        Ok(self.io.symlink(&alias.directory(), &self.id.directory()).await?
            || self.io.stored_name(alias).await? == self.id)
    }
}
