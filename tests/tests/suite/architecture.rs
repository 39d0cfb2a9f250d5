//! Which crates and modules may use which, and how long a file may be.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// The edge table: crate → workspace crates it may use (docs/architecture.md).
fn table() -> BTreeMap<&'static str, Vec<&'static str>> {
    let all = vec![
        "protocol", "kernels", "model", "kvstore", "gossip", "router", "state", "wiring", "tiers",
        "transfer", "engine", "frontend", "load", "batch", "sim", "common", "policy", "lab",
        "audit", "bucket", "tables",
    ];
    BTreeMap::from([
        ("protocol", vec![]),
        ("kernels", vec![]),
        ("cuda-copier", vec![]),
        ("model", vec!["protocol", "kernels"]),
        ("kvstore", vec!["protocol"]),
        ("gossip", vec!["protocol"]),
        ("router", vec!["protocol", "kernels"]),
        ("state", vec!["protocol"]),
        ("tables", vec!["protocol"]),
        ("batch", vec!["protocol"]),
        ("wiring", vec!["protocol", "kvstore", "gossip", "router", "state", "batch"]),
        (
            "sim",
            vec![
                "protocol", "kvstore", "gossip", "router", "state", "tables", "wiring", "batch",
                "tiers",
            ],
        ),
        ("tiers", vec!["protocol", "kernels"]),
        ("transfer", vec!["protocol", "kernels"]),
        ("engine", vec!["protocol", "kernels", "model", "batch"]),
        ("frontend", vec!["protocol", "model"]),
        ("common", vec!["model"]),
        ("audit", vec!["protocol", "tiers"]),
        ("bucket", vec!["protocol", "kernels", "kvstore"]),
        ("policy", vec!["protocol", "router", "wiring", "engine", "common"]),
        ("load", vec!["protocol", "sim", "common"]),
        ("lab", vec!["protocol", "kvstore", "router", "tiers", "sim", "load", "policy", "common"]),
        ("skip", vec![]),
        ("dynamo-node", all.clone()),
        ("e2e", all),
    ])
}

/// What pure crates must not link, directly.
const IMPURE: [&str; 11] = [
    "tokio",
    "ractor",
    "libp2p",
    "quinn",
    "rustls",
    "axum",
    "reqwest",
    "rocksdb",
    "getrandom",
    "tracing",
    "rustix",
];
const PURE: [&str; 9] =
    ["protocol", "kvstore", "gossip", "router", "state", "tables", "wiring", "batch", "sim"];

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--locked", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON")
}

#[test]
fn crates_use_only_what_the_table_lists() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap();
    let names: Vec<&str> = packages.iter().map(|p| p["name"].as_str().unwrap()).collect();
    let table = table();
    let mut wrong = Vec::new();
    for package in packages {
        let name = package["name"].as_str().unwrap();
        let Some(allowed) = table.get(name) else {
            wrong.push(format!("{name} is not in the table"));
            continue;
        };
        for dependency in package["dependencies"].as_array().unwrap() {
            let on = dependency["name"].as_str().unwrap();
            let in_product = dependency["kind"].is_null();
            let for_tests = on == "skip" && !in_product;
            if names.contains(&on) && !allowed.contains(&on) && !for_tests {
                wrong.push(format!("{name} must not use {on}"));
            }
            if in_product && PURE.contains(&name) && IMPURE.contains(&on) {
                wrong.push(format!("{name} is pure and must not use {on}"));
            }
        }
    }
    assert_eq!(wrong, Vec::<String>::new());
    assert_eq!(names.len(), table.len(), "crates and table differ");
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && !matches!(name.to_str(), Some("target" | ".git")) {
            sources(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
}

/// The paths in a source text that begin with one of the words in `roots`. `a::{b, c}` gives two.
fn paths<'a>(text: &'a str, roots: &[&str]) -> Vec<Vec<&'a str>> {
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let is_word = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let (mut found, mut groups) = (Vec::new(), Vec::<Vec<&str>>::new());
    for token in code.flat_map(|line| line.split_inclusive(|c| !is_word(c))) {
        let words = token.trim_end_matches(|c| !is_word(c)).split("::").filter(|it| !it.is_empty());
        let path: Vec<_> = groups.last().into_iter().flatten().copied().chain(words).collect();
        if token.ends_with("::{") {
            groups.push(path);
            continue;
        }
        if path.len() > groups.last().map_or(1, Vec::len) && roots.contains(&path[0]) {
            found.push(path);
        }
        if token.ends_with('}') {
            groups.pop();
        }
    }
    found
}

