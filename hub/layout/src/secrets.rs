//! Finds access tokens, which download scripts and their users leave beside the files of a model.

/// Larger files are no scripts, logs or settings.
pub const SEARCHED_MAX: u64 = 1 << 20;
/// A token of the Hub is `hf_` and 34 letters.
const LETTERS_MIN: usize = 30;
/// Examples such as `hf_xxxx…` have fewer different ones.
const DIFFERENT_MIN: usize = 10;

pub fn has_token(content: &[u8]) -> bool {
    let is_token = |word: &[u8]| {
        let Some(letters) = word.strip_prefix(b"hf_") else { return false };
        letters.len() >= LETTERS_MIN
            && letters.iter().all(u8::is_ascii_alphanumeric)
            && letters.iter().any(u8::is_ascii_uppercase)
            && letters.iter().collect::<std::collections::BTreeSet<_>>().len() >= DIFFERENT_MIN
    };
    content.len() as u64 <= SEARCHED_MAX
        && content.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_').any(is_token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_found_but_no_examples_or_names() {
        let token = format!("hf_{}", "aBcDeFgHiJkLmNoPq".repeat(2));
        for text in [token.clone(), format!("HF_TOKEN={token}\n"), format!("https://me:{token}@host")] {
            assert!(has_token(text.as_bytes()), "{text}");
        }
        for text in
            [&format!("hf_{}", "X".repeat(34)), "hf_hub_download_with_a_very_long_Name_of_a_function", "hf_"]
        {
            assert!(!has_token(text.as_bytes()), "{text}");
        }
    }
}
