//! Changes of the form KEY=VALUE.

use anyhow::{Context, bail};
use toml::{Table, Value};

/// Sets one key. `table` has all keys.
pub fn set(table: &mut Table, assignment: &str) -> anyhow::Result<()> {
    // Not the value, because it may be secret.
    let (name, text) = assignment.split_once('=').context("changes must have the form KEY=VALUE")?;
    let name = name.trim();
    let text = text.trim();
    let known = match name.split_once('.') {
        Some((section, key)) => {
            table.get_mut(section).and_then(Value::as_table_mut).and_then(|t| t.get_mut(key))
        }
        None => table.get_mut(name).filter(|value| !value.is_table()),
    };
    let Some(value) = known else {
        bail!("there is no key {name:?}; `hfcache config show` lists all keys");
    };
    *value = match value {
        Value::String(_) if !text.starts_with(['"', '\'']) => Value::String(text.into()),
        _ => text.parse().ok().with_context(|| format!("the value of {name} is not valid TOML"))?,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::config::Config;
    use crate::data::config::file::{difference, table};

    #[test]
    fn keys_are_set_with_the_type_they_have() {
        let text = "name = \"a\"\nlisten = \"10.0.0.1:7946\"\n[mount]\npoint = \"/mnt/hf\"\n";
        let old = table(&Config::parse(text).unwrap()).unwrap();
        let mut new = old.clone();
        for good in [
            "name=5",
            "mount.read_only = true",
            "disks=[\"/a\"]",
            "hub.token=\"a=b\"",
            "mount.atime=relatime",
        ] {
            set(&mut new, good).unwrap();
        }
        assert_eq!(difference(&old, &new), ["name", "disks", "mount.read_only", "hub.token"]);
        let config = Config::parse(&toml::to_string(&new).unwrap()).unwrap();
        assert_eq!((config.name.as_str(), config.hub.token.as_str()), ("5", "a=b"));
        for bad in ["name", "mount=1", "nonsense=1", "mount.nonsense=1", "mount.read_only=perhaps"] {
            assert!(set(&mut new, bad).is_err(), "{bad}");
        }
    }
}