/// The modules that are part of an import cycle, or lead to one. `texts` are by module path. A module may use
/// those that contain it.
fn cyclic<'a>(texts: &BTreeMap<Vec<&'a str>, &'a str>) -> BTreeSet<String> {
    let mut uses = BTreeMap::new();
    for (module, text) in texts {
        let children = texts.keys().filter_map(|it| it.strip_prefix(&module[..])?.first().copied());
        let roots: Vec<_> = children.chain(["crate", "super"]).collect();
        let used = paths(text, &roots).into_iter().filter_map(|path| {
            let up = path.iter().take_while(|it| **it == "super").count();
            let path = match path[0] {
                "crate" => path[1..].to_vec(),
                _ => [&module[..module.len().saturating_sub(up)], &path[up..]].concat(),
            };
            (1..=path.len())
                .rev()
                .map(|length| path[..length].to_vec())
                .find(|it| texts.contains_key(it))
        });
        uses.insert(
            module.clone(),
            used.filter(|used| !module.starts_with(used)).collect::<Vec<_>>(),
        );
    }
    while let Some((free, _)) =
        uses.iter().find(|(_, used)| !used.iter().any(|it| uses.contains_key(it)))
    {
        uses.remove(&free.clone());
    }
    uses.keys().map(|module| module.join("::")).collect()
}

#[test]
fn imports_within_the_node_run_one_way() {
    let (folder, mut files) = (root().join("node/src"), Vec::new());
    sources(&folder, &mut files);
    files.retain(|file| !file.ends_with("tests.rs"));
    let read = |file: &PathBuf| {
        let name = file.strip_prefix(&folder).unwrap().with_extension("");
        (name.to_str().unwrap().to_owned(), std::fs::read_to_string(file).unwrap())
    };
    let files: Vec<_> = files.iter().map(read).collect();
    let mut texts =
        files.iter().map(|(name, text)| (name.split('/').collect(), text.as_str())).collect();
    assert_eq!(cyclic(&texts), BTreeSet::new());
    for upward in ["use crate::startup::run;", "use crate::{bind, actors::{frontend::Frontend}};"] {
        texts.insert(vec!["clock"], upward);
        assert!(cyclic(&texts).contains("clock"), "{upward}");
    }
}

#[test]
fn files_have_one_reason_to_change() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    let long: Vec<String> = files
        .iter()
        .map(|file| (file, std::fs::read_to_string(file).unwrap().lines().count()))
        .filter(|(_, lines)| *lines > 600)
        .map(|(file, lines)| format!("{} has {lines} lines", file.display()))
        .collect();
    assert_eq!(long, Vec::<String>::new());
}

#[test]
fn unsafe_stays_in_kernels() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    let word = ["uns", "afe "].concat();
    let outside: Vec<_> = files
        .iter()
        .filter(|file| !file.starts_with(root().join("kernels")))
        .filter(|file| {
            let text = std::fs::read_to_string(file).unwrap();
            text.lines().any(|line| {
                let code = line.trim_start();
                !code.starts_with("//")
                    && [word.clone() + "{", word.clone() + "fn", word.clone() + "impl"]
                        .iter()
                        .any(|form| code.contains(form.as_str()))
            })
        })
        .collect();
    assert_eq!(outside, Vec::<&PathBuf>::new());
}

/// `./dev test` would count a test that skips in another way as passed, or not at all.
#[test]
fn tests_skip_only_through_the_skip_crate() {
    let mut files = Vec::new();
    sources(&root(), &mut files);
    let own = ["tests/skip/src/lib.rs", "tests/tests/suite/counts.rs", file!()];
    files.retain(|file| {
        let text = std::fs::read_to_string(file).unwrap();
        !own.iter().any(|it| file.ends_with(it))
            // These are the forbidden forms; nothing is switched off here.
            && ["SKIPPED", "#[ignore", "```ignore"].iter().any(|form| text.contains(form))
    });
    assert_eq!(files, Vec::<PathBuf>::new());
}
