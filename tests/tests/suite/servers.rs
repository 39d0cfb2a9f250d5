//! Real llama.cpp and Ollama servers behind a node, mostly with [scripted](crate::scripted) models.

use crate::command::{Bench, ports};
use crate::engines::warns;
use crate::kit::{Cluster, entry_only, eventually, http, with_config};
use crate::models::tiny;
use crate::scripted::Script;
use crate::stream::{body, chat};
use crate::vllm::engine;
use futures::future::join_all;
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

const CHATML: &str = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}\
    {% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";
const CHATML_TOKENS: &[&str] = &["<|im_end|>", "<|im_start|>"];
/// A template in Ollama's own language, from which it learns the marks of reasoning and calls.
const OLLAMA_CHATML: &str = r#"TEMPLATE """{{ if .Tools }}{{ .Tools }}{{ end }}{{ range .Messages }}<|im_start|>{{ .Role }}
{{ if .Thinking }}<think>{{ .Thinking }}</think>{{ end }}{{ .Content }}{{ if .ToolCalls }}<tool_call>{{ range .ToolCalls }}{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}{{ end }}</tool_call>{{ end }}<|im_end|>
{{ end }}<|im_start|>assistant
""""#;

/// After a prompt that ends in a digit, it writes characters byte by byte, one token, or two tokens, the last without end.
const TALKER: Script = Script {
    template: CHATML,
    control: CHATML_TOKENS,
    runs: &[
        &[b"\n", b"<think>", b"Hm.", b"</think>", b"Hello."],
        &[b"1", b"\xf0", b"\x9f", b"\xa6", b"\x80", b" and ", b"\xe4", b"\xb8", b"\x96"],
        &[b"2", b"=", b"="],
        &[b"3", b" ping", b" pong", b" ping"],
        &[b"4", b"<think>\n", b" hm", b" ah", b" hm"],
    ],
};
const MISTRAL: Script = Script {
    template: "{% if tools %}[AVAILABLE_TOOLS]{{ tools | tojson }}{% endif %}{% for m in messages %}\
        {% if m.role == 'assistant' %}{{ m.content or '' }}{% for c in m.tool_calls or [] %}[TOOL_CALLS]\
        {{ c.function.name }}[ARGS]{{ c.function.arguments | tojson }}{% endfor %}</s>\
        {% else %}[INST]{{ m.content }}[/INST]{% endif %}{% endfor %}",
    control: &["</s>", "[INST]", "[/INST]", "[TOOL_CALLS]", "[ARGS]", "[THINK]", "[/THINK]"],
    runs: &[&[
        b"[/INST]",
        b"[THINK]",
        b"Hm.",
        b"[/THINK]",
        b"[TOOL_CALLS]",
        b"go",
        b"[ARGS]",
        br#"{"to": "Oslo"}"#,
    ]],
};

/// A server in a process group of its own, which ends with it.
struct Real {
    child: Child,
    url: String,
}

impl Drop for Real {
    fn drop(&mut self) {
        let _ =
            Command::new("kill").args(["-KILL", "--", &format!("-{}", self.child.id())]).status();
        let _ = self.child.wait();
    }
}

impl Real {
    async fn start(command: &mut Command, port: u16) -> Self {
        let child = command.stdin(Stdio::null()).process_group(0).spawn().unwrap();
        let mut server = Self { child, url: format!("http://127.0.0.1:{port}") };
        eventually("the server is ready", async || {
            assert_eq!(server.child.try_wait().unwrap(), None, "the server ended");
            http()
                .get(format!("{}/v1/models", server.url))
                .send()
                .await
                .ok()?
                .error_for_status()
                .ok()
        })
        .await;
        server
    }

    async fn llama_cpp(port: u16, flags: &[&str]) -> Option<Self> {
        let mut command = Command::new(skip::unless_program("llama-server")?);
        command.args(["--host", "127.0.0.1", "--port", &port.to_string(), "-t", "1"]).args(flags);
        Some(Self::start(&mut command, port).await)
    }

    /// With one model, `m`, from the file `m.gguf` and further `lines` of a Modelfile.
    async fn ollama(bench: &Bench, lines: &str) -> Option<Self> {
        let (program, (port, _)) = (skip::unless_program("ollama")?, ports());
        let ollama = |words: &str| {
            let mut command = Command::new(&program);
            command.args(words.split(' ')).current_dir(bench.path("")).env("HOME", bench.path(""));
            command.env("OLLAMA_HOST", format!("127.0.0.1:{port}")).env("OLLAMA_NO_CLOUD", "1");
            command
        };
        let server = Self::start(&mut ollama("serve"), port).await;
        bench.file("Modelfile", format!("FROM ./m.gguf\nPARAMETER num_thread 1\n{lines}"));
        let created = ollama("create m").output().unwrap();
        assert!(created.status.success(), "{created:?}");
        Some(server)
    }

    /// `settings` are keys of `[engine.server]`.
    fn node(&self, settings: &str) -> NodeOptions {
        let url = &self.url;
        with_config(&format!(
            "[engine]\nkind = \"openai\"\nurl = {url:?}\n[engine.server]\n{settings}\n"
        ))
    }
}

/// A folder with the script as `m.gguf`, and that file's path.
fn written(script: &Script) -> (Bench, String) {
    let bench = Bench::new();
    script.write(&bench.path("m.gguf"));
    let path = bench.path("m.gguf").display().to_string();
    (bench, path)
}

async fn both(bench: &Bench, path: &str, modelfile: &str) -> Option<[Real; 2]> {
    let llama_cpp = Real::llama_cpp(ports().0, &["-m", path, "-c", "4096"]).await?;
    Some([llama_cpp, Real::ollama(bench, modelfile).await?])
}

async fn complete(cluster: &Cluster, prompt: &str, max_tokens: u32) -> (u16, Value) {
    let body = json!({"prompt": prompt, "max_tokens": max_tokens, "temperature": 0});
    cluster.post(0, "/v1/completions", &body).await
}

fn tools() -> Value {
    let parameters = json!({"type": "object", "properties": {"to": {"type": "string"}}});
    json!([{"type": "function", "function": {"name": "go", "description": "Goes", "parameters": parameters}}])
}

/// Reasoning, content, and the name and arguments of the first call.
async fn parts(cluster: &Cluster, more: Value) -> Value {
    let mut body = json!({"messages": [{"role": "user", "content": "Hi"}], "temperature": 0});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let (status, answer) = cluster.post(0, "/v1/chat/completions", &body).await;
    assert_eq!(status, 200, "{answer}");
    let message = &answer["choices"][0]["message"];
    let call = &message["tool_calls"][0]["function"];
    let arguments = call["arguments"].as_str().map(|it| serde_json::from_str::<Value>(it).unwrap());
    json!([message["reasoning_content"], message["content"], call["name"], arguments])
}

#[tokio::test]
async fn marks_that_are_control_tokens_reach_the_parser() {
    let (bench, path) = written(&MISTRAL);
    for server in both(&bench, &path, "").await.into_iter().flatten() {
        let cluster = Cluster::mixed(vec![server.node("")]).await;
        let said = parts(&cluster, json!({"tools": tools()})).await;
        assert_eq!(said, json!(["Hm.", null, "go", {"to": "Oslo"}]));
    }
}

#[tokio::test]
async fn reasoning_split_characters_and_repeated_tokens_arrive_as_they_were_generated() {
    let (bench, path) = written(&TALKER);
    for server in both(&bench, &path, OLLAMA_CHATML).await.into_iter().flatten() {
        let cluster = Cluster::mixed(vec![server.node("")]).await;
        assert_eq!(parts(&cluster, json!({})).await, json!(["Hm.", "Hello.", null, null]));
        for (prompt, tokens, text, end) in [
            ("1", 20, "🦀 and 世".to_owned(), "stop"),
            ("2", 200, "=".repeat(200), "length"),
            ("4", 21, format!("<think>\n{}", " hm ah".repeat(10)), "length"),
        ] {
            let (_, answer) = complete(&cluster, prompt, tokens).await;
            let choice = &answer["choices"][0];
            assert_eq!([&choice["text"], &choice["finish_reason"]], [&text, end], "{answer}");
        }
        let format = json!({"type": "json_schema", "json_schema": {"name": "it", "schema": {"type": "string", "pattern": "("}}});
        for _ in 0..4 {
            let mut body = body(&cluster, "Hi", 5, false);
            body["response_format"] = format.clone();
            assert_ne!(cluster.post(0, "/v1/chat/completions", &body).await.0, 200);
        }
        assert_eq!(complete(&cluster, "1", 20).await.0, 200);
        assert_eq!(engine(&cluster, 0).await["deaths"], 0);
    }
}

#[tokio::test]
async fn llama_cpp_takes_lengths_grammars_and_samplers_and_ollama_lists_them_as_rejected() {
    let (bench, path) = written(&TALKER);
    let Some([llama_cpp, ollama]) = both(&bench, &path, OLLAMA_CHATML).await else { return };
    let ask = async |cluster: &Cluster, field: &str, value: Value| {
        let body = json!({"prompt": "1", "max_tokens": 30, "temperature": 0, field: value});
        cluster.post(0, "/v1/completions", &body).await
    };
    let cluster = Cluster::mixed(vec![llama_cpp.node("")]).await;
    for (field, value, tokens) in [
        ("typical_p", json!(0.5), 9..=9),
        ("ignore_eos", json!(true), 30..=30),
        ("min_tokens", json!(4), 9..=9),
        ("min_tokens", json!(20), 20..=30),
    ] {
        let (_, answer) = ask(&cluster, field, value).await;
        let length = answer["usage"]["completion_tokens"].as_u64().unwrap();
        assert!(tokens.contains(&length) && answer["nvext"].is_null(), "{field}: {answer}");
    }
    let (_, chosen) = ask(&cluster, "guided_choice", json!(["Rome"])).await;
    assert_eq!(chosen["choices"][0]["text"], "Rome", "{chosen}");
    assert_eq!(ask(&cluster, "regex", json!("a")).await.0, 400);

    let cluster = Cluster::mixed(vec![ollama.node("")]).await;
    let (_, answer) = ask(&cluster, "min_tokens", json!(20)).await;
    assert_eq!(answer["nvext"]["hints"][0]["hint"], "min_tokens", "{answer}");
}

#[tokio::test]
async fn requests_that_outgrow_the_cache_that_llama_cpps_slots_share_wait_for_each_other() {
    let (_bench, path) = written(&TALKER);
    let Some(server) = Real::llama_cpp(ports().0, &["-m", &path, "-c", "2048"]).await else {
        return;
    };
    // The node learns that from the first failure, or is told.
    for settings in ["", "kv_tokens = 2048"] {
        let cluster = Cluster::mixed(vec![server.node(settings)]).await;
        let prompts = ["a", "b", "c", "d"].map(|letter| format!("{}3", letter.repeat(900)));
        for (_, answer) in join_all(prompts.iter().map(|it| complete(&cluster, it, 600))).await {
            assert_eq!(answer["choices"][0]["text"], " ping pong".repeat(300), "{answer}");
        }
        assert_eq!(engine(&cluster, 0).await["deaths"], 0);
    }
}

#[tokio::test]
async fn answers_to_messages_that_outgrow_that_cache_begin_again() {
    let (bench, path) = written(&Script { template: "", ..TALKER });
    let template = bench.file("t.jinja", "{% for m in messages %}{{ m.content }}{% endfor %}");
    let flags = ["-m", &path, "-c", "2048", "--chat-template-file", &template];
    let Some(server) = Real::llama_cpp(ports().0, &flags).await else { return };
    std::fs::remove_file(&path).unwrap();
    let cluster = Cluster::mixed(vec![server.node("")]).await;
    let ask = async |letter: &str| {
        let messages = json!([{"role": "user", "content": format!("{}3", letter.repeat(700))}]);
        let body = json!({"messages": messages, "max_tokens": 600, "temperature": 0});
        cluster.post(0, "/v1/chat/completions", &body).await.1
    };
    for answer in join_all(["a", "b", "c", "d"].map(ask)).await {
        let text = answer["choices"][0]["message"]["content"].as_str().map(str::trim);
        assert_eq!(text, Some(" ping pong".repeat(300).trim()), "{answer}");
        assert_eq!(answer["usage"]["completion_tokens"], 600);
    }
}

#[tokio::test]
async fn ollamas_default_context_is_named_and_can_be_raised_to_the_models() {
    let (bench, _) = written(&TALKER);
    let Some(server) = Real::ollama(&bench, "").await else { return };
    let long = format!("{}1", "a".repeat(5000));
    for (settings, context, warning) in [
        ("", 4096, "the model allows 32768"),
        ("context = 16384", 16384, ""),
        ("context = 99999", 32768, "above the server's 32768"),
    ] {
        let cluster = Cluster::mixed(vec![server.node(settings)]).await;
        assert_eq!(cluster.get(0, "/v1/models").await["data"][0]["max_model_len"], context);
        warns(&cluster, 0, warning).await;
        let (status, answer) = complete(&cluster, &long, 20).await;
        assert_eq!(status, if context > 5000 { 200 } else { 400 }, "{answer}");
    }
}

#[tokio::test]
async fn llama_cpp_is_followed_through_restarts_with_another_template_context_and_model() {
    let ((bench, path), (port, _)) = (written(&TALKER), ports());
    let Some(server) = Real::llama_cpp(port, &["-m", &path, "-c", "2048"]).await else { return };
    let cluster = Cluster::mixed(vec![entry_only(), server.node("")]).await;
    let has_context = async |context: u32| {
        eventually("the new context is listed and serves", async || {
            let listed = cluster.get(0, "/v1/models").await["data"][0]["max_model_len"] == context;
            (listed && complete(&cluster, "1", 1).await.0 == 200).then_some(())
        })
        .await;
    };
    has_context(2048).await;

    drop(server);
    bench.file("t.jinja", "{% for m in messages %}{{ m.content }}{% endfor %}1");
    let template = bench.path("t.jinja").display().to_string();
    let server =
        Real::llama_cpp(port, &["-m", &path, "-c", "4096", "--chat-template-file", &template])
            .await;
    has_context(4096).await;
    assert_eq!(parts(&cluster, json!({})).await, json!([null, "🦀 and 世", null, null]));

    drop(server);
    MISTRAL.write(path.as_ref());
    let _server = Real::llama_cpp(port, &["-m", &path, "-c", "8192"]).await;
    has_context(8192).await;
    assert_eq!(parts(&cluster, json!({"tools": tools()})).await[2], "go");
}

#[tokio::test]
async fn a_model_of_llama_cpps_router_needs_only_its_name() {
    let (bench, _) = written(&TALKER);
    MISTRAL.write(&bench.path("other.gguf"));
    let folder = bench.path("").display().to_string();
    let Some(server) = Real::llama_cpp(ports().0, &["--models-dir", &folder, "-c", "1024"]).await
    else {
        return;
    };
    let cluster = Cluster::mixed(vec![server.node("model = \"m\"")]).await;
    assert_eq!(cluster.get(0, "/v1/models").await["data"][0]["max_model_len"], 1024);
    assert_eq!(parts(&cluster, json!({})).await, json!(["Hm.", "Hello.", null, null]));
    assert_eq!(engine(&cluster, 0).await["warnings"], json!([]));
}

#[tokio::test]
async fn a_server_whose_model_the_node_cannot_render_gets_the_messages_of_all_apis() {
    let call: &[u8] = b"\n{\"name\": \"go\", \"arguments\": {\"to\": \"Oslo\"}}\n";
    let run =
        [b"\n".as_slice(), b"<think>", b"Hm.", b"</think>", b"<tool_call>", call, b"</tool_call>"];
    // The file has no template, and llama.cpp's copy is gone when the node looks for it.
    let (bench, path) = written(&Script { template: "", runs: &[&run, TALKER.runs[1]], ..TALKER });
    let template = tiny().join("chat_template.jinja").display().to_string();
    let flags = ["-m", &path, "-c", "2048", "--chat-template-file", &template];
    let Some(llama_cpp) = Real::llama_cpp(ports().0, &flags).await else { return };
    let Some(ollama) = Real::ollama(&bench, OLLAMA_CHATML).await else { return };
    std::fs::remove_file(&path).unwrap();
    for (server, why) in
        [(llama_cpp, "cannot find the model's files"), (ollama, "only the server has")]
    {
        let cluster = Cluster::mixed(vec![entry_only(), server.node("context = 2048")]).await;
        warns(&cluster, 1, why).await;
        assert_eq!(cluster.get(0, "/v1/models").await["data"][0]["max_model_len"], 2048);
        let said = parts(&cluster, json!({"tools": tools()})).await;
        assert_eq!(said, json!(["Hm.", null, "go", {"to": "Oslo"}]));

        let history = json!([
            {"role": "user", "content": "Hi"},
            {"role": "assistant", "content": [{"type": "tool_use", "id": "x", "name": "go", "input": {"to": "Rome"}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "x", "content": "a".repeat(1000)}]},
        ]);
        let tool = json!({"name": "go", "input_schema": tools()[0]["function"]["parameters"]});
        let body = json!({"model": cluster.model, "messages": history, "tools": [tool], "max_tokens": 50, "temperature": 0});
        let (_, answer) = cluster.post(0, "/v1/messages", &body).await;
        let (last, usage) =
            (answer["content"].as_array().and_then(|it| it.last()), &answer["usage"]);
        assert_eq!(last.map(|it| &it["input"]), Some(&json!({"to": "Oslo"})), "{answer}");
        // The server counts: each byte is a token of this model, and the node would have estimated a quarter.
        let prompt = usage["input_tokens"].as_u64().unwrap()
            + usage["cache_read_input_tokens"].as_u64().unwrap_or(0);
        assert!(prompt > 1000 && usage["output_tokens"] == 7, "{usage}");

        let tool = json!({"type": "function", "name": "go", "parameters": tool["input_schema"]});
        let body =
            json!({"model": cluster.model, "input": "Hi", "tools": [tool], "temperature": 0});
        let (_, answer) = cluster.post(0, "/v1/responses", &body).await;
        assert_eq!(answer["output"].as_array().unwrap().last().unwrap()["name"], "go", "{answer}");
        assert_eq!(complete(&cluster, "1", 20).await.1["choices"][0]["text"], "🦀 and 世");

        let long = json!({"messages": [{"role": "user", "content": "a".repeat(3000)}]});
        let (status, error) = cluster.post(0, "/v1/chat/completions", &long).await;
        assert_eq!(
            (status, &error["error"]["code"]),
            (400, &json!("context_length_exceeded")),
            "{error}"
        );
        let begun =
            json!([{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "He"}]);
        for (path, body) in [
            ("/tokenize", json!({"prompt": "Hi"})),
            ("/v1/messages", json!({"model": cluster.model, "messages": begun, "max_tokens": 5})),
        ] {
            let (status, error) = cluster.post(0, path, &body).await;
            assert!(status == 400 && error.to_string().contains("renders messages"), "{error}");
        }
    }
}

/// Each server needs one instruction-tuned model.
#[tokio::test]
async fn real_servers_answer_with_text_and_json() {
    let mut own = None;
    let urls = match std::env::var("DYNAMO_TEST_ENGINE_URLS") {
        Ok(urls) => urls,
        Err(_) => {
            let Some(model) = skip::unless_variable("DYNAMO_TEST_GGUF") else { return };
            let Some(server) = Real::llama_cpp(ports().0, &["-m", &model, "-c", "2048"]).await
            else {
                return;
            };
            own.insert(server).url.clone()
        }
    };
    for url in urls.split(',') {
        let cluster = Cluster::mixed(vec![crate::guests::guest(url, "")]).await;
        let question = "Hello! How are you?";
        let (said, _) = chat(&cluster, question, 100, json!({})).await.said().await;
        assert!(said.text.contains(' ') && said.end == "stop", "{url}: {said:?}");
        let (short, _) = chat(&cluster, question, 3, json!({})).await.said().await;
        assert_eq!((short.end, &short.usage[1]), (json!("length"), &json!(3)), "{url}");
        let city = json!({"city": {"enum": ["Köln", "北京"]}});
        let schema = json!({"type": "object", "properties": city, "required": ["city"], "additionalProperties": false});
        let format =
            json!({"type": "json_schema", "json_schema": {"name": "it", "schema": schema}});
        let (said, _) =
            chat(&cluster, question, 100, json!({"response_format": format})).await.said().await;
        let answer: Value = serde_json::from_str(&said.text).expect(&said.text);
        assert!(["Köln", "北京"].contains(&answer["city"].as_str().unwrap()), "{url}: {answer}");
    }
}

#[tokio::test]
async fn embeddings_are_those_of_the_server() {
    let (bench, path) = written(&TALKER);
    // Ollama knows such a model by its pooling type.
    TALKER.write_with(path.as_ref(), &[("llama.pooling_type", 1)]);
    let Some(llama_cpp) =
        Real::llama_cpp(ports().0, &["-m", &path, "-c", "512", "--embeddings"]).await
    else {
        return;
    };
    let Some(ollama) = Real::ollama(&bench, "").await else { return };
    for server in [llama_cpp, ollama] {
        let cluster = Cluster::mixed(vec![entry_only(), server.node("")]).await;
        let body = json!({"model": cluster.model, "input": ["and 1", "and 3"]});
        let direct = http().post(format!("{}/v1/embeddings", server.url)).json(&body);
        let direct: Value = direct.send().await.unwrap().json().await.unwrap();
        let (_, ours) = cluster.post(0, "/v1/embeddings", &body).await;
        assert_eq!([&ours["data"], &ours["usage"]], [&direct["data"], &direct["usage"]], "{ours}");
        assert_ne!(ours["data"][0]["embedding"], ours["data"][1]["embedding"]);
    }
}
