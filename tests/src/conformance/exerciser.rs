//! Our own file system exerciser: random operations on one file, compared with the expected content.
//!
//! It covers what `fsx` has no mode for: O_DIRECT mixed with buffered reads, `FALLOC_FL_ZERO_RANGE`, holes
//! reported by `lseek`, and nodes taking turns on one file.

use super::calls::{self, Space};
use crate::SeededRng;
use crate::sys::{Map, MapKind};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

/// Alignment required by O_DIRECT.
const SECTOR: u64 = 4096;
/// Operations per file. The next file has a different maximum size.
const OPERATIONS_PER_FILE: u64 = 5_000;
/// Maximum file sizes, in turn: below and above one cell.
const SIZES: [u64; 3] = [256 << 10, 40 << 10, 3 << 20];
/// Maximum size of one operation.
const SPAN: u64 = 64 << 10;
/// Operations to print on failure.
const HISTORY_MAX: usize = 40;

#[derive(Clone, Debug)]
pub struct Plan {
    /// The same directory on each node.
    pub views: Vec<PathBuf>,
    /// Use O_DIRECT, next to a buffered descriptor.
    pub direct: bool,
    pub operations: u64,
    pub seed: u64,
    /// Expect a wrong byte from this operation on, to prove that errors are detected.
    pub sabotage: Option<u64>,
}

/// A buffer aligned for O_DIRECT.
struct Aligned {
    bytes: Vec<u8>,
    skip: usize,
    len: usize,
}

impl Aligned {
    fn new(len: usize) -> Self {
        let bytes = vec![0; len + SECTOR as usize];
        let skip = bytes.as_ptr().align_offset(SECTOR as usize);
        Self { bytes, skip, len }
    }

    fn get(&self) -> &[u8] {
        &self.bytes[self.skip..self.skip + self.len]
    }

    fn get_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.skip..self.skip + self.len]
    }
}

type Wrong = String;

fn said<T>(what: &str, result: io::Result<T>) -> Result<T, Wrong> {
    result.map_err(|error| format!("{what}: {error}"))
}

struct Exerciser<'a> {
    plan: &'a Plan,
    random: SeededRng,
    history: VecDeque<String>,
    /// The expected content.
    model: Vec<u8>,
    size_max: u64,
    name: String,
    view: usize,
    file: File,
    buffered: File,
    /// Operations until the next node's turn.
    turn: u64,
}

/// Fails with the seed, the failed operation and those before it.
pub fn exercise(plan: &Plan) -> Result<(), Wrong> {
    let random = SeededRng::seeded(plan.seed);
    let mut done = 0;
    let mut round = 0;
    while done < plan.operations {
        let count = OPERATIONS_PER_FILE.min(plan.operations - done);
        let seed = random.number();
        let mut history = VecDeque::new();
        life(plan, seed, round, done, count, &mut history).map_err(|error| {
            let before: Vec<String> = history.into_iter().collect();
            format!("seed {} (HFCACHE_SEED): {error}\nthe last operations:\n{}", plan.seed, before.join("\n"))
        })?;
        done += count;
        round += 1;
    }
    Ok(())
}

/// One file, from creation to deletion.
fn life(
    plan: &Plan,
    seed: u64,
    round: u64,
    done: u64,
    count: u64,
    history: &mut VecDeque<String>,
) -> Result<(), Wrong> {
    let name = format!("exercised-{round}");
    let path = plan.views[0].join(&name);
    said("create", File::create_new(&path))?;
    let (file, buffered) = open(plan, 0, &name)?;
    let mut it = Exerciser {
        plan,
        random: SeededRng::seeded(seed),
        history: std::mem::take(history),
        model: Vec::new(),
        size_max: SIZES[(round % 3) as usize],
        name,
        view: 0,
        file,
        buffered,
        turn: 20,
    };
    let mut result = Ok(());
    for step in done..done + count {
        if plan.sabotage.is_some_and(|from| step >= from)
            && let Some(byte) = it.model.first_mut()
        {
            *byte ^= 1;
        }
        result = it.step(step);
        if result.is_err() {
            break;
        }
    }
    result = result.and_then(|()| it.next_view()).and_then(|()| it.compare_all());
    *history = it.history;
    result?;
    said("remove", std::fs::remove_file(path))
}

