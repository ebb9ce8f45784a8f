//! A disk in memory. It loses what was not synced when its machine loses power, damages data, fills up and
//! fails.
//!
//! After a power failure, each page that was written since the last sync of its file has its old or its new
//! content, or a mixture of sectors. Names follow the journal, as on ext4 and XFS: the newest changes may be
//! gone, but never one before another, and syncing a file also saves the names that were changed before.

use crate::power::Power;
use crate::seeded_rng::SeededRng;
use hfcache_base::error::Context;
use hfcache_base::limits::GIB;
use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const PAGE: u64 = 4_096;
const SECTOR: usize = 512;
/// The size of a disk, unless something else fills it.
const SIZE: u64 = 8 * GIB;

type Page = Arc<[u8; PAGE as usize]>;
type FileId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Name {
    Directory,
    File(FileId),
}

#[derive(Debug, Default)]
struct File {
    pages: BTreeMap<u64, Page>,
    len: u64,
    /// Whether the file's holes take space, too.
    solid: bool,
    /// Whether the file has no name, so that its space counts as free.
    unnamed: bool,
    /// The pages written since the last sync, as they were then, and the length then.
    unsynced: BTreeMap<u64, Option<Page>>,
    synced_len: u64,
    /// Local copies are in the same directory. But their length is set, also if they were staging files.
    is_staging: bool,
    /// The run of the node that has locked it.
    locked: Option<u64>,
}

impl File {
    fn used(&self) -> u64 {
        match self {
            Self { unnamed: true, .. } => 0,
            Self { solid: true, len, .. } => *len,
            Self { pages, .. } => pages.len() as u64 * PAGE,
        }
    }

    fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let len = (buf.len() as u64).min(self.len.saturating_sub(offset)) as usize;
        for (at, into, part) in pieces(offset, len) {
            match self.pages.get(&at) {
                Some(page) => buf[part].copy_from_slice(&page[into]),
                None => buf[part].fill(0),
            }
        }
        len
    }

    fn set_page(&mut self, at: u64, page: Option<Page>) {
        let old = match page {
            Some(page) => self.pages.insert(at, page),
            None => self.pages.remove(&at),
        };
        self.unsynced.entry(at).or_insert(old);
    }

    fn write(&mut self, data: &[u8], offset: u64) {
        for (at, into, part) in pieces(offset, data.len()) {
            let mut page = self.pages.get(&at).map_or([0; PAGE as usize], |page| **page);
            page[into].copy_from_slice(&data[part]);
            self.set_page(at, Some(Arc::new(page)));
        }
        self.len = self.len.max(offset + data.len() as u64);
    }

    fn zero(&mut self, range: Range<u64>) {
        let within = self.pages.range(range.start / PAGE..range.end.div_ceil(PAGE));
        for (at, mut page) in within.map(|(at, page)| (*at, **page)).collect::<Vec<_>>() {
            let start = at * PAGE;
            let part = range.start.max(start) - start..range.end.min(start + PAGE) - start;
            if part == (0..PAGE) {
                self.set_page(at, None);
            } else {
                page[part.start as usize..part.end as usize].fill(0);
                self.set_page(at, Some(Arc::new(page)));
            }
        }
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.zero(len..self.len.next_multiple_of(PAGE));
        }
        self.len = len;
    }

    /// Returns whether there was data at this offset.
    fn flip_bit(&mut self, at: u64, rng: &SeededRng) -> bool {
        let Some(page) = self.pages.get_mut(&(at / PAGE)) else { return false };
        Arc::make_mut(page)[(at % PAGE) as usize] ^= 1 << rng.below(8);
        true
    }

    fn sync(&mut self) {
        self.unsynced.clear();
        self.synced_len = self.len;
    }

    /// What a power failure leaves.
    fn lose_power(&mut self, rng: &SeededRng) {
        for (at, old) in std::mem::take(&mut self.unsynced) {
            let new = self.pages.get(&at).cloned();
            let left = match rng.below(3) {
                0 => old,
                1 => new,
                _ => {
                    let [old, mut page] = [old, new].map(|p| p.map_or([0; PAGE as usize], |page| *page));
                    for sector in (0..page.len()).step_by(SECTOR).filter(|_| rng.happens(500)) {
                        page[sector..sector + SECTOR].copy_from_slice(&old[sector..sector + SECTOR]);
                    }
                    Some(Arc::new(page))
                }
            };
            match left {
                Some(page) => drop(self.pages.insert(at, page)),
                None => drop(self.pages.remove(&at)),
            }
        }
        let end = self.len.max(self.synced_len);
        let len = if rng.happens(500) { self.len } else { self.synced_len };
        self.len = end;
        self.set_len(len);
        self.sync();
    }
}

