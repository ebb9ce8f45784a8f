//! Leads git to the endpoint, for the addresses of the Hub. Git takes settings from numbered variables, and the user
//! may have some of their own there.

use super::{Change, for_apptainer};

/// How the addresses of the Hub's repositories begin.
const HUB_ADDRESSES: [&str; 4] =
    ["https://huggingface.co/", "https://hf.co/", "git@hf.co:", "ssh://git@hf.co/"];
const COUNT: &str = "GIT_CONFIG_COUNT";

/// A key of git's configuration, and its value.
type Setting = (String, String);

fn is_ours((key, value): &Setting) -> bool {
    key.ends_with(".insteadOf") && HUB_ADDRESSES.contains(&value.as_str())
}

fn names(prefix: &str, number: usize) -> [String; 2] {
    ["KEY", "VALUE"].map(|part| format!("{prefix}GIT_CONFIG_{part}_{number}"))
}

/// Adds what makes git follow a change of `HF_ENDPOINT`, also one that refuses.
pub(super) fn follow_endpoint(changes: &mut Vec<Change>) {
    follow(changes, |name| std::env::var(name).ok());
}

fn follow(changes: &mut Vec<Change>, variable: impl Fn(&str) -> Option<String>) {
    let settings = |prefix: &str| -> Vec<Setting> {
        let count = variable(&format!("{prefix}{COUNT}")).and_then(|count| count.parse().ok()).unwrap_or(0);
        let setting = |[key, value]: [String; 2]| variable(&key).zip(variable(&value));
        (0..count).map_while(|number| setting(names(prefix, number))).collect()
    };
    for prefix in [String::new(), for_apptainer("")] {
        let endpoint = changes.iter().rfind(|(name, _)| *name == format!("{prefix}HF_ENDPOINT"));
        let Some((_, endpoint)) = endpoint.cloned() else { continue };
        let old = settings(&prefix);
        // In a container, these variables would hide the user's own settings.
        let would_hide = old.is_empty() && !settings("").iter().all(is_ours);
        if would_hide || endpoint.is_none() && !old.iter().any(is_ours) {
            continue;
        }
        let mut new: Vec<Setting> = old.iter().filter(|setting| !is_ours(setting)).cloned().collect();
        if let Some(url) = endpoint {
            let key = format!("url.{}/.insteadOf", url.trim_end_matches('/'));
            new.extend(HUB_ADDRESSES.map(|address| (key.clone(), address.to_owned())));
        }
        for number in 0..new.len().max(old.len()) {
            let setting = new.get(number);
            // The user's own may be secret, so they are only printed if they move.
            if setting != old.get(number) || setting.is_some_and(is_ours) {
                let (key, value) = setting.cloned().unzip();
                changes.extend(names(&prefix, number).into_iter().zip([key, value]));
            }
        }
        changes.push((format!("{prefix}{COUNT}"), (!new.is_empty()).then(|| new.len().to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Variables = BTreeMap<String, String>;

    fn after(before: &Variables, endpoint: Option<&str>) -> Variables {
        let names = ["HF_ENDPOINT", "APPTAINERENV_HF_ENDPOINT"];
        let mut changes = names.map(|name| (name.to_owned(), endpoint.map(str::to_owned))).to_vec();
        follow(&mut changes, |name| before.get(name).cloned());
        let mut all = before.clone();
        for (name, value) in changes.split_off(2) {
            match value {
                Some(value) => all.insert(name, value),
                None => all.remove(&name),
            };
        }
        all
    }

    #[test]
    fn git_follows_the_endpoint_and_keeps_the_settings_of_its_user() {
        let own = [(COUNT, "1"), ("GIT_CONFIG_KEY_0", "safe.directory"), ("GIT_CONFIG_VALUE_0", "*")];
        let own: Variables = own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        for (before, count, in_containers) in [(Variables::new(), "4", true), (own, "5", false)] {
            let set = after(&before, Some("http://n1"));
            assert_eq!(
                (set[COUNT].as_str(), set["GIT_CONFIG_KEY_2"].as_str()),
                (count, "url.http://n1/.insteadOf")
            );
            assert!(before.iter().all(|(name, value)| name == COUNT || set[name] == *value));
            assert_eq!(set.contains_key(&for_apptainer(COUNT)), in_containers);
            assert_eq!(after(&after(&set, Some("http://n2")), Some("http://n1")), set);
            assert_eq!(after(&set, None), before);
        }
    }
}
