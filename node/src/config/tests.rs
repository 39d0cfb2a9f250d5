use super::*;
use std::path::PathBuf;

fn example() -> String {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../deploy/dynamo-node.toml");
    std::fs::read_to_string(file).unwrap()
}

#[test]
fn the_example_parses_and_states_the_defaults() {
    let example = parse(&example(), Path::new("example")).unwrap();
    let default = Config::default();
    assert_eq!(format!("{example:?}"), format!("{default:?}"));
    example.check().unwrap();
}

#[test]
fn the_example_documents_every_key() {
    // Every field of the Debug form stands in the example, be it commented out.
    let text = example();
    // Without what stands in quotes.
    let debug: String = format!("{:?}", Config::default()).split('"').step_by(2).collect();
    for word in debug.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')) {
        let is_key = debug.contains(&format!("{word}: "));
        if is_key && !word.is_empty() {
            assert!(
                text.contains(&format!("{word} ="))
                    || text.contains(&format!("[{word}]"))
                    || text.contains(&format!(".{word}]")),
                "{word} is not documented"
            );
        }
    }
}

#[test]
fn unknown_keys_name_the_nearest_and_the_line() {
    let fault = parse("[http]\nlisten = \"127.0.0.1:1\"\ninsecur = true\n", Path::new("f.toml"));
    let text = fault.unwrap_err().to_string();
    assert!(text.contains("f.toml line 3"), "{text}");
    assert!(text.contains("did you mean `insecure`"), "{text}");
}

#[test]
fn ill_typed_values_name_the_line() {
    let text = parse("[engine]\nthreads = \"two\"\n", Path::new("f.toml")).unwrap_err().to_string();
    assert!(text.contains("line 2") && text.contains("invalid type"), "{text}");
}

#[test]
fn checks_refuse_what_cannot_work() {
    let refuses = |change: fn(&mut Config), word: &str| {
        let mut config = Config::default();
        change(&mut config);
        let text = config.check().unwrap_err().to_string();
        assert!(text.contains(word) && text.contains("help:"), "{text}");
    };
    refuses(|c| c.http.listen = SocketAddr::from(([0, 0, 0, 0], 80)), "API keys");
    refuses(|c| c.cluster.listen = SocketAddr::from(([0, 0, 0, 0], 80)), "reach this node");
    refuses(|c| c.engine.0.clear(), "0 engines");
    refuses(|c| c.placement.policy = "kvv".into(), "kvv");
    refuses(|c| c.gossip.suspect_ms = 10, "gossip");
    refuses(|c| c.engine.0[0].format = "hermit".into(), "qwen-coder");
    refuses(|c| c.engine.0[0].threads = 0, "threads");
    refuses(|c| c.engine.0[0].mock.speedup = 0.0, "speedup");
    refuses(|c| c.engine.0[0].mock.block_tokens = 24, "block_tokens");
    refuses(|c| c.engine.0[0].mock.max_batched_tokens = 8, "max_batched_tokens");
    refuses(|c| c.engine.0[0].mock.timing.jitter = -1.0, "jitter");
    refuses(|c| c.log.format = "xml".into(), "xml");
}

#[test]
fn several_engines_keep_their_own_sections_and_name_their_mistakes() {
    let text =
        "[[engine]]\nkind = \"mock\"\n[[engine]]\nkind = \"vllm\"\n[engine.server]\nport = 9\n";
    let engines = parse(text, Path::new("f.toml")).unwrap().engine.0;
    assert_eq!(
        engines.iter().map(|it| (it.is_mock(), it.server.port)).collect::<Vec<_>>(),
        [(true, 0), (false, 9)]
    );
    for (from, to, words) in
        [("port", "prot", "line 6"), ("port", "prot", "`port`"), ("vllm", "vlm", "unknown engine")]
    {
        let fault = parse(&text.replace(from, to), Path::new("f.toml")).unwrap_err().to_string();
        assert!(fault.contains(words), "{fault}");
    }
}

#[test]
fn a_site_that_other_members_would_refuse_is_refused_here() {
    for site in ["", "a\nb", &"x".repeat(257)] {
        let mut config = Config::default();
        config.node.site = site.into();
        assert!(config.check().unwrap_err().to_string().contains("--site"));
    }
}
