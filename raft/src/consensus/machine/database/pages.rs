//! Checks the pages that a redb file had when it was opened, each before its first use. Pure: the bytes are
//! passed in.
//!
//! redb can only check a whole file at once, and trusts what it reads afterwards. But its file (format 3) is
//! a tree of checksums: the header has those of the roots, and each page has those of its children. Nobody
//! finds a page without reading its parent. So it is enough to remember the children of the pages that were
//! checked. Pages that are in use are never overwritten.

use std::collections::BTreeMap;
use twox_hash::XxHash3_128;

pub const HEADER_LEN: usize = 320;
const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
const FORMAT: u8 = 3;
const PAGE: u64 = 4_096;
/// Bits of the header's flags.
const SECOND_SLOT: u8 = 1;
const TWO_PHASE: u8 = 4;
/// The first byte of a page.
const LEAF: u8 = 1;
const BRANCH: u8 = 2;

fn bytes<const N: usize>(of: &[u8], at: usize) -> Option<[u8; N]> {
    of.get(at..)?.first_chunk().copied()
}

fn number(of: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(bytes(of, at)?) as usize)
}

#[derive(Clone, Copy)]
enum Tree {
    /// Names of tables, and their definitions.
    Tables,
    /// A table, with the widths of its keys and values if they are fixed.
    Rows { key: Option<u32>, value: Option<u32> },
}

/// Where the values of a leaf begin, and where each of them ends.
fn values(leaf: &[u8], key: Option<u32>, value: Option<u32>) -> Option<Vec<usize>> {
    let pairs = usize::from(u16::from_le_bytes(bytes(leaf, 2)?));
    let ends = |width: Option<u32>| if width.is_some() { 0 } else { 4 * pairs };
    let start = match key {
        Some(width) => 4 + ends(value) + width as usize * pairs,
        None => number(leaf, 4 * pairs)?,
    };
    let end = |n: usize| match value {
        Some(width) => Some(start + width as usize * n),
        None => number(leaf, ends(key) + 4 * n),
    };
    std::iter::once(Some(start)).chain((1..=pairs).map(end)).collect()
}

#[derive(Clone, Copy)]
struct Page {
    len: u64,
    checksum: u128,
    tree: Tree,
}

/// The pages that are known, but not checked yet.
#[derive(Default)]
pub struct UncheckedPages {
    /// Bytes of a region, and of its header.
    region: (u64, u64),
    by_offset: BTreeMap<u64, Page>,
    /// The offsets of these pages, newest last, and some of checked pages. Going depth first keeps both
    /// small.
    order: Vec<u64>,
}

impl UncheckedPages {
    /// The roots of a file, and how long it should be. `None` if redb checks the whole file, because its last
    /// commit may be incomplete, or if it refuses the header.
    pub fn of(header: &[u8]) -> Option<(Self, u64)> {
        let flags = *header.strip_prefix(MAGIC)?.first()?;
        let slot = header.get(if flags & SECOND_SLOT == 0 { 64..192 } else { 192..320 })?;
        let is_whole = XxHash3_128::oneshot(&slot[..112]) == u128::from_le_bytes(bytes(slot, 112)?);
        let field = |n: usize| number(header, 12 + 4 * n).map(|field| field as u64);
        if flags & TWO_PHASE == 0 || !is_whole || slot[0] != FORMAT || field(0)? != PAGE {
            return None;
        }
        let head = field(1)? * PAGE;
        let full = field(2)? * PAGE;
        let last = field(4)? * PAGE;
        let rest = if last == 0 { 0 } else { head + last };
        let len = field(3)?.saturating_mul(head + full).saturating_add(PAGE + rest);
        let mut this = Self { region: (head + full, head), ..Self::default() };
        // The tables of the user, and redb's own.
        for (exists, at) in [(1, 8), (2, 40)] {
            if slot[exists] != 0 {
                this.expect(bytes(slot, at)?, bytes(slot, at + 8)?, Tree::Tables);
            }
        }
        Some((this, len))
    }

    fn expect(&mut self, page: [u8; 8], checksum: [u8; 16], tree: Tree) {
        let page = u64::from_le_bytes(page);
        let order = page >> 59;
        let region = page >> 20 & 0xf_ffff;
        let index = page & 0xf_ffff >> order;
        let len = PAGE << order;
        let offset = region.saturating_mul(self.region.0).saturating_add(PAGE + self.region.1 + index * len);
        self.by_offset.insert(offset, Page { len, checksum: u128::from_le_bytes(checksum), tree });
        self.order.push(offset);
    }

    /// Offset and length of the next page to check; `None` when all are done.
    pub fn next(&mut self) -> Option<(u64, u64)> {
        while let Some(offset) = self.order.last() {
            if let Some(page) = self.by_offset.get(offset) {
                return Some((*offset, page.len));
            }
            self.order.pop();
        }
        self.order = Vec::new();
        None
    }

    /// Whether what was read at this offset may be used. A damaged page stays unchecked.
    pub fn accept(&mut self, offset: u64, read: &[u8]) -> bool {
        let Some(page) = self.by_offset.get(&offset).copied() else { return true };
        self.descend(page, read).is_some() && self.by_offset.remove(&offset).is_some()
    }

    /// Checks a page and records its children. `None` if it is damaged.
    fn descend(&mut self, page: Page, read: &[u8]) -> Option<()> {
        let check = |used: usize| (XxHash3_128::oneshot(read.get(..used)?) == page.checksum).then_some(());
        let (key, value) = match page.tree {
            Tree::Tables => (None, None),
            Tree::Rows { key, value } => (key, value),
        };
        match *read.first()? {
            BRANCH => {
                let keys = usize::from(u16::from_le_bytes(bytes(read, 2)?));
                let pages = 8 + 16 * (keys + 1);
                let end = 8 + 24 * (keys + 1);
                check(match key {
                    Some(width) => end + width as usize * keys,
                    None => number(read, end + 4 * keys.checked_sub(1)?)?,
                })?;
                for n in (0..=keys).rev() {
                    self.expect(bytes(read, pages + 8 * n)?, bytes(read, 8 + 16 * n)?, page.tree);
                }
            }
            LEAF => {
                let values = values(read, key, value)?;
                check(*values.last()?)?;
                if matches!(page.tree, Tree::Tables) {
                    for value in values.windows(2) {
                        self.expect_table(read.get(value[0]..value[1])?)?;
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn expect_table(&mut self, definition: &[u8]) -> Option<()> {
        let has = |at: usize| definition.get(at).map(|flag| *flag != 0);
        let width = |at: usize| Some(has(at)?.then_some(u32::from_le_bytes(bytes(definition, at + 1)?)));
        if has(9)? {
            let tree = Tree::Rows { key: width(42)?, value: width(47)? };
            self.expect(bytes(definition, 10)?, bytes(definition, 18)?, tree);
        }
        Some(())
    }

    /// Forgets the pages in a range that is about to be overwritten or cut off, because they are not in use.
    pub fn forget(&mut self, from: u64, to: u64) {
        while let Some((&offset, page)) = self.by_offset.range(..to).next_back()
            && offset.saturating_add(page.len) > from
        {
            self.by_offset.remove(&offset);
        }
    }
}
