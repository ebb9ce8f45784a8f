//! Ordinary zstd frames (RFC 8878).

use std::ptr::NonNull;
use zstd_safe::DCtx;
use zstd_safe::zstd_sys::{self as sys, ZSTD_cParameter as Parameter};

/// `ZSTD_c_literalCompressionMode`. The safe wrapper only has it together with all of zstd's unstable API.
const CODE_LITERALS: Parameter = Parameter::ZSTD_c_experimentalParam5;

/// A zstd encoder. Without a context, for lack of memory, it encodes nothing.
pub(crate) struct Encoder(Option<NonNull<sys::ZSTD_CCtx>>);

impl Encoder {
    pub fn general() -> Self {
        Self::new(&[(Parameter::ZSTD_c_compressionLevel, 1)])
    }

    /// An encoder that hardly looks for matches. Among exponents they are accidents, which cost both time and
    /// space.
    pub fn huffman() -> Self {
        Self::new(&[
            (Parameter::ZSTD_c_compressionLevel, -(1 << 16)),
            (Parameter::ZSTD_c_hashLog, 6),
            (CODE_LITERALS, 1),
        ])
    }

    fn new(parameters: &[(Parameter, i32)]) -> Self {
        // SAFETY: it has no preconditions.
        let context = NonNull::new(unsafe { sys::ZSTD_createCCtx() });
        if let Some(context) = context {
            for &(parameter, value) in parameters {
                // SAFETY: the context is valid. A refused parameter only makes frames larger, which tests
                // notice.
                unsafe { sys::ZSTD_CCtx_setParameter(context.as_ptr(), parameter, value) };
            }
        }
        Self(context)
    }

    /// Writes one frame, and returns its length. `None` if it does not fit.
    pub fn encode(&mut self, plain: &[u8], out: &mut [u8]) -> Option<usize> {
        let context = self.0?.as_ptr();
        let to = out.as_mut_ptr().cast();
        // SAFETY: the context is valid and not shared, and each pointer comes with the length of its slice.
        unsafe {
            let len = sys::ZSTD_compress2(context, to, out.len(), plain.as_ptr().cast(), plain.len());
            (sys::ZSTD_isError(len) == 0).then_some(len)
        }
    }
}

impl Drop for Encoder {
    fn drop(&mut self) {
        if let Some(context) = self.0 {
            // SAFETY: it is valid, and not used again.
            unsafe { sys::ZSTD_freeCCtx(context.as_ptr()) };
        }
    }
}

pub(crate) struct Decoder(DCtx<'static>);

impl Decoder {
    pub fn new() -> Self {
        Self(DCtx::create())
    }

    /// Decodes a frame; `None` unless it is one frame that fills `plain`. Needs no memory, whatever window
    /// the frame claims.
    pub fn decode(&mut self, frame: &[u8], plain: &mut [u8]) -> Option<()> {
        // The library would also run its decoders for the formats from before zstd 1.0.
        let is_one_frame = frame.starts_with(&zstd_safe::MAGICNUMBER.to_le_bytes())
            && zstd_safe::find_frame_compressed_size(frame) == Ok(frame.len());
        (is_one_frame && self.0.decompress(plain, frame) == Ok(plain.len())).then_some(())
    }
}
