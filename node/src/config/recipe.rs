//! The settings of an engine that `join --mirror` takes from another node. Commands, paths and variables are never
//! among them.

use super::{Config, EngineConfig, Kind, NodeArgs};
use common::CliError;
use model::Model;
use model::hub::{Listing, Name};
use protocol::wire::models::Recipe;
use std::path::PathBuf;

/// Flags of vLLM and SGLang that set sizes, types or parallelism, and run no code.
#[rustfmt::skip]
const HARMLESS: [&str; 42] = [
    "--attention-backend", "--block-size", "--chunked-prefill-size", "--context-length", "--convert",
    "--data-parallel-size", "--decode-context-parallel-size", "--device", "--disable-hybrid-kv-cache-manager",
    "--dp-size", "--dtype", "--enable-expert-parallel", "--enable-prefix-caching", "--enforce-eager", "--ep-size",
    "--gpu-memory-utilization", "--is-embedding", "--kv-cache-dtype", "--kv-cache-memory-bytes",
    "--language-model-only", "--mamba-block-size", "--mamba-cache-dtype", "--mamba-cache-mode",
    "--mamba-ssm-cache-dtype", "--max-model-len", "--max-num-batched-tokens", "--max-num-seqs",
    "--max-running-requests", "--max-total-tokens", "--mem-fraction-static", "--page-size",
    "--pipeline-parallel-size", "--pp-size", "--quantization", "--runner", "--tensor-parallel-size", "--tp",
    "--tp-size", "-dp", "-pp", "-q", "-tp",
];

/// A flag's name as both engines take it, and its arguments with the flag itself.
pub(crate) fn flags(args: &[String]) -> impl Iterator<Item = (String, &[String])> {
    let is_flag = |arg: &str| arg.starts_with('-') && arg.parse::<f64>().is_err();
    args.chunk_by(move |_, next| !is_flag(next)).map(move |words| {
        // A first word that is no flag may be a secret.
        let name =
            words[0].split(['=', ' ']).next().filter(|it| is_flag(it)).unwrap_or("an argument");
        (name.replace('_', "-"), words)
    })
}

/// The harmless arguments, and the names of the other flags. Their values may be secrets.
fn sort_out(args: &[String]) -> (Vec<String>, Vec<String>) {
    let is_plain =
        |word: &String| word.chars().all(|it| it.is_ascii_alphanumeric() || "._-=".contains(it));
    let (mut taken, mut left_out) = (Vec::new(), Vec::new());
    for (name, words) in flags(args) {
        match HARMLESS.contains(&&*name) && words.len() <= 2 && words.iter().all(is_plain) {
            true => taken.extend_from_slice(words),
            false => left_out.push(name),
        }
    }
    (taken, left_out)
}

impl EngineConfig {
    /// For another node. `name` is the served name, and `files` are those of the model.
    pub(crate) fn recipe(&self, name: &str, files: Option<Listing>) -> Result<Recipe, String> {
        let (model, bytes) = match files {
            Some(files) => (files.name.to_string(), files.bytes()),
            None if !self.url.is_empty() => {
                return Err(format!("{name} runs on a server that the node has not started"));
            }
            None if self.is_mock() => (Model::BUILTIN.into(), 0),
            None => return Err(format!("{name} has no safetensors or GGUF files there")),
        };
        let ((args, left_out), mock) = (sort_out(&self.server.args), &self.mock);
        Ok(Recipe {
            kind: self.kind.name().into(),
            model,
            served_name: name.into(),
            aliases: self.aliases.clone(),
            format: self.format.clone(),
            args,
            left_out,
            context: self.server.context,
            connector: self.server.connector,
            kv_tokens: self.kv_tokens,
            mock: (mock.block_tokens, mock.block_kib, mock.hybrid),
            bytes,
        })
    }