/// The descriptor under test and a buffered one.
fn open(plan: &Plan, view: usize, name: &str) -> Result<(File, File), Wrong> {
    let path = plan.views[view].join(name);
    let flags = if plan.direct { libc::O_DIRECT } else { 0 };
    let file = said("open", File::options().read(true).write(true).custom_flags(flags).open(&path))?;
    let buffered = said("open", File::options().read(true).write(true).open(&path))?;
    Ok((file, buffered))
}

impl Exerciser<'_> {
    fn log_step(&mut self, step: u64, what: &str) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(format!("  {step} on view {}: {what}", self.view));
    }

    fn size(&self) -> u64 {
        self.model.len() as u64
    }

    /// Rounds down to a sector if O_DIRECT requires it.
    fn align(&self, at: u64) -> u64 {
        if self.plan.direct { at / SECTOR * SECTOR } else { at }
    }

    /// A range within the maximum size, maybe past the end of the file. Small and large ones are equally
    /// likely.
    fn range(&mut self) -> (u64, u64) {
        let at = self.random.under(self.size_max);
        let span = [16, 5_000, SPAN][self.random.under(3) as usize];
        let len = (self.random.under(span) + 1).min(self.size_max - at);
        let at = self.align(at);
        let len = self.align(len + SECTOR - 1);
        (at, if self.plan.direct { len } else { len.min(self.size_max - at) })
    }

    /// A range within the file.
    fn inside(&mut self) -> (u64, u64) {
        let size = self.size();
        let at = self.random.under(size);
        let at = self.align(at);
        let (_, len) = self.range();
        (at, len.min(size - at))
    }

    fn grow(&mut self, to: u64) {
        if to > self.size() {
            self.model.resize(to as usize, 0);
        }
    }

    fn zero(&mut self, at: u64, len: u64) {
        let from = at.min(self.size()) as usize;
        let to = (at + len).min(self.size()) as usize;
        self.model[from..to].fill(0);
    }

    fn fresh(&mut self, len: u64) -> Aligned {
        let mut bytes = Aligned::new(len as usize);
        let word = self.random.number() | 1;
        let mut state = word;
        for chunk in bytes.get_mut().chunks_mut(8) {
            state = state.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(word);
            chunk.copy_from_slice(&state.to_le_bytes()[..chunk.len()]);
        }
        bytes
    }

    fn step(&mut self, step: u64) -> Result<(), Wrong> {
        let choice = self.random.under(100);
        match choice {
            0..25 => self.read(step)?,
            25..50 => self.write(step)?,
            50..56 => self.map_read(step)?,
            56..64 => self.map_write(step)?,
            64..70 => self.truncate(step)?,
            70..82 => self.space(step, choice)?,
            82..88 => self.copy(step)?,
            88..92 => self.sync(step, choice)?,
            92..96 => self.seek(step)?,
            _ => self.reopen(step)?,
        }
        let len = said("fstat", self.file.metadata())?.len();
        if len != self.size() {
            return Err(format!("operation {step}: the size is {len} and should be {}", self.size()));
        }
        self.turn -= 1;
        if self.turn == 0 {
            self.turn = self.random.under(40) + 1;
            if self.plan.views.len() > 1 {
                self.next_view()?;
                let view = self.view;
                self.log_step(step, &format!("switch to view {view}"));
                self.compare_all()
                    .map_err(|error| format!("after operation {step}, when switching views: {error}"))?;
            }
        }
        Ok(())
    }

    fn compare(&self, at: u64, got: &[u8]) -> Result<(), Wrong> {
        let want = &self.model[at as usize..at as usize + got.len()];
        match want.iter().zip(got).position(|(w, g)| w != g) {
            None => Ok(()),
            Some(first) => {
                let bad = want.iter().zip(got).filter(|(w, g)| w != g).count();
                let zeros = want.iter().zip(got).filter(|(w, g)| w != g && **g == 0).count();
                Err(format!(
                    "byte {:#x} is {:#04x} and should be {:#04x}; {bad} of {} bytes from {at:#x} on are wrong, {zeros} of \
                     them are 0",
                    at as usize + first,
                    got[first],
                    want[first],
                    got.len()
                ))
            }
        }
    }

    fn compare_all(&self) -> Result<(), Wrong> {
        let got = said("read all", std::fs::read(self.plan.views[self.view].join(&self.name)))?;
        if got.len() != self.model.len() {
            return Err(format!(
                "the whole file has {} bytes and should have {}",
                got.len(),
                self.model.len()
            ));
        }
        self.compare(0, &got)
    }

    fn read(&mut self, step: u64) -> Result<(), Wrong> {
        if self.size() == 0 {
            return Ok(());
        }
        let other = self.plan.direct && self.random.under(4) == 0;
        let (at, len) = self.inside();
        self.log_step(step, &format!("read {len:#x} at {at:#x}{}", if other { ", buffered" } else { "" }));
        // O_DIRECT reads whole sectors and stops at the end of the file.
        let room = if self.plan.direct { len.div_ceil(SECTOR) * SECTOR } else { len };
        let mut bytes = Aligned::new(room as usize);
        let file = if other { &self.buffered } else { &self.file };
        let mut got = 0;
        while got < len as usize {
            let n = said("read", file.read_at(&mut bytes.get_mut()[got..], at + got as u64))?;
            if n == 0 {
                return Err(format!("operation {step}: read ends after {got:#x} bytes of {len:#x}"));
            }
            got += n;
        }
        let got = got.min((self.size() - at) as usize);
        self.compare(at, &bytes.get()[..got]).map_err(|error| format!("operation {step}, read: {error}"))
    }

    fn write(&mut self, step: u64) -> Result<(), Wrong> {
        let (at, len) = self.range();
        self.log_step(step, &format!("write {len:#x} at {at:#x}"));
        let bytes = self.fresh(len);
        said("write", self.file.write_all_at(bytes.get(), at))?;
        self.put(at, bytes.get());
        Ok(())
    }

    fn put(&mut self, at: u64, bytes: &[u8]) {
        self.grow(at + bytes.len() as u64);
        self.model[at as usize..at as usize + bytes.len()].copy_from_slice(bytes);
    }

    fn map_read(&mut self, step: u64) -> Result<(), Wrong> {
        if self.size() == 0 {
            return Ok(());
        }
        let (at, len) = self.inside();
        self.log_step(step, &format!("read {len:#x} at {at:#x} of a mapping"));
        let map = said("map", Map::new(&self.buffered, (at + len) as usize, MapKind::Read))?;
        self.compare(at, &map[at as usize..]).map_err(|error| format!("operation {step}, mapping: {error}"))
    }

    fn map_write(&mut self, step: u64) -> Result<(), Wrong> {
        let (at, len) = self.range();
        self.log_step(step, &format!("write {len:#x} at {at:#x} of a mapping"));
        let end = at + len;
        if end > self.size() {
            said("extend", self.buffered.set_len(end))?;
            self.grow(end);
        }
        let bytes = self.fresh(len);
        let mut map = said("map", Map::new(&self.buffered, end as usize, MapKind::SharedWrite))?;
        map[at as usize..].copy_from_slice(bytes.get());
        said("msync", map.sync())?;
        drop(map);
        self.put(at, bytes.get());
        Ok(())
    }

    fn truncate(&mut self, step: u64) -> Result<(), Wrong> {
        let size = self.random.under(self.size_max + 1);
        self.log_step(step, &format!("truncate from {:#x} to {size:#x}", self.size()));
        said("truncate", self.file.set_len(size))?;
        self.model.resize(size as usize, 0);
        Ok(())
    }

    fn space(&mut self, step: u64, choice: u64) -> Result<(), Wrong> {
        let what = match choice {
            70..73 => Space::Allocate,
            73..75 => Space::AllocateKeep,
            75..78 => Space::Punch,
            78..80 => Space::Zero,
            _ => Space::ZeroKeep,
        };
        // Unaligned, even with O_DIRECT: partial sectors are where bugs show.
        let at = self.random.under(self.size_max);
        let len = (self.random.under(SPAN) + 1).min(self.size_max - at);
        self.log_step(step, &format!("{what:?} {len:#x} at {at:#x}"));
        said(&format!("{what:?}"), calls::fallocate(&self.file, what, at, len))?;
        match what {
            Space::Allocate => self.grow(at + len),
            Space::AllocateKeep => {}
            Space::Punch | Space::ZeroKeep => self.zero(at, len),
            Space::Zero => {
                self.zero(at, len);
                self.grow(at + len);
            }
        }
        Ok(())
    }

    fn copy(&mut self, step: u64) -> Result<(), Wrong> {
        if self.size() == 0 {
            return Ok(());
        }
        let (from, mut len) = self.inside();
        let to = self.random.under(self.size_max);
        len = len.min(self.size_max - to);
        // Ranges in the same file must not overlap.
        len = len.min(from.abs_diff(to));
        self.log_step(step, &format!("copy {len:#x} from {from:#x} to {to:#x}"));
        let mut done = 0;
        while done < len {
            let rest = (len - done) as usize;
            let file = &self.buffered;
            let n = said("copy_file_range", calls::copy_range(file, from + done, file, to + done, rest))?;
            if n == 0 {
                return Err(format!("operation {step}: copy_file_range stops after {done:#x} of {len:#x}"));
            }
            done += n as u64;
        }
        let bytes = self.model[from as usize..(from + len) as usize].to_vec();
        if !bytes.is_empty() {
            self.put(to, &bytes);
        }
        Ok(())
    }

    fn sync(&mut self, step: u64, choice: u64) -> Result<(), Wrong> {
        self.log_step(step, "sync");
        if choice.is_multiple_of(2) {
            said("fsync", self.file.sync_all())
        } else {
            said("fdatasync", self.file.sync_data())
        }
    }

    /// Wherever `lseek` reports a hole, there must be zeros.
    fn seek(&mut self, step: u64) -> Result<(), Wrong> {
        self.log_step(step, "look for holes");
        let size = self.size();
        let mut at = 0;
        while at < size {
            let data = said("SEEK_DATA", calls::seek(&self.file, at, true))?.unwrap_or(size);
            if data < at || data > size {
                return Err(format!(
                    "operation {step}: SEEK_DATA from {at:#x} returned {data:#x}, file size {size:#x}"
                ));
            }
            if let Some(lost) = self.model[at as usize..data as usize].iter().position(|b| *b != 0) {
                let lost = at + lost as u64;
                return Err(format!(
                    "operation {step}: SEEK_DATA from {at:#x} returned {data:#x}, skipping data at {lost:#x}"
                ));
            }
            if data == size {
                break;
            }
            let hole = said("SEEK_HOLE", calls::seek(&self.file, data, false))?
                .ok_or_else(|| format!("operation {step}: no SEEK_HOLE from {data:#x}, size {size:#x}"))?;
            if hole <= data || hole > size {
                return Err(format!(
                    "operation {step}: SEEK_HOLE from {data:#x} returned {hole:#x}, file size {size:#x}"
                ));
            }
            at = hole;
        }
        Ok(())
    }

    fn reopen(&mut self, step: u64) -> Result<(), Wrong> {
        self.log_step(step, "close and open");
        (self.file, self.buffered) = self.opened_after_close(self.view)?;
        Ok(())
    }

    /// Switches to the next node: close here, then open there.
    fn next_view(&mut self) -> Result<(), Wrong> {
        self.view = (self.view + 1) % self.plan.views.len();
        (self.file, self.buffered) = self.opened_after_close(self.view)?;
        Ok(())
    }

    /// Closes the old descriptors before opening new ones: close-to-open consistency guarantees no more.
    fn opened_after_close(&mut self, view: usize) -> Result<(File, File), Wrong> {
        let nothing = || said("open /dev/null", File::open("/dev/null"));
        self.file = nothing()?;
        self.buffered = nothing()?;
        open(self.plan, view, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(name: &str, direct: bool, sabotage: Option<u64>) -> Result<(), Wrong> {
        let dir = crate::binary::target_dirs().0.join(format!("hfcache-tests/{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let plan = Plan {
            views: vec![dir.clone(), dir.clone()],
            direct,
            operations: 2_000,
            seed: super::super::seed(),
            sabotage,
        };
        let result = exercise(&plan);
        std::fs::remove_dir_all(dir).unwrap();
        result
    }

    #[test]
    fn the_local_file_system_passes() {
        local("exercise", false, None).unwrap();
        local("exercise-direct", true, None).unwrap();
    }

    #[test]
    fn one_wrong_byte_is_found() {
        let error = local("exercise-wrong", false, Some(500)).unwrap_err();
        assert!(error.starts_with("seed ") && error.contains("should be"), "{error}");
    }
}
