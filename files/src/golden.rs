//! Checks that handover records for the next process are written as ever: it may have another version.

use crate::cache::immutable::ImmutableNote;
use crate::dirty::DirtyRecord;
use crate::file::CopyRecord;
use crate::handle::{Failure, HandleRecord};
use crate::lost::FailedRecord;
use hfcache_base::golden::Golden;
use hfcache_base::handover::Loss;
use hfcache_base::meta::Timestamp;
use hfcache_base::{ChunkId, InodeId};

#[test]
fn notes_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../tests/golden/notes.txt"));
    let start = 300;
    let end = 1 << 33;
    let time = Timestamp(1 << 60);
    let bytes = Some(vec![1, 2].into());
    let handover = [
        DirtyRecord::Wrote { start, end, bytes, append: true, time },
        DirtyRecord::Wrote { start, end, bytes: None, append: false, time },
        DirtyRecord::Punched { start, end, time },
        DirtyRecord::Staged("000000ff".into()),
        DirtyRecord::Appending { token: ChunkId(300), end },
    ];
    golden.variants("unsaved", handover, |record| record);
    let handle = HandleRecord {
        ino: InodeId(300),
        uid: 1_000,
        write: true,
        no_atime: false,
        bypasses_cache: true,
        needs_flush: false,
        locked: true,
        request: 1 << 40,
    };
    golden.writes("handle", &handle);
    golden.writes("copy", &CopyRecord { ino: InodeId(300), version: 5 });
    let failures = [Failure::LostChanges, Failure::NotContinued];
    golden.variants("failed", failures, |reason| FailedRecord { handle: handle.clone(), why: reason });
    golden.variants("loss", [Loss::New, Loss::Unreported], |loss| loss);
    golden
        .writes("immutable", &ImmutableNote { ino: InodeId(300), names: vec![(InodeId(5), b"a".to_vec())] });
    golden.finish();
}
