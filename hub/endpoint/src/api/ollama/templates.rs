//! Chat templates for Ollama before 0.30, for when the upstream Hub cannot be asked. A GGUF file has its template in
//! Jinja, and Ollama needs one in the language of Go. So the common formats are told by their marks. Pure.

use serde_json::json;

pub(super) struct ChatFormat {
    /// The template in the file has all of them.
    marks: &'static [&'static str],
    pub(super) template: &'static str,
    stop: &'static str,
}

/// The first that fits counts.
pub(super) static FORMATS: [ChatFormat; 5] = [
    // Phi 4
    ChatFormat {
        marks: &["<|im_start|>", "<|im_sep|>", "<|im_end|>"],
        template: "{{ range .Messages }}<|im_start|>{{ .Role }}<|im_sep|>{{ .Content }}<|im_end|>{{ end }}\
                   <|im_start|>assistant<|im_sep|>",
        stop: "<|im_end|>",
    },
    // ChatML, as in Qwen and SmolLM
    ChatFormat {
        marks: &["<|im_start|>", "<|im_end|>"],
        template: "{{ range .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}<|im_end|>\n{{ end }}\
                   <|im_start|>assistant\n",
        stop: "<|im_end|>",
    },
    // Llama 3
    ChatFormat {
        marks: &["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"],
        template: "{{ range .Messages }}<|start_header_id|>{{ .Role }}<|end_header_id|>\n\n{{ .Content }}<|eot_id|>\
                   {{ end }}<|start_header_id|>assistant<|end_header_id|>\n\n",
        stop: "<|eot_id|>",
    },
    // Gemma
    ChatFormat {
        marks: &["<start_of_turn>", "<end_of_turn>"],
        template: "{{ range .Messages }}<start_of_turn>{{ if eq .Role \"assistant\" }}model{{ else }}user{{ end }}\n\
                   {{ .Content }}<end_of_turn>\n{{ end }}<start_of_turn>model\n",
        stop: "<end_of_turn>",
    },
    // Phi 3
    ChatFormat {
        marks: &["<|user|>", "<|assistant|>", "<|end|>"],
        template: "{{ range .Messages }}<|{{ .Role }}|>\n{{ .Content }}<|end|>\n{{ end }}<|assistant|>\n",
        stop: "<|end|>",
    },
];

impl ChatFormat {
    pub(super) fn of(jinja: &str) -> Option<&'static Self> {
        FORMATS.iter().find(|format| format.marks.iter().all(|mark| jinja.contains(mark)))
    }

    pub(super) fn params(&self) -> String {
        json!({ "stop": [self.stop] }).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_is_told_by_its_marks() {
        let template = |jinja| ChatFormat::of(jinja).map(|format| format.template);
        assert!(
            template("{{ '<|im_start|>' + role + '<|im_end|>' }}").is_some_and(|go| !go.contains("im_sep"))
        );
        assert!(template("<|im_start|>user<|im_sep|><|im_end|>").is_some_and(|go| go.contains("im_sep")));
        assert_eq!(template("[INST] {{ content }} [/INST]"), None);
    }
}
