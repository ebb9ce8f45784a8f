//! The description of a repository in its README.md, so that programs find out what a model is for. Pure.
//!
//! The file begins with YAML, of which this reads what cards have: texts and lists of texts at the top level.

use serde_json::{Map, Value, json};

/// Longest description, and most tags.
const CARD_MAX: usize = 64 << 10;
const TAGS_MAX: usize = 1_000;

/// What the Hub tells about a repository with this README.md; `null` if nothing.
pub(crate) fn info(readme: &str) -> Value {
    let card = card(readme);
    if card.is_empty() {
        return Value::Null;
    }
    let texts = |name: &str| -> Vec<String> {
        match card.get(name) {
            Some(Value::Array(all)) => all.iter().filter_map(|one| one.as_str().map(str::to_owned)).collect(),
            Some(Value::String(one)) => vec![one.clone()],
            _ => Vec::new(),
        }
    };
    let mut tags = texts("tags");
    tags.extend(["library_name", "pipeline_tag", "language"].into_iter().flat_map(texts));
    for (name, prefix) in [("license", "license"), ("datasets", "dataset"), ("base_model", "base_model")] {
        tags.extend(texts(name).iter().map(|text| format!("{prefix}:{text}")));
    }
    tags.truncate(TAGS_MAX);
    let mut info = json!({ "tags": tags });
    for name in ["pipeline_tag", "library_name"] {
        if let Some(text) = card.get(name).filter(|value| value.is_string()) {
            info[name] = text.clone();
        }
    }
    info["cardData"] = card.into();
    info
}

fn card(readme: &str) -> Map<String, Value> {
    let mut card = Map::new();
    let mut lines = readme.trim_start_matches('\u{feff}').lines();
    if lines.next().map(str::trim_end) != Some("---") {
        return card;
    }
    let mut list = None;
    let mut len = 0;
    for line in lines {
        len += line.len();
        if line.trim_end() == "---" || len > CARD_MAX {
            break;
        }
        let item = line.trim_start().strip_prefix("- ");
        if let (Some(item), Some(name)) = (item, &list) {
            let items = card.entry(String::clone(name)).or_insert_with(|| json!([]));
            if let (Value::Array(items), Some(item)) = (items, text(item)) {
                items.push(item.into());
            }
            continue;
        }
        list = None;
        // Deeper levels describe results and data, which nobody searches for.
        let Some((name, value)) = line.split_once(':').filter(|_| !line.starts_with([' ', '#', '-'])) else {
            continue;
        };
        let value = value.trim();
        if value.is_empty() {
            list = Some(name.to_owned());
        } else if let Some(items) = value.strip_prefix('[').and_then(|value| value.strip_suffix(']')) {
            card.insert(name.to_owned(), items.split(',').filter_map(text).collect());
        } else if let Some(value) = text(value) {
            card.insert(name.to_owned(), value.into());
        }
    }
    card
}

/// A text with or without quotes; `None` for anything else.
fn text(value: &str) -> Option<String> {
    let value = value.trim();
    let quoted = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
    let plain = value.split(" #").next().unwrap_or_default().trim_end();
    let is_text =
        !plain.is_empty() && !plain.starts_with(['{', '|', '>', '&', '*', '!']) && !plain.contains(": ");
    quoted.or(Some(plain).filter(|_| is_text)).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_describes_a_repository() {
        let readme = "---\nlicense: mit # free\ntags:\n- tiny\n  - \"fast: yes\"\npipeline_tag: 'text-generation'\n\
                      library_name: transformers\nlanguage: [en, de]\nmodel-index:\n- name: x\n  results: 5\n---\ntags: none\n";
        let info = info(readme);
        let tags = ["tiny", "fast: yes", "transformers", "text-generation", "en", "de", "license:mit"];
        assert_eq!((&info["tags"], &info["pipeline_tag"]), (&json!(tags), &json!("text-generation")));
        assert_eq!(
            (&info["library_name"], &info["cardData"]["license"]),
            (&json!("transformers"), &json!("mit"))
        );
    }

    #[test]
    fn others_say_nothing() {
        for readme in ["", "# Title\n---\nlicense: mit\n---\n", "---\n---\n", "---\n# nothing\n---\n"] {
            assert_eq!(info(readme), Value::Null, "{readme:?}");
        }
    }
}
