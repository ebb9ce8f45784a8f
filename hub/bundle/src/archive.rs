//! A bundle that arrives through a pipe, as a tar archive of its files in the order of their names.

use super::cells::CellIndex;
use super::manifest::{BundlePart, MANIFEST_MAX};
use super::part::{part_number, part_size};
use super::stream::BUFFER;
use super::{Bundle, COPY, COPY_SIGNATURE, MANIFEST, SIGNATURE, SIGNATURE_MAX, seal};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::rules::imported::Author;
use std::fs::File;
use std::io::{Read, Seek, copy, sink};
use std::path::PathBuf;

const ADVICE: &str = "send all files of the bundle, sorted: tar -c --sort=name BUNDLE";

pub struct BundleArchive<R: Read>(tar::Archive<R>);

/// The parts that follow the manifest. They can only be read forward.
pub struct ArchivedParts<'a, R: Read> {
    entries: tar::Entries<'a, R>,
    /// `None` at the end of the archive.
    current: Option<Member<'a, R>>,
    spool: File,
}

struct Member<'a, R: Read> {
    name: String,
    content: tar::Entry<'a, R>,
    position: u64,
    /// Set once a compressed part is in the spool file.
    index: Option<CellIndex>,
}

fn invalid(what: impl std::fmt::Display) -> Error {
    Error::new(Kind::Invalid, format!("read the archive: {}; {ADVICE}", what.to_string().escape_debug()))
}

impl<R: Read> BundleArchive<R> {
    pub fn new(input: R) -> Self {
        Self(tar::Archive::new(input))
    }

    /// Reads up to the first part. A compressed part has its index at the end, so it is copied to `spool`.
    pub fn open(&mut self, spool: File) -> Result<(Bundle, ArchivedParts<'_, R>)> {
        let mut parts = ArchivedParts { entries: self.0.entries()?, current: None, spool };
        let mut manifest: Option<Vec<u8>> = None;
        let mut signatures = Vec::new();
        let mut uses_copy = false;
        parts.advance()?;
        while let Some(member) = parts.current.as_mut().filter(|member| !member.name.starts_with("part-")) {
            match member.name.as_str() {
                MANIFEST => manifest = Some(member.read_all(MANIFEST_MAX)?),
                COPY if !manifest.as_deref().is_some_and(seal::is_sound) => {
                    (manifest, uses_copy) = (Some(member.read_all(MANIFEST_MAX)?), true);
                }
                SIGNATURE | COPY_SIGNATURE if signatures.len() < 2 => {
                    signatures.push(String::from_utf8_lossy(&member.read_all(SIGNATURE_MAX)?).into_owned());
                }
                _ => {}
            }
            parts.advance()?;
        }
        let manifest = manifest.ok_or_else(|| invalid(format!("it does not begin with {MANIFEST}")))?;
        Ok((Bundle { dir: PathBuf::new(), manifest, signatures, uses_copy, author: Author::Anybody }, parts))
    }
}

impl<R: Read> Member<'_, R> {
    fn read_all(&mut self, max: u64) -> Result<Vec<u8>> {
        if self.content.size() > max {
            return Err(invalid(format!("{} is larger than the limit of {} KiB", self.name, max >> 10)));
        }
        let mut content = Vec::new();
        self.content.read_to_end(&mut content).map_err(invalid)?;
        Ok(content)
    }
}

impl<R: Read> ArchivedParts<'_, R> {
    fn advance(&mut self) -> Result<()> {
        self.current = None;
        for content in self.entries.by_ref() {
            let content = content.map_err(invalid)?;
            if content.header().entry_type().is_file() {
                let path = content.path().map_err(invalid)?;
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                self.current = Some(Member { name, content, position: 0, index: None });
                break;
            }
        }
        Ok(())
    }

    /// Reads a range of the tar file of a part, in pieces. The first one has at least a block.
    pub(crate) fn read_range(
        &mut self,
        part: &BundlePart,
        is_compressed: bool,
        offset: u64,
        size: u64,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        // A missing part must not cost the later ones.
        while self.current.as_ref().is_some_and(|member| part_number(&member.name) < part_number(&part.name))
        {
            self.advance()?;
        }
        let incomplete = || invalid(format!("{} is missing, incomplete or out of order", part.name));
        let member = self
            .current
            .as_mut()
            .filter(|member| member.name == part.name && member.content.size() == part.size);
        let member = member.ok_or_else(incomplete)?;
        if is_compressed && member.index.is_none() {
            self.spool.set_len(0)?;
            self.spool.rewind()?;
            let copied = copy(&mut member.content, &mut self.spool);
            if copied.doing(|| format!("copy {} to TMPDIR", part.name))? != part.size {
                return Err(incomplete());
            }
            member.index = Some(CellIndex::read(&self.spool, part_size(&part.entries))?);
        }
        if let Some(index) = &member.index {
            return index.read_range(&self.spool, offset, size, take);
        }
        let gap = offset.checked_sub(member.position).ok_or_else(incomplete)?;
        copy(&mut member.content.by_ref().take(gap), &mut sink())?;
        member.position = offset;
        let mut buffer = vec![0; size.min(BUFFER as u64) as usize];
        for done in (0..size).step_by(BUFFER) {
            let data = &mut buffer[..(size - done).min(BUFFER as u64) as usize];
            member.content.read_exact(data).map_err(|_| incomplete())?;
            member.position += data.len() as u64;
            take(data)?;
        }
        Ok(())
    }
}
