//! Writes `hfcache.toml`, and keeps the comments and the order that an administrator has given it.

use super::Config;
use super::keys::KEYS;
use crate::data::DataDir;
use anyhow::{Context, Result};
use toml::{Table, Value};
use toml_edit::{Array, DocumentMut, RawString};

const HEADER: &str = "# hfcache node; `hfcache config show` explains every key.";
/// A new file only names those of their keys that have been set, so that the others follow the program's defaults.
const RARE_SECTIONS: [&str; 2] = ["copies", "tuning"];

/// All keys with their values.
pub fn table(config: &Config) -> Result<Table> {
    Ok(Table::try_from(config)?)
}

fn value<'a>(table: &'a Table, name: &str) -> Option<&'a Value> {
    match name.split_once('.') {
        Some((section, key)) => table.get(section)?.get(key),
        None => table.get(name),
    }
}

/// The names of the keys with different values.
pub fn difference(old: &Table, new: &Table) -> Vec<String> {
    let names = KEYS.iter().map(|(name, ..)| *name);
    names.filter(|name| value(old, name) != value(new, name)).map(str::to_owned).collect()
}

/// Gives the entries of a list the comments that they had. Each stands before the next entry, or at the end.
fn keep_comments(old: &Array, new: &mut Array) {
    let text = |raw: Option<&RawString>| raw.and_then(RawString::as_str).unwrap_or_default().to_owned();
    let mut gaps: Vec<String> = old.iter().map(|entry| text(entry.decor().prefix())).collect();
    gaps.push(text(old.iter().last().and_then(|last| last.decor().suffix())) + &text(Some(old.trailing())));
    if !gaps.concat().contains('#') {
        return;
    }
    let mut gap = gaps[0].clone();
    for entry in new.iter_mut() {
        entry.decor_mut().set_prefix(format!("{}\n  ", gap.trim_end()));
        let kept = old.iter().position(|other| other.as_str() == entry.as_str());
        gap = kept.map(|at| gaps[at + 1].clone()).unwrap_or_default();
    }
    new.set_trailing_comma(true);
    new.set_trailing(format!("{}\n", gap.trim_end()));
}

impl Config {
    /// Writes the file atomically.
    pub fn save(&self, data: &DataDir) -> Result<()> {
        data.write_atomic(&data.config(), self.text_for(data)?.as_bytes(), 0o644)
    }

    /// What [`Self::save`] would write.
    pub fn text_for(&self, data: &DataDir) -> Result<String> {
        let saved = std::fs::read_to_string(data.config()).ok();
        match saved.filter(|text| toml::from_str::<Self>(text).is_ok()) {
            Some(text) => self.put_into(&text),
            None => self.new_text(),
        }
    }

    pub(crate) fn new_text(&self) -> Result<String> {
        let mut document: DocumentMut = toml::to_string(self)?.parse()?;
        document.retain(|section, _| !RARE_SECTIONS.contains(&section));
        self.put_into(&format!("{HEADER}\n{document}"))
    }

    /// Changes only those keys of a file whose values differ.
    pub(crate) fn put_into(&self, text: &str) -> Result<String> {
        let mut document: DocumentMut = text.parse()?;
        let wanted = table(self)?;
        for name in difference(&table(&toml::from_str(text)?)?, &wanted) {
            let item = match name.split_once('.') {
                Some((section, key)) => &mut document.entry(section).or_insert_with(toml_edit::table)[key],
                None => &mut document[&name],
            };
            let new = value(&wanted, &name).with_context(|| format!("{name} has no value"))?;
            let mut new: toml_edit::Value = new.to_string().parse()?;
            if let Some(old) = item.as_value() {
                *new.decor_mut() = old.decor().clone();
                if let (Some(old), Some(new)) = (old.as_array(), new.as_array_mut()) {
                    keep_comments(old, new);
                }
            }
            *item = new.into();
        }
        Ok(document.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMENTED: &str = "# Rack 4.\nname = \"a\" # as in Slurm\nlisten = \"10.0.0.1:7946\"\n\n\
        # Ask before you move it.\n[mount]\n# Jobs expect this.\npoint = \"/mnt/hf\"\n";

    fn changed() -> Config {
        let mut config = Config::parse(COMMENTED).unwrap();
        (config.name, config.mount.point, config.disks) = ("b".into(), "/hf".into(), vec!["/disk1".into()]);
        (config.hub.token, config.copies.dirs) = ("a\"\nb".into(), vec!["/scratch:1GiB".into()]);
        config
    }

    #[test]
    fn what_is_saved_is_what_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        for config in [changed(), Config::parse(COMMENTED).unwrap()] {
            config.save(&data).unwrap();
            assert_eq!(Config::load_unchecked(&data).unwrap(), config);
        }
    }

    #[test]
    fn the_entries_that_stay_in_a_list_keep_their_comments() {
        let saved =
            format!("disks = [\n  \"/a\", # left\n  \"/b\", # gone\n  \"/c\" # right\n]\n{COMMENTED}");
        let mut config = Config::parse(COMMENTED).unwrap();
        config.disks = ["/a", "/c", "/d"].map(Into::into).into();
        let text = config.put_into(&saved).unwrap();
        assert_eq!(
            text,
            format!("disks = [\n  \"/a\", # left\n  \"/c\", # right\n  \"/d\",\n]\n{COMMENTED}")
        );
    }

    #[test]
    fn a_change_keeps_comments_and_adds_no_other_keys() {
        let wanted = COMMENTED.replace("\"a\"", "\"b\"").replace("/mnt/hf", "/hf");
        for saved in [COMMENTED.to_owned(), format!("\u{feff}{}", COMMENTED.replace('\n', "\r\n"))] {
            let text = changed().put_into(&saved).unwrap();
            assert_eq!(toml::from_str::<Config>(&text).unwrap(), changed());
            assert!(wanted.lines().all(|line| text.lines().any(|kept| kept == line)), "{text}");
            assert!(!text.contains("storage") && !text.contains("[tuning]"), "{text}");
        }
    }
}
