//! `pull` with rate limits, and with the variables and files that people have.

use super::fake::{Hub, Mood};
use super::{NAME, SECRET, asked_for, at_home, at_home_with, repository, says};
use crate::command::{Bench, Ended, copy_folder};
use crate::kit::PATIENCE;
use crate::models::tiny;
use std::path::PathBuf;

fn pull(bench: &Bench, hub: &Hub, env: &[(&str, &str)]) -> Ended {
    at_home_with(bench, hub, &format!("pull {NAME}"), env).ended(PATIENCE)
}

#[track_caller]
fn path(ended: &Ended) -> PathBuf {
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended.stdout.trim().into()
}

/// M7.
#[test]
fn a_rate_limit_is_waited_for_or_named() {
    let bench = Bench::new();
    let limited = |limits| {
        let hub = Hub::start(NAME, repository(), Mood { limits, ..Mood::default() });
        pull(&bench, &hub, &[("HF_TOKEN", "")])
    };
    says(&limited(vec![("/api", 3599)]), &["rate limit", "3600 s"], &["HF_TOKEN"]);
    let waited = limited(vec![("/api", 0), ("/tiny", 0), ("/store", 0)]);
    assert_eq!(waited.stderr.matches("trying again in 1s").count(), 3, "{waited:?}");
    let cached = limited(vec![("/api", 299)]);
    assert!(cached.stderr.contains("using the cached copy"), "{cached:?}");
    assert_eq!(path(&cached), path(&waited));
}

#[test]
fn paths_in_variables_are_expanded() {
    let (bench, hub) = (Bench::new(), Hub::start(NAME, repository(), Mood::default()));
    for (variable, value, folder) in [
        ("HF_HOME", "~/a", "a/hub"),
        ("HF_HUB_CACHE", "$HOME/b", "b"),
        ("HUGGINGFACE_HUB_CACHE", "${HOME}/c", "c"),
        ("XDG_CACHE_HOME", "~/d", "d/huggingface/hub"),
    ] {
        let path = path(&pull(&bench, &hub, &[(variable, value)]));
        assert!(path.starts_with(bench.path(folder)), "{variable}: {path:?}");
    }
}

/// F5.
#[test]
fn the_token_comes_from_the_older_variable_or_a_file_with_a_byte_order_mark() {
    let (bench, hub) = (Bench::new(), Hub::start(NAME, repository(), Mood::default()));
    std::fs::write(bench.path("token"), format!("\u{feff}{SECRET}\r\n")).unwrap();
    for source in [("HUGGING_FACE_HUB_TOKEN", SECRET), ("HF_TOKEN_PATH", "~/token")] {
        path(&pull(&bench, &hub, &[("HF_TOKEN", ""), source]));
        assert!(hub.asked()[0].token, "{}", source.0);
    }
}

/// M5.
#[test]
fn the_tool_use_template_is_downloaded() {
    let (bench, mut files) = (Bench::new(), repository());
    let file = "additional_chat_templates/tool_use.jinja";
    files.insert(file.into(), b"{% for %}".to_vec());
    let ended = pull(&bench, &Hub::start(NAME, files, Mood::default()), &[]);
    assert!(path(&ended).join(file).is_file());
    assert!(ended.stderr.contains("the tool_use chat template is ignored"), "{ended:?}");
}

#[test]
fn all_parts_of_a_split_gguf_are_downloaded() {
    let names = ["Q8/x-00001-of-00002.gguf", "Q8/x-00002-of-00002.gguf"];
    let files = names.map(|name| (name.to_owned(), name.into()));
    let hub = Hub::start(NAME, files.into(), Mood::default());
    says(&pull(&Bench::new(), &hub, &[]), &[names[0], "is not a model"], &[]);
    assert_eq!(asked_for(&hub.asked(), "GET /tiny/Qwen3/resolve"), 2);
}

/// F10.
#[test]
fn a_cached_model_is_found_by_its_file_name() {
    let (bench, hub) = (Bench::new(), Hub::start(NAME, repository(), Mood::default()));
    let cached = bench.path(".cache/dynamo-node/models/Tiny.Q8_0.gguf");
    copy_folder(&tiny(), &cached);
    assert_eq!(path(&at_home(&bench, &hub, "pull Tiny.Q8_0.gguf").ended(PATIENCE)), cached);
}