/// The parts of a range of bytes: page, range in the page, range in the buffer.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = (offset + done as u64) / PAGE;
        let start = ((offset + done as u64) % PAGE) as usize;
        let size = (len - done).min(PAGE as usize - start);
        let part = done..done + size;
        done += size;
        (size > 0).then_some((at, start..start + size, part))
    })
}

#[derive(Debug)]
struct DiskState {
    /// The names, keyed by `OsString` because `Path` is slow to compare.
    names: BTreeMap<OsString, Name>,
    /// Changes that are not durable: names, and what they were before.
    journal: Vec<Vec<(PathBuf, Option<Name>)>>,
    files: BTreeMap<FileId, File>,
    next: FileId,
    used: u64,
    size: u64,
    failing: bool,
    /// Set while it damages staging files.
    staging_damage: Option<SeededRng>,
    /// Calls of this run of the node have failed.
    faulty: bool,
    /// In all runs.
    failed_calls: u64,
    /// The power fails after this many more changes.
    changes_left: Option<u64>,
    run: u64,
}

impl DiskState {
    fn set_name(&mut self, path: &Path, name: Option<Name>) -> Option<Name> {
        match name {
            Some(name) => self.names.insert(path.into(), name),
            None => self.names.remove(path.as_os_str()),
        }
    }

    /// Changes names in one step.
    fn set_names(&mut self, names: &[(&Path, Option<Name>)]) {
        let before: Vec<_> =
            names.iter().map(|(path, new)| ((*path).to_owned(), self.set_name(path, *new))).collect();
        for old in before.iter().filter_map(|(_, old)| *old) {
            if let Name::File(id) = old
                && !names.iter().any(|(_, new)| *new == Some(old))
                && let Some(file) = self.files.get_mut(&id)
            {
                self.used -= file.used();
                file.unnamed = true;
            }
        }
        self.journal.push(before);
    }

    /// Whether there is a directory for this name.
    fn check_directory(&self, path: &Path) -> Result<()> {
        match path.parent().and_then(|parent| self.names.get(parent.as_os_str())) {
            Some(Name::Directory) => Ok(()),
            _ => Err(Kind::NotFound.into()),
        }
    }

    fn file(&mut self, id: FileId) -> Result<&mut File> {
        self.files
            .get_mut(&id)
            .ok_or_else(|| Error::new(Kind::Internal, "no such file on the simulated disk"))
    }

    /// Changes a file, if there is space.
    fn change<T>(&mut self, id: FileId, grows_by: u64, change: impl FnOnce(&mut File) -> T) -> Result<T> {
        if self.used + grows_by > self.size {
            return Err(Error::new(Kind::NoSpace, "the simulated disk is full"));
        }
        let file = self.file(id)?;
        let before = file.used();
        let done = change(file);
        let after = file.used();
        self.used = self.used + after - before;
        Ok(done)
    }

    /// Sometimes flips a bit in a range of a staging file that was just written or read. Damage after a read
    /// may come too late for the chunk, but not for the local copy.
    fn maybe_damage(&mut self, id: FileId, offset: u64, len: usize) {
        if let Some(rng) = &self.staging_damage
            && let Some(file) = self.files.get_mut(&id)
            && file.is_staging
            && len > 0
            && rng.happens(300)
        {
            file.flip_bit(offset + rng.below(len) as u64, rng);
        }
    }

    /// Forgets files without names. Only after a restart, because they may be open.
    fn collect(&mut self) {
        let id = |name: &Name| if let Name::File(id) = name { Some(*id) } else { None };
        let named: BTreeSet<FileId> = self.names.values().filter_map(id).collect();
        self.files.retain(|id, _| named.contains(id));
        self.files.values_mut().for_each(|file| file.unnamed = false);
        self.used = self.files.values().map(File::used).sum();
    }
}

/// A disk, as one run of a node sees it.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    run: u64,
    power: Power,
}

impl Default for SimDisk {
    fn default() -> Self {
        let state = DiskState {
            names: BTreeMap::from([("/".into(), Name::Directory)]),
            journal: Vec::new(),
            files: BTreeMap::new(),
            next: 0,
            used: 0,
            size: SIZE,
            failing: false,
            staging_damage: None,
            faulty: false,
            failed_calls: 0,
            changes_left: None,
            run: 0,
        };
        Self { state: Arc::new(Mutex::new(state)), run: 0, power: Power::default() }
    }
}

