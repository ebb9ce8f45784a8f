//! Small files come in groups. Once a program has missed a few in a directory, the others there are fetched
//! before it asks for them, with one request for all that share a chunk.

use super::fetch::fetch;
use super::{Cell, Committed};
use crate::env::Env;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hfcache_base::limits::{CELL, COPY_MAX, SMALL_COPY_MAX};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result, blocking};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Files that are looked at together. Each may be in memory meanwhile.
const BATCH: usize = 32;
const CONCURRENT_REQUESTS: usize = 4;
const INODES_APART_MAX: u64 = 128;

/// A program reads a small file that is not on this node.
pub(crate) fn missed(env: &Arc<Env>, ino: InodeId) {
    let Ok(dir) = env.meta.read_stale().directory_of(ino) else { return };
    if env.walks.missed(dir, ino, env.clock.now()) {
        env.runtime.spawn(walk(Arc::clone(env), dir));
    }
}

async fn walk(env: Arc<Env>, dir: InodeId) {
    let _place = env.walks.places.acquire().await;
    while let Some((cookie, asked)) = env.walks.next(dir, env.clock.now()) {
        let rows = env.meta.read_known(|view| view.readdir(dir, cookie, BATCH)).await.unwrap_or_default();
        let listed: Vec<_> = rows.iter().map(|row| row.attr.ino).collect();
        let found = env.meta.read_known(|view| Ok(with_batches(&env, view, &listed))).await;
        let (taken, mut files) = found.unwrap_or_default();
        files.retain(|ino| !asked.contains(&Some(*ino)));
        if let Err(error) = keep_small(&env, &files).await {
            tracing::debug!(%dir, %error, "fetch small files ahead");
            env.walks.pause(env.clock.now());
        }
        let cookie = rows[..taken].last().map(|row| row.cookie);
        env.walks.listed(dir, taken.max(files.len()), cookie, env.clock.now());
        tokio::task::yield_now().await;
    }
}

/// The files to fetch for the first entries of a listing, and how many entries that are. It ends at one that has
/// arrived in a batch, and adds the others of that, because they fill whole cells together. A listing has them in no
/// order, but their inodes were created at about the same time.
fn with_batches(env: &Env, view: &dyn MetaView, listed: &[InodeId]) -> (usize, Vec<InodeId>) {
    let shared_chunk = |file: &Committed| match file.content.extents[..] {
        [only] if only.chunk.len > only.len.max(COPY_MAX) => Some(only.chunk.id),
        _ => None,
    };
    let lacking = wanted(env, view, listed);
    let Some((file, chunk)) = lacking.iter().find_map(|file| Some((file.attr.ino, shared_chunk(file)?)))
    else {
        return (listed.len(), listed.to_vec());
    };
    let before = listed.iter().copied().take_while(|ino| *ino != file);
    let near = file.0.saturating_sub(INODES_APART_MAX)..=file.0.saturating_add(INODES_APART_MAX);
    let mut mates = wanted(env, view, &near.map(InodeId).collect::<Vec<_>>());
    mates.retain(|mate| shared_chunk(mate) == Some(chunk));
    (before.clone().count() + 1, before.chain(mates.iter().map(|mate| mate.attr.ino)).collect())
}

/// Makes local copies of those of these files that are small and have none.
pub(crate) async fn keep_small(env: &Arc<Env>, files: &[InodeId]) -> Result<()> {
    for files in files.chunks(BATCH) {
        let mut by_cell: BTreeMap<_, Vec<(Arc<Committed>, Cell)>> = BTreeMap::new();
        for file in env.meta.read_known(|view| Ok(wanted(env, view, files))).await? {
            let all = 0..file.size();
            if file.local(env).ok_or_else(super::no_space)?.is_unchecked(&all) {
                file.keep(env, all).await?;
                continue;
            }
            file.lay_plain(env, &all);
            for cell in file.cells(env, &all) {
                by_cell
                    .entry((cell.chunk.id, cell.range.start / CELL))
                    .or_default()
                    .push((Arc::clone(&file), cell));
            }
        }
        let mut groups = by_cell.into_values();
        let mut running = FuturesUnordered::new();
        loop {
            running.extend(
                groups
                    .by_ref()
                    .take(CONCURRENT_REQUESTS - running.len())
                    .map(|parts| keep_together(env, parts)),
            );
            let Some(done) = running.next().await else { break };
            done?;
        }
    }
    Ok(())
}

/// Leaves out files that were deleted meanwhile.
fn wanted(env: &Env, view: &dyn MetaView, files: &[InodeId]) -> Vec<Arc<Committed>> {
    let is_small = |attr: Attr| attr.kind == FileKind::File && attr.size <= SMALL_COPY_MAX;
    let small = files.iter().filter(|ino| view.attr(**ino).is_ok_and(is_small));
    let contents =
        small.filter_map(|ino| view.content(*ino).ok()).map(|(attr, content)| Committed::new(attr, content));
    contents
        .filter(|file| !file.content.extents.is_empty() && !env.chunks.has_copy(file.key()))
        .map(Arc::new)
        .collect()
}

/// Fetches parts of one cell of a chunk with one request.
async fn keep_together(env: &Arc<Env>, parts: Vec<(Arc<Committed>, Cell)>) -> Result<()> {
    let ranges = parts.iter().map(|(_, cell)| cell.range.clone());
    let Some((first, cell)) = parts.first() else {
        return Ok(());
    };
    let Some(range) = ranges.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)) else {
        return Ok(());
    };
    let start = range.start;
    let all = Cell { file: 0..0, chunk: cell.chunk, range };
    let fetched = fetch(env, &all).await?;
    env.traffic.fetched(
        first.attr.ino,
        fetched.from_disk,
        (fetched.data.len() as u64).saturating_sub(fetched.from_disk),
    );
    env.chunks.not_kept(all.chunk, &all.range);
    let for_fill = Arc::clone(env);
    let fill = move || {
        parts.iter().try_for_each(|(file, Cell { file: place, range, .. })| {
            let bytes = &fetched.data[(range.start - start) as usize..(range.end - start) as usize];
            file.local(&for_fill).map_or(Ok(()), |local| local.fill_at(bytes, place.start))
        })
    };
    blocking::run_in(&env.runtime, fill).await
}
