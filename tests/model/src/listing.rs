//! Finds out what a repository has, by the layout that all clients share. It opens no content, which would count
//! as use.

use crate::spec::{Listed, Listing, Pinned};
use crate::steps::{File, HEADS, Name, TAGS, Who};
use anyhow::{Context, Result};
use async_trait::async_trait;
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Directory,
    File,
    Link(String),
}

/// A mount, as root sees it. Paths start at its top.
#[async_trait(?Send)]
pub trait Mounted {
    /// Empty if there is no such directory. It includes what listings pass over.
    async fn entries(&self, path: &str) -> Result<Vec<(String, Found)>>;

    /// Whether it is a file without its bytes, or a directory with nothing stored.
    async fn is_absent(&self, path: &str) -> Result<bool>;

    async fn text(&self, path: &str) -> Result<String>;

    /// The users who can get into a directory, or read a file.
    async fn readers(&self, path: &str, is_directory: bool) -> Result<BTreeSet<Who>>;

    async fn mode(&self, path: &str) -> Result<u32>;
}

/// All files and links below a directory, by their paths in it.
async fn below(mount: &dyn Mounted, top: &str) -> Result<Vec<(String, Found)>> {
    let mut all = Vec::new();
    let mut todo = vec![String::new()];
    while let Some(dir) = todo.pop() {
        for (name, found) in mount.entries(&format!("{top}/{dir}")).await? {
            match found {
                Found::Directory => todo.push(format!("{dir}{name}/")),
                _ => all.push((format!("{dir}{name}"), found)),
            }
        }
    }
    Ok(all)
}

pub async fn list(mount: &dyn Mounted, name: Name) -> Result<Listing> {
    let mut listing = Listing::default();
    match mount.entries("hub").await?.into_iter().find(|(found, _)| *found == name.directory()) {
        None => return Ok(listing),
        Some((_, Found::Link(target))) => {
            listing.moved_to =
                Some(Name::ALL.into_iter().find(|name| name.directory() == target).context(target)?);
            return Ok(listing);
        }
        Some(_) => {}
    }
    let repo = format!("hub/{}", name.directory());
    let readers = mount.readers(&repo, true).await?;
    listing.is_closed = mount.mode(&repo).await? & 0o001 == 0;
    let blobs = mount.entries(&format!("{repo}/blobs")).await?;
    for (hash, content) in blobs.iter().filter_map(|(hash, _)| Some((hash, File::with_hash(hash)?))) {
        let blob = format!("{repo}/blobs/{hash}");
        if !mount.is_absent(&blob).await? {
            listing.blobs.insert(content);
        }
        if listing.is_closed {
            let others = &readers - &mount.readers(&blob, false).await?;
            listing.withheld.extend(others.into_iter().map(|who| (who, content)));
        }
    }
    listing.readers = Some(readers);
    for (list, _) in mount.entries(&format!("{repo}/trees")).await? {
        let Some(id) = list.strip_suffix(".json") else { continue };
        let tree: Value = serde_json::from_str(&mount.text(&format!("{repo}/trees/{list}")).await?)?;
        let about = |field: &str| tree["hfcache"]["commit"][field].as_str().map(str::to_owned);
        let (title, parent) = (about("title").unwrap_or_default(), about("parent"));
        listing.commits.insert(id.to_owned(), Listed { title, parent, ..Listed::default() });
    }
    for (path, found) in below(mount, &format!("{repo}/snapshots")).await? {
        let (id, path) = path.split_once('/').context("a file is beside the snapshots")?;
        let commit = listing.commits.entry(id.to_owned()).or_default();
        let hash = if let Found::Link(target) = &found { target.rsplit('/').next() } else { None };
        let is_stored = |hash: &&str| blobs.iter().any(|(blob, _)| blob == hash);
        match hash.filter(is_stored).map(File::with_hash) {
            Some(Some((file, version))) if file.path() == path => {
                let is_here = listing.blobs.contains(&(file, version));
                if is_here { &mut commit.files } else { &mut commit.absent }.insert(file, version);
            }
            Some(None) if path == ".gitattributes" => {}
            _ => drop(commit.broken.insert(path.to_owned())),
        }
    }
    for (id, commit) in &mut listing.commits {
        commit.is_evicted = mount.is_absent(&format!("{repo}/snapshots/{id}")).await?;
    }
    for (pin, _) in mount.entries(&format!("{repo}/.pins")).await? {
        let (what, uid) = pin.split_once('@').context("a pin has no owner")?;
        let owner = Who::ALL
            .into_iter()
            .find(|who| who.uid().to_string() == uid)
            .context("find the owner of a pin")?;
        let what = match what.strip_prefix("branch-") {
            Some(branch) => Pinned::Branch(branch.replace("%2F", "/")),
            None if what == "all" => Pinned::All,
            None => Pinned::Commit(what.to_owned()),
        };
        listing.pins.insert((owner, what));
    }
    // The links are other spellings for clients of the mount.
    let refs = below(mount, &format!("{repo}/refs")).await?;
    for (path, _) in refs.into_iter().filter(|(_, found)| *found == Found::File) {
        let id = mount.text(&format!("{repo}/refs/{path}")).await?;
        match path.strip_prefix(TAGS) {
            Some(tag) => listing.tags.insert(tag.to_owned(), id),
            None => listing.branches.insert(path, id),
        };
    }
    // A tag also has its short name, and a branch of that name has a long one.
    let mut branches = std::mem::take(&mut listing.branches);
    branches.retain(|name, id| listing.tags.get(name) != Some(id));
    for (name, id) in &branches {
        // Two spellings that differ both stay, so that they cannot match the model.
        let short =
            name.strip_prefix(HEADS).filter(|short| branches.get(*short).is_none_or(|other| other == id));
        listing.branches.insert(short.unwrap_or(name).to_owned(), id.clone());
    }
    Ok(listing)
}