    /// Its own settings stay where the recipe has none, and its own flags come last, so that they win.
    fn follow(&mut self, recipe: Recipe) -> Result<(), String> {
        let is_named = Name::parse(&recipe.model).is_some_and(|it| it.is_pinned())
            && !PathBuf::from(&recipe.model).exists();
        if !is_named && recipe.model != Model::BUILTIN {
            return Err(format!("{:?} is not the name of a model with its commit", recipe.model));
        }
        let (defaults, server, mock) = (Self::default(), &mut self.server, &mut self.mock);
        (self.kind, self.model, self.served_name) =
            (recipe.kind.try_into()?, recipe.model, recipe.served_name);
        self.aliases.extend(recipe.aliases);
        self.format = recipe.format;
        server.args.splice(0..0, sort_out(&recipe.args).0);
        server.connector &= recipe.connector;
        server.context = if server.context == 0 { recipe.context } else { server.context };
        self.kv_tokens =
            if self.kv_tokens == defaults.kv_tokens { recipe.kv_tokens } else { self.kv_tokens };
        (mock.block_tokens, mock.block_kib, mock.hybrid) = recipe.mock;
        Ok(())
    }
}

impl Config {
    /// Where a recipe is remembered.
    pub(crate) fn recipe_file(&self) -> PathBuf {
        self.node.data_dir.join("mirror.toml")
    }

    /// Follows the remembered recipe, unless the operator names an engine. True if one has yet to be fetched.
    pub(super) fn take_recipe(&mut self, args: &NodeArgs) -> Result<bool, CliError> {
        let is_named = args.engine.is_some()
            || args.engine_url.is_some()
            || args.model.is_some() && !args.mirror;
        let (file, is_free) = (self.recipe_file(), |it: &EngineConfig| {
            it.kind == Kind::Embedded && it.model.is_empty()
        });
        let engine = match &mut self.engine.0[..] {
            [only] if is_free(only) && !is_named => only,
            _ if !args.mirror => return Ok(false),
            _ => {
                let help = "leave out --engine, --engine-url, engine.kind, engine.model and further [[engine]]s, or --mirror";
                return Err(CliError::usage(
                    "--mirror takes the engine from the member, but one is configured",
                    help,
                ));
            }
        };
        if !file.exists() {
            return Ok(args.mirror);
        }
        let mut follow = || {
            let text = common::files::read_text(&file).map_err(|error| error.to_string())?;
            let recipe: Recipe =
                toml::from_str(&text).map_err(|error| error.message().to_owned())?;
            match &args.model {
                Some(name) if *name != recipe.served_name => {
                    Err(format!("this node mirrors {}", recipe.served_name))
                }
                _ => engine.follow(recipe),
            }
        };
        let help = "delete that file, and join with --mirror to take a member's settings anew";
        follow()
            .map(|()| false)
            .map_err(|why| CliError::usage(format!("{}: {why}", file.display()), help))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    #[test]
    fn only_harmless_flags_pass_and_the_values_of_the_others_stay_secret() {
        let args = "hidden --dtype float32 --hf-token secret --block_size=64 --trust-remote-code --max-model-len -1 \
                    --enforce-eager --quantization /etc/x --api-key=secret --dtype a b";
        let (taken, left_out) = sort_out(&words(args));
        assert_eq!(
            taken,
            words("--dtype float32 --block_size=64 --max-model-len -1 --enforce-eager")
        );
        assert_eq!(
            left_out.join(" "),
            "an argument --hf-token --trust-remote-code --quantization --api-key --dtype"
        );
    }

    #[test]
    fn a_recipe_brings_no_path_and_no_other_flag() {
        let model = format!("org/name@{}", "a".repeat(40));
        let recipe = Recipe {
            kind: "vllm".into(),
            model,
            args: words("--middleware evil -tp 2"),
            ..Recipe::default()
        };
        let mut engine = EngineConfig::default();
        engine.follow(recipe.clone()).unwrap();
        assert_eq!(engine.server.args, ["-tp", "2"]);
        for model in ["/etc", "org/name", "../x/y", "src"] {
            assert!(
                engine.follow(Recipe { model: model.into(), ..recipe.clone() }).is_err(),
                "{model}"
            );
        }
    }
}
