//! Finds access tokens, which download scripts and their users leave beside the files of a model, and keeps the
//! passwords in addresses out of sight.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Is printed in place of a secret.
pub const HIDDEN: &str = "***";
/// The size of the largest file to search. Larger files are no scripts, logs or settings.
pub const SEARCHED_MAX: u64 = 1 << 20;
const PREFIX: &[u8] = b"hf_";
/// A token of the Hub has 34 letters after that.
const LETTERS_MIN: usize = 30;
/// Examples such as `hf_xxxx…` have fewer different ones.
const DIFFERENT_MIN: usize = 10;

pub fn has_token(content: &[u8]) -> bool {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let begins_word = |at: &usize| !content[..*at].last().is_some_and(is_in_word);
    let is_token = |at: usize| {
        let letters = content[at + PREFIX.len()..].split(|byte| !is_in_word(byte)).next().unwrap_or_default();
        letters.len() >= LETTERS_MIN
            && letters.iter().all(u8::is_ascii_alphanumeric)
            && letters.iter().any(u8::is_ascii_uppercase)
            && letters.iter().collect::<std::collections::BTreeSet<_>>().len() >= DIFFERENT_MIN
    };
    content.len() as u64 <= SEARCHED_MAX
        && memchr::memmem::find_iter(content, PREFIX).filter(begins_word).any(is_token)
}

/// The address of a server or a proxy, which may have `NAME:PASSWORD@` before its host. Formatting hides that part.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LoginUrl(String);

impl LoginUrl {
    /// For an HTTP client, and never for a message.
    pub fn with_login(&self) -> &str {
        &self.0
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T: Into<String>> From<T> for LoginUrl {
    fn from(address: T) -> Self {
        Self(address.into())
    }
}

/// The address is not parsed, because a mistyped one has a password, too.
impl fmt::Display for LoginUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((start, host)) = self.0.rsplit_once('@') else { return f.write_str(&self.0) };
        match start.split_once("://").filter(|(scheme, _)| scheme.chars().all(char::is_alphanumeric)) {
            Some((scheme, _)) => write!(f, "{scheme}://{HIDDEN}@{host}"),
            None => write!(f, "{HIDDEN}@{host}"),
        }
    }
}

impl fmt::Debug for LoginUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

/// Hides the logins of the addresses in a message. Libraries quote what they could not parse.
pub fn hide_logins(message: &str) -> String {
    let hide = |word: &str| {
        let (scheme, rest) = word.split_once("://")?;
        let (login, host) = rest.rsplit_once('@')?;
        // After a host and a path, it begins a revision.
        let is_host = |name: &str| name.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_ok());
        let has_path = login.split_once('/').is_some_and(|(name, _)| is_host(name));
        (!has_path && !scheme.ends_with("hf")).then(|| format!("{scheme}://{HIDDEN}@{host}"))
    };
    let words = message.split_inclusive(|c: char| c.is_whitespace() || c == '"');
    words.map(|word| hide(word).unwrap_or_else(|| word.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_printed_without_its_login() {
        for (address, shown) in [
            ("https://nexus:sesame@host/a", "https://***@host/a"),
            ("socks5://me:se/s@a me@host:1", "socks5://***@host:1"),
            ("me:sesame@proxy:3128", "***@proxy:3128"),
            ("https://host/a", "https://host/a"),
        ] {
            let url = LoginUrl::from(address);
            assert_eq!((url.to_string(), format!("{url:?}")), (shown.to_owned(), format!("{shown:?}")));
        }
        assert_eq!(
            hide_logins("ask \"http://a:b/c@h\" or http://t@h"),
            "ask \"http://***@h\" or http://***@h"
        );
        let harmless = "hf://gpt2@v1 http://host:80/org/model@v1 https://host/a@b help@example.org";
        assert_eq!(hide_logins(harmless), harmless);
    }

    #[test]
    fn tokens_are_found_but_no_examples_or_names() {
        let token = format!("hf_{}", "aBcDeFgHiJkLmNoPq".repeat(2));
        for text in [token.clone(), format!("HF_TOKEN={token}\n"), format!("https://me:{token}@host")] {
            assert!(has_token(text.as_bytes()), "{text}");
        }
        let name = "hf_hub_download_with_a_very_long_Name_of_a_function";
        for text in
            [&format!("hf_{}", "X".repeat(34)), name, "hf_", &format!("my_{token}"), &format!("{token}_2")]
        {
            assert!(!has_token(text.as_bytes()), "{text}");
        }
    }
}