impl SimDisk {
    /// The disk for the next run of the node. With `rng`, the machine has lost power since the last one;
    /// otherwise only the program has ended.
    pub fn restarted(&self, power: Power, rng: Option<&SeededRng>) -> Self {
        let mut state = self.state.lock();
        if let Some(rng) = rng {
            let kept = rng.below(state.journal.len() + 1);
            for (path, old) in state.journal.split_off(kept).into_iter().rev().flatten() {
                state.set_name(&path, old);
            }
            state.journal.clear();
            state.files.values_mut().for_each(|file| file.lose_power(rng));
        }
        state.collect();
        state.changes_left = None;
        state.faulty = false;
        state.run += 1;
        Self { state: self.state.clone(), run: state.run, power }
    }

    /// The power fails in the middle of the work, after this many changes.
    pub fn fail_after(&self, changes: u64) {
        self.state.lock().changes_left = Some(changes);
    }

    /// Makes every call fail, or lets calls work again.
    pub fn set_failing(&self, failing: bool) {
        self.state.lock().failing = failing;
    }

    /// Bits flip in staging files while they are used, or no longer.
    pub fn set_staging_damage(&self, rng: Option<SeededRng>) {
        self.state.lock().staging_damage = rng;
    }

    /// Ends all faults, also those to come.
    pub fn repair(&self) {
        let mut state = self.state.lock();
        state.size = SIZE;
        state.failing = false;
        state.staging_damage = None;
        state.changes_left = None;
    }

    /// Whether this run of the node has seen its disk fail.
    pub fn is_faulty(&self) -> bool {
        self.state.lock().faulty
    }

    pub fn failed_calls(&self) -> u64 {
        self.state.lock().failed_calls
    }

    /// Leaves this many free bytes.
    pub fn leave_free(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.size = state.used + bytes;
    }

    pub fn enlarge(&self) {
        self.state.lock().size = SIZE;
    }

    /// Flips a bit in some of the files below a directory. Returns how many.
    pub fn rot(&self, below: &Path, rng: &SeededRng) -> usize {
        let mut state = self.state.lock();
        let found: Vec<FileId> = state
            .names
            .iter()
            .filter_map(|(path, name)| match name {
                Name::File(id) if Path::new(path).starts_with(below) => Some(*id),
                _ => None,
            })
            .collect();
        let mut flipped = 0;
        for id in found.into_iter().filter(|_| rng.happens(300)) {
            let Some(file) = state.files.get_mut(&id).filter(|file| file.len > 0) else { continue };
            flipped += usize::from(file.flip_bit(rng.within(0..file.len), rng));
        }
        flipped
    }

    /// Runs a call of this run of the node.
    fn act<T>(&self, changes: bool, act: impl FnOnce(&mut DiskState) -> Result<T>) -> Result<T> {
        let mut state = self.state.lock();
        if state.run != self.run || !self.power.is_on() {
            return Err(Error::new(Kind::Io, "the simulated machine is off"));
        }
        if state.failing {
            state.faulty = true;
            state.failed_calls += 1;
            return Err(Error::new(Kind::Io, "the simulated disk fails"));
        }
        if changes && let Some(left) = &mut state.changes_left {
            match left.checked_sub(1) {
                Some(less) => *left = less,
                None => {
                    self.power.cut();
                    return Err(Error::new(Kind::Io, "the simulated machine has lost power"));
                }
            }
        }
        act(&mut state)
    }

