//! A line of the exported list. Pure.
//!
//! A file or a whole revision is named by its address on the Hub. All commands take such an address for its
//! repository. Lists end up in the commands of administrators, so nothing in a
//! line means anything to a shell.

use super::choice::decides;
use super::record::Wanted;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoAt, RepoId};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const IN_REVISION: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
const IN_PATH: &AsciiSet = &IN_REVISION.remove(b'/');

impl Wanted {
    /// The repository and the revision, as all commands accept them.
    pub fn name(&self, repo: &RepoId) -> String {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._/+-=".contains(c);
        match self.revision.as_str() {
            MAIN => repo.to_string(),
            plain if plain.chars().all(is_plain) => format!("{repo}@{plain}"),
            other => format!("hf://{repo}@{}", utf8_percent_encode(other, IN_REVISION)),
        }
    }

    /// The requested file, unless the name of the repository alone brings the same files.
    pub fn deciding_path(&self, repo: &RepoId) -> Option<&str> {
        self.path.as_deref().filter(|path| decides(repo.kind, path))
    }

    /// Formats the request as a line of the exported list.
    pub fn line(&self, repo: &RepoId) -> String {
        let revision = utf8_percent_encode(&self.revision, IN_REVISION);
        match self.deciding_path(repo) {
            _ if self.all => format!("hf.co/{repo}/tree/{revision}"),
            Some(path) => {
                format!("hf.co/{repo}/blob/{revision}/{}", utf8_percent_encode(path, IN_PATH))
            }
            None => self.name(repo),
        }
    }

    /// Parses a line of the list; `None` for an empty line or a comment.
    pub fn parse_line(line: &str) -> Result<Option<(RepoId, Self)>, String> {
        let is_comment = |(at, _): &(usize, &str)| *at == 0 || line[..*at].ends_with(char::is_whitespace);
        let end = line.match_indices('#').find(is_comment).map_or(line.len(), |(at, _)| at);
        // Spreadsheets add quotes and empty cells.
        let text = line[..end].trim_matches(|c: char| c.is_whitespace() || "\",;\u{feff}".contains(c));
        if text.is_empty() {
            return Ok(None);
        }
        let RepoAt { id, revision } = text.parse()?;
        let mut wanted =
            Self { revision: revision.unwrap_or_else(|| MAIN.into()), path: None, all: false, refs: false };
        let address = text.split(['?', '#']).next().unwrap_or_default();
        let page = |name: &str| Some(address.split_once(&format!("/{}/{name}/", id.name))?.1);
        match page("blob").or_else(|| page("resolve")).and_then(|rest| rest.split_once('/')) {
            Some((_, path)) => wanted.path = Some(percent_decode_str(path).decode_utf8_lossy().into()),
            None => wanted.all = page("tree").is_some(),
        }
        if !wanted.is_valid() {
            return Err(format!("{text:?} has an invalid revision or path; put one request on each line"));
        }
        Ok(Some((id, wanted)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_what_was_asked_and_nothing_to_a_shell() {
        for (name, revision, path, all, line) in [
            ("a/b", "main", None, false, "a/b"),
            ("a/b", "refs/pr/1", None, false, "a/b@refs/pr/1"),
            ("a/b", "$(x),", None, false, "hf://a/b@%24%28x%29%2C"),
            ("gpt2", "v1", None, true, "hf.co/gpt2/tree/v1"),
            ("a/tree", "v1", None, true, "hf.co/a/tree/tree/v1"),
            ("a/b", "x/y", Some("q/m #1'.gguf"), false, "hf.co/a/b/blob/x%2Fy/q/m%20%231%27.gguf"),
            ("datasets/a/b", "main", Some("tree/0.csv"), false, "hf.co/datasets/a/b/blob/main/tree/0.csv"),
        ] {
            let id = name.parse::<RepoAt>().unwrap().id;
            let wanted = Wanted { revision: revision.into(), path: path.map(String::from), all, refs: false };
            assert_eq!(wanted.line(&id), line);
            for typed in [line.to_owned(), format!(" {line}\t# for Bob\r"), format!("\"{line}\";;")] {
                assert_eq!(Wanted::parse_line(&typed), Ok(Some((id.clone(), wanted.clone()))), "{typed}");
            }
        }
        assert_eq!(Wanted::parse_line("# a/b"), Ok(None));
        for wrong in [
            "a/b c/d",
            "a/b@v1 c/d",
            "hf.co/a/b/blob/main/%2E%2E/x",
            "hf.co/a/b/tree/main/data c/d",
            "hf.co/a/b?library=vllm c/d",
            "hf.co/a/b/blob/main/x.ggufhf.co/c/d/tree/main",
            "https://mirror/a/b/tree/main/datahttps://mirror/c/d",
        ] {
            assert!(Wanted::parse_line(wrong).is_err(), "{wrong}");
        }
    }
}
