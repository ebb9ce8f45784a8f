//! The description of a repository in its README.md, so that programs find out what a model is for. Pure.

use serde_json::{Map, Value, json};

pub const README: &str = "README.md";
/// Largest one that is read, or fetched without a request.
pub const README_MAX: u64 = 1 << 20;
const OTHER_LICENSE: &str = "other";
/// Longest description, and most tags.
const CARD_MAX: usize = 1 << 20;
const TAGS_MAX: usize = 1_000;
/// Most YAML nodes, with those that aliases repeat.
const NODES_MAX: usize = 200_000;

/// What the Hub tells about a repository with this README.md; `null` if nothing.
pub fn info(readme: &str) -> Value {
    let mut card = parse(readme).unwrap_or_default();
    // Deeper levels describe results and data, which nobody searches for.
    card.retain(|_, value| {
        !value.is_object() && value.as_array().is_none_or(|all| all.iter().all(Value::is_string))
    });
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

/// Whether a card has the texts or fields of a gate. That also shows in YAML that cannot be parsed.
pub fn is_gated(readme: &str) -> bool {
    split_card(readme).0.lines().any(|line| line.trim_start_matches(['"', '\'']).starts_with("extra_gated_"))
}

/// The identifiers of the licences in such a description. The Hub leaves out the tags of a kernel.
pub fn license_ids(info: &Value) -> Vec<&str> {
    let tags = info["tags"].as_array().into_iter().flatten();
    let tagged: Vec<&str> = tags.filter_map(|tag| tag.as_str()?.strip_prefix("license:")).collect();
    match &info["cardData"]["license"] {
        _ if !tagged.is_empty() => tagged,
        Value::Array(all) => all.iter().filter_map(Value::as_str).collect(),
        one => one.as_str().into_iter().collect(),
    }
}

/// What users call a licence. One that the Hub does not list has the identifier `other`, and a name of its own.
pub fn license_name<'a>(info: &'a Value, id: &'a str) -> &'a str {
    match info["cardData"]["license_name"].as_str() {
        Some(name) if id == OTHER_LICENSE && !name.trim().is_empty() => name,
        _ => id,
    }
}

/// The name of the first licence.
pub fn license(info: &Value) -> Option<&str> {
    license_ids(info).first().map(|id| license_name(info, id))
}

/// Whether the card could say more about the licence than this description does.
pub fn lacks_license(info: &Value) -> bool {
    !info["cardData"].is_object() && license(info).is_none_or(|name| name == OTHER_LICENSE)
}

/// The task of a model, or the first one of a dataset.
pub(crate) fn task(info: &Value) -> Option<&str> {
    info["pipeline_tag"].as_str().or(info["cardData"]["task_categories"][0].as_str())
}

/// What the Hub infers for a model of `transformers` whose card names no task, from its class.
pub fn task_of_class(class: &str) -> Option<&'static str> {
    const TASKS: [(&str, &str); 12] = [
        ("ForSequenceClassification", "text-classification"),
        ("ForTokenClassification", "token-classification"),
        ("ForQuestionAnswering", "question-answering"),
        ("ForMaskedLM", "fill-mask"),
        ("ForCausalLM", "text-generation"),
        ("LMHeadModel", "text-generation"),
        ("ForImageClassification", "image-classification"),
        ("ForObjectDetection", "object-detection"),
        ("ForSemanticSegmentation", "image-segmentation"),
        ("ForAudioClassification", "audio-classification"),
        ("ForCTC", "automatic-speech-recognition"),
        ("WhisperForConditionalGeneration", "automatic-speech-recognition"),
    ];
    TASKS.iter().find(|(end, _)| class.ends_with(end)).map(|(_, task)| *task)
}

/// What a client is told before it uploads a card.
pub enum CardFault {
    Error(String),
    Warning(String),
}

