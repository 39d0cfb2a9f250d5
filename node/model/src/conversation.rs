//! The stand-in for a model whose server renders messages itself.
//!
//! Each byte is a token, and the template writes the conversation as lines of JSON. So prompts are hashed,
//! routed and sent like all others, and the node before the server reads the messages back.

use crate::template::Sources;
use crate::text::{ModelText, Parts};
use crate::{ModelError, OpenOptions, Processor, Tokenizer};
use serde_json::{Map, Value};
use std::path::Path;

/// Control tokens. Characters for private use keep them out of answers.
const BEGIN: &str = "<\u{f8d2}conversation>";
const END: &str = "<\u{f8d2}end>";

/// What changes from turn to turn comes last, so that prefixes stay equal.
const TEMPLATE: &str = "{{ bos_token }}{{ (tools or []) | tojson }}{{ '\\n' }}\
    {% for message in messages %}{{ message | tojson }}{{ '\\n' }}{% endfor %}\
    {% if add_generation_prompt %}{{ {\
    'enable_thinking': enable_thinking if enable_thinking is defined else '', \
    'reasoning_effort': reasoning_effort if reasoning_effort is defined else ''\
    } | tojson }}{{ '\\n' }}{% endif %}";

/// A prompt of the stand-in, read back.
#[derive(Debug, PartialEq)]
pub struct Conversation {
    /// As chat templates get them: the arguments of calls are objects.
    pub messages: Vec<Value>,
    /// Their definitions.
    pub tools: Vec<Value>,
    /// `enable_thinking` and `reasoning_effort`, where the client has set them.
    pub variables: Map<String, Value>,
}

impl Conversation {
    /// For estimates, until the server has counted.
    pub const BYTES_PER_TOKEN: u32 = 4;
    /// The stand-in's context is so many times the server's, which decides whether a prompt fits.
    pub const CONTEXT_FACTOR: u32 = 8;

    /// `None` for the prompt of a plain completion, and `Err` for one that ends within a message.
    pub fn read(prompt: &str) -> Option<serde_json::Result<Self>> {
        let text = prompt.strip_prefix(BEGIN)?;
        let mut lines = text.split('\n');
        let mut read = || {
            let (mut messages, tools) =
                (Vec::new(), serde_json::from_str(lines.next().unwrap_or_default())?);
            loop {
                let mut line: Map<_, _> = serde_json::from_str(lines.next().unwrap_or_default())?;
                if !line.contains_key("role") {
                    line.retain(|_, value| value != "");
                    return Ok(Self { messages, tools, variables: line });
                }
                messages.push(line.into());
            }
        };
        Some(read())
    }
}

impl ModelText {
    /// The stand-in for the model of this name.
    ///
    /// # Errors
    /// None that a test would not have found.
    pub fn stand_in(served_name: &str) -> Result<Self, ModelError> {
        let path = Path::new(served_name);
        let specials = [("bos_token", BEGIN), ("eos_token", END)];
        let parts = Parts {
            tokenizer: Tokenizer::byte_level(path, &[BEGIN, END])?,
            tokenizer_file: None,
            tokenizer_digest: blake3::derive_key("dynamo-node 2026-12 conversation as bytes", &[]),
            templates: Sources { default: Some(TEMPLATE.to_owned()), ..Sources::default() },
            specials: specials.map(|(name, text)| (name.into(), text.into())).into(),
            eos: Vec::new(),
            context: None,
            warnings: Vec::new(),
        };
        parts.named(path, served_name, &OpenOptions::default())
    }
}

impl Processor {
    /// Whether it is that of [`ModelText::stand_in`].
    pub fn is_stand_in(&self) -> bool {
        self.tokenizer().token(BEGIN).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RenderRequest;
    use proptest::prelude::*;
    use serde_json::json;

    proptest! {
        #[test]
        fn a_conversation_is_read_back_and_begins_its_next_turn(text in any::<String>(), thinks in any::<bool>()) {
            let model = ModelText::stand_in("m").unwrap();
            let text = format!("{text}\n\u{2028}{BEGIN}{END}");
            let tools = [json!({"type": "function", "function": {"name": "f", "description": text}})];
            let call = json!({"type": "function", "function": {"name": "f", "arguments": {"a": text}}, "id": "000000000"});
            let messages = [
                json!({"role": "system", "content": text}),
                json!({"role": "user", "content": text}),
                json!({"role": "assistant", "content": "", "reasoning_content": text, "tool_calls": [call]}),
                json!({"role": "tool", "content": text, "name": "f", "tool_call_id": "000000000"}),
            ];
            let variables = [("enable_thinking".to_owned(), json!(thinks))];
            let render = |messages: &[Value], add_generation_prompt| {
                let request = RenderRequest { messages, tools: &tools, variables: &variables, add_generation_prompt };
                model.template().render(&request).unwrap()
            };
            let prompt = render(&messages, true);
            prop_assert!(prompt.starts_with(&render(&messages[..2], false)));
            let sent = model.tokenizer().source(&model.tokenizer().encode(&prompt, false));
            let variables = variables.iter().cloned().collect();
            let whole = Conversation { messages: messages.to_vec(), tools: tools.to_vec(), variables };
            prop_assert_eq!(Conversation::read(&sent).unwrap().unwrap(), whole);
            prop_assert!(Conversation::read(&render(&messages, false)).unwrap().is_err());
        }
    }

    #[test]
    fn fuzz_conversations() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let prompt = format!("{BEGIN}[]\n{}", String::from_utf8_lossy(bytes));
            assert!(Conversation::read(&prompt).is_some());
        });
    }
}
