//! Questions as the previous release writes them: one JSON object, in which the field that is set is the question.
//! Only a rolling upgrade needs this file, so the next release deletes it.

use super::Question;
use hfcache_base::{Error, Kind};
use serde_json::{Map, Value, from_value, json};

/// Whether a node has failed to read a question because it only knows this layout.
pub(super) fn is_refusal(error: &Error) -> bool {
    error.kind() == Kind::Protocol && error.to_string().contains("decode request")
}

/// The answer that the previous release expects when a node has read a file for it.
pub(crate) fn has_read((): ()) -> Value {
    json!({ "read": 0 })
}

pub(super) fn encode(question: &Question) -> Vec<u8> {
    let fields = match question {
        Question::Info => json!({}),
        Question::ClusterStatus => json!({ "status": true }),
        Question::Traffic => json!({ "traffic": true }),
        Question::Contacts => json!({ "contacts": true }),
        Question::ReportTraffic { sum, program } => json!({ "light_traffic": sum, "program": program }),
        Question::Read(part) => json!({ "read": part }),
        Question::ReadSmall(files) => json!({ "read_small": files }),
        Question::Scrub(order) => json!({ "scrub": order }),
        Question::Compress(order) => json!({ "compress": order }),
        Question::FileUse { ino, below } => json!({ "file_use": ino, "files_below": below }),
        Question::OpenFilesIn(repo) => json!({ "open_files_in": repo }),
        Question::OpenRepos => json!({ "open_repos": true }),
        Question::ConfirmWithdrawals(repos) => json!({ "programs_in": repos }),
        Question::SaveUsage(sheet) => json!({ "usage": sheet }),
        Question::RecentUsage(query) => json!({ "recent_usage": query }),
        Question::RecordUse { repo, commit } => json!({ "lease": [repo, commit] }),
        Question::RemovedSince(epoch) => json!({ "removed_since": epoch }),
        Question::FindTwin(addr) => json!({ "starts_at": addr }),
        // That release has no mirror, and refuses this.
        Question::RecordDirectoryUse(file) => json!({ "copy_use": file }),
    };
    fields.to_string().into_bytes()
}

pub(super) fn decode(head: &[u8]) -> serde_json::Result<Question> {
    let mut fields: Map<String, Value> = serde_json::from_slice(head)?;
    fields.retain(|_, value| !value.is_null() && *value != false);
    let below = fields.remove("files_below").unwrap_or_else(|| json!([]));
    let program = fields.remove("program").unwrap_or_default();
    if fields.contains_key("open_files_in") {
        fields.remove("open_repos");
    }
    let Some((name, value)) = fields.into_iter().next() else { return Ok(Question::Info) };
    Ok(match name.as_str() {
        "status" => Question::ClusterStatus,
        "traffic" => Question::Traffic,
        "contacts" => Question::Contacts,
        "light_traffic" => Question::ReportTraffic { sum: from_value(value)?, program: from_value(program)? },
        "read" => Question::Read(from_value(value)?),
        "read_small" => Question::ReadSmall(from_value(value)?),
        "scrub" => Question::Scrub(from_value(value)?),
        "compress" => Question::Compress(from_value(value)?),
        "file_use" => Question::FileUse { ino: from_value(value)?, below: from_value(below)? },
        "open_files_in" => Question::OpenFilesIn(from_value(value)?),
        "open_repos" => Question::OpenRepos,
        "programs_in" => Question::ConfirmWithdrawals(from_value(value)?),
        "usage" => Question::SaveUsage(from_value(value)?),
        "recent_usage" => Question::RecentUsage(from_value(value)?),
        "lease" => from_value(value).map(|(repo, commit)| Question::RecordUse { repo, commit })?,
        "removed_since" => Question::RemovedSince(from_value(value)?),
        "starts_at" => Question::FindTwin(from_value(value)?),
        _ => return Err(serde::de::Error::unknown_field(&name, &[])),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::running::call::FilePart;
    use hfcache_base::{Epoch, InodeId};
    use hfcache_layout::RepoId;
    use hfcache_storage::{CompressOrder, ScrubOrder};

    #[test]
    fn each_question_keeps_its_meaning() {
        let ino = InodeId(7);
        let repo = RepoId::from_directory(b"models--acme--tiny").unwrap();
        for question in [
            Question::Info,
            Question::ClusterStatus,
            Question::Traffic,
            Question::Contacts,
            Question::ReportTraffic { sum: Default::default(), program: "1.2.3".into() },
            Question::Read(FilePart { ino, offset: 1, len: 2 }),
            Question::ReadSmall(vec![ino]),
            Question::Scrub(ScrubOrder::Start),
            Question::Compress(CompressOrder::Status),
            Question::FileUse { ino, below: vec![InodeId(8)] },
            Question::OpenFilesIn(ino),
            Question::OpenRepos,
            Question::ConfirmWithdrawals(vec![ino]),
            Question::SaveUsage(Default::default()),
            Question::RecentUsage(Default::default()),
            Question::RecordUse { repo, commit: "c".into() },
            Question::RemovedSince(Epoch(3)),
            Question::FindTwin("10.0.0.1:7946".parse().unwrap()),
        ] {
            assert_eq!(json!(Question::decode(&encode(&question)).unwrap()), json!(question));
        }
    }

    #[test]
    fn fields_that_are_not_set_mean_nothing_and_unknown_ones_are_refused() {
        let sent = br#"{"traffic":false,"read":null,"open_files_in":7,"open_repos":true,"is_open":false}"#;
        assert!(matches!(Question::decode(sent), Ok(Question::OpenFilesIn(InodeId(7)))));
        assert!(matches!(Question::decode(br#"{"traffic":false,"read":null}"#), Ok(Question::Info)));
        assert!(!is_refusal(&Question::decode(br#"{"dance":true}"#).unwrap_err()));
    }
}
