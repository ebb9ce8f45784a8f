//! Version 2 of git's protocol over HTTP: what clients ask, and the packets of the answers. Pure.

use crate::upload::body::invalid;
use bytes::Bytes;
use flate2::read::GzDecoder;
use gix_packetline::blocking_io::encode::{band_to_write, delim_to_write, flush_to_write, text_to_write};
use gix_packetline::decode::{Stream, streaming};
use gix_packetline::{Channel, PacketLineRef};
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::repo_id::is_hex;
use std::collections::BTreeSet;
use std::io::Read;

/// Most bytes of a request, also after unpacking it. That is enough for 20,000 commits.
pub(crate) const REQUEST_MAX: usize = 1 << 20;
/// Most beginnings of names in a request. Each is compared with all branches.
const PREFIXES_MAX: usize = 1_000;
/// Most bytes in a packet of a channel.
const BAND_MAX: usize = 65_515;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// List the branches and tags whose full names begin like one of these.
    ListRefs(Vec<String>),
    Fetch(Fetch),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Fetch {
    pub(crate) wants: BTreeSet<String>,
    pub(crate) haves: BTreeSet<String>,
    /// The commits that the client has without their parents.
    pub(crate) shallow: BTreeSet<String>,
    /// How many commits of each history it wants.
    pub(crate) depth: Option<usize>,
    /// Whether that is in addition to those that it has.
    pub(crate) is_relative: bool,
    /// Whether it has said all that it has, and waits for the pack.
    pub(crate) is_done: bool,
}

impl Command {
    pub(crate) fn parse(body: &[u8], is_gzip: bool) -> Result<Self, ApiError> {
        let mut unpacked = Vec::new();
        if is_gzip {
            let read = GzDecoder::new(body).take(REQUEST_MAX as u64 + 1).read_to_end(&mut unpacked);
            if read.map_err(|e| invalid(format!("unpack the request: {e}")))? > REQUEST_MAX {
                return Err(ApiError::too_large(REQUEST_MAX, "bytes"));
            }
        }
        let (capabilities, arguments) = sections(if is_gzip { &unpacked } else { body })?;
        match capabilities.iter().find_map(|line| line.strip_prefix("command=")) {
            Some("ls-refs") => {
                let prefixes = arguments.iter().filter_map(|line| line.strip_prefix("ref-prefix "));
                let prefixes: Vec<_> = prefixes.map(str::to_owned).collect();
                if prefixes.len() > PREFIXES_MAX {
                    return Err(ApiError::too_large(PREFIXES_MAX, "names of branches"));
                }
                Ok(Self::ListRefs(prefixes))
            }
            Some("fetch") => Fetch::parse(&arguments).map(Self::Fetch),
            _ => Err(invalid("hfcache only knows git's commands ls-refs and fetch")),
        }
    }
}

/// The lines before the delimiter, and those after it. A request that was cut off is an error.
fn sections(mut rest: &[u8]) -> Result<(Vec<&str>, Vec<&str>), ApiError> {
    let damaged = || invalid("the request is not in version 2 of git's protocol");
    let (mut before, mut lines) = (None, Vec::new());
    loop {
        let Ok(Stream::Complete { line, bytes_consumed }) = streaming(rest) else { return Err(damaged()) };
        rest = &rest[bytes_consumed..];
        match line {
            PacketLineRef::Data(data) => {
                lines.push(std::str::from_utf8(data).map_err(|_| damaged())?.trim_end_matches('\n'));
            }
            PacketLineRef::Delimiter if before.is_none() => before = Some(std::mem::take(&mut lines)),
            PacketLineRef::Flush if rest.is_empty() => break,
            _ => return Err(damaged()),
        }
    }
    Ok(match before {
        Some(before) => (before, lines),
        None => (lines, Vec::new()),
    })
}

