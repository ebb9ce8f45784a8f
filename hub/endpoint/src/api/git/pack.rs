//! Collects the objects that a client lacks, and sends them. All files are in the cache before the first byte goes out.

use super::Visit;
use super::content::{Need, open};
use super::history::Commit;
use super::objects::{Object, ObjectKind, pack_entry, small_files};
use super::protocol::Packets;
use crate::api::resolve::admission::count;
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use bytes::Bytes;
use gix_packetline::Channel;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind};
use hfcache_cache::budget::{Budget, piece_size};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::content::{FileReader, PIECE};
use hfcache_cache::threads::compute;
use hfcache_cache::usage::record::Use;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::body::{PieceSender, Pieces};
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::tree::RepoFile;
use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;

/// The memory beyond which a pack takes no earlier commits, and that beyond which it takes none at all.
const HISTORY_MAX: usize = 64 << 20;
const MEMORY_MAX: usize = 256 << 20;
/// About what an object takes besides its content.
const OBJECT_MEMORY: usize = 256;
/// Small files are sent together, in pieces of this size.
const SENT_AT_ONCE: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Pack {
    /// The ids of its objects, and of some that the client has. Git may refuse a pack that has one twice.
    seen: HashSet<String>,
    count: u32,
    /// The objects that are made up, as they are sent.
    made: Vec<u8>,
    /// The small files, by their commits.
    files: Vec<(String, Vec<RepoFile>)>,
}

impl Pack {
    /// Leaves out the objects of a commit that the client has.
    pub(super) async fn exclude(&mut self, visit: &Visit<'_>, commit: &Commit) {
        if self.memory() <= HISTORY_MAX
            && let Ok((list, snapshot)) = visit.snapshot(&commit.source, Need::Optional).await
        {
            self.seen.extend(snapshot.objects.into_iter().map(|object| object.id));
            self.seen.extend(small_files(&list).map(|file| file.etag().to_owned()));
        }
    }

    fn memory(&self) -> usize {
        self.made.len() + self.seen.len() * OBJECT_MEMORY
    }

    /// Adds a commit with all its files, or else nothing.
    pub(super) async fn add(
        &mut self,
        visit: &Visit<'_>,
        commit: &Commit,
        need: Need,
    ) -> Result<(), ApiError> {
        if self.memory() > if need == Need::Asked { MEMORY_MAX } else { HISTORY_MAX } {
            return Err(
                visit.unclonable("its branches have too many files together, without --single-branch")
            );
        }
        let source = &commit.source;
        let (list, snapshot) = visit.snapshot(source, need).await?;
        let mut files: Vec<_> = small_files(&list).filter(|file| !self.seen.contains(file.etag())).collect();
        visit.bring(source, files.clone(), need).await?;

        let mut objects = snapshot.objects;
        objects.push(commit.object.clone());
        objects.retain(|object| self.seen.insert(object.id.clone()));
        files.retain(|file| self.seen.insert(file.etag().to_owned()));
        self.count += (objects.len() + files.len()) as u32;
        let packed =
            compute(move || objects.iter().map(Object::packed).collect::<Result<Vec<_>, _>>()).await?;
        self.made.extend(packed.map_err(Error::io)?.concat());
        // A job has not loaded the commits that only come as history.
        if let Some(access) = &visit.files.access
            && need == Need::Asked
        {
            let sent = |file: &&RepoFile| Use::Sent {
                commit: source.clone(),
                path: file.path.clone(),
                size: file.size,
            };
            count(access, visit.context, &visit.repo.id, files.iter().map(sent).collect());
        }
        self.files.push((source.clone(), files.into_iter().cloned().collect()));
        Ok(())
    }

    /// Sends it after these packets.
    pub(super) fn send(
        self,
        visit: Visit<'_>,
        packets: Packets,
        budget: &Arc<Budget>,
    ) -> Result<Pieces, ApiError> {
        let Self { count, made, files, .. } = self;
        let made = budget.hold(made.into())?;
        for (commit, files) in &files {
            files
                .iter()
                .for_each(|file| audit::downloaded(visit.context, &visit.repo.id, commit, &file.path));
        }
        let (repo, user) = (visit.repo, visit.context.user.cloned());
        Ok(Pieces::produce(async move |sender| {
            let mut stream = PackStream { sender, packets, hash: Context::new(&SHA1_FOR_LEGACY_USE_ONLY) };
            let written = stream.write_all(count, made, &files, &repo, user.as_ref()).await;
            let PackStream { sender, mut packets, hash } = stream;
            match written {
                Ok(()) => packets.send_on(Channel::Data, hash.finish().as_ref()),
                Err(error) => {
                    packets.send_on(Channel::Error, error.message.escape_debug().to_string().as_bytes())
                }
            }
            let _client_gone = sender.send(Ok(packets.finish())).await;
            Ok(())
        }))
    }
}

struct PackStream {
    sender: PieceSender,
    packets: Packets,
    /// A pack ends with the hash of its bytes.
    hash: Context,
}

impl PackStream {
    async fn write_all(
        &mut self,
        count: u32,
        made: Bytes,
        files: &[(String, Vec<RepoFile>)],
        repo: &ExistingRepo,
        user: Option<&User>,
    ) -> Result<(), ApiError> {
        self.write(&[*b"PACK", 2_u32.to_be_bytes(), count.to_be_bytes()].concat()).await?;
        self.write(&made).await?;
        for (commit, files) in files {
            for file in files {
                self.write_file(&open(repo, user, commit, file).await?, file.size).await?;
            }
        }
        Ok(())
    }

    async fn write_file(&mut self, content: &FileReader, size: u64) -> Result<(), Error> {
        let mut entry = pack_entry(ObjectKind::Blob, size);
        let mut done = 0;
        while done < size {
            let piece = content.read_exact(done, piece_size(PIECE).min(size - done)).await?;
            done += piece.len() as u64;
            entry.write_all(&piece).map_err(Error::io)?;
            self.write(&std::mem::take(entry.get_mut())).await?;
        }
        metrics::counter!("hfcache_hub_sent_bytes_total").increment(size);
        self.write(&entry.finish().map_err(Error::io)?).await
    }

    async fn write(&mut self, data: &[u8]) -> Result<(), Error> {
        for part in data.chunks(SENT_AT_ONCE) {
            self.hash.update(part);
            self.packets.send_on(Channel::Data, part);
            if self.packets.size() >= SENT_AT_ONCE {
                self.sender.send(Ok(self.packets.take())).await.map_err(|_| Kind::Canceled)?;
            }
        }
        Ok(())
    }
}
