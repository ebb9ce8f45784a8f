//! What a commit changes: lines of JSON, and their effect on the files of a repository. Pure.

use data_encoding::BASE64;
use hfcache_layout::etag::{ContentHash, HashKind, git_oid};
use hfcache_layout::repo_id::split_path;
use hfcache_layout::secrets::has_token;
use hfcache_layout::tree::RepoFile;
use serde::Deserialize;
use std::collections::{BTreeMap, HashMap};

/// Longest line: small files are sent in base64, and clients upload those above 10 MB otherwise.
const LINE_MAX: usize = 32 << 20;
/// Most parts of a path. Work for a file is repeated for each directory above it.
pub(super) const DEPTH_MAX: usize = 64;

/// Why the operations of a commit cannot be applied.
#[derive(Debug)]
pub(crate) enum ApplyError {
    /// The path that was to be deleted.
    NoSuchPath(String),
    /// What is wrong with a path or its content.
    Invalid(String),
}

/// A line of a commit.
#[derive(Deserialize)]
#[serde(tag = "key", content = "value", rename_all = "camelCase")]
pub(crate) enum Line {
    Header(Header),
    File(SmallFile),
    LfsFile(LfsFile),
    DeletedFile(Deleted),
    DeletedFolder(Deleted),
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Header {
    pub(crate) summary: String,
    #[serde(default)]
    pub(crate) description: String,
    /// What the branch must refer to.
    pub(crate) parent_commit: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SmallFile {
    /// The file is renamed.
    pub(crate) old_path: Option<String>,
    pub(crate) path: String,
    pub(crate) content: String,
    pub(crate) encoding: Option<String>,
}

impl SmallFile {
    pub(super) fn decoded(&self) -> Result<Vec<u8>, String> {
        let is_base64 = self.encoding.as_ref().is_none_or(|encoding| encoding == "base64");
        let content = if is_base64 { BASE64.decode(self.content.as_bytes()).ok() } else { None };
        let content = content.ok_or_else(|| format!("the content of {} is not in base64", self.path))?;
        if has_token(&content) {
            return Err(format!(
                "{} contains an access token; take that out, or leave the file out",
                self.path
            ));
        }
        Ok(content)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LfsFile {
    /// The file is renamed.
    pub(crate) old_path: Option<String>,
    pub(crate) path: String,
    pub(crate) oid: String,
    /// Absent for a copy.
    pub(crate) size: Option<u64>,
}

#[derive(Deserialize)]
pub(crate) struct Deleted {
    pub(crate) path: String,
}

/// A change of the files of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Put {
        path: String,
        oid: String,
        size: u64,
    },
    /// Adds a file in LFS, with the size that the client has seen, if any.
    PutLfs {
        path: String,
        sha256: String,
        size: Option<u64>,
    },
    DeleteFile(String),
    DeleteFolder(String),
}

impl Operation {
    /// The content that it needs.
    pub(super) fn blob(&self) -> Option<&str> {
        match self {
            Self::Put { oid: etag, .. } | Self::PutLfs { sha256: etag, .. } => Some(etag),
            Self::DeleteFile(_) | Self::DeleteFolder(_) => None,
        }
    }

    /// Bytes of its path and its hash.
    pub(super) const fn text_len(&self) -> usize {
        match self {
            Self::Put { path, oid: hash, .. } | Self::PutLfs { path, sha256: hash, .. } => {
                path.len() + hash.len()
            }
            Self::DeleteFile(path) | Self::DeleteFolder(path) => path.len(),
        }
    }
}

/// Splits what arrives into lines.
#[derive(Default)]
pub(crate) struct Lines(Vec<u8>);

impl Lines {
    /// Complete lines, without those that are empty. Fails if one is too long.
    pub(crate) fn push(&mut self, data: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let mut lines = Vec::new();
        let mut rest = data;
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            self.add(&rest[..end])?;
            lines.extend(std::mem::take(self).finish());
            rest = &rest[end + 1..];
        }
        self.add(rest)?;
        Ok(lines)
    }

    fn add(&mut self, data: &[u8]) -> Result<(), String> {
        if self.0.len() + data.len() > LINE_MAX {
            return Err(format!(
                "a line of the commit has more than {LINE_MAX} bytes; upload large files first"
            ));
        }
        self.0.extend_from_slice(data);
        Ok(())
    }

    /// The last line, if it has no end.
    pub(crate) fn finish(self) -> Option<Vec<u8>> {
        Some(self.0).filter(|line| !line.trim_ascii().is_empty())
    }
}

/// The files after a commit, sorted by path. `size_of` is the size of a large file by its sha256, if it was
/// uploaded.
pub(crate) fn apply(
    before: Vec<RepoFile>,
    operations: &[Operation],
    size_of: impl Fn(&str) -> Option<u64>,
) -> Result<Vec<RepoFile>, ApplyError> {
    let large = before.iter().filter_map(|file| Some((file.sha256()?.to_owned(), file.size)));
    let large: HashMap<String, u64> = large.collect();
    let mut files: BTreeMap<String, RepoFile> =
        before.into_iter().map(|file| (file.path.clone(), file)).collect();
    for operation in operations {
        match operation {
            Operation::Put { path, oid, size } => {
                let hash = ContentHash::new(HashKind::GitSha1, oid);
                let file = RepoFile::of_hash(checked(path).map_err(ApplyError::Invalid)?, hash, *size);
                files.insert(path.clone(), file);
            }
            Operation::PutLfs { path, sha256, size } => {
                let held = size_of(sha256).or_else(|| large.get(sha256).copied());
                let held = held.ok_or_else(|| ApplyError::Invalid(not_uploaded(path)))?;
                if size.is_some_and(|size| size != held) {
                    let problem = format!("{path} was uploaded with {held} bytes, which is not its size");
                    return Err(ApplyError::Invalid(problem));
                }
                files.insert(
                    path.clone(),
                    RepoFile::lfs_file(checked(path).map_err(ApplyError::Invalid)?, sha256.clone(), held),
                );
            }
            Operation::DeleteFile(path) if files.remove(path).is_some() => {}
            // Clients take a path without a slash at its end for a file.
            Operation::DeleteFile(path) | Operation::DeleteFolder(path) => {
                let folder = path.trim_end_matches('/');
                // `0` is the character after the slash.
                let below = format!("{folder}/")..format!("{folder}0");
                if files.extract_if(below, |_, _| true).count() == 0 {
                    return Err(ApplyError::NoSuchPath(path.clone()));
                }
            }
        }
    }
    for path in files.keys() {
        let above = std::iter::successors(path.rsplit_once('/'), |(dir, _)| dir.rsplit_once('/'));
        if let Some((dir, _)) = above.into_iter().find(|(dir, _)| files.contains_key(*dir)) {
            return Err(ApplyError::Invalid(format!("{dir} cannot be a file and a directory")));
        }
    }
    Ok(files.into_values().collect())
}

fn checked(path: &str) -> Result<String, String> {
    // Other users' terminals would obey them.
    if path.contains(char::is_control) {
        return Err(format!("{path:?} contains a control character; rename the file"));
    }
    if path.split('/').nth(DEPTH_MAX).is_some() {
        return Err(format!("a path can have at most {DEPTH_MAX} parts, but this has more: {path}"));
    }
    // On Windows, it would lead out of the repository.
    let leads_up = path.starts_with("..\\");
    if leads_up || split_path(path).is_none() {
        return Err(format!("{path:?} is not a path in a repository"));
    }
    Ok(path.to_owned())
}

pub(crate) fn not_uploaded(path: &str) -> String {
    format!("the content of {path} is not in this cluster; upload it again")
}

/// The id of a commit, which depends on its content only: whoever repeats a request gets the same commit.
pub(crate) fn commit_id(parent: Option<&str>, files: &[RepoFile], message: &str) -> String {
    let tree: String = files.iter().map(|file| format!("{}\0{}\n", file.path, file.oid)).collect();
    let tree = git_oid(tree.as_bytes());
    git_oid(format!("tree {tree}\nparent {}\n\n{message}", parent.unwrap_or_default()).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn small(path: &str, oid: &str) -> Operation {
        Operation::Put { path: path.into(), oid: oid.into(), size: 1 }
    }

    fn large(path: &str, oid: &str, size: Option<u64>) -> Operation {
        Operation::PutLfs { path: path.into(), sha256: oid.into(), size }
    }

    fn after(before: &[Operation], operations: &[Operation]) -> Result<Vec<(String, u64)>, ApplyError> {
        let before = apply(Vec::new(), before, |_| Some(9)).unwrap();
        let after = apply(before, operations, |oid| (oid == "held").then_some(7))?;
        Ok(after.into_iter().map(|file| (file.path, file.size)).collect())
    }

    #[test]
    fn lines_arrive_in_pieces() {
        let mut lines = Lines::default();
        assert_eq!(lines.push(b"ab").unwrap(), Vec::<Vec<u8>>::new());
        assert_eq!(lines.push(b"c\n\r\n\nd\ne").unwrap(), [b"abc".to_vec(), b"d".to_vec()]);
        assert_eq!(lines.finish(), Some(b"e".to_vec()));
        let mut long = Lines::default();
        assert!(long.push(&vec![b'x'; LINE_MAX]).is_ok() && long.push(b"x").is_err());
    }

    #[test]
    fn lines_of_a_client_are_understood() {
        let parse = |text: &str| serde_json::from_str::<Line>(text);
        let header = r#"{"key":"header","value":{"summary":"s","description":"d","parentCommit":"p"}}"#;
        assert!(matches!(parse(header), Ok(Line::Header(h)) if h.parent_commit.as_deref() == Some("p")));
        let copy = r#"{"key":"lfsFile","value":{"path":"a","algo":"sha256","oid":"x"}}"#;
        assert!(matches!(parse(copy), Ok(Line::LfsFile(f)) if f.size.is_none()));
        assert!(matches!(
            parse(r#"{"key":"deletedFolder","value":{"path":"a"}}"#),
            Ok(Line::DeletedFolder(_))
        ));
        assert!(parse(r#"{"key":"other","value":{}}"#).is_err());
    }

    #[test]
    fn operations_take_effect_in_order() {
        let before = [small("a/x", "1"), small("a/y", "2"), small("b", "3"), large("c", "same", Some(9))];
        let folder = Operation::DeleteFolder("a".into());
        let now = after(&before, &[folder.clone(), small("a/z", "4"), large("d", "held", None)]).unwrap();
        assert_eq!(now, [("a/z".into(), 1), ("b".into(), 1), ("c".into(), 9), ("d".into(), 7)]);
        assert_eq!(after(&before, &[folder.clone(), large("e", "same", None)]).unwrap().last().unwrap().1, 9);
        let gone = [Operation::DeleteFile("b".into()), small("b/x", "5")];
        assert_eq!(after(&before, &gone).unwrap()[2].0, "b/x");
        for refused in [
            vec![small("b/x", "5")],
            vec![small("../x", "5")],
            vec![small("loss\n.txt", "5")],
            vec![large("\x1b[31m/x", "held", None)],
            vec![Operation::DeleteFile("absent".into())],
            vec![folder.clone(), folder],
            vec![large("f", "gone", None)],
            vec![large("f", "held", Some(8))],
        ] {
            assert!(after(&before, &refused).is_err(), "{refused:?}");
        }
    }

    #[test]
    fn a_commit_has_its_own_id() {
        let files = apply(Vec::new(), &[small("a", "1"), small("b", "2")], |_| None).unwrap();
        let id = commit_id(Some("p"), &files, "m");
        assert!(id.len() == 40 && id == commit_id(Some("p"), &files, "m"));
        assert!(id != commit_id(None, &files, "m") && id != commit_id(Some("p"), &files, "n"));
        assert!(id != commit_id(Some("p"), &files[1..], "m"));
    }
}
