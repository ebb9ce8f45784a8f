//! Golden files, for tests: stored and sent values as they were written when their layout was introduced.
//!
//! One line per value: a name, a space, and the encoded value in hexadecimal. Lines are only ever added: each
//! stands for data on somebody's disk, or for a message from a node that was not upgraded yet.

use crate::wire::{self, Versioned};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

pub struct Golden {
    lines: BTreeMap<&'static str, &'static str>,
    checked: BTreeSet<String>,
    wrong: Vec<String>,
}

impl Golden {
    pub fn new(file: &'static str) -> Self {
        let lines = file.lines().filter_map(|line| line.split_once(' ')).collect();
        Self { lines, checked: BTreeSet::new(), wrong: Vec::new() }
    }

    /// Checks that a value is written exactly like this line, and read back from it.
    pub fn writes<T: Versioned>(&mut self, name: &str, value: &T) {
        let now = hex(&wire::encode(value));
        match self.lines.get(name) {
            Some(line) if *line == now => self.reads(name, value),
            Some(_) => self.wrong.push(format!(
                "{name} is written in another way than before, so other nodes and older data would be misread. See \
                 \"How to change a stored type\" in docs/formats/README.md. It is now: {now}"
            )),
            None => self.wrong.push(format!("add this line to the golden file:\n{name} {now}")),
        }
    }

    /// Checks that a line is read as this value. It may have been written by an older version.
    pub fn reads<T: Versioned>(&mut self, name: &str, value: &T) {
        self.checked.insert(name.to_owned());
        let line = self.lines.get(name).copied().and_then(unhex);
        match line.as_deref().map(wire::decode::<T>) {
            Some(Ok(read)) if wire::encode(&read) == wire::encode(value) => {}
            Some(Ok(_)) => self.wrong.push(format!("{name} is read as another value")),
            Some(Err(e)) => self.wrong.push(format!("{name} cannot be read any more: {e}")),
            None => self.wrong.push(format!("{name} is missing or not hexadecimal")),
        }
    }

    /// Checks samples of an enum, which must include each variant. `wrap` makes the value that is written.
    pub fn variants<E: Debug + DeserializeOwned, T: Versioned>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = E>,
        wrap: impl Fn(E) -> T,
    ) {
        let mut seen: BTreeMap<String, usize> = BTreeMap::new();
        for sample in samples {
            let variant = format!("{sample:?}");
            let variant = variant.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default().to_owned();
            let number = seen.entry(variant.clone()).and_modify(|n| *n += 1).or_insert(1);
            self.writes(&format!("{name}/{variant}/{number}"), &wrap(sample));
        }
        if Some(seen.len()) != wire::variants::<E>() {
            self.wrong.push(format!("{name} has variants without a sample"));
        }
    }

    /// Fails if anything was wrong, or if a line was not checked.
    pub fn finish(mut self) {
        let unchecked = self.lines.keys().filter(|name| !self.checked.contains(**name));
        self.wrong.extend(unchecked.map(|name| format!("{name} is not checked")));
        assert!(self.wrong.is_empty(), "\n{}\n", self.wrong.join("\n"));
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}