impl Fetch {
    fn parse(arguments: &[&str]) -> Result<Self, ApiError> {
        let mut fetch = Self::default();
        for line in arguments {
            let (name, value) = line.split_once(' ').unwrap_or((*line, ""));
            let id = || {
                let is_id = is_hex(value, 40);
                is_id.then(|| value.to_owned()).ok_or_else(|| invalid(format!("`{name}` needs an id")))
            };
            match name {
                "want" => _ = fetch.wants.insert(id()?),
                "have" => _ = fetch.haves.insert(id()?),
                "shallow" => _ = fetch.shallow.insert(id()?),
                "deepen" => {
                    let depth = value.parse().ok().filter(|depth| *depth > 0);
                    fetch.depth = Some(depth.ok_or_else(|| invalid("the depth must be a positive number"))?);
                }
                "deepen-relative" => fetch.is_relative = true,
                "done" => fetch.is_done = true,
                // A server is free to do without these.
                "thin-pack" | "ofs-delta" | "include-tag" | "no-progress" => {}
                _ => return Err(invalid(format!("hfcache does not support git's argument `{name}`"))),
            }
        }
        if fetch.wants.is_empty() {
            return Err(invalid("the request wants no commit"));
        }
        Ok(fetch)
    }
}

/// An answer, or a part of it. Writing to memory only fails for a line that no packet can hold, and callers have none.
#[derive(Default)]
pub(super) struct Packets(Vec<u8>);

impl Packets {
    pub(super) fn line(&mut self, text: &str) {
        let _ = text_to_write(text.as_bytes(), &mut self.0);
    }

    /// Ends a section.
    pub(super) fn delimit(&mut self) {
        let _ = delim_to_write(&mut self.0);
    }

    pub(super) fn send_on(&mut self, channel: Channel, data: &[u8]) {
        for part in data.chunks(BAND_MAX) {
            let _ = band_to_write(channel, part, &mut self.0);
        }
    }

    pub(super) const fn size(&self) -> usize {
        self.0.len()
    }

    /// What has been written so far.
    pub(super) fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.0).into()
    }

    /// Ends the answer.
    pub(super) fn finish(mut self) -> Bytes {
        let _ = flush_to_write(&mut self.0);
        self.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use hyper::StatusCode;
    use std::io::Write;

    fn request(command: &str, arguments: &[&str]) -> Bytes {
        let mut packets = Packets::default();
        packets.line(&format!("command={command}"));
        packets.delimit();
        arguments.iter().for_each(|line| packets.line(line));
        packets.finish()
    }

    fn gzip(data: &[u8]) -> Vec<u8> {
        let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
        packer.write_all(data).unwrap();
        packer.finish().unwrap()
    }

    #[test]
    fn a_request_means_the_same_packed_or_not() {
        let id = "ab".repeat(20);
        let body = request("fetch", &["thin-pack", &format!("want {id}"), "deepen 2", "done"]);
        let fetch = Fetch { wants: [id].into(), depth: Some(2), is_done: true, ..Fetch::default() };
        assert_eq!(Command::parse(&body, false), Ok(Command::Fetch(fetch)));
        assert_eq!(Command::parse(&gzip(&body), true), Command::parse(&body, false));
    }

    #[test]
    fn wrong_and_oversized_requests_are_refused() {
        let status = |body: &[u8], is_gzip| Command::parse(body, is_gzip).unwrap_err().status;
        let want = format!("want {:040}", 0);
        let whole = request("fetch", &[&want]);
        for wrong in [
            whole.slice(..whole.len() - 4),
            [&whole[..], &whole[..]].concat().into(),
            request("fetch", &[]),
            request("fetch", &["want main"]),
            request("fetch", &[&want, "deepen 0"]),
            request("fetch", &[&want, "deepen-since 5"]),
            request("push", &[]),
        ] {
            assert_eq!(status(&wrong, false), StatusCode::BAD_REQUEST, "{wrong:?}");
        }
        assert_eq!(status(&whole, true), StatusCode::BAD_REQUEST);
        let many = request("ls-refs", &["ref-prefix a"; PREFIXES_MAX + 1]);
        assert_eq!(status(&many, false), StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(status(&gzip(&vec![0; REQUEST_MAX + 1]), true), StatusCode::PAYLOAD_TOO_LARGE);
    }
}
