//! Reads the chat template and the number of parameters from the start of a GGUF file. Pure.

const MAGIC: &[u8] = b"GGUF";
const CHAT_TEMPLATE: &[u8] = b"tokenizer.chat_template";
const STRING: u64 = 8;
const ARRAY: u64 = 9;
/// Most arrays within arrays.
const DEPTH_MAX: usize = 4;

/// The bytes end before the header does.
#[derive(Debug, PartialEq, Eq)]
pub struct Truncated;

struct Keys<'a>(&'a [u8]);

impl<'a> Keys<'a> {
    fn take(&mut self, len: u64) -> Result<&'a [u8], Truncated> {
        let (taken, rest) =
            usize::try_from(len).ok().and_then(|len| self.0.split_at_checked(len)).ok_or(Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a little-endian number of `len` bytes.
    fn number(&mut self, len: u64) -> Result<u64, Truncated> {
        Ok(self.take(len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn string(&mut self) -> Result<&'a [u8], Truncated> {
        let len = self.number(8)?;
        self.take(len)
    }

    /// Passes over so many values of a type. Returns `false` if that is unknown.
    fn skip(&mut self, kind: u64, count: u64, depth: usize) -> Result<bool, Truncated> {
        let size = match kind {
            0 | 1 | 7 => 1,
            2 | 3 => 2,
            4..=6 => 4,
            10..=12 => 8,
            STRING => return (0..count).try_for_each(|_| self.string().map(drop)).map(|()| true),
            ARRAY if depth < DEPTH_MAX => {
                for _ in 0..count {
                    let kind = self.number(4)?;
                    let count = self.number(8)?;
                    if !self.skip(kind, count, depth + 1)? {
                        return Ok(false);
                    }
                }
                return Ok(true);
            }
            _ => return Ok(false),
        };
        self.take(count.saturating_mul(size)).map(|_| true)
    }
}

/// Finds the chat template in a GGUF file; `None` if it has none, or is not in version 2 or 3 of the format.
pub fn chat_template(start: &[u8]) -> Result<Option<String>, Truncated> {
    let mut keys = Keys(start);
    if keys.take(4)? != MAGIC || !matches!(keys.number(4)?, 2 | 3) {
        return Ok(None);
    }
    let _tensors = keys.number(8)?;
    for _ in 0..keys.number(8)? {
        let name = keys.string()?;
        let kind = keys.number(4)?;
        if name == CHAT_TEMPLATE && kind == STRING {
            return Ok(Some(String::from_utf8_lossy(keys.string()?).into_owned()));
        }
        if !keys.skip(kind, 1, 0)? {
            break;
        }
    }
    Ok(None)
}

/// The sum of the sizes of its tensors. `None` if the file is not in version 2 or 3 of the format.
pub fn parameter_count(start: &[u8]) -> Result<Option<u64>, Truncated> {
    let mut keys = Keys(start);
    if keys.take(4)? != MAGIC || !matches!(keys.number(4)?, 2 | 3) {
        return Ok(None);
    }
    let tensors = keys.number(8)?;
    for _ in 0..keys.number(8)? {
        let _name = keys.string()?;
        let kind = keys.number(4)?;
        if !keys.skip(kind, 1, 0)? {
            return Ok(None);
        }
    }
    let mut count = 0_u64;
    for _ in 0..tensors {
        let _name = keys.string()?;
        let mut size = 1_u64;
        for _ in 0..keys.number(4)? {
            size = size.saturating_mul(keys.number(8)?);
        }
        let _type_and_offset = keys.take(4 + 8)?;
        count = count.saturating_add(size);
    }
    Ok(Some(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_is_found_behind_the_tokens() {
        let string = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
        let head = |keys: u64| [b"GGUF\x03\0\0\0", &[0; 8][..], &keys.to_le_bytes()].concat();
        let tokens = [
            &string("tokens")[..],
            b"\x09\0\0\0\x08\0\0\0",
            &2_u64.to_le_bytes(),
            &string("a"),
            &string("bc"),
        ]
        .concat();
        let layers = [&string("layers")[..], b"\x04\0\0\0\x20\0\0\0"].concat();
        let template = [&string("tokenizer.chat_template")[..], b"\x08\0\0\0", &string("{{ x }}")].concat();
        let file = [&head(3)[..], &tokens, &layers, &template].concat();
        assert_eq!(chat_template(&file), Ok(Some("{{ x }}".into())));
        assert!((0..file.len()).all(|len| chat_template(&file[..len]) == Err(Truncated)));
        assert_eq!(chat_template(&[head(2), tokens, layers].concat()), Ok(None));
        assert_eq!(chat_template(b"not a model"), Ok(None));
    }

    #[test]
    fn the_tensors_are_counted_behind_the_keys() {
        let numbers = |all: &[u64]| all.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<_>>();
        let key = [&numbers(&[1])[..], b"k\x04\0\0\0\x20\0\0\0"].concat();
        let tensor = [&numbers(&[1])[..], b"t\x02\0\0\0", &numbers(&[6, 7]), &[0; 12]].concat();
        let file = [b"GGUF\x03\0\0\0", &numbers(&[2, 1])[..], &key, &tensor, &tensor].concat();
        assert_eq!(parameter_count(&file), Ok(Some(84)));
        assert!((0..file.len()).all(|len| parameter_count(&file[..len]) == Err(Truncated)));
        assert_eq!(parameter_count(b"not a model"), Ok(None));
    }
}
