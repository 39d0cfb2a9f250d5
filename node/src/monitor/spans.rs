//! A request as spans in OTLP's JSON. The names of OpenTelemetry's GenAI conventions still change, and are only here.
//!
//! The entry node writes all spans by its own clock. They are written as text, because a tree of JSON values would
//! take a fifth of a short request's CPU time.

use frontend::{Ended, Record};
use protocol::id::NodeId;
use protocol::trace::TraceParent;
use serde::Serialize;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The span of a whole request.
pub(super) fn root(record: &Record) -> Option<TraceParent> {
    let id = record.id?.0;
    Some(TraceParent {
        trace: record.parent.map_or(id, |it| it.trace),
        span: (id >> 64) as u64 ^ id as u64,
        sampled: true,
    })
}

/// One request to a collector.
pub(super) struct Batch(Vec<u8>);

impl Batch {
    pub(super) fn new(node: NodeId) -> Self {
        let mut batch = Self(br#"{"resourceSpans":[{"resource":{"attributes":["#.to_vec());
        batch.text("service.name", Some("dynamo-node"));
        batch.text("service.version", Some(env!("CARGO_PKG_VERSION")));
        batch.text("service.instance.id", Some(node.to_string()));
        batch.close(r#"]},"scopeSpans":[{"scope":{"name":"dynamo-node"},"spans":["#);
        batch
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.close("]}]}]}");
        self.0
    }

    /// Ends a list, whose items all end with a comma.
    fn close(&mut self, end: &str) {
        self.0.pop_if(|last| *last == b',');
        self.0.extend(end.as_bytes());
    }

    fn attribute(&mut self, key: &str, [open, close]: [&str; 2], value: Option<impl Serialize>) {
        let Some(value) = value else { return };
        [r#"{"key":""#, key, r#"","value":{"#, open]
            .iter()
            .for_each(|it| self.0.extend(it.as_bytes()));
        let _ = serde_json::to_writer(&mut self.0, &value);
        [close, "}},"].iter().for_each(|it| self.0.extend(it.as_bytes()));
    }

    fn text(&mut self, key: &str, value: Option<impl AsRef<str>>) {
        self.attribute(
            key,
            [r#""stringValue":"#, ""],
            value.as_ref().map(AsRef::as_ref).filter(|it| !it.is_empty()),
        );
    }

    fn number(&mut self, key: &str, value: u32) {
        self.attribute(key, [r#""intValue":"#, ""], Some(value));
    }

    fn hex(&mut self, before: &str, bytes: &[u8]) {
        self.0.extend(before.as_bytes());
        let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
        self.0.extend(bytes.iter().flat_map(|it| [digit(it >> 4), digit(it & 15)]));
    }

    /// Begins a span, up to its attributes.
    fn open(&mut self, own: TraceParent, parent: Option<u64>, name: &str, time: Range<Duration>) {
        self.hex(r#"{"traceId":""#, &own.trace.to_be_bytes());
        self.hex(r#"","spanId":""#, &own.span.to_be_bytes());
        parent.inspect(|it| self.hex(r#"","parentSpanId":""#, &it.to_be_bytes()));
        for (key, at) in
            [(r#"","startTimeUnixNano":""#, time.start), (r#"","endTimeUnixNano":""#, time.end)]
        {
            self.0.extend(key.as_bytes());
            let _ = serde_json::to_writer(&mut self.0, &(at.as_nanos() as u64));
        }
        self.0.extend(br#"","name":"#);
        let _ = serde_json::to_writer(&mut self.0, name);
        self.0.extend(br#","attributes":["#);
    }

    pub(super) fn add(&mut self, record: &Record) {
        let Some(root) = root(record) else { return };
        let zero = (SystemTime::now() - record.arrived.elapsed())
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let operation = match record.route {
            "/v1/completions" => "text_completion",
            "/v1/embeddings" => "embeddings",
            "/v1/rerank" => "rerank",
            _ => "chat",
        };
        let (name, time) = (
            format!("{operation} {}", record.model),
            zero..zero + record.duration.unwrap_or_default(),
        );
        self.open(root, record.parent.map(|it| it.span), name.trim_end(), time);
        self.describe(record, operation);
        let is_error = record.ended.is_some_and(Ended::is_error);
        self.close(if is_error {
            r#"],"kind":2,"status":{"code":2}},"#
        } else {
            r#"],"kind":2},"#
        });
        for (nth, stage) in (1..).zip(record.stages()) {
            let own = TraceParent { span: root.span.wrapping_add(nth), ..root };
            self.open(
                own,
                Some(root.span),
                stage.name,
                zero + stage.time.start..zero + stage.time.end,
            );
            self.text(
                "dynamo_node.node",
                stage.node.map(|it| {
                    if it == protocol::kv::BUCKET { "bucket".into() } else { it.short() }
                }),
            );
            self.text("dynamo_node.cause", stage.cause.map(|it| it.name()));
            self.close(r#"],"kind":1},"#);
        }
    }

    fn describe(&mut self, record: &Record, operation: &str) {
        self.text("gen_ai.operation.name", Some(operation));
        self.text("gen_ai.provider.name", Some("dynamo-node"));
        self.text("gen_ai.request.model", Some(&record.model));
        self.text("gen_ai.conversation.id", record.session.as_ref().map(|it| it.as_str()));
        self.text("gen_ai.response.id", record.id.map(|it| it.to_string()));
        self.attribute(
            "gen_ai.response.finish_reasons",
            [r#""arrayValue":{"values":[{"stringValue":"#, "}]}"],
            record.finish,
        );
        self.attribute(
            "gen_ai.response.time_to_first_chunk",
            [r#""doubleValue":"#, ""],
            record.ttft.map(|it| it.as_secs_f64()),
        );
        self.number("gen_ai.usage.input_tokens", record.prompt.total());
        self.number("gen_ai.usage.cache_read.input_tokens", record.prompt.cached());
        self.number("gen_ai.usage.output_tokens", record.output);
        self.text("error.type", record.ended.filter(|it| *it != Ended::Ok).map(Ended::name));
        self.text("http.route", Some(record.route));
        self.number("http.response.status_code", record.status.into());
        self.text("dynamo_node.tenant", record.tenant.as_ref().map(|it| &it.0));
        self.text("dynamo_node.class", Some(&record.class));
        self.text("dynamo_node.client_request_id", record.client_id.as_ref());
    }
}
