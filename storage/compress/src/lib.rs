//! Lossless compression of floating-point weights and text (docs/formats/compression.md). Pure. A crate of
//! its own, so that it is optimised in debug builds, too.
//!
//! Each block gets the method that a sample of it suggests. Floats are split into four byte planes, so that
//! their exponents, which carry little information, get a Huffman code of their own.

mod frames;
mod planes;
mod sample;

use frames::{Decoder, Encoder};
use planes::PLANES;
use sample::Method;
use std::cell::RefCell;
use std::fmt;

/// Plain bytes per block. Each of its planes is one block of zstd.
const BLOCK: usize = 512 << 10;
/// Decoding is only worth its time if it saves one byte in so many.
const SAVING_MIN: usize = 20;

/// The first byte of a block.
const WHOLE: u8 = 0;
const PLANES_EVEN: u8 = 1;
const PLANES_ODD: u8 = 2;

thread_local! {
    static COMPRESSOR: RefCell<Compressor> = RefCell::new(Compressor::new());
    static DECOMPRESSOR: RefCell<Decompressor> = RefCell::new(Decompressor::new());
}

/// The input is not what [`compress`] writes for that many bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("malformed compressed data")
    }
}

impl std::error::Error for Malformed {}

/// Compresses into `out`, and returns the length. `None` if that saves less than 5 %, or `out` is too short.
/// Another release may write other bytes for the same input.
pub fn compress(plain: &[u8], out: &mut [u8]) -> Option<usize> {
    let methods: Vec<Method> = plain.chunks(BLOCK).map(sample::choose).collect();
    if methods.iter().all(|method| *method == Method::Raw) {
        return None;
    }
    let mut output = Output { out, len: 0 };
    COMPRESSOR.with_borrow_mut(|compressor| {
        let mut blocks = plain.chunks(BLOCK).zip(methods);
        blocks.try_for_each(|(block, method)| compressor.block(block, method, &mut output))
    })?;
    is_worthwhile(output.len, plain.len()).then_some(output.len)
}

/// Fills `plain`, which must have the original length. Time and memory are bounded by the two lengths. There
/// is no checksum, so damaged input may give wrong bytes.
pub fn decompress(compressed: &[u8], plain: &mut [u8]) -> Result<(), Malformed> {
    let mut input = Input(compressed);
    DECOMPRESSOR.with_borrow_mut(|decompressor| {
        plain.chunks_mut(BLOCK).try_for_each(|block| decompressor.block(&mut input, block))
    })?;
    if input.0.is_empty() { Ok(()) } else { Err(Malformed) }
}

/// Whether it pays to store `plain` bytes as `compressed` ones.
pub const fn is_worthwhile(compressed: usize, plain: usize) -> bool {
    compressed < plain - plain / SAVING_MIN
}

struct Compressor {
    general: Encoder,
    huffman: Encoder,
    planes: [Vec<u8>; PLANES],
}

impl Compressor {
    fn new() -> Self {
        Self { general: Encoder::general(), huffman: Encoder::huffman(), planes: empty_planes() }
    }

    fn block(&mut self, block: &[u8], method: Method, output: &mut Output) -> Option<()> {
        let Method::Planes { is_odd, coded } = method else {
            output.push(&[WHOLE])?;
            return output.section(block, (method == Method::General).then_some(&mut self.general));
        };
        let (head, rest) = block.split_at(usize::from(is_odd));
        let (words, tail) = rest.as_chunks();
        output.push(&[if is_odd { PLANES_ODD } else { PLANES_EVEN }])?;
        output.push(head)?;
        output.push(tail)?;
        planes::split(words, self.planes.each_mut().map(Vec::as_mut_slice));
        for (plane, is_coded) in self.planes.iter().zip(coded) {
            output.section(&plane[..words.len()], is_coded.then_some(&mut self.huffman))?;
        }
        Some(())
    }
}

struct Decompressor {
    decoder: Decoder,
    planes: [Vec<u8>; PLANES],
}

impl Decompressor {
    fn new() -> Self {
        Self { decoder: Decoder::new(), planes: empty_planes() }
    }

    fn block(&mut self, input: &mut Input, block: &mut [u8]) -> Result<(), Malformed> {
        match input.take(1)? {
            [WHOLE] => self.whole(input.section()?, block),
            [PLANES_EVEN] => self.planes(input, block, 0),
            [PLANES_ODD] => self.planes(input, block, 1),
            _ => Err(Malformed),
        }
    }

    fn whole(&mut self, section: &[u8], block: &mut [u8]) -> Result<(), Malformed> {
        if section.len() != block.len() {
            return self.decoder.decode(section, block).ok_or(Malformed);
        }
        block.copy_from_slice(section);
        Ok(())
    }

    fn planes(&mut self, input: &mut Input, block: &mut [u8], head_len: usize) -> Result<(), Malformed> {
        let (head, rest) = block.split_at_mut(head_len);
        let (words, tail) = rest.as_chunks_mut();
        head.copy_from_slice(input.take(head.len())?);
        tail.copy_from_slice(input.take(tail.len())?);
        let mut planes: [&[u8]; PLANES] = Default::default();
        for (plane, buffer) in planes.iter_mut().zip(&mut self.planes) {
            *plane = input.section()?;
            if plane.len() != words.len() {
                self.decoder.decode(plane, &mut buffer[..words.len()]).ok_or(Malformed)?;
                *plane = buffer;
            }
        }
        planes::join(planes, words);
        Ok(())
    }
}

fn empty_planes() -> [Vec<u8>; PLANES] {
    std::array::from_fn(|_| vec![0; BLOCK / PLANES])
}

/// A buffer for output. Its functions return `None` if it is full.
struct Output<'a> {
    out: &'a mut [u8],
    len: usize,
}

impl Output<'_> {
    fn push(&mut self, bytes: &[u8]) -> Option<()> {
        self.out.get_mut(self.len..self.len + bytes.len())?.copy_from_slice(bytes);
        self.len += bytes.len();
        Some(())
    }

    /// Writes a length, and then a shorter frame or else the bytes themselves.
    fn section(&mut self, bytes: &[u8], encoder: Option<&mut Encoder>) -> Option<()> {
        let room = self.out.get_mut(self.len + size_of::<u32>()..)?;
        let frame = encoder.and_then(|encoder| encoder.encode(bytes, room));
        let frame = frame.filter(|len| is_worthwhile(*len, bytes.len()));
        self.push(&(frame.unwrap_or(bytes.len()) as u32).to_le_bytes())?;
        match frame {
            Some(len) => self.len += len,
            None => self.push(bytes)?,
        }
        Some(())
    }
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        self.0.split_off(..len).ok_or(Malformed)
    }

    fn section(&mut self) -> Result<&'a [u8], Malformed> {
        let (len, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        self.take(u32::from_le_bytes(*len) as usize)
    }
}
