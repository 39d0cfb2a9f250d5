//! GGUF files that make a real server say what a test wants: the next token depends only on the last one.

use std::path::Path;

/// Of the hidden state. Each token that a script goes on from has one dimension, and all others share the first.
const WIDTH: usize = 64;

pub(crate) struct Script<'a> {
    pub(crate) template: &'a str,
    /// The first ends an answer.
    pub(crate) control: &'a [&'a str],
    /// Each is a run of tokens, of which each follows the one before. Pieces that are no bytes become tokens.
    pub(crate) runs: &'a [&'a [&'a [u8]]],
}

/// A byte as byte-level vocabularies spell it.
fn letter(byte: u8) -> char {
    let is_shown = |byte: u8| byte.is_ascii_graphic() || byte > 160 && byte != 173;
    let hidden_before = (0..byte).filter(|it| !is_shown(*it)).count() as u32;
    if is_shown(byte) { byte.into() } else { char::from_u32(256 + hidden_before).unwrap() }
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
}

/// A value after the number of its type.
fn typed(kind: u32, bytes: &[u8]) -> Vec<u8> {
    [&kind.to_le_bytes(), bytes].concat()
}

fn list(kind: u32, items: Vec<Vec<u8>>) -> Vec<u8> {
    typed(9, &[typed(kind, &(items.len() as u64).to_le_bytes()), items.concat()].concat())
}

impl Script<'_> {
    pub(crate) fn write(&self, path: &Path) {
        self.write_with(path, &[]);
    }

    /// With more `numbers` in its metadata.
    pub(crate) fn write_with(&self, path: &Path, numbers: &[(&str, usize)]) {
        let mut pieces: Vec<Vec<u8>> = (0..=255).map(|byte| vec![byte]).collect();
        let control = self.control.iter().map(|it| it.as_bytes());
        // The one merge that a vocabulary must have comes before the script's pieces.
        for piece in control.chain([b"  ".as_slice()]).chain(self.runs.concat()) {
            if !pieces.iter().any(|known| known == piece) {
                pieces.push(piece.to_vec());
            }
        }
        let id = |piece: &[u8]| pieces.iter().position(|known| known == piece).unwrap();
        let (mut input, mut output) =
            (vec![[0.0; WIDTH]; pieces.len()], vec![[0.0; WIDTH]; pieces.len()]);
        input.iter_mut().for_each(|row| row[0] = 1.0);
        output[256][0] = 4.0;
        for (state, pair) in (1..).zip(self.runs.iter().flat_map(|run| run.windows(2))) {
            input[id(pair[0])] = std::array::from_fn(|at| f32::from(at == state));
            output[id(pair[1])][state] = 4.0;
        }

        let is_control = |id: usize| (256..256 + self.control.len()).contains(&id);
        let spelled = pieces.iter().enumerate().map(|(id, piece)| match is_control(id) {
            true => text(str::from_utf8(piece).unwrap()),
            false => text(&piece.iter().copied().map(letter).collect::<String>()),
        });
        let kinds = (0..pieces.len()).map(|id| vec![if is_control(id) { 3 } else { 1 }, 0, 0, 0]);
        let (word, number) =
            (|it| typed(8, &text(it)), |it: usize| typed(4, &(it as u32).to_le_bytes()));
        let mut fields = vec![
            ("general.architecture", word("llama")),
            ("general.file_type", number(0)),
            ("llama.context_length", number(32768)),
            ("llama.embedding_length", number(WIDTH)),
            ("llama.feed_forward_length", number(WIDTH)),
            ("llama.block_count", number(1)),
            ("llama.attention.head_count", number(1)),
            ("llama.attention.head_count_kv", number(1)),
            ("llama.attention.layer_norm_rms_epsilon", typed(6, &1e-5f32.to_le_bytes())),
            ("tokenizer.ggml.model", word("gpt2")),
            ("tokenizer.ggml.pre", word("gpt-2")),
            ("tokenizer.ggml.tokens", list(8, spelled.collect())),
            ("tokenizer.ggml.token_type", list(5, kinds.collect())),
            ("tokenizer.ggml.merges", list(8, vec![text("Ġ Ġ")])),
            ("tokenizer.ggml.bos_token_id", number(256)),
            ("tokenizer.ggml.eos_token_id", number(256)),
            ("tokenizer.ggml.add_bos_token", typed(7, &[0])),
        ];
        fields.extend(
            (!self.template.is_empty()).then(|| ("tokenizer.chat_template", word(self.template))),
        );

        fields.extend(numbers.iter().map(|(key, value)| (*key, number(*value))));

        // The layer adds nothing.
        let norms = ["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"]
            .map(|it| (it.into(), vec![[1.0; WIDTH]]));
        let zeros = ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]
            .map(|name| (format!("blk.0.{name}"), vec![[0.0; WIDTH]; WIDTH]));
        let ends = [("token_embd".into(), input), ("output".into(), output)];
        let tensors: Vec<(String, Vec<[f32; WIDTH]>)> =
            ends.into_iter().chain(norms).chain(zeros).collect();

        let counts = [tensors.len() as u64, fields.len() as u64].map(u64::to_le_bytes).concat();
        let (mut file, mut data) = ([b"GGUF".as_slice(), &typed(3, &counts)].concat(), Vec::new());
        file.extend(fields.into_iter().flat_map(|(key, value)| [text(key), value].concat()));
        for (name, rows) in tensors {
            let shape = [WIDTH, rows.len()].into_iter().filter(|size| *size > 1);
            let shape: Vec<_> = shape.map(|size| (size as u64).to_le_bytes()).collect();
            file.extend(text(&format!("{name}.weight")));
            file.extend(typed(shape.len() as u32, &shape.concat()));
            file.extend(typed(0, &(data.len() as u64).to_le_bytes()));
            data.extend(rows.concat().into_iter().flat_map(f32::to_le_bytes));
        }
        file.resize(file.len().next_multiple_of(32), 0);
        std::fs::write(path, [file, data].concat()).unwrap();
    }
}