/// Checks a model card. Only what the Hub certainly refuses is an error, because YAML that cannot be read
/// here may be fine for other parsers.
pub fn check(readme: &str) -> Option<CardFault> {
    let card = match parse(readme) {
        Ok(card) if card.is_empty() => {
            return Some(CardFault::Warning(
                "the card has no metadata, so the catalogue shows no task or licence".into(),
            ));
        }
        Ok(card) => card,
        Err(error) => return Some(CardFault::Warning(error)),
    };
    let expect = |name: &str, what: &str, fits: fn(&Value) -> bool| {
        let is_wrong = card.get(name).is_some_and(|value| !value.is_null() && !fits(value));
        is_wrong.then(|| CardFault::Error(format!("{name:?} must be {what}")))
    };
    expect("model-index", "an array", Value::is_array)
        .or_else(|| expect("pipeline_tag", "a string", Value::is_string))
        .or_else(|| expect("library_name", "a string", Value::is_string))
}

/// Splits a README.md into the YAML with which it begins, if any, and its Markdown.
pub fn split_card(readme: &str) -> (&str, &str) {
    let readme = readme.trim_start_matches('\u{feff}').trim_start();
    let is_fence = |line: &&str| line.trim_end() == "---";
    let mut lines = readme.split_inclusive('\n');
    let Some(fence) = lines.next().filter(is_fence) else { return ("", readme) };
    let len = lines.take_while(|line| !is_fence(line)).map(str::len).sum();
    match readme[fence.len()..].split_at(len) {
        // Without a second fence, the first one may also be a horizontal rule.
        (yaml, "") => (yaml, readme),
        (yaml, rest) => (yaml, rest.split_once('\n').map_or("", |(_, markdown)| markdown)),
    }
}

/// The YAML with which a README.md begins; empty if there is none.
pub fn parse(readme: &str) -> Result<Map<String, Value>, String> {
    let (yaml, _) = split_card(readme);
    if yaml.is_empty() {
        return Ok(Map::new());
    }
    if yaml.len() > CARD_MAX {
        return Err(format!("the metadata is larger than {} KiB", CARD_MAX >> 10));
    }
    // Aliases may repeat parts of a card, but not make it many times as large.
    let nodes = NODES_MAX.min(yaml.len() / 2 + 1_000);
    let text = 4 * yaml.len() + (64 << 10);
    let budget = serde_saphyr::budget! {
        max_nodes: nodes,
        max_total_scalar_bytes: text,
        max_recorded_anchor_events: nodes,
        max_recorded_anchor_bytes: text,
    };
    // Otherwise Norwegian, `no`, would be false.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false, budget: budget };
    match serde_saphyr::from_str_with_options(yaml, options).map_err(|e| e.to_string())? {
        Value::Object(card) => Ok(card),
        Value::Null => Ok(Map::new()),
        _ => Err("the metadata is not a mapping".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_describes_a_repository() {
        let readme = "---\nlicense: mit # free\ntags:\n- tiny\n- \"fast: yes\"\npipeline_tag: 'text-generation'\n\
                      library_name: transformers\nlanguage: [en, no]\nmodel-index:\n- name: x\n  results: 5\n---\ntags: none\n";
        let info = info(readme);
        let tags = ["tiny", "fast: yes", "transformers", "text-generation", "en", "no", "license:mit"];
        assert_eq!((&info["tags"], &info["pipeline_tag"]), (&json!(tags), &json!("text-generation")));
        assert_eq!(
            (&info["library_name"], &info["cardData"]["license"]),
            (&json!("transformers"), &json!("mit"))
        );
    }

    #[test]
    fn all_of_yaml_is_read_within_limits() {
        let info =
            info("---\r\nlicense: >-\r\n  mit\r\ntags: &all [\"a, b\",\r\n  c]\r\ndatasets: *all\r\n---\r\n");
        assert_eq!(info["tags"], json!(["a, b", "c", "license:mit", "dataset:a, b", "dataset:c"]));
        assert!(parse("---\ntags: [a\n---\n").is_err() && parse("---\n- a\n---\n").is_err());
        let levels =
            (1..12).map(|level| format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9)));
        assert!(parse(&format!("---\na0: &a0 x\n{}---\n", levels.collect::<String>())).is_err());
        assert!(parse(&format!("---\na: {}\n---\n", "[".repeat(100_000))).is_err());
    }

    #[test]
    fn others_say_nothing() {
        for readme in ["", "# Title\n---\nlicense: mit\n---\n", "---\n---\n", "---\n# nothing\n---\n"] {
            assert_eq!(info(readme), Value::Null, "{readme:?}");
        }
    }
}
