//! Model folders as publishers make them and editors save them.

use super::{copy, edit};
use crate::{Model, RenderRequest, without_bom};
use serde_json::json;
use std::fs;

pub(super) const TOOL_USE: &str = "\n {{ tools[0].function.name }}{{ tools[0].function.parameters }}\
    {% for m in messages %} {{ m.content }}{% endfor %}\n \n";

/// The prompts without and with a tool.
pub(super) fn prompts(model: &Model) -> [String; 2] {
    let messages = &[json!({"role": "user", "content": "x"})];
    let tools = [json!({"type": "function", "function": {"name": "f"}})];
    [&[][..], &tools].map(|tools| {
        let request =
            RenderRequest { messages, tools, variables: &[], add_generation_prompt: true };
        model.template().render(&request).unwrap()
    })
}

/// M5.
#[test]
fn the_tool_use_template_serves_requests_with_tools() {
    let folder = copy();
    let open = || Model::open(folder.path()).unwrap();
    let default = folder.path().join("chat_template.jinja");
    fs::write(&default, "{# messages #}plain\n").unwrap();
    let routing = open().routing();
    let check = || {
        let model = open();
        assert_eq!(prompts(&model), ["plain", "\n f x "]);
        assert_eq!(model.routing(), routing);
        crate::processor::tests::agrees(&model);
    };
    let more = folder.path().join("additional_chat_templates");
    fs::create_dir(&more).unwrap();
    fs::write(more.join("tool_use.jinja"), TOOL_USE).unwrap();
    check();
    fs::write(more.join("tool_use.jinja"), "{% for %}").unwrap();
    assert!(open().warnings()[0].contains("tool_use"));
    fs::remove_dir_all(more).unwrap();
    fs::remove_file(default).unwrap();
    for named in [
        json!({"default": "{# messages #}plain\n", "tool_use": TOOL_USE}),
        json!([{"name": "default", "template": "{# messages #}plain\n"}, {"name": "tool_use", "template": TOOL_USE}]),
    ] {
        edit(folder.path(), "tokenizer_config.json", |config| config["chat_template"] = named);
        check();
    }
}

/// M3.
#[test]
fn the_end_of_a_harmony_message_does_not_end_the_answer() {
    for (spellings, stops) in [
        (["<|end|>", "<|return|>", "<|call|>"], [false, true, true]),
        (["<|end|>", "<|flush|>", "<|calls|>"], [false, true, true]),
        (["<|end|>", "</s>", "<|eot_id|>"], [true, false, true]),
    ] {
        let folder = copy();
        let path = folder.path().join("tokenizer.json");
        let mut text = fs::read_to_string(&path).unwrap();
        // Only the first of these is a control token.
        for (old, new) in ["<|im_start|>", "<think>", "</think>"].into_iter().zip(spellings) {
            text = text.replace(old, new);
        }
        fs::write(path, text).unwrap();
        let model = Model::open(folder.path()).unwrap();
        let tokens = spellings.map(|spelling| model.tokenizer().token(spelling).unwrap());
        assert_eq!(tokens.map(|token| model.stop_tokens().contains(&token)), stops);
    }
}

#[test]
fn a_head_of_its_own_is_used_although_the_configuration_ties_it() {
    let folder = copy();
    let before = Model::open(folder.path()).unwrap();
    edit(folder.path(), "config.json", |config| config["tie_word_embeddings"] = json!(true));
    let model = Model::open(folder.path()).unwrap();
    assert!(!model.config().tie_word_embeddings);
    assert!(model.weights().tensor("lm_head.weight") == before.weights().tensor("lm_head.weight"));
    assert_eq!(model.routing(), before.routing());
}

fn with_boms(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{text}");
    let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into_bytes(), little, big]
}

/// F5.
#[test]
fn byte_order_marks_and_line_ends_change_nothing() {
    for (encoding, line_end) in [(0, "\n"), (0, "\r\n"), (1, "\r\n"), (2, "\r")] {
        let folder = copy();
        fs::write(folder.path().join("chat_template.jinja"), "{# messages #}a\n{{ 'b\nc' }}\n")
            .unwrap();
        let plain = Model::open(folder.path()).unwrap();
        for entry in fs::read_dir(folder.path()).unwrap().flatten() {
            if let Ok(text) = fs::read_to_string(entry.path()) {
                fs::write(entry.path(), &with_boms(&text.replace('\n', line_end))[encoding])
                    .unwrap();
            }
        }
        let model = Model::open(folder.path()).unwrap();
        assert_eq!((prompts(&model), model.config()), (prompts(&plain), plain.config()));
        assert!(line_end != "\n" || model.routing() == plain.routing());
        crate::processor::tests::agrees(&model);
    }
}

#[test]
fn fuzz_byte_order_marks() {
    bolero::check!().with_iterations(200).with_type::<String>().for_each(|text| {
        for mut bytes in with_boms(text) {
            assert_eq!(without_bom(bytes.clone()), text.as_bytes());
            bytes.pop();
            without_bom(bytes);
        }
    });
}