    fn open_file(&self, path: &Path, create: bool, truncate: bool) -> Result<SimFile> {
        let id = self.act(create, |state| {
            let id = match state.names.get(path.as_os_str()) {
                Some(Name::File(id)) => *id,
                Some(Name::Directory) => return Err(Kind::IsDirectory.into()),
                None if create => {
                    state.check_directory(path)?;
                    state.next += 1;
                    let id = state.next;
                    let is_local = path.parent().is_some_and(|dir| dir.ends_with("hot"));
                    let is_staging = is_local && path.extension().is_none();
                    state.files.insert(id, File { is_staging, ..File::default() });
                    state.set_names(&[(path, Some(Name::File(id)))]);
                    id
                }
                None => return Err(Kind::NotFound.into()),
            };
            if truncate {
                state.change(id, 0, |file| file.set_len(0))?;
            }
            Ok(id)
        });
        let id = id.doing(|| format!("open {}", path.display()))?;
        Ok(SimFile { disk: self.clone(), id, alone: false })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        Ok(Box::new(self.open_file(path, create, create)?))
    }

    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        let mut file = self.open_file(path, true, false)?;
        self.act(false, |state| {
            let run = state.run;
            let locked = &mut state.file(file.id)?.locked;
            if *locked == Some(run) {
                return Err(Error::new(Kind::Busy, format!("{} is open", path.display())));
            }
            *locked = Some(run);
            Ok(())
        })?;
        file.alone = true;
        Ok(Box::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.act(true, |state| {
            let name = state.names.get(from.as_os_str()).copied().ok_or(Kind::NotFound)?;
            state.check_directory(to)?;
            state.set_names(&[(from, None), (to, Some(name))]);
            Ok(())
        })
        .doing(|| format!("rename {} to {}", from.display(), to.display()))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.act(true, |state| {
            if let Some(Name::File(_)) = state.names.get(path.as_os_str()) {
                state.set_names(&[(path, None)]);
            }
            Ok(())
        })
    }

    fn create_dir(&self, path: &Path) -> Result<()> {
        self.act(true, |state| {
            let missing: Vec<&Path> =
                path.ancestors().take_while(|dir| !state.names.contains_key(dir.as_os_str())).collect();
            let made: Vec<_> = missing.into_iter().map(|dir| (dir, Some(Name::Directory))).collect();
            state.set_names(&made);
            Ok(())
        })
    }

    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        self.act(false, |state| {
            let prefix = path.join("").into_os_string();
            let all = state.names.range(prefix.clone()..).map(|(at, _)| at);
            let below = all.take_while(|at| at.as_encoded_bytes().starts_with(prefix.as_encoded_bytes()));
            Ok(below.map(PathBuf::from).filter(|at| at.parent() == Some(path)).collect())
        })
    }

    fn sync_dir(&self, _: &Path) -> Result<()> {
        self.act(true, |state| {
            state.journal.clear();
            Ok(())
        })
    }

    fn space(&self, _: &Path) -> Result<Space> {
        self.act(false, |state| Ok(Space { total: state.size, free: state.size.saturating_sub(state.used) }))
    }
}

struct SimFile {
    disk: SimDisk,
    id: FileId,
    /// Whether this handle holds the file's lock.
    alone: bool,
}

impl DiskFile for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        self.disk.act(false, |state| {
            let len = state.file(self.id)?.read(buf, offset);
            state.maybe_damage(self.id, offset, len);
            Ok(len)
        })
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.disk.act(true, |state| {
            let end = offset + data.len() as u64;
            let file = state.file(self.id)?;
            let grows = if file.solid {
                end.saturating_sub(file.len)
            } else {
                let pages = offset / PAGE..end.div_ceil(PAGE);
                pages.filter(|at| !file.pages.contains_key(at)).count() as u64 * PAGE
            };
            state.change(self.id, grows, |file| file.write(data, offset))?;
            state.maybe_damage(self.id, offset, data.len());
            Ok(())
        })
    }

    fn write_new(&self, parts: &[&[u8]]) -> Result<()> {
        self.write_at(&parts.concat(), 0)
    }

    fn sync(&self) -> Result<()> {
        self.disk.act(true, |state| {
            state.file(self.id)?.sync();
            state.journal.clear();
            Ok(())
        })
    }

    fn len(&self) -> Result<u64> {
        self.disk.act(false, |state| Ok(state.file(self.id)?.len))
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.disk.act(true, |state| {
            state.change(self.id, 0, |file| {
                file.is_staging = false;
                file.set_len(len);
            })
        })
    }

    fn extend(&self, by: u64) -> Result<()> {
        self.disk.act(true, |state| {
            state.change(self.id, by, |file| {
                file.solid = true;
                file.len += by;
            })
        })
    }

    fn punch(&self, offset: u64, len: u64) -> Result<()> {
        self.disk.act(true, |state| {
            state.change(self.id, 0, |file| {
                let end = (offset + len).min(file.len);
                if offset < end {
                    file.zero(offset..end);
                }
            })
        })
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if self.alone
            && let Some(file) = state.files.get_mut(&self.id)
            && file.locked == Some(self.disk.run)
        {
            file.locked = None;
        }
    }
}
