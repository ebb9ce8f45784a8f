//! The commit that a new repository has on the Hub, so that it can be read and branched. Pure.

use super::attributes::{self, ATTRIBUTES};
use super::operations::{ApplyError, Operation, SmallFile, apply, commit_id};
use hfcache_layout::card::README;
use hfcache_layout::etag::git_oid;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use std::collections::BTreeMap;

pub(super) struct FirstCommit {
    pub(super) commit: String,
    pub(super) files: Vec<RepoFile>,
    /// The content of each file, by path.
    pub(super) contents: BTreeMap<String, Vec<u8>>,
}

impl FirstCommit {
    pub(super) const TITLE: &str = "initial commit";

    /// The files that the client has `sent` replace those that the Hub would make.
    pub(super) fn new(id: &RepoId, license: Option<&str>, sent: &[SmallFile]) -> Result<Self, String> {
        let attributes = attributes::initial(id.kind == RepoKind::Dataset);
        let mut contents = BTreeMap::from([(ATTRIBUTES.to_owned(), attributes.into_bytes())]);
        if let Some(license) = license.filter(|license| !license.is_empty()) {
            if !license.chars().all(|c| c.is_ascii_alphanumeric() || "-._+".contains(c)) {
                return Err(format!("{license:?} is not the identifier of a license, such as apache-2.0"));
            }
            contents.insert(README.into(), format!("---\nlicense: {license}\n---\n").into_bytes());
        }
        for file in sent {
            contents.insert(file.path.clone(), file.decoded()?);
        }
        let put = |(path, content): (&String, &Vec<u8>)| Operation::Put {
            path: path.clone(),
            oid: git_oid(content),
            size: content.len() as u64,
        };
        let operations: Vec<Operation> = contents.iter().map(put).collect();
        let files = apply(Vec::new(), &operations, |_| None)
            .map_err(|(ApplyError::NoSuchPath(problem) | ApplyError::Invalid(problem))| problem)?;
        Ok(Self { commit: commit_id(None, &files, Self::TITLE), files, contents })
    }
}
