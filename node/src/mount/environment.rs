//! Reads the environment with which a program of this machine was started. All calls block, except for [`Stat::of`].

use std::io::Read;

/// Most parents to look at.
pub(super) const DEPTH_MAX: usize = 8;

/// Each number of a `stat` file has at most 20 digits.
const STAT_BYTES_MAX: usize = 2_048;

/// Whether the value of a variable is true, as Hugging Face's libraries read it.
pub fn is_true(value: &str) -> bool {
    ["1", "on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) parent: u32,
    pub(super) group: u32,
    /// When the process started, in ticks since the machine has started.
    pub(super) start: u64,
    /// Where the environment begins and ends. That changes when the process starts another program.
    environment: [Option<u64>; 2],
    /// Whether its process has begun with another thread.
    pub(super) is_later_thread: bool,
}

impl Stat {
    pub(super) fn of(pid: u32) -> Option<Self> {
        // The file of the whole process would add up the times of all its threads.
        let (mut file, mut text) =
            (std::fs::File::open(format!("/proc/{pid}/task/{pid}/stat")).ok()?, [0; STAT_BYTES_MAX]);
        let len = file.read(&mut text).ok()?;
        Self::parse(&String::from_utf8_lossy(&text[..len]))
    }

    /// The name of the program may contain anything.
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<_> = text.rsplit_once(')')?.1.split_whitespace().collect();
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            start: fields.get(19)?.parse().ok()?,
            environment: [47, 48].map(|at| fields.get(at)?.parse().ok()),
            // No parent gets a signal when such a thread ends.
            is_later_thread: fields.get(35) == Some(&"-1"),
        })
    }
}

/// A program that sets its title fills its environment with zeros or spaces.
fn is_overwritten(environment: &[u8]) -> bool {
    environment.windows(2).any(|pair| pair == [0, 0])
        || !environment.is_empty() && !environment.contains(&b'=')
}

pub(super) struct Environment {
    bytes: Vec<u8>,
    /// The parent whose environment this is, if the program has overwritten its own. It lacks what the parent
    /// has set since it has started.
    pub(super) of_parent: Option<u32>,
}

impl Environment {
    pub(super) fn of(thread: u32) -> Option<Self> {
        let mut pid = thread;
        for _ in 0..DEPTH_MAX {
            let bytes = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
            let stat = if is_overwritten(&bytes) { Stat::of(pid) } else { None };
            match stat {
                Some(stat) if stat.parent > 1 => pid = stat.parent,
                _ => return Some(Self { bytes, of_parent: (pid != thread).then_some(pid) }),
            }
        }
        None
    }

    /// Parses `NAME=VALUE` pairs, separated by spaces.
    #[cfg(test)]
    pub(super) fn with(variables: &str) -> Self {
        Self { bytes: variables.replace(' ', "\0").into_bytes(), of_parent: None }
    }

    /// The value of a variable; `None` if it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        let mut entries = self.bytes.split(|byte| *byte == 0);
        let value = entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        (!value.is_empty()).then(|| String::from_utf8_lossy(value).into_owned())
    }

    pub(super) fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| is_true(&value))
    }

    fn may_be_offline(&self) -> bool {
        // The parent has not even had the cache at its start, so the node sees none of the variables that count.
        let is_unknown = self.of_parent.is_some() && self.get("HF_HUB_CACHE").is_none();
        is_unknown || self.is_true("HF_HUB_OFFLINE") || self.is_true("TRANSFORMERS_OFFLINE")
    }
}

/// Whether a thread may have been told not to ask the Hub.
pub fn may_be_offline(thread: u32) -> bool {
    Environment::of(thread).is_some_and(|environment| environment.may_be_offline())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_true_value_means_offline() {
        assert!(Environment::with("A=1 HF_HUB_OFFLINE=Yes").may_be_offline());
        assert!(!Environment::with("HF_HUB_OFFLINE=0 MY_HF_HUB_OFFLINE=1").may_be_offline());
    }

    #[test]
    fn the_name_of_a_program_cannot_forge_its_numbers() {
        let stat =
            Stat::parse("9 (a) R 1 1 (b) S 7 8 8 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 4242 1 1").unwrap();
        assert_eq!((stat.parent, stat.group, stat.start), (7, 8, 4242));
    }
}
