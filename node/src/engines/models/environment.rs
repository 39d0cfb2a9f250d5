//! The hub that the environment names, read as the hub's own tools read it.

use common::files::{expand, read_secret, unquote};
use model::hub::Hub;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

fn text(variable: &str) -> Option<Zeroizing<String>> {
    let text = Zeroizing::new(std::env::var(variable).ok()?);
    Some(Zeroizing::new(unquote(&text).to_owned())).filter(|text| !text.is_empty())
}

fn path(variable: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).filter(|path| !path.is_empty())?;
    Some(expand(Path::new(&path)))
}

fn is_on(variable: &str) -> bool {
    let on = |value: &str| matches!(value, "1" | "ON" | "YES" | "TRUE");
    text(variable).is_some_and(|value| on(&value.to_ascii_uppercase()))
}

pub(crate) fn hub() -> Hub {
    let home = path("HF_HOME").unwrap_or_else(|| super::cache_home().join("huggingface"));
    let saved_token = || {
        let file = path("HF_TOKEN_PATH").unwrap_or_else(|| home.join("token"));
        let wanted = !is_on("HF_HUB_DISABLE_IMPLICIT_TOKEN");
        read_secret(&file).ok().filter(|token| wanted && !token.is_empty())
    };
    let cache = path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE"));
    Hub {
        cache: cache.unwrap_or_else(|| home.join("hub")),
        endpoint: text("HF_ENDPOINT").map(|endpoint| endpoint.to_string()),
        token: text("HF_TOKEN").or_else(|| text("HUGGING_FACE_HUB_TOKEN")).or_else(saved_token),
        offline: is_on("HF_HUB_OFFLINE") || is_on("TRANSFORMERS_OFFLINE"),
    }
}
